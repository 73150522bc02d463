"""Models a client that reads the model's only key from one node and keeps it in a near cache.

A near cache is a cache inside the client's process. The client may read its copy while it has a
lease from the node. In the model, the client gets the lease and the copy in a single step. The
node's invalidation and the client's acknowledgement can each be delayed, even until after the lease
expires. Races between a client's requests and invalidations are covered by
tests/unit/server/core/mesi/cache_near.py instead.
"""

from typing import Final, NamedTuple

import msgspec

from dss.server.core.mesi import effects as fx
from dss.server.core.mesi.node import CacheNode
from simulation.cache.invariants import KEY, KeyState

CLIENT: Final = 1


class Copy(NamedTuple):
    """The copy of the key in a client's near (in-process) cache.

    `version` is the key's version, or 0 if the client has no copy. The client may read the copy
    until `until_ms`, when its lease from the cache node expires.
    """

    version: int = 0
    until_ms: int = 0


class Take(msgspec.Struct, frozen=True):
    """The event in which a client copies the key into its in-process (near) cache.

    The same event renews the lease that limits how long the client may read that copy.
    """


class Drop(msgspec.Struct, frozen=True):
    """A message in flight from `node` that invalidates the key in its client's near cache."""

    node: int
    number: int


class Dropped(msgspec.Struct, frozen=True):
    """A client's confirmation, in flight to `node`, that it dropped its cached copy of the key."""

    node: int
    number: int


def step(core: CacheNode, event: Take | Dropped, now_ms: int) -> list[fx.Effect | Copy]:
    """Apply an event from a near-cache client to the cache node `core`.

    Return the node's effects, plus a `Copy` if the node allowed the client to cache the key.
    """
    out: list[fx.Effect | Copy] = []
    if type(event) is Dropped:
        core.near.dropped(CLIENT, event.number)
    else:
        length_ms = core.near.renew(CLIENT, now_ms, fresh=True)
        line = core.agent.lookup(KEY, now_ms)
        if line is not None and core.near.grant(CLIENT, line, now_ms):
            out.append(Copy(line.version, now_ms + length_ms))
    out += core.step([], now_ms)
    return out


def check(copy: Copy, now: KeyState, now_ms: int) -> None:
    """Assert that the `copy` in a client's in-process cache matches `now`, the key's newest state.

    A copy whose lease has expired may be stale, because the client no longer reads it.
    """
    if now_ms < copy.until_ms:
        newest = now.value is not None and copy.version == now.version
        assert newest, (
            f"a client reads version {copy.version} from its near cache, but the key is {now}"
        )
