"""The blocking cache with large values, for the cache backends of web frameworks.

Bytes that exceed the nodes' limit are stored as chunks (large_values.py), and their key holds a
reference. Each operation takes effect with its one request for that key, so it stays atomic. Small
values need no further request, except in `touch`.

Replaced chunks are deleted at once if this object has seen the large value. Otherwise they last
until they expire, or until any process writes a large value (chunk_index.py).
"""

import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, Final

from dss.base.errors import DssError, Forbidden, TooLarge
from dss.base.limits import CHUNKED_VALUE_BYTES_MAX, VALUE_BYTES_MAX
from dss.client.cache import large_values
from dss.client.cache.large_values import is_reference
from dss.client.cache.multi_key import checked
from dss.client.cache.requests import OUTAGE_ERRORS
from dss.client.cache.values import Entry
from dss.client.sync import Client
from dss.client.sync.chunk_index import ChunkIndex

READ_ATTEMPTS_MAX: Final = 8
"""A value that is replaced during this many consecutive reads counts as a miss."""
SEEN_KEYS_MAX: Final = 4_096
_log = logging.getLogger("dss.client")


def is_large(value: object) -> bool:
    """Return True if the value needs chunks."""
    return isinstance(value, bytes) and len(value) > VALUE_BYTES_MAX


