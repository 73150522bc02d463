"""The deduplication ids that a queue remembers.

The ids are stored only once, in a log of encoded chunks, which a snapshot copies. A compact hash
table names the chunks that may contain an id. Only a duplicate, or a rare collision, decodes one.
The table uses Python's own string hash, which differs between processes, so neither a result nor
the memory estimate may depend on it.

Expired ids are removed in bulk, and not at the same moment on every replica. The replicas still
agree on what is a duplicate, because a lookup ignores any id that has expired.
"""

import struct
from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from dss.server.core.machine import array_header
from dss.server.core.queues.sizes import DEDUP_BUCKET_BYTES, DEDUP_ID_BYTES, Totals, shrunk

DedupEntry = tuple[str, int, int]
"""(`dedup_id`, the sequence number of the message that used it, that message's send time)."""

CHUNK_IDS: Final = 100
BUCKETS: Final = 16_384
"""The number is fixed, because rehashing millions of ids would block the event loop."""
_SLOT: Final = struct.Struct("<II")
"""An id in a bucket: 32 further bits of its hash, and the number of its chunk."""
_MASK: Final = 2**32 - 1
_CHUNK_BYTES: Final = 160
"""The memory of a chunk, apart from its entries."""

_hash = hash
"""Tests replace this to force collisions."""
_encode = msgspec.msgpack.Encoder().encode
decode_chunk = msgspec.msgpack.Decoder(list[DedupEntry]).decode


class _Chunk(msgspec.Struct, gc=False):
    first_ms: int
    """When the first entry's id was used."""
    count: int
    data: bytes | bytearray
    """The encoded entries, one after another."""

    def encoded(self) -> bytes:
        return array_header(self.count) + self.data


class DedupIds:
    """Maps each recently used `dedup_id` of one queue to the message that used it.

    Attributes:
        expired_ms: ids that were used up to this time stay expired even if the window grows.
    """

    def __init__(self, partition: Totals) -> None:
        self.expired_ms = -1
        self.memory = 0
        self._partition = partition
        self._length = 0
        self._buckets: dict[int, bytearray] = {}
        """Each bucket holds the `_SLOT`s of its ids, oldest first."""
        self._chunks: deque[_Chunk] = deque()
        """The log, oldest first."""
        self._first_number = 0
        """The number of the oldest chunk."""
        self._log_bytes = 0

    def __len__(self) -> int:
        """Count the log's entries, including expired ones that have not been removed yet."""
        return self._length

    @property
    def oldest_ms(self) -> int | None:
        """When the oldest id was used, or None if there are none."""
        return self._chunks[0].first_ms if self._chunks else None

    def find(self, dedup_id: str, since_ms: int) -> int | None:
        """Return the sequence number of the message that used `dedup_id` after `since_ms`."""
        digest = _hash(dedup_id)
        bucket, tag = self._buckets.get(digest % BUCKETS), digest >> 32 & _MASK
        if bucket is None or tag.to_bytes(4, "little") not in bucket:
            return None
        since_ms = max(since_ms, self.expired_ms)
        for each, number in _SLOT.iter_unpack(bucket):
            if each == tag:
                chunk = self._chunks[(number - self._first_number) & _MASK]
                for used_id, sequence, sent_ms in decode_chunk(chunk.encoded()):
                    if used_id == dedup_id and sent_ms > since_ms:
                        return sequence
        return None

    def add(self, entries: Iterable[DedupEntry]) -> None:
        """Remember ids that are at least as new as all others. Earlier uses must have expired."""
        chunks, buckets = self._chunks, self._buckets
        count = 0
        for entry in entries:
            if not chunks or chunks[-1].count >= CHUNK_IDS:
                if chunks:
                    chunks[-1].data = bytes(chunks[-1].data)  # Free the spare capacity.
                chunks.append(_Chunk(entry[2], 0, bytearray()))
            chunk, encoded = chunks[-1], _encode(entry)
            chunk.data += encoded
            chunk.count += 1
            digest = _hash(entry[0])
            slot = _SLOT.pack(digest >> 32 & _MASK, (self._first_number + len(chunks) - 1) & _MASK)
            if (bucket := buckets.get(digest % BUCKETS)) is None:
                buckets[digest % BUCKETS] = bytearray(slot)
            else:
                bucket += slot
            self._log_bytes += len(encoded)
            count += 1
        self._count(count)

    def expire(self, since_ms: int, limit: int | None) -> int:
        """Remove the ids that were used up to `since_ms`, and return how many.

        Stop early, at the end of a chunk, once `limit` ids have been removed.
        """
        since_ms, removed = max(since_ms, self.expired_ms), 0
        while (oldest_ms := self.oldest_ms) is not None and oldest_ms <= since_ms:
            if limit is not None and removed >= limit:
                break
            chunk = self._chunks.popleft()
            entries = decode_chunk(chunk.encoded())
            kept = [entry for entry in entries if entry[2] > since_ms]
            for dedup_id, _, _ in entries[: len(entries) - len(kept)]:
                self._forget_oldest(_hash(dedup_id) % BUCKETS)
            removed += len(entries) - len(kept)
            data = b"".join(map(_encode, kept))
            self._log_bytes += len(data) - len(chunk.data)
            if kept:
                self._chunks.appendleft(_Chunk(kept[0][2], len(kept), data))
            else:
                self._first_number += 1
        if removed:
            self._count(-removed)
        return removed

    def _forget_oldest(self, number: int) -> None:
        bucket = self._buckets[number]
        del bucket[: _SLOT.size]
        if not bucket:
            del self._buckets[number]

    def chunks(self) -> Iterator[bytes]:
        """Yield the log of ids as encoded lists of entries. Some of the ids may have expired."""
        return (chunk.encoded() for chunk in self._chunks)

    @property
    def chunk_count(self) -> int:
        return len(self._chunks)

    def entries(self, since_ms: int) -> Iterator[DedupEntry]:
        """Yield the ids that were used after `since_ms` and have not expired, oldest first."""
        since_ms = max(since_ms, self.expired_ms)
        return (one for chunk in self.chunks() for one in decode_chunk(chunk) if one[2] > since_ms)

    def clear(self) -> None:
        self._buckets, self._chunks, self._log_bytes = {}, deque(), 0
        self._count(-self._length)

    def shrink(self) -> None:
        self._buckets = shrunk(self._buckets)

    def _count(self, added: int) -> None:
        self._length += added
        self._partition.dedup_ids += added
        buckets = round(BUCKETS * (1 - (1 - 1 / BUCKETS) ** self._length))  # the expected number
        table = self._length * DEDUP_ID_BYTES + buckets * DEDUP_BUCKET_BYTES
        memory = table + self._log_bytes + len(self._chunks) * _CHUNK_BYTES
        self._partition.memory += memory - self.memory
        self.memory = memory
