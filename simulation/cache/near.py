"""A client that has a copy of the key in its own memory, at one of the nodes.

It takes the copy in one step. Then it is asked to drop it, and says so: both messages may arrive
before or after anything else, or when its lease has ended. (How questions and answers cross is in
tests/unit/core/mesi/cache_near.py.)
"""

from __future__ import annotations

from typing import Final, NamedTuple

import msgspec

from dss.core.mesi import effects as fx
from dss.core.mesi.node import CacheNode
from simulation.cache.rules import KEY, Moment

CLIENT: Final = 1


class Copy(NamedTuple):
    """What the client has. Version 0: nothing."""

    version: int = 0
    until_ms: int = 0


class Take(msgspec.Struct, frozen=True):
    """It asks for a lease and the value."""


class Drop(msgspec.Struct, frozen=True):
    """On its way to the client of `node`."""

    node: int
    number: int


class Dropped(msgspec.Struct, frozen=True):
    """On its way back."""

    node: int
    number: int


def step(core: CacheNode, event: Take | Dropped, now_ms: int) -> list[fx.Effect | Copy]:
    """What the node does."""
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


def check(copy: Copy, now: Moment, now_ms: int) -> None:
    """What the client can read is the newest."""
    if now_ms < copy.until_ms:
        newest = now.value is not None and copy.version == now.version
        assert newest, f"a client reads version {copy.version} of its own, but the key is {now}"
