"""Finds and deletes the chunks that no cached value refers to any more.

A plain write or delete does not reveal that it has replaced a reference, and a writer may die
between its chunks and its reference. Without a TTL, those chunks would stay for ever. A writer
therefore records each large value in an index before it writes the chunks. The index is one cache
value, which is updated by compare-and-swap. A sweep compares the records with the keys' values.

A reference is written only once. If its write has finished and the key has another value, its
chunks are therefore garbage.
"""

import random
import time
from collections.abc import Collection, Mapping
from typing import Final, NamedTuple

from dss.base.backoff import Backoff
from dss.base.errors import Conflict, Overloaded
from dss.base.limits import VALUE_BYTES_MAX
from dss.client.cache import large_values
from dss.client.cache.values import TypeMismatch, stored, value_of
from dss.client.sync.cache import Cache

WRITE_S_MAX: Final = 600
"""A write that is unfinished after this time counts as abandoned. If its writer is still alive, the
value becomes a miss.
"""
SWEEP_RECORDS_MAX: Final = 256
"""How many records a sweep samples. Each write adds only one, so garbage cannot accumulate."""
_ATTEMPTS_MAX: Final = 50
_BACKOFF: Final = Backoff(0.002, 0.1, jitter=True)


class Record(NamedTuple):
    """The index's record of one reference."""

    key: str
    writing_until_s: int = 0
    """The Unix time until which the write may be in progress, or 0 once it has finished."""


class ChunkIndex:
    """The index in the cache key `owner`, which is also the owner of the chunks."""

    def __init__(self, cache: Cache, owner: str) -> None:
        self._cache = cache
        self._owner = owner

    def begin(self, key: str, reference: bytes) -> None:
        """Record a write. The sweep comes first, because it can make space in a full store."""
        self.sweep()
        self._update({reference.decode(): Record(key, int(time.time()) + WRITE_S_MAX)})

    def finish(self, key: str, reference: bytes) -> None:
        """Record that a write has ended, whether or not it succeeded."""
        self._update({reference.decode(): Record(key)})

    def sweep(self, keys: Collection[str] | None = None) -> None:
        """Delete the unused chunks of these keys, or of a sample of all keys."""
        now_s = time.time()
        finished = [
            (reference.encode(), key)
            for reference, (key, writing_until_s) in self._read()[0].items()
            if writing_until_s < now_s and (keys is None or key in keys)
        ]
        if keys is None and len(finished) > SWEEP_RECORDS_MAX:
            finished = random.sample(finished, SWEEP_RECORDS_MAX)
        values = self._cache.get_many({key for _, key in finished})
        unused: dict[str, Record | None] = {}
        for reference, key in finished:
            if values.get(key) == reference:
                continue
            entry = self._cache.entry(key)  # `get_many` may report a failed read as a miss
            if entry is None or entry.value != reference:
                self._cache.delete_many(large_values.chunk_keys(self._owner, reference).values())
                unused[reference.decode()] = None
        if unused:
            self._update(unused)

    def _read(self) -> tuple[dict[str, Record], str | None]:
        """Return the records by reference, and the index's version. A damaged index is empty."""
        entry = self._cache.entry(self._owner)
        if entry is None:
            return {}, None
        try:
            return value_of(*stored(entry.value), dict[str, Record]), entry.version
        except TypeMismatch:
            return {}, entry.version

    def _update(self, changes: Mapping[str, Record | None]) -> None:
        """Store these records, and remove those that are None."""
        for attempt in range(_ATTEMPTS_MAX):
            old, version = self._read()
            records = {name: record for name, record in {**old, **changes}.items() if record}
            # Only thousands of large values fill the index. The oldest then rely on their TTL.
            while len(stored(records)[0]) > VALUE_BYTES_MAX:
                del records[next(iter(records))]
            if records == old or self._swap(records, version):
                return
            time.sleep(_BACKOFF.delay_s(attempt))
        raise Overloaded("too many clients are writing large cache values at once: retry later")

    def _swap(self, records: dict[str, Record], version: str | None) -> bool:
        if version is None:
            return self._cache.add(self._owner, records)
        try:
            self._cache.set(self._owner, records, ttl=None if records else 0, if_version=version)
        except Conflict as error:
            if error.code != "precondition_failed":
                raise
            return False
        return True
