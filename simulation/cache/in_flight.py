"""The messages and pending events that the cache model checker delivers in every order."""

import msgspec

from dss.server.backing_store.ledger import Stamp
from dss.server.core.mesi.effects import TakeOverSlots
from dss.server.core.mesi.messages import CacheMessage
from simulation.cache.memory import Operation
from simulation.cache.near import Drop, Dropped


class Packet(msgspec.Struct, frozen=True):
    source: int
    boot: str
    target: int
    message: CacheMessage


class StoreRequest(msgspec.Struct, frozen=True):
    """An operation in flight to the backing store. If `node` is -1, its result is discarded."""

    node: int
    stamp: Stamp
    operation: Operation


class AcquireRequest(msgspec.Struct, frozen=True):
    """A cache node's request to the backing store for ownership of a hash slot.

    A node requests the slot that is assigned to it when it starts. In a failover, it requests the
    failed node's slot.
    """

    node: int
    takeover: TakeOverSlots | None = None
    """None for the node's own slot."""


class Link(msgspec.Struct, frozen=True):
    """A pending connection between two cache nodes, whose indexes are `newer` and `other`.

    If node `newer` has restarted, node `other` notices only when this connection is established.
    Until then, it believes that it is still connected to the old process.
    """

    newer: int
    other: int


class AcquireReply(msgspec.Struct, frozen=True):
    """The backing store's reply to a cache node's request for ownership of a hash slot.

    The model caches node steps in a dict keyed by event, so events must be hashable. This class
    stands in for the real events, fx.SlotsAcquired and fx.SlotsTakenOver, which are not.
    """

    slot: int
    sequence: int
    takeover: TakeOverSlots | None


class Restart(msgspec.Struct, frozen=True):
    """The pending restart of a node that was killed."""

    node: int


class StoreReconnect(msgspec.Struct, frozen=True):
    """The pending reconnection of a node that is cut off from the backing store."""

    node: int


Item = Packet | StoreRequest | AcquireRequest | Link | Drop | Dropped | Restart | StoreReconnect
