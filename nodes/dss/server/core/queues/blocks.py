"""Blocks: the rows of a few hundred messages, stored as one array per column.

A row takes 21 to about 120 bytes, because a column is allocated only once some row of the block has
a value other than 0 in it. A snapshot compresses each block that has changed. The block keeps that
packed form, so the next snapshot reuses it, and its arrays can be freed until it is needed again.
"""

import sys
import zlib
from array import array
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import repeat
from typing import TYPE_CHECKING, Any, Final

import msgspec

from dss.base.limits import MESSAGE_PRIORITY_MAX
from dss.server.core.queues.records import READY, Record

if TYPE_CHECKING:
    type Column = array[int]
else:
    Column = array

(
    SEQUENCE, SENT, SIZE, METADATA_SIZE, DUE, RECEIPT, TRIES, PRIORITY, NOT_BEFORE, EXPIRES, KEY,
    FAILURE, UNCOUNTED, VISIBLE_AT, LEASE_KIND, LOST_LEASES, INTERRUPTIONS, STARTED_AT, OUTCOME,
    LATE_RECEIPT, TASK_HIGH, TASK_LOW, KIND,
) = range(23)  # fmt: skip
TYPECODES: Final = "qqIIqQIBqqQQqqBBBqBQQQI"
"""The `array` type of each column. The columns are the leading fields of `Record`."""

READY_CODE: Final = 8
"""A visible message's byte in `Block.states` is this number plus the message's priority. Any other
message's byte is its state. One byte search therefore finds the next message of a priority.
"""
CODES: Final = READY_CODE + MESSAGE_PRIORITY_MAX + 1
ROW_OVERHEAD_BYTES: Final = 16
"""About how much more space a payload takes in a file than its body, key and headers."""

Deadline = tuple[int, int]
"""A row's (`due_ms` or `visible_at_ms`, sequence number). Timers fire in this order."""
Lease = tuple[int, int, int]
"""The end, the secret and the kind of a receive's leases."""

TRIM_ROWS: Final = 32
"""An array keeps its capacity when items are deleted a few at a time. A shrinking block therefore
copies its columns when it passes a multiple of this many rows.
"""
_STATE_OF_CODE: Final = bytes(READY if code >= READY_CODE else code for code in range(256))
_ZEROS: Final = [array(typecode, [0]) for typecode in TYPECODES]
_ABSENT: Final = array("q")
"""Stands for a column in which every value is 0. It is shared, and must stay empty."""


