"""The result of a receive: leased messages with their partitions."""

from __future__ import annotations

from collections.abc import Iterable
from itertools import repeat

import msgspec

from dss.core.queues.commands import Delivered


class Leased(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message that was leased from `partition`."""

    partition: int
    delivered: Delivered


def expand_batches(leased: Iterable[Leased]) -> list[Leased]:
    """Return one item per message, for a result in which an older node has combined messages."""
    found: list[Leased] = []
    for one in leased:
        if one.delivered.more:
            found += map(Leased, repeat(one.partition), one.delivered.expand())
        else:
            found.append(one)
    return found
