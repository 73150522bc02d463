"""The deduplication ids that a queue remembers.

Expired ids are removed in bulk, and not at the same moment on every replica. The replicas still
agree on what is a duplicate, because a lookup ignores any id that has expired.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from dss.core.queueing.sizes import Totals, dedup_memory, shrunk

DedupEntry = tuple[str, int, int]
"""(`dedup_id`, the sequence number of the message that used it, that message's send time)."""

CHUNK_IDS: Final = 500
"""The ids are also logged in time order, in encoded chunks of this many. A snapshot copies those
chunks, so it does not encode the same id again.
"""
_SEQUENCE_BITS: Final = 64

_encode = msgspec.msgpack.Encoder().encode
decode_chunk = msgspec.msgpack.Decoder(list[DedupEntry]).decode


class DedupIds:
    """Maps each recently used `dedup_id` of one queue to the message that used it.

    Attributes:
        expired_ms: ids that were used up to this time stay expired even if the window grows.
    """

    def __init__(self, partition: Totals) -> None:
        self.expired_ms = -1
        self.memory = 0
        self._partition = partition
        self._used: dict[str, int] = {}
        """Each id's send time and sequence number, packed into one integer to save memory."""
        self._chunks: deque[tuple[int, bytes]] = deque()
        """The encoded chunks of the log, oldest first, each with its first entry's send time."""
        self._newest: list[DedupEntry] = []
        """The entries after the last chunk."""

    def __len__(self) -> int:
        return len(self._used)

    @property
    def oldest_ms(self) -> int | None:
        """When the oldest id was used, or None if there are none."""
        if self._chunks:
            return self._chunks[0][0]
        return self._newest[0][2] if self._newest else None

    def find(self, dedup_id: str, since_ms: int) -> int | None:
        """Return the sequence number of the message that used `dedup_id` after `since_ms`."""
        used = self._used.get(dedup_id)
        if used is None or used >> _SEQUENCE_BITS <= max(since_ms, self.expired_ms):
            return None
        return used % (1 << _SEQUENCE_BITS)

    def add(self, entries: Iterable[DedupEntry]) -> None:
        """Remember ids that are at least as new as all others. Each may replace an expired use."""
        used = self._used
        new = []
        for entry in entries:
            dedup_id, sequence, sent_ms = entry
            if dedup_id not in used:
                new.append(dedup_id)
            used[dedup_id] = sent_ms << _SEQUENCE_BITS | sequence
            self._newest.append(entry)
            if len(self._newest) == CHUNK_IDS:
                self._chunks.append((self._newest[0][2], _encode(self._newest)))
                self._newest = []
        self._count(new, 1)

    def expire(self, since_ms: int, limit: int | None) -> int:
        """Remove the ids that were used up to `since_ms`, and return how many.

        Stop early, at the end of a chunk, once `limit` ids have been removed.
        """
        since_ms, removed = max(since_ms, self.expired_ms), 0
        while (oldest_ms := self.oldest_ms) is not None and oldest_ms <= since_ms:
            if limit is not None and removed >= limit:
                break
            encoded = bool(self._chunks)
            entries = decode_chunk(self._chunks.popleft()[1]) if encoded else self._newest
            kept = [entry for entry in entries if entry[2] > since_ms]
            self._forget(entries[: len(entries) - len(kept)])
            removed += len(entries) - len(kept)
            if not encoded:
                self._newest = kept
            elif kept:
                self._chunks.appendleft((kept[0][2], _encode(kept)))
        return removed

    def _forget(self, entries: Iterable[DedupEntry]) -> None:
        current = [
            dedup_id
            for dedup_id, sequence, sent_ms in entries
            if self._used.get(dedup_id) == sent_ms << _SEQUENCE_BITS | sequence
        ]
        for dedup_id in current:
            del self._used[dedup_id]
        self._count(current, -1)

    def chunks(self) -> list[bytes]:
        """Return the log of ids as encoded lists of entries. Some of the ids may have expired."""
        newest = [_encode(self._newest)] if self._newest else []
        return [chunk for _, chunk in self._chunks] + newest

    def entries(self, since_ms: int) -> Iterator[DedupEntry]:
        """Yield the ids that were used after `since_ms` and have not expired, oldest first."""
        since_ms = max(since_ms, self.expired_ms)
        return (one for chunk in self.chunks() for one in decode_chunk(chunk) if one[2] > since_ms)

    def clear(self) -> None:
        self._partition.dedup_ids -= len(self._used)
        self._partition.memory -= self.memory
        self._used, self._chunks, self._newest, self.memory = {}, deque(), [], 0

    def shrink(self) -> None:
        self._used = shrunk(self._used)

    def _count(self, ids: list[str], sign: int) -> None:
        memory = sign * dedup_memory(ids)
        self.memory += memory
        self._partition.memory += memory
        self._partition.dedup_ids += sign * len(ids)
