"""What memory holds of the closed pages of ended records: about three bytes for each record.

A group describes up to 256 consecutive pages. It has a fingerprint of each record's key, and the
record's page. Most messages end in about the order of their sequence numbers, so each page also
has a range of those. A message outside its page's range gets a second fingerprint.

Groups are immutable, so a snapshot shares their bytes. The constants here are replicated rules of
feature level 8.
"""

import struct
from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from typing import Final, NamedTuple
from zlib import crc32

import msgspec
from msgspec.structs import replace

from dss.server.core.queues.task_records import ALIAS, KEY_HALVES, RecordHead

GROUP_PAGES: Final = 256
GROUP_FINGERPRINTS: Final = 16_384
"""A group is full once it has this many. Sorting them takes a few milliseconds."""
SCANNED_FINGERPRINTS_MAX: Final = 512
"""A full group with at most this many is not sorted, because its offsets would be larger."""
BUCKET_BITS: Final = 10
TAG_BITS: Final = 16
"""A fingerprint is a bucket number and a tag. A sorted group stores only the tags. Among 20 million
records, one lookup in three reads a page in vain.
"""
RANGE_PAGES: Final = 4
"""The ranges of at most this many pages include the same sequence number."""

_PAGE: Final = struct.Struct("<qqqqIHH")
PAGE_ROW_BYTES: Final = _PAGE.size
_KEPT: Final = struct.Struct("<qI")
_BOUNDS: Final = struct.Struct("<HH")
_SEQUENCE: Final = struct.Struct("<q")


class Page(NamedTuple):
    sequence: int
    """The number under which the page is stored as a payload."""
    expires_at_ms: int
    """The Unix time at which all its records have expired."""
    low: int
    high: int
    """The range of its messages' sequence numbers. `high` never decreases from page to page."""
    size: int
    records: int
    kept: int
    """How many payloads of messages its records keep."""


def fingerprints_of(names: Iterable[bytes]) -> list[int]:
    """Return the fingerprints of keys and of packed sequence numbers."""
    shift = 32 - BUCKET_BITS - TAG_BITS
    return [digest >> shift for digest in map(crc32, names)]


def pack_kept(heads: Sequence[RecordHead]) -> bytes:
    """Encode (sequence number, size) of the payloads that these records keep."""
    kept = [head for head in heads if head.payload_bytes]
    return b"".join([_KEPT.pack(head.sequence, head.payload_bytes) for head in kept])


def unpack_kept(data: bytes) -> Iterator[tuple[int, int]]:
    return _KEPT.iter_unpack(data)


def unpack_pages(data: bytes) -> Iterator[Page]:
    return map(Page._make, _PAGE.iter_unpack(data))


