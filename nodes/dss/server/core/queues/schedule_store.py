"""Holds a partition's stored schedules, by name and by due time.

A schedule stays encoded until it is read. That halves its memory, gives the garbage collector
nothing to visit, and lets a snapshot copy it as it is.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterator
from operator import attrgetter
from typing import Final

import msgspec

from dss.server.core.machine import array_header
from dss.server.core.queues.schedule_commands import Schedule
from dss.server.core.queues.sizes import text_memory

SCHEDULE_BYTES: Final = 208
"""The memory of a schedule, apart from its name and its encoded form."""
_PIECE_ROWS: Final = 64
"""How many schedules one piece of a snapshot has, which is at most about 1 MiB."""

type DueKey = tuple[int, str]
"""A schedule's due time and name, by which the active schedules are ordered."""

_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Schedule).decode
_name: Final = attrgetter("name")
_due_key: Final = attrgetter("due_ms", "name")


class _Row(msgspec.Struct, frozen=True, array_like=True, gc=False):
    name: str
    due_ms: int
    """0 if the schedule is paused, or has no further run."""
    data: bytes

    @property
    def memory(self) -> int:
        return SCHEDULE_BYTES + text_memory(self.name) + len(self.data)


_decode_rows: Final = msgspec.msgpack.Decoder(list[_Row]).decode


class SchedulesState(msgspec.Struct, frozen=True, array_like=True):
    """The part of a snapshot that has the schedules."""

    version: int
    queues: list[tuple[str, list[msgspec.Raw]]]
    """Each queue's name, and encoded lists of its rows in the order of their names."""


class ScheduleTable:
    """The schedules of one queue in one partition."""

    def __init__(self, rows: list[_Row]) -> None:
        self._by_name = rows
        self._by_due = sorted([row for row in rows if row.due_ms], key=_due_key)
        self.memory = sum([row.memory for row in rows])

    def __len__(self) -> int:
        return len(self._by_name)

    def __iter__(self) -> Iterator[Schedule]:
        return (_decode(row.data) for row in self._by_name)

    @property
    def due_ms(self) -> int | None:
        """The earliest due time, or None if no schedule is active."""
        return self._by_due[0].due_ms if self._by_due else None

    def get(self, name: str) -> Schedule | None:
        at = self._find(name)
        return None if at is None else _decode(self._by_name[at].data)

    def page(self, prefix: str, after: str, limit: int) -> list[Schedule]:
        """Return the first schedules whose names start with `prefix`, and sort after `after`."""
        rows = self._by_name
        start = max(bisect_left(rows, prefix, key=_name), bisect_right(rows, after, key=_name))
        return [
            _decode(row.data) for row in rows[start : start + limit] if row.name.startswith(prefix)
        ]

    def due(self, now_ms: int, after: DueKey, limit: int) -> list[Schedule]:
        """Return the first schedules that are due at `now_ms`, and sort after `after`."""
        start = bisect_right(self._by_due, after, key=_due_key)
        rows = self._by_due[start : start + limit]
        return [_decode(row.data) for row in rows if row.due_ms <= now_ms]

    def put(self, schedule: Schedule) -> None:
        due_ms = 0 if schedule.paused else schedule.position.next_ms
        # The encoder's result can keep half as much again allocated, and a copy does not.
        row = _Row(schedule.name, due_ms, bytes(memoryview(_encode(schedule))))
        if (at := self._find(row.name)) is None:
            insort(self._by_name, row, key=_name)
        else:
            self._forget(self._by_name[at])
            self._by_name[at] = row
        if due_ms:
            insort(self._by_due, row, key=_due_key)
        self.memory += row.memory

    def remove(self, name: str) -> None:
        if (at := self._find(name)) is not None:
            self._forget(self._by_name.pop(at))

    def pieces(self) -> Iterator[bytes]:
        starts = range(0, len(self._by_name), _PIECE_ROWS)
        yield array_header(len(starts))
        for start in starts:
            yield _encode(self._by_name[start : start + _PIECE_ROWS])

    def check(self) -> None:
        """Raise AssertionError unless both orders and the memory agree with the schedules."""
        rebuilt = ScheduleTable([])
        for schedule in self:
            rebuilt.put(schedule)
        assert self._by_name, "an empty table must be removed"
        assert vars(rebuilt) == vars(self)

    def _find(self, name: str) -> int | None:
        at = bisect_left(self._by_name, name, key=_name)
        return at if at < len(self._by_name) and self._by_name[at].name == name else None

    def _forget(self, row: _Row) -> None:
        self.memory -= row.memory
        if row.due_ms:
            del self._by_due[bisect_left(self._by_due, _due_key(row), key=_due_key)]


class ScheduleStore:
    """The schedules of all queues in one partition.

    Attributes:
        tables: the queues that have any schedule, for reading only.
        version: the version of the schedule that was written last.
        memory: the estimated memory of all schedules.
    """

    def __init__(self, saved: SchedulesState | None = None) -> None:
        self.version = saved.version if saved else 0
        self.tables = {
            queue: ScheduleTable([row for chunk in chunks for row in _decode_rows(chunk)])
            for queue, chunks in (saved.queues if saved else ())
        }
        self.memory = sum([table.memory for table in self.tables.values()])

    def count(self, queue: str) -> int:
        return len(self.tables.get(queue, ()))

    def memory_of(self, queue: str) -> int:
        return self.tables[queue].memory if queue in self.tables else 0

    def get(self, queue: str, name: str) -> Schedule | None:
        return self.tables[queue].get(name) if queue in self.tables else None

    def put(self, queue: str, schedule: Schedule) -> Schedule:
        """Store a schedule under a new version, and return it with that version."""
        self.version += 1
        schedule = msgspec.structs.replace(schedule, version=self.version)
        if queue not in self.tables:
            self.tables[queue] = ScheduleTable([])
        table = self.tables[queue]
        self.memory -= table.memory
        table.put(schedule)
        self.memory += table.memory
        return schedule

    def remove(self, queue: str, name: str) -> None:
        table = self.tables[queue]
        self.memory -= table.memory
        table.remove(name)
        self.memory += table.memory
        if not table:
            del self.tables[queue]

    def remove_queue(self, queue: str) -> None:
        self.memory -= self.memory_of(queue)
        self.tables.pop(queue, None)

    def pieces(self) -> Iterator[bytes]:
        """Yield an encoded `SchedulesState`."""
        yield array_header(2) + _encode(self.version) + array_header(len(self.tables))
        for queue in sorted(self.tables):
            yield array_header(2) + _encode(queue)
            yield from self.tables[queue].pieces()
