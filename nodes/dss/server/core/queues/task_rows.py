"""What one `MessageIndex` knows about its tasks: their kinds, and the rows of each key.

The hash table is derived from the rows, so a snapshot omits it. It also omits the newest blocks,
which a lookup scans instead. A queue whose consumers keep up therefore never writes to it.
"""

import re
import struct
from array import array
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from itertools import compress
from typing import Final
from zlib import crc32

from dss.base.task_ids import ID_HEADER, KIND_HEADER, TaskKind, parse_kind, task_key
from dss.server.core.queues import sizes
from dss.server.core.queues.blocks import KIND, SEQUENCE, TASK_HIGH, TASK_LOW, Block, Column
from dss.server.core.queues.commands import Message
from dss.server.core.queues.task_records import KEY_HALVES

SCANNED_BLOCKS: Final = 3
"""About how many of the newest blocks the hash table omits."""
BUCKETS: Final = 4_096
"""The number is fixed, because rehashing millions of keys would block the event loop."""
TAG_BITS: Final = 11
"""An entry has eight bytes: a sequence number, which is below 2**53, and these bits of the hash."""
_HASH_PRIME: Final = 8_388_593
"""The largest prime below `BUCKETS << TAG_BITS`. A remainder depends on every bit of a key."""
_ENTRY_BYTES: Final = 8
_OWN_IDS: Final = re.compile("(?:[0-9a-f]{32} )*+")
_NO_KEY: Final = bytes(KEY_HALVES.size)


def task_of(message: Message) -> tuple[bytes, TaskKind] | None:
    """Return the key and the kind in a message's headers, or None for an ordinary message."""
    headers = message.headers
    if not headers or ID_HEADER not in headers or KIND_HEADER not in headers:
        return None
    kind = parse_kind(headers[KIND_HEADER])
    return None if kind is None else (task_key(headers[ID_HEADER]), kind)


