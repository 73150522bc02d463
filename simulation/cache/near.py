"""Models a client that holds the key in its near cache, at one of the nodes.

The client takes its copy in a single step. The invalidation and its acknowledgement can each arrive
at any point, even after the client's lease has expired. Races between a client's requests and
invalidations are covered by tests/unit/core/mesi/cache_near.py instead.
"""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from dss.core.mesi import effects as fx
from dss.core.mesi.node import CacheNode
from simulation.cache.invariants import KEY, KeyState

CLIENT: Final = 1


class Copy(NamedTuple):
    """The version in a client's near cache (0 for none), and the time when its lease expires."""

    version: int = 0
    until_ms: int = 0


class Take(msgspec.Struct, frozen=True):
    """The event in which the client renews its lease and takes a copy of the value."""


class Drop(msgspec.Struct, frozen=True):
    """An invalidation in flight from `node` to its client."""

    node: int
    number: int


class Dropped(msgspec.Struct, frozen=True):
    """The client's acknowledgement of an invalidation, in flight to `node`."""

    node: int
    number: int


def step(core: CacheNode, event: Take | Dropped, now_ms: int) -> list[fx.Effect | Copy]:
    """Apply a client event to the node. Return its effects, and the Copy if one was granted."""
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
    """Assert that the client's copy is the newest version, unless its lease has expired."""
    if now_ms < copy.until_ms:
        newest = now.value is not None and copy.version == now.version
        assert newest, (
            f"a client reads version {copy.version} from its near cache, but the key is {now}"
        )
