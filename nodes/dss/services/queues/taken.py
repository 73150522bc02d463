"""What a receive has leased, on its way to who asked: messages, and runs of them."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from itertools import repeat

import msgspec

from dss.core.queueing.commands import Delivered


class Taken(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message out of `partition`, or a run of them."""

    partition: int
    delivered: Delivered


def singly(taken: Iterable[Taken]) -> list[Taken]:
    """One for each message."""
    found: list[Taken] = []
    for one in taken:
        if one.delivered.more:
            found += map(Taken, repeat(one.partition), one.delivered.singly())
        else:
            found.append(one)
    return found


class Pile:
    """What several have taken together. True while something is left."""

    def __init__(self, taken: Iterable[Taken]) -> None:
        self._left = deque(taken)
        self._begin = 0
        """Messages that are gone of the run in front."""

    def __bool__(self) -> bool:
        return bool(self._left)

    def take(self, count: int) -> list[Taken]:
        """The next `count` messages, or what is left."""
        share = []
        while count and self._left:
            one, begin = self._left[0], self._begin
            length = 1 + len(one.delivered.more)
            end = self._begin = min(length, begin + count)
            count -= end - begin
            if end - begin < length:
                one = Taken(one.partition, one.delivered.part(begin, end))
            share.append(one)
            if end == length:
                self._left.popleft()
                self._begin = 0
        return share