class TaskRows:
    """The kinds and the keys of the rows of one index.

    Attributes:
        kinds: the kind of each value in the column KIND.
        count: the number of rows that have a task id.
        hashed_through: the hash table has the rows up to this sequence number.
    """

    __slots__ = ("_buckets", "_counts", "_numbers", "count", "hashed_through", "kinds", "memory")

    def __init__(self) -> None:
        self.kinds: dict[int, TaskKind] = {}
        self.count = self.hashed_through = self.memory = 0
        self._numbers: dict[TaskKind, int] = {}
        self._counts: dict[int, int] = {}
        self._buckets: dict[int, bytearray] = {}

    # --- kinds ---------------------------------------------------------------------------

    def number_of(self, kind: TaskKind) -> int:
        """Return the value of the column KIND for a row that the caller adds next."""
        number = self._numbers.get(kind)
        if number is None:
            # The number depends only on replicated state, so all replicas agree on it.
            number = crc32(kind.header.encode(errors="surrogatepass"))
            while not number or number in self.kinds:
                number = (number + 1) % 2**32
            self._define(number, kind)
        return number

    def columns_of(self, messages: Sequence[Message]) -> dict[int, Sequence[int]]:
        """Return the keys and kinds of rows that the caller adds next. See `task_of`."""
        if len(messages) == 1:  # The steps for a batch cost more than they save.
            if (task := task_of(messages[0])) is None:
                return {}
            high, low = KEY_HALVES.unpack(task[0])
            return {TASK_HIGH: (high,), TASK_LOW: (low,), KIND: (self.number_of(task[1]),)}
        all_headers = [message.headers or {} for message in messages]
        texts = [
            headers[KIND_HEADER] if KIND_HEADER in headers and ID_HEADER in headers else ""
            for headers in all_headers
        ]
        kinds = {text: text and parse_kind(text) for text in dict.fromkeys(texts)}
        if not any(kinds.values()):
            return {}
        number_of = {text: self.number_of(kind) if kind else 0 for text, kind in kinds.items()}
        numbers = [number_of[text] for text in texts]
        rows = zip(all_headers, numbers, strict=True)
        ids = [headers[ID_HEADER] if number else None for headers, number in rows]
        joined = " ".join(filter(None, ids)) + " "
        # Own ids spell their keys, so one call converts a whole batch.
        is_spelled = all(ids) and joined.count(" ") == len(ids) and _OWN_IDS.fullmatch(joined)
        if is_spelled:
            keys = bytes.fromhex(joined)
        else:
            keys = b"".join([_NO_KEY if text is None else task_key(text) for text in ids])
        halves = struct.unpack(f">{2 * len(ids)}Q", keys)
        return {TASK_HIGH: halves[::2], TASK_LOW: halves[1::2], KIND: numbers}

    def renumbered(self, source: TaskRows, numbers: Sequence[int]) -> list[int]:
        """Do as `number_of` for the column KIND of rows that come from another index."""
        own = {old: old and self.number_of(source.kinds[old]) for old in dict.fromkeys(numbers)}
        return list(map(own.__getitem__, numbers))

    def _define(self, number: int, kind: TaskKind) -> None:
        self.kinds[number] = kind
        self._numbers[kind] = number
        self._counts[number] = 0
        self.memory += sizes.KIND_BYTES + sizes.text_memory(kind.name)

    def count_rows(self, numbers: Sequence[int], sign: int) -> None:
        """Count added or removed rows, given their column KIND."""
        if numbers.count(numbers[0]) == len(numbers):
            self._count(numbers[0], sign * len(numbers))
        else:
            for number, rows in Counter(numbers).items():
                self._count(number, sign * rows)

    def _count(self, number: int, rows: int) -> None:
        if not number:
            return
        before = self.count
        self.count += rows
        buckets = min(self.count, BUCKETS) - min(before, BUCKETS)
        self.memory += rows * sizes.TASK_ROW_BYTES + buckets * sizes.TASK_BUCKET_BYTES
        self._counts[number] += rows
        if not self._counts[number]:
            kind = self.kinds.pop(number)
            del self._counts[number], self._numbers[kind]
            self.memory -= sizes.KIND_BYTES + sizes.text_memory(kind.name)

    def save(self) -> list[tuple[int, str, int]]:
        """Return (number, header, rows) of each kind."""
        numbers = sorted(self.kinds)
        return [(number, self.kinds[number].header, self._counts[number]) for number in numbers]

    def load(self, saved: Iterable[tuple[int, str, int]]) -> None:
        for number, header, rows in saved:
            kind = parse_kind(header)
            assert kind is not None, header
            self._define(number, kind)
            self._count(number, rows)

    # --- keys ----------------------------------------------------------------------------

    def add_keys(self, columns: Sequence[Column], start: int, end: int) -> None:
        """Add rows of a block to the hash table."""
        buckets = self._buckets
        for number, entry in _entries(columns, start, end):
            if number in buckets:
                buckets[number] += entry
            else:
                buckets[number] = bytearray(entry)

    def remove_rows(self, block: Block, start: int, end: int) -> None:
        """Forget rows that the caller is about to delete from a block that has the column KIND."""
        columns = block.columns
        if columns[SEQUENCE][start] <= self.hashed_through:
            hashed_end = min(end, block.position(self.hashed_through + 1))
            for number, entry in _entries(columns, start, hashed_end):
                bucket = self._buckets[number]
                offset = bucket.index(entry)
                while offset % _ENTRY_BYTES:
                    offset = bucket.index(entry, offset + 1)
                del bucket[offset : offset + _ENTRY_BYTES]
                if not bucket:
                    del self._buckets[number]
        self.count_rows(columns[KIND][start:end], -1)

    def candidates(self, key: bytes, newest_blocks: Iterable[Block]) -> list[int]:
        """Return the sorted sequence numbers of the rows that may have `key`.

        Args:
            newest_blocks: the blocks that have rows above `hashed_through`.
        """
        halves = KEY_HALVES.unpack(key)
        tag, number = divmod(sum(halves) % _HASH_PRIME, BUCKETS)
        mask = (1 << TAG_BITS) - 1
        tag &= mask
        entries = array("Q", self._buckets.get(number, b""))
        found = {entry >> TAG_BITS for entry in entries if entry & mask == tag}
        needle = array("Q", halves[1:]).tobytes()
        for block in newest_blocks:
            if (
                block.has(KIND)
                and needle in (lows := block.values(TASK_LOW, 0, len(block))).tobytes()
            ):
                found.update(compress(block.columns[SEQUENCE], map(halves[1].__eq__, lows)))
        return sorted(found)

    @property
    def hashed(self) -> int:
        """The number of entries in the hash table."""
        return sum(map(len, self._buckets.values())) // _ENTRY_BYTES

    def shrink(self) -> None:
        self._buckets = sizes.shrunk(self._buckets)
        self.kinds = sizes.shrunk(self.kinds)
        self._numbers = sizes.shrunk(self._numbers)
        self._counts = sizes.shrunk(self._counts)


def _entries(columns: Sequence[Column], start: int, end: int) -> Iterator[tuple[int, bytes]]:
    """Return (bucket number, entry) of each task among some rows of a block."""
    zeros = bytes(end - start)
    # Both halves are hashed, because an id starts with the time, and a UUID may end in a constant.
    keys = zip(
        columns[TASK_HIGH][start:end] or zeros, columns[TASK_LOW][start:end] or zeros, strict=True
    )
    kinds = columns[KIND][start:end]
    digests = [(high + low) % _HASH_PRIME for high, low in compress(keys, kinds)]
    rows = zip(compress(columns[SEQUENCE][start:end], kinds), digests, strict=True)
    mask = (1 << TAG_BITS) - 1
    entries = [sequence << TAG_BITS | digest // BUCKETS & mask for sequence, digest in rows]
    packed = array("Q", entries).tobytes()
    pieces = [packed[at : at + _ENTRY_BYTES] for at in range(0, len(packed), _ENTRY_BYTES)]
    return zip([digest % BUCKETS for digest in digests], pieces, strict=True)
