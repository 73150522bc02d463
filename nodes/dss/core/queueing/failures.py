"""The failure details of the messages in one index. Messages that failed alike share one entry."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

import msgspec

from dss.core.queueing.records import NO_FAILURE, Failure, Origin
from dss.core.queueing.sizes import failure_memory, shrunk
from dss.core.ring.ring import point

_encode = msgspec.msgpack.Encoder().encode


class Failures:
    """Reference-counted `Failure` values. A value's id is its hash, so all replicas agree on it.

    Attributes:
        origins: for each queue from which messages were moved here, the number of those messages.
        moved_from: for each of those queues, a lower bound of its messages' sequence numbers.
    """

    def __init__(self) -> None:
        self._values: dict[int, Failure] = {}
        self._counts: dict[int, int] = {}
        self.origins: Counter[Origin] = Counter()
        self.moved_from: dict[Origin, int] = {}
        self.memory = 0

    def __len__(self) -> int:
        return len(self._values)

    def __getitem__(self, failure_id: int) -> Failure:
        return self._values[failure_id]

    def counted(self) -> Iterator[tuple[Failure, int]]:
        """Yield each value with the number of messages that have it."""
        return ((failure, self._counts[each]) for each, failure in self._values.items())

    def add(self, failure: Failure, sequence: int, count: int = 1) -> int:
        """Count messages with `failure`, from number `sequence` on. Return the value's id."""
        if failure == NO_FAILURE:
            return 0
        failure_id = point(_encode(failure)) or 1
        if failure_id not in self._values:
            self._values[failure_id], self._counts[failure_id] = failure, 0
            self.memory += failure_memory(failure)
        self._counts[failure_id] += count
        failure = self._values[failure_id]
        if failure.moved:
            origin = failure.origin
            self.origins[origin] += count
            self.moved_from[origin] = min(sequence, self.moved_from.get(origin, sequence))
        return failure_id

    def remove(self, failure_id: int) -> None:
        failure = self._values[failure_id]
        self._counts[failure_id] -= 1
        if not self._counts[failure_id]:
            del self._values[failure_id], self._counts[failure_id]
            self.memory -= failure_memory(failure)
        if failure.moved:
            origin = failure.origin
            self.origins[origin] -= 1
            if not self.origins[origin]:
                del self.origins[origin], self.moved_from[origin]

    def shrink(self) -> None:
        self._values, self._counts = shrunk(self._values), shrunk(self._counts)
