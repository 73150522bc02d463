"""The items that can be in flight in the model. Each may arrive at any point in the order."""

from __future__ import annotations

import msgspec

from dss.core.mesi.messages import CacheMessage
from dss.memory.ledger import Stamp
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
    """A node's request to acquire its own slot, or to take over the home's slot."""

    node: int
    predecessor: str = ""
    """The boot id of the home's process to take over from, or "" for the node's own slot."""


class Link(msgspec.Struct, frozen=True):
    """A link that has yet to come up between node `newer` and node `other`.

    If `newer` has restarted, `other` still holds its link to the old process until then.
    """

    newer: int
    other: int


class AcquireReply(msgspec.Struct, frozen=True):
    """A hashable form of fx.SlotsAcquired or fx.SlotsTakenOver, so that steps can be memoized."""

    slot: int
    sequence: int
    predecessor: str


class Restart(msgspec.Struct, frozen=True):
    """The pending restart of a node that was killed."""

    node: int


class StoreReconnect(msgspec.Struct, frozen=True):
    """The pending reconnection of a node that is cut off from the backing store."""

    node: int


Item = Packet | StoreRequest | AcquireRequest | Link | Drop | Dropped | Restart | StoreReconnect