class PackedBlock(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A block as a snapshot stores it. The leading fields summarize the compressed rows."""

    first: int
    last: int
    size: int
    metadata_size: int
    earliest: Deadline | None
    states: bytes
    present: int
    """A bit mask of the columns that `data` contains."""
    data: bytes
    """The columns as little-endian integers, one after another, compressed with zlib."""
    earliest_visible: Deadline | None = None
    """Like `earliest`, for the VISIBLE_AT column. A snapshot omits the field if it is None."""

    def unpack(self) -> list[Column]:
        data, columns = memoryview(zlib.decompress(self.data)), []
        for number, typecode in enumerate(TYPECODES):
            column = _ABSENT
            if self.present >> number & 1:
                column = array(typecode)
                length = len(self.states) * column.itemsize
                column.frombytes(data[:length])
                data = data[length:]
            columns.append(_little_endian(column))
        return columns


def state_code(state: int, priority: int) -> int:
    return READY_CODE + priority if state == READY else state


def _trim_step(rows: int) -> int:
    """Return a power of two that is at most an eighth of `rows`, but at least TRIM_ROWS."""
    return max(TRIM_ROWS, 1 << rows.bit_length() >> 4)


def _little_endian(column: Column) -> Column:
    """Convert between the native and the little-endian byte order."""
    if sys.byteorder == "big" and column:
        column = column[:]
        column.byteswap()
    return column


class Block:
    """The rows of some messages of one queue, in sequence order. A position is an index into them.

    Attributes:
        first: the first row's sequence number.
        states: one byte per row. See READY_CODE.
        timers: by column, the key of the block's entry in that column's heap (timers.py).
    """

    __slots__ = ("_columns", "_packed", "first", "states", "timers")

    def __init__(self, packed: PackedBlock | None = None) -> None:
        self._packed = packed
        self._columns = None if packed else [_ABSENT] * len(TYPECODES)
        self.first = packed.first if packed else 0
        self.states = bytearray(packed.states if packed else b"")
        self.timers: dict[int, tuple[Deadline, int]] = {}

    def __len__(self) -> int:
        return len(self.states)

    @property
    def columns(self) -> list[Column]:
        """The columns, for reading only. A column is empty if all its values are 0."""
        columns = self._columns
        if columns is None:
            assert self._packed is not None
            columns = self._columns = self._packed.unpack()
        return columns

    def has(self, number: int) -> bool:
        """Return False if column `number` is known to be 0 in all rows. This does not unpack."""
        packed = self._packed
        return bool(
            packed.present >> number & 1 if packed else (self._columns or self.columns)[number]
        )

    def values(self, number: int, start: int, end: int) -> Column:
        """Return a copy of the values of column `number` from position `start` up to `end`."""
        column = (self._columns or self.columns)[number]
        return column[start:end] if column else _ZEROS[number] * (end - start)

    def transient_column(self, number: int) -> Column:
        """Return a column for reading. A block that is only compressed stays so."""
        return self.transient_columns()[number]

    def transient_columns(self) -> list[Column]:
        """Do as `transient_column` for all columns."""
        return self._packed.unpack() if self._columns is None and self._packed else self.columns

    def record(self, position: int) -> Record:
        values: list[Any] = [column[position] if column else 0 for column in self.columns]
        values.append(_STATE_OF_CODE[self.states[position]])
        return Record(*values)

    def records(self, start: int, end: int | None = None) -> Iterator[Record]:
        """Iterate over the rows from position `start` up to `end`."""
        columns = [column[start:end] if column else repeat(0) for column in self.columns]
        states = self.states[start:end].translate(_STATE_OF_CODE)
        return map(Record, *columns, states, strict=False)

    def position(self, sequence: int) -> int:
        """Return the position of the first row whose sequence number is at least `sequence`."""
        return bisect_left((self._columns or self.columns)[SEQUENCE], sequence)

    def earliest(self, column: int = DUE, at_least: Deadline | None = None) -> Deadline | None:
        """Return the earliest deadline in the column DUE or VISIBLE_AT, or None if no row has one.

        `at_least` is a known lower bound, which usually saves a scan of the block.
        """
        if self._packed is not None:
            return self._packed.earliest if column == DUE else self._packed.earliest_visible
        due, sequences = self.columns[column], self.columns[SEQUENCE]
        if at_least is not None:
            try:
                return at_least[0], sequences[due.index(at_least[0], self.position(at_least[1]))]
            except ValueError:
                pass
        due_ms = min(filter(None, due), default=0)
        return (due_ms, sequences[due.index(due_ms)]) if due_ms else None

    # --- changes -------------------------------------------------------------------------

    def _edit(self) -> list[Column]:
        columns = self._columns or self.columns
        self._packed = None
        return columns

    def set(self, number: int, position: int, value: int) -> None:
        """Set one value of column `number`. Free the column if all its values are then 0."""
        column = (self._columns if self._columns and not self._packed else self._edit())[number]
        if value:
            (column or self._allocated(number))[position] = value
        elif column and column[position]:
            column[position] = 0
            if not column[-1] and column.tobytes() == bytes(len(column) * column.itemsize):
                self.columns[number] = _ABSENT

    def assign(self, number: int, start: int, values: Iterable[int]) -> None:
        """Overwrite consecutive values of column `number`, from position `start`."""
        new = array(TYPECODES[number], values)
        self._allocated(number)[start : start + len(new)] = new

    def fill(self, number: int, start: int, end: int, value: int) -> None:
        """Set column `number` to `value` from position `start` up to `end`."""
        self._allocated(number)[start:end] = array(TYPECODES[number], (value,)) * (end - start)

    def set_states(self, start: int, end: int, code: int) -> None:
        self._edit()
        self.states[start:end] = bytes((code,)) * (end - start)

    def make_writable(self, numbers: Iterable[int]) -> None:
        """Allow the caller to overwrite values in these columns and in `states`."""
        columns = self._edit()
        for number in numbers:
            if not columns[number]:
                self._allocated(number)

    def _allocated(self, number: int) -> Column:
        columns = self._columns if self._columns and not self._packed else self._edit()
        if not columns[number]:
            columns[number] = _ZEROS[number] * len(self.states)
        return columns[number]

    def insert(self, position: int, states: bytes, values: Mapping[int, Sequence[int]]) -> None:
        """Insert rows before `position`. A column that `values` omits is 0 in the new rows."""
        columns = self._edit()
        for number, added in values.items():
            column = columns[number] or self._allocated(number)
            column[position:position] = array(TYPECODES[number], added)
        self.states[position:position] = states
        rows = len(self.states)
        for column in filter(None, columns):
            if len(column) < rows:
                column[position:position] = array(column.typecode, (0,)) * len(states)
        self.first = columns[SEQUENCE][0]

    def delete(self, *places: int | slice) -> None:
        """Delete rows or ranges of rows, which must be given in descending order."""
        columns, states = self._edit(), self.states
        before = len(states)
        for column in filter(None, columns):
            for place in places:
                del column[place]
        for place in places:
            del states[place]
        if states:
            self.first = columns[SEQUENCE][0]
            if len(states) // (step := _trim_step(before)) < before // step:
                columns[:] = [column[:] if column else _ABSENT for column in columns]

    def clear(self) -> None:
        """Free the rows and cancel the timers. A timer heap may refer to the block for a while."""
        self._packed, self._columns, self.states = None, [_ABSENT] * len(TYPECODES), bytearray()
        self.timers.clear()

    def take_rows(self, source: Block, start: int) -> None:
        """Move the rows of `source` from position `start` on to the end of this block."""
        values = {number: column[start:] for number, column in enumerate(source.columns) if column}
        self.insert(len(self), bytes(source.states[start:]), values)
        source.delete(slice(start, None))

    # --- the packed form -----------------------------------------------------------------

    def pack(self) -> PackedBlock:
        """Return the block's snapshot form. A thread may call this while others read the block."""
        if self._packed is None:
            columns = self.columns
            present = [number for number, column in enumerate(columns) if any(column)]
            self._packed = PackedBlock(
                self.first,
                columns[SEQUENCE][-1],
                sum(columns[SIZE]),
                sum(columns[METADATA_SIZE]),
                self.earliest(),
                bytes(self.states),
                sum(1 << number for number in present),
                zlib.compress(b"".join([_little_endian(columns[each]) for each in present]), 1),
                self.earliest(VISIBLE_AT),
            )
        return self._packed

    def shrink(self) -> None:
        """Free the columns if they can be restored from the packed form."""
        if self._packed is not None:
            self._columns = None
