"""The failure details of the messages in one index. Messages that failed alike share one entry."""

import re
from collections import Counter
from collections.abc import Iterator
from typing import Final, NamedTuple

import msgspec

from dss.base.heartbeats import UNKNOWN_TASK, task_hash
from dss.base.slots import point
from dss.server.core.queues.records import CAUSES, DEAD_HEADERS, NO_FAILURE, Failure, Origin
from dss.server.core.queues.reports import FailureReport
from dss.server.core.queues.sizes import failure_memory, report_memory, shrunk

_encode = msgspec.msgpack.Encoder().encode

_VARIABLE: Final = re.compile(
    r"\b(?:[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}|0x[0-9a-f]+|[0-9a-f]{8,64})\b"
    r"|\d(?<!\d\d)(?<!http \d)(?<!status \d)(?<!errno \d)\d*(?:\.\d+)*",
    re.IGNORECASE | re.ASCII,
)
"""Matches a UUID, a hexadecimal id or a number, unless the number is an error code."""


def pattern_of(reason: str) -> str:
    """Replace the ids and numbers in a failure reason with `*`, as in "order * not found"."""
    return _VARIABLE.sub("*", reason)


class Death(NamedTuple):
    """Why a message was dead-lettered."""

    cause: str | None
    reason: str
    source: str | None = None
    """The queue in which the message failed, if it was moved to a dead-letter queue."""


def moved_death(failure: Failure) -> Death | None:
    """Return why a message was moved to its dead-letter queue, or None if it was not moved."""
    if not failure.moved:
        return None
    source, cause, reason, _ = map(dict(failure.headers or ()).get, DEAD_HEADERS)
    return Death(cause or None, reason or "", source or "")


class FailureGroup(msgspec.Struct, gc=False):
    """The messages whose deaths differ only in the ids and numbers in the reason."""

    id: int
    """A hash of the cause, the reason's pattern and the source, so all replicas agree on it."""
    example: Failure
    first: int
    """A lower bound of the messages' sequence numbers."""
    count: int = 0
    varies: bool = False
    """True if the group has had a message with another reason than that of `example`."""


class _Entry(msgspec.Struct, gc=False):
    failure: Failure
    group: FailureGroup | None
    count: int = 0


class _SharedReport(msgspec.Struct, gc=False):
    report: FailureReport
    entries: int = 0


class Failures:
    """Reference-counted `Failure` values. A value's id is its hash, so all replicas agree on it.

    Args:
        dead: True for an index of dead letters.

    Attributes:
        origins: for each queue from which messages were moved here, the number of those messages.
        moved_from: for each of those queues, a lower bound of its messages' sequence numbers.
        groups: the groups of the dead letters or the moved messages, by id. They are kept up to
            date here, because grouping millions of distinct reasons on request would take seconds.
        unknown_tasks: the `task_hash` of each value that is a release of an unknown task, by id.
    """

    def __init__(self, *, dead: bool) -> None:
        self.dead = dead
        self._entries: dict[int, _Entry] = {}
        self._reports: dict[FailureReport, _SharedReport] = {}
        """One bug can fail a million messages, whose reasons differ but whose tracebacks do not."""
        self.origins: Counter[Origin] = Counter()
        self.moved_from: dict[Origin, int] = {}
        self.groups: dict[int, FailureGroup] = {}
        self.unknown_tasks: dict[int, int] = {}
        self.memory = 0

    def __len__(self) -> int:
        return len(self._entries)

    def __getitem__(self, failure_id: int) -> Failure:
        return self._entries[failure_id].failure

    def counted(self) -> Iterator[tuple[Failure, int]]:
        """Yield each value with the number of messages that have it."""
        return ((entry.failure, entry.count) for entry in self._entries.values())

    def death(self, failure: Failure) -> Death | None:
        """Return why a message of this index was dead-lettered, or None if it was not."""
        return Death(CAUSES[failure.cause], failure.reason) if self.dead else moved_death(failure)

    def group_of(self, failure_id: int) -> FailureGroup | None:
        return self._entries[failure_id].group if failure_id else None

    def add(self, failure: Failure, sequence: int, count: int = 1) -> int:
        """Count messages with `failure`, from number `sequence` on. Return the value's id."""
        if failure == NO_FAILURE:
            return 0
        failure_id = point(_encode(failure if failure.report else failure.stored_fields)) or 1
        entry = self._entries.get(failure_id)
        if entry is None:
            failure = self._share_report(failure)
            entry = self._entries[failure_id] = _Entry(failure, self._group(failure, sequence))
            self.memory += failure_memory(failure)
            if not failure.cause and failure.reason.startswith(UNKNOWN_TASK):
                self.unknown_tasks[failure_id] = task_hash(failure.reason)
        entry.count += count
        if (group := entry.group) is not None:
            group.count += count
            group.first = min(group.first, sequence)
        if failure.moved:
            origin = entry.failure.origin
            self.origins[origin] += count
            self.moved_from[origin] = min(sequence, self.moved_from.get(origin, sequence))
        return failure_id

    def _share_report(self, failure: Failure) -> Failure:
        """Return a new value with the stored copy of its report."""
        if failure.report is None:
            return failure
        shared = self._reports.setdefault(failure.report, _SharedReport(failure.report))
        if not shared.entries:
            self.memory += report_memory(shared.report)
        shared.entries += 1
        return msgspec.structs.replace(failure, report=shared.report)

    def _release_report(self, report: FailureReport) -> None:
        shared = self._reports[report]
        shared.entries -= 1
        if not shared.entries:
            del self._reports[report]
            self.memory -= report_memory(report)

    def _group(self, failure: Failure, sequence: int) -> FailureGroup | None:
        """Return the group of a new value, and create the group if needed."""
        death = self.death(failure)
        if death is None:
            return None
        cause = "exhausted" if failure.is_exhausted else death.cause
        group_id = point(_encode((cause, pattern_of(death.reason), death.source)))
        group = self.groups.get(group_id)
        if group is None:
            group = self.groups[group_id] = FailureGroup(group_id, failure, sequence)
        elif not group.varies:
            group.varies = self.death(group.example) != death
        return group

    def remove(self, failure_id: int) -> None:
        entry = self._entries[failure_id]
        entry.count -= 1
        if not entry.count:
            del self._entries[failure_id]
            self.unknown_tasks.pop(failure_id, None)
            self.memory -= failure_memory(entry.failure)
            if entry.failure.report is not None:
                self._release_report(entry.failure.report)
        if (group := entry.group) is not None:
            group.count -= 1
            if not group.count:
                del self.groups[group.id]
        if entry.failure.moved:
            origin = entry.failure.origin
            self.origins[origin] -= 1
            if not self.origins[origin]:
                del self.origins[origin], self.moved_from[origin]

    def shrink(self) -> None:
        self._entries, self.groups = shrunk(self._entries), shrunk(self.groups)
        self._reports, self.unknown_tasks = shrunk(self._reports), shrunk(self.unknown_tasks)
