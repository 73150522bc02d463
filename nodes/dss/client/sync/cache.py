"""The cache of the blocking client, which runs the asyncio client's methods.

Simple requests are direct calls (see affinity.py). The others run in the client's I/O thread.

Load functions run in the caller's thread. Iterable arguments are also consumed there, because
iterating may block, as it does for a Django QuerySet or for `keys()`.
"""

from asyncio import CancelledError
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, Unpack, overload

from dss.client.cache import cache as caches
from dss.client.cache.cached import Cached, CacheSpec
from dss.client.cache.single_flight import LoadOptions, checked_tags
from dss.client.cache.values import Entry, NotNone
from dss.client.checks import Duration
from dss.client.keywords import LoadKeywords
from dss.client.sync.loop_thread import Wrapper


class Cache(Wrapper[caches.Cache]):
    """The blocking form of `dss.client.Cache`, which documents the arguments.

    Example:
        client.cache.set("price/42", {"eur": 7}, ttl=60)
        assert client.cache.get("price/42") == {"eur": 7}
    """

    @overload
    def get(self, key: str, default: Any = None, *, type: None = None) -> Any: ...

    @overload
    def get[T](self, key: str, default: None = None, *, type: type[T]) -> T | None: ...

    @overload
    def get[D, T](self, key: str, default: D, *, type: type[T]) -> T | D: ...

    @overload
    def get(self, key: str, default: Any = None, *, type: Any = None) -> Any: ...

    def get(self, key: str, default: Any = None, *, type: Any = None) -> Any:
        """Return the last committed value of `key`, or `default` on a miss."""
        cache = self._inner
        near = cache.near
        if near is not None and type is None:
            copy = near.find(key)
            if copy is not None:
                return copy.read(None)
        return self._loop.run_direct(cache.get(key, default, type=type))

    @overload
    def entry[T](self, key: str, *, type: type[T]) -> Entry[T] | None: ...

    @overload
    def entry(self, key: str, *, type: Any = None) -> Entry | None: ...

    def entry(self, key: str, *, type: Any = None) -> Entry | None:
        """Return the value with its version and remaining TTL, or None on a miss."""
        return self._loop.run_direct(self._inner.entry(key, type=type))

    def set(
        self,
        key: str,
        value: Any,
        *,
        ttl: Duration | None = None,
        if_version: str | int | None = None,
        claim: str | None = None,
        tags: Iterable[str] = (),
    ) -> str:
        """Store a value, and return its version."""
        tags = checked_tags(tags)
        return self._loop.run_direct(
            self._inner.set(key, value, ttl=ttl, if_version=if_version, claim=claim, tags=tags)
        )

    def add(
        self, key: str, value: Any, *, ttl: Duration | None = None, tags: Iterable[str] = ()
    ) -> bool:
        """Store a value only if the key has none. Return True if it was stored."""
        return self._loop.run_direct(self._inner.add(key, value, ttl=ttl, tags=checked_tags(tags)))

    def delete(self, key: str) -> bool:
        """Delete a key. Return False if it had no value."""
        return self._loop.run_direct(self._inner.delete(key))

    def touch(self, key: str, ttl: Duration | None) -> bool:
        """Set a new TTL in seconds, or remove it with None. Return False if the key is missing."""
        return self._loop.run_direct(self._inner.touch(key, ttl))

    def incr(
        self, key: str, by: int = 1, *, ttl: Duration | None = None, ttl_from: str = "now"
    ) -> int:
        """Add `by` to a counter atomically, and return the sum."""
        return self._loop.run_direct(self._inner.incr(key, by, ttl=ttl, ttl_from=ttl_from))

    @overload
    def get_or_load[T](
        self,
        key: str,
        load: Callable[[], NotNone],
        *,
        type: type[T],
        **options: Unpack[LoadKeywords],
    ) -> T: ...

    @overload
    def get_or_load[T](
        self,
        key: str,
        load: Callable[[], object],
        *,
        type: type[T],
        **options: Unpack[LoadKeywords],
    ) -> T | None: ...

    @overload
    def get_or_load(
        self,
        key: str,
        load: Callable[[], Any],
        *,
        type: Any = None,
        **options: Unpack[LoadKeywords],
    ) -> Any: ...

    def get_or_load(
        self,
        key: str,
        load: Callable[[], Any],
        *,
        ttl: Duration | None = None,
        stale: Duration = 0,
        tags: Iterable[str] = (),
        type: Any = None,
        load_time: Duration = 10,
        cache_none: bool | Duration = False,
        stale_if_error: bool = False,
    ) -> Any:
        """Return the cached value. On a miss, call `load` in this thread and store its result."""
        options = LoadOptions.of(key, ttl, stale, tags, type, load_time, cache_none, stale_if_error)
        loads = self._inner.loads

        async def give_up(claim: str, error: BaseException) -> None:
            loads.give_up(key, claim, error)

        entry, claim = self._loop.run_direct(
            loads.find(options), undo=lambda found: give_up(found[1], CancelledError())
        )
        if entry is not None and not claim:
            return entry.value
        try:
            with options.loading():
                value = load()
        except BaseException as error:
            self._loop.run(give_up(claim, error))
            return options.value_after(error, entry)
        return self._loop.run(loads.fill(options, claim, value))

    def cached[**P, T](
        self,
        key: str,
        *,
        ttl: Duration | None = None,
        stale: Duration = 0,
        tags: Iterable[str] = (),
        type: Any = None,
        load_time: Duration = 10,
        ignore: Iterable[str] = (),
        cache_none: bool | Duration = False,
        stale_if_error: bool = False,
    ) -> Callable[[Callable[P, T]], Cached[P, T]]:
        """Return a decorator that caches a function's results with `get_or_load`."""
        spec = CacheSpec.of(
            key, tags, ignore, ttl=ttl, stale=stale, type=type, load_time=load_time,
            cache_none=cache_none, stale_if_error=stale_if_error,
        )  # fmt: skip
        return lambda function: Cached(function, spec, self.get_or_load, self.delete)

    def claim(
        self,
        key: str,
        *,
        wait: Duration | None = 10,
        load_time: Duration = 10,
        stale: Duration = 0,
        tags: Iterable[str] = (),
    ) -> Entry:
        """Return the cached value or, on a miss, a load lease: the exclusive right to load it."""
        cache, tags = self._inner, checked_tags(tags)
        claim = cache.claim(key, wait=wait, load_time=load_time, stale=stale, tags=tags)
        return self._loop.run(claim, undo=lambda entry: cache.give_back(key, entry.claim))

    def give_back(self, key: str, claim: str) -> None:
        """Give up the exclusive right to load `key`, which `Cache.claim` granted. Store no value.

        Another caller can then load the missing value at once.
        """
        self._loop.run(self._inner.give_back(key, claim))

    @overload
    def wait_for[T](
        self, key: str, *, wait: Duration | None = None, after: str = "", type: type[T]
    ) -> Entry[T] | None: ...

    @overload
    def wait_for(
        self, key: str, *, wait: Duration | None = None, after: str = "", type: Any = None
    ) -> Entry | None: ...

    def wait_for(
        self, key: str, *, wait: Duration | None = None, after: str = "", type: Any = None
    ) -> Entry | None:
        """Wait until `key` has a value, and return its entry. Return None if `wait` runs out."""
        return self._loop.run(self._inner.wait_for(key, wait=wait, after=after, type=type))

    @overload
    def wait_for_any[T](
        self, keys: Iterable[str], *, wait: Duration | None = None, type: type[T]
    ) -> dict[str, Entry[T]]: ...

    @overload
    def wait_for_any(
        self, keys: Iterable[str], *, wait: Duration | None = None, type: Any = None
    ) -> dict[str, Entry]: ...

    def wait_for_any(
        self,
        keys: Iterable[str] | Mapping[str, str],
        *,
        wait: Duration | None = None,
        type: Any = None,
    ) -> dict[str, Entry]:
        """Wait until at least one key has a value, and return the entries of the keys found."""
        versions = caches.versions_by_key(keys)
        return self._loop.run(self._inner.wait_for_any(versions, wait=wait, type=type))

    @overload
    def get_many[T](self, keys: Iterable[str], *, type: type[T]) -> dict[str, T]: ...

    @overload
    def get_many(self, keys: Iterable[str], *, type: Any = None) -> dict[str, Any]: ...

    def get_many(self, keys: Iterable[str], *, type: Any = None) -> dict[str, Any]:
        """Return the values of these keys as a dict. Missing keys are left out."""
        return self._loop.run_direct(self._inner.get_many(caches.key_list(keys), type=type))

    def set_many(
        self, values: Mapping[str, Any], *, ttl: Duration | None = None, tags: Iterable[str] = ()
    ) -> dict[str, str]:
        """Store several values, not atomically, and return their versions by key."""
        return self._loop.run_direct(
            self._inner.set_many(dict(values), ttl=ttl, tags=checked_tags(tags))
        )

    def delete_many(self, keys: Iterable[str]) -> int:
        """Delete keys and return how many had a value."""
        return self._loop.run_direct(self._inner.delete_many(caches.key_list(keys)))

    def forget(self, *tags: str) -> None:
        """Invalidate every value that was stored with one of these tags."""
        self._loop.run_direct(self._inner.forget(*tags))

    def keys(self, prefix: str = "") -> Iterator[str]:
        """Yield the keys with this prefix, in no order. This scans the whole backing store."""
        yield from self._loop.iterate_pages(self._inner._key_pages(prefix))

    def delete_prefix(self, prefix: str, *, keep_control_state: bool | None = None) -> int:
        """Delete the keys with this prefix, and return their number."""
        return self._loop.run(
            self._inner.delete_prefix(prefix, keep_control_state=keep_control_state)
        )

    def clear(self, *, keep_control_state: bool = True) -> int:
        """Delete every key in the cluster's cache, and return how many were deleted."""
        return self._loop.run(self._inner.clear(keep_control_state=keep_control_state))