class ChunkedCache:
    """The keys that start with `prefix`. The methods take whole keys, and match those of `Cache`.

    The chunks and their index have the same prefix, so a token's scope and a backup include them.
    """

    def __init__(self, client: Client, prefix: str) -> None:
        self.client = client
        self._cache = client.cache
        self._owner = f"{prefix}#dss-large"
        self._index = ChunkIndex(self._cache, self._owner)
        self._seen_large: set[str] = set()

    # --- reads ----------------------------------------------------------------------------

    def get(self, key: str, default: Any = None) -> Any:
        value = self._cache.get(key, default)
        return (self._follow(key, value) or [default])[0] if is_reference(value) else value

    def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        values = self._cache.get_many(keys)
        for key in [key for key, value in values.items() if is_reference(value)]:
            if found := self._follow(key, values[key]):
                values[key] = found[0]
            else:
                del values[key]
        return values

    def entry(self, key: str) -> Entry | None:
        """Return the key's entry. If chunks were lost, its value is b"", with the key's version."""
        entry = self._cache.entry(key)
        if entry is None or not is_reference(entry.value):
            return entry
        return entry._replace(value=self._load(key, entry.value) or b"")

    def _follow(self, key: str, value: Any) -> list[Any]:
        """Return a list with the data of a reference or with a newer value, or [] for a miss."""
        try:
            for _ in range(READ_ATTEMPTS_MAX):
                if (data := self._load(key, value)) is not None:
                    return [data]
                entry = self._cache.entry(key)
                if entry is None:
                    break
                if entry.value == value:  # A chunk was evicted, so free the key for `add`.
                    with suppress(DssError):
                        self.set(key, b"", ttl=0, if_version=entry.version)
                    break
                if not is_reference(value := entry.value):
                    return [value]
        except OUTAGE_ERRORS:
            if not self._cache._inner._requests.limits.errors_are_misses:
                raise
        return []

    def _load(self, key: str, reference: bytes) -> bytes | None:
        self._remember(key)
        return self._run(large_values.load, reference)  # type: ignore[no-any-return]

    def keys(self, prefix: str) -> Iterator[str]:
        return (key for key in self._cache.keys(prefix) if not key.startswith(self._owner))

    # --- writes ---------------------------------------------------------------------------

    def set(
        self, key: str, value: Any, *, ttl: float | None = None, if_version: str | None = None
    ) -> str:
        """Store a value. Raise TooLarge also if the store or the token refuses a large one."""
        if ttl == 0 or not is_large(value):
            stored = b"" if ttl == 0 else value
            version = self._cache.set(key, stored, ttl=ttl, if_version=if_version)
            self._reclaim((key,))
            return version
        try:
            return self._write_large(self._cache.set, key, value, ttl, if_version=if_version)
        except DssError as error:
            if not if_version and error.code in (Forbidden.code, "memory_full"):
                raise TooLarge(f"the value's chunks were refused: {error.message}") from error
            raise

    def add(self, key: str, value: Any, *, ttl: float | None = None) -> bool:
        if is_large(value) and self._cache.entry(key) is not None:
            return False
        if ttl != 0 and is_large(value):
            return self._write_large(self._cache.add, key, value, ttl)
        is_added = self._cache.add(key, b"" if ttl == 0 else value, ttl=ttl)
        if is_added:
            self._reclaim((key,))
        return is_added

    def set_many(self, values: Mapping[str, Any], *, ttl: float | None = None) -> None:
        small = {key: value for key, value in values.items() if not is_large(value)}
        failures: dict[str, DssError] = {}
        try:
            self._cache.set_many(small, ttl=ttl)
            self._reclaim(small)
        except DssError as error:
            failures = dict.fromkeys(error.extra.get("failed", small), error)
        for key in values.keys() - small.keys():
            try:
                self.set(key, values[key], ttl=ttl)
            except DssError as error:
                failures[key] = error
        checked(failures)

    def get_or_load(self, key: str, load: Callable[[], Any], *, ttl: float | None = None) -> Any:
        loaded: list[Any] = []

        def load_and_stage() -> Any:
            loaded.append(load())
            try:
                return self._stage(staged, key, loaded[0], ttl)
            except (Forbidden, TooLarge, *OUTAGE_ERRORS) as error:
                _log.warning("a large value is not cached: %s", error.message)
                return None

        for _ in range(2):  # The first attempt may find that chunks were evicted.
            staged: dict[str, bytes] = {}
            try:
                value = self._cache.get_or_load(key, load_and_stage, ttl=ttl)
            finally:
                self._finish(staged)
            if found := loaded or (self._follow(key, value) if is_reference(value) else [value]):
                return found[0]
        return load()

    def touch(self, key: str, ttl: float | None) -> bool:
        if ttl == 0:
            return self.delete(key)
        if not self._cache.touch(key, ttl):
            return False
        # Reading afterwards gives the right TTL even if another client has just replaced the value.
        entry = self._cache.entry(key)
        if entry is not None and is_reference(entry.value):
            self._run(large_values.touch, entry.value, entry.ttl)
        return True

    def delete(self, key: str) -> bool:
        existed = self._cache.delete(key)
        self._reclaim((key,))
        return existed

    def delete_many(self, keys: Collection[str]) -> int:
        deleted = self._cache.delete_many(keys)
        self._reclaim(keys)
        return deleted

    def delete_prefix(self, prefix: str) -> int:
        """Delete the keys with this prefix. The returned number does not include chunks."""
        internal = 0
        if self._owner.startswith(prefix) and self._cache.entry(self._owner) is not None:
            internal = sum(1 for _ in self._cache.keys(self._owner))
        deleted = self._cache.delete_prefix(prefix)
        with suppress(DssError):
            self._index.sweep()
        return max(0, deleted - internal)

    def _write_large[T](
        self, write: Callable[..., T], key: str, value: Any, ttl: float | None, **options: Any
    ) -> T:
        staged: dict[str, bytes] = {}
        try:
            return write(key, self._stage(staged, key, value, ttl), ttl=ttl, **options)
        finally:
            self._finish(staged)

    # --- chunks ---------------------------------------------------------------------------

    def _stage(self, staged: dict[str, bytes], key: str, value: Any, ttl: float | None) -> Any:
        """Write a large value's chunks, and return what to store in its key.

        The reference is added to `staged`, which the caller must pass to `_finish`.
        """
        if ttl == 0 or not is_large(value):
            return value
        reference = large_values.new_reference(value, CHUNKED_VALUE_BYTES_MAX)
        self._index.begin(key, reference)
        staged[key] = reference
        self._run(large_values.store, value, ttl, reference)
        return reference

    def _finish(self, staged: Mapping[str, bytes]) -> None:
        """Delete the chunks of the replaced value, or the new ones if the write had no effect."""
        for key, reference in staged.items():
            self._remember(key)
            with suppress(DssError):  # A later sweep finds the record.
                self._index.finish(key, reference)
                self._index.sweep((key,))

    def _reclaim(self, keys: Iterable[str]) -> None:
        if self._seen_large and (replaced := self._seen_large.intersection(keys)):
            self._seen_large -= replaced
            with suppress(DssError):
                self._index.sweep(replaced)

    def _remember(self, key: str) -> None:
        if len(self._seen_large) >= SEEN_KEYS_MAX:
            self._seen_large.clear()
        self._seen_large.add(key)

    def _run(self, function: Callable[..., Any], *args: Any) -> Any:
        return self.client._run_direct(lambda client: function(client.cache, self._owner, *args))
