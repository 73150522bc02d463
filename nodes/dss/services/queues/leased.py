"""The result of a receive: leased messages, singly or in batches, with their partitions."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import repeat

import msgspec

from dss.core.queueing.commands import Delivered


class Leased(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message, or a batch of consecutive messages, that was leased from `partition`."""

    partition: int
    delivered: Delivered


def expand_batches(leased: Iterable[Leased]) -> list[Leased]:
    """Split any items that hold a batch of messages, returning one item per message."""
    found: list[Leased] = []
    for one in leased:
        if one.delivered.more:
            found += map(Leased, repeat(one.partition), one.delivered.expand())
        else:
            found.append(one)
    return found


class LeasedBuffer:
    """Holds messages that were leased in one call, to divide them among several receive requests.

    The buffer is truthy while it has messages left.
    """

    def __init__(self, leased: Iterable[Leased]) -> None:
        self._left = deque(leased)
        self._begin = 0
        """The number of messages already taken from the batch at the front."""

    def __bool__(self) -> bool:
        return bool(self._left)

    def take(self, count: int) -> list[Leased]:
        """Remove and return up to `count` messages, splitting a batch of messages if necessary."""
        share = []
        while count and self._left:
            one, begin = self._left[0], self._begin
            length = 1 + len(one.delivered.more)
            end = self._begin = min(length, begin + count)
            count -= end - begin
            if end - begin < length:
                one = Leased(one.partition, one.delivered.subrange(begin, end))
            share.append(one)
            if end == length:
                self._left.popleft()
                self._begin = 0
        return share