def sequence_range(heads: Sequence[RecordHead], highs: Sequence[int]) -> tuple[int, int]:
    """Choose the range of a new page, given `high` of the RANGE_PAGES pages before it."""
    sequences = sorted([head.sequence for head in heads if head.outcome != ALIAS]) or [0]
    # A few messages with a high priority may be far ahead. If the range included them, all the
    # messages that they have overtaken would be below the ranges of their own pages.
    lower, upper = sequences[len(sequences) // 4], sequences[len(sequences) * 3 // 4]
    high = max(highs[-1], sequences[bisect_left(sequences, upper + 3 * (upper - lower) + 1) - 1])
    first = bisect_left(sequences, highs[0] + 1)
    return (sequences[first] if first < len(sequences) else high + 1), high


class PageGroup(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The index of consecutive pages. All integers are little-endian."""

    dropped: int = 0
    """How many of the first pages are gone. Their fingerprints remain."""
    low: int = 2**62
    """A lower bound of the pages' ranges."""
    pages: bytes = b""
    """The remaining pages, as `Page`s."""
    kept: bytes = b""
    """The payloads that those pages keep. See `pack_kept`."""
    fingerprints: bytes = b""
    """Four bytes each in the order of their pages, or, with `offsets`, the sorted tags."""
    owners: bytes = b""
    """For each fingerprint, the number of its page within the group."""
    offsets: bytes = b""
    """The position of each bucket's first tag, and the end. Empty unless the group is sorted."""

    @property
    def page_count(self) -> int:
        return len(self.pages) // _PAGE.size

    @property
    def is_full(self) -> bool:
        is_long = self.dropped + self.page_count >= GROUP_PAGES
        return bool(self.offsets) or is_long or len(self.owners) >= GROUP_FINGERPRINTS

    @property
    def size(self) -> int:
        return sum(map(len, (self.pages, self.kept, self.fingerprints, self.owners, self.offsets)))

    def page(self, position: int) -> Page:
        """Return one of the remaining pages. A negative position counts from the end."""
        return Page._make(_PAGE.unpack_from(self.pages, position * _PAGE.size))

    def with_page(self, page: Page, heads: Sequence[RecordHead]) -> PageGroup:
        """Return this group, which must not be full, with one more page."""
        highs = [head.key_high for head in heads if head.framework]
        lows = [head.key_low for head in heads if head.framework]
        low, high = page.low, page.high
        endings = [head.sequence for head in heads if head.outcome != ALIAS]
        outside = [sequence for sequence in endings if not low <= sequence <= high]
        wanted = fingerprints_of(map(KEY_HALVES.pack, highs, lows, strict=True))
        wanted += fingerprints_of(map(_SEQUENCE.pack, outside))
        group = PageGroup(
            self.dropped,
            min(self.low, low),
            self.pages + _PAGE.pack(*page),
            self.kept + pack_kept(heads),
            self.fingerprints + struct.pack(f"<{len(wanted)}I", *wanted),
            self.owners + bytes((self.dropped + self.page_count,)) * len(wanted),
        )
        is_large = len(group.owners) > SCANNED_FINGERPRINTS_MAX
        return group._sorted() if is_large and group.is_full else group

    def _sorted(self) -> PageGroup:
        count = len(self.owners)
        pairs = zip(struct.unpack(f"<{count}I", self.fingerprints), self.owners, strict=True)
        entries = sorted([value << 8 | owner for value, owner in pairs])
        starts = range(0, 2**BUCKET_BITS + 1 << TAG_BITS + 8, 1 << TAG_BITS + 8)
        offsets = [bisect_left(entries, start) for start in starts]
        mask = (1 << TAG_BITS) - 1
        return replace(
            self,
            fingerprints=struct.pack(f"<{count}H", *[entry >> 8 & mask for entry in entries]),
            owners=bytes([entry & 0xFF for entry in entries]),
            offsets=struct.pack(f"<{len(offsets)}H", *offsets),
        )

    def without_first(self) -> tuple[PageGroup, bytes]:
        """Return this group without its first page, and the payloads that this page has kept."""
        end = self.page(0).kept * _KEPT.size
        rest = replace(
            self, dropped=self.dropped + 1, pages=self.pages[_PAGE.size :], kept=self.kept[end:]
        )
        return rest, self.kept[:end]

    def without_last(self) -> tuple[PageGroup, bytes]:
        """Do as `without_first` for the last page.

        A later page may get its fingerprints, which then only cause reads in vain.
        """
        start = len(self.kept) - self.page(-1).kept * _KEPT.size
        rest = replace(self, pages=self.pages[: -_PAGE.size], kept=self.kept[:start])
        return rest, self.kept[start:]


def candidate_pages(groups: Sequence[PageGroup], wanted: bytes | int) -> Iterator[int]:
    """Yield the sequence numbers of the pages that may have a record of `wanted`, newest first."""
    [value] = fingerprints_of([_SEQUENCE.pack(wanted) if isinstance(wanted, int) else wanted])
    bucket, tag = divmod(value, 1 << TAG_BITS)
    whole = value.to_bytes(4, "little")
    short = tag.to_bytes(2, "little")
    for group in reversed(groups):
        if group.offsets:
            start, end = _BOUNDS.unpack_from(group.offsets, 2 * bucket)
            needle, start, end = short, 2 * start, 2 * end
        else:
            needle, start, end = whole, 0, len(group.fingerprints)
        positions: set[int] = set()
        while (start := group.fingerprints.find(needle, start, end)) >= 0:
            if not start % len(needle):
                positions.add(group.owners[start // len(needle)] - group.dropped)
            start += 1
        if isinstance(wanted, int) and group.low <= wanted <= group.page(-1).high:
            rows = enumerate(_PAGE.iter_unpack(group.pages))
            positions.update([at for at, (_, _, low, high, *_) in rows if low <= wanted <= high])
        for position in sorted(positions, reverse=True) if positions else ():
            if 0 <= position < group.page_count:
                yield group.page(position).sequence
