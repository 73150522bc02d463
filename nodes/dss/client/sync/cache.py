"""The cache of `dss.client.sync`. What is loaded on a miss is loaded in the caller's thread.

Iterables are consumed in the caller's thread, too: they may block, as `keys()` or a QuerySet does.
"""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, ParamSpec, TypeVar

from dss.base.errors import Invalid
from dss.client.cache import cache as caches
from dss.client.cache.cached import Cached, How
from dss.client.cache.single_flight import Wanted, checked_tags
from dss.client.cache.values import Entry
from dss.client.sync.loop_thread import Wrapper

P = ParamSpec("P")
T = TypeVar("T")


class Cache(Wrapper[caches.Cache]):
    """See `dss.client.Cache`.

    Example:
        client.cache.put("price/42", {"eur": 7}, ttl=60)
        assert client.cache.get("price/42") == {"eur": 7}
    """

    def get(self, key: str, default: Any = None, *, type: Any = None) -> Any:
        """The last committed value of `key`, or `default`."""
        near = self._inner.near
        if near is not None and type is None:
            copy = near.find(key)
            if copy is not None:
                return copy.read(None)
        return self._loop.run(self._inner.get(key, default, type=type))

    def entry(self, key: str, *, type: Any = None) -> Entry | None:
        """The value with its version and the time it has left; None when there is none."""
        return self._loop.run(self._inner.entry(key, type=type))

    def put(
        self,
        key: str,
        value: Any,
        *,
        ttl: float | None = None,
        if_version: str | int | None = None,
        claim: str | None = None,
        tags: Iterable[str] = (),
    ) -> str:
        """Store `value`; its version."""
        tags = checked_tags(tags)
        return self._loop.run(
            self._inner.put(key, value, ttl=ttl, if_version=if_version, claim=claim, tags=tags)
        )

    def add(
        self, key: str, value: Any, *, ttl: float | None = None, tags: Iterable[str] = ()
    ) -> bool:
        """Store `value` only where there is none; whether it did."""
        return self._loop.run(self._inner.add(key, value, ttl=ttl, tags=checked_tags(tags)))

    def delete(self, key: str) -> bool:
        """Remove `key`; False when there was none."""
        return self._loop.run(self._inner.delete(key))

    def touch(self, key: str, ttl: float | None) -> bool:
        """Give a value another end; False when there is none."""
        return self._loop.run(self._inner.touch(key, ttl))

    def incr(
        self, key: str, by: int = 1, *, ttl: float | None = None, ttl_from: str = "now"
    ) -> int:
        """Add to a whole number; the sum."""
        return self._loop.run(self._inner.incr(key, by, ttl=ttl, ttl_from=ttl_from))

    def get_or_load(
        self,
        key: str,
        load: Callable[[], Any],
        *,
        ttl: float | None = None,
        stale: float = 0,
        tags: Iterable[str] = (),
        type: Any = None,
        load_time: float = 10,
    ) -> Any:
        """The value of `key`; where there is none, what `load` gives in this thread."""
        wanted = Wanted.of(key, ttl, stale, tags, type, load_time)
        loads = self._inner.loads

        async def give_up(claim: str, error: BaseException) -> None:
            loads.give_up(key, claim, error)

        entry, claim = self._loop.run(
            loads.find(wanted), undo=lambda found: give_up(found[1], CancelledError())
        )
        if entry is not None:
            return entry.value
        try:
            with wanted.loading():
                value = load()
        except BaseException as error:
            self._loop.run(give_up(claim, error))
            raise
        return self._loop.run(loads.fill(wanted, claim, value))

    def cached(
        self,
        key: str,
        *,
        ttl: float | None = None,
        stale: float = 0,
        tags: Iterable[str] = (),
        type: Any = None,
        load_time: float = 10,
        ignore: Iterable[str] = (),
    ) -> Callable[[Callable[P, T]], Cached[P, T]]:
        """A decorator: `get_or_load` around a function, with a key made of its arguments."""
        how = How.of(key, tags, ignore, ttl=ttl, stale=stale, type=type, load_time=load_time)
        return lambda function: Cached(function, how, self.get_or_load, self.delete)

    def claim(
        self,
        key: str,
        *,
        wait: float | None = 10,
        load_time: float = 10,
        stale: float = 0,
        tags: Iterable[str] = (),
    ) -> Entry:
        """The value, or the right to load it."""
        cache, tags = self._inner, checked_tags(tags)
        claim = cache.claim(key, wait=wait, load_time=load_time, stale=stale, tags=tags)
        return self._loop.run(claim, undo=lambda entry: cache.give_back(key, entry.claim))

    def give_back(self, key: str, claim: str) -> None:
        """Nothing is put with this claim: the next one may load the value at once."""
        self._loop.run(self._inner.give_back(key, claim))

    def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        """The values of those that there are, by key."""
        return self._loop.run(self._inner.get_many(_listed(keys)))

    def put_many(
        self, values: Mapping[str, Any], *, ttl: float | None = None, tags: Iterable[str] = ()
    ) -> dict[str, str]:
        """Store all, each for itself; their versions by key."""
        return self._loop.run(self._inner.put_many(dict(values), ttl=ttl, tags=checked_tags(tags)))

    def delete_many(self, keys: Iterable[str]) -> int:
        """Remove all; how many there were."""
        return self._loop.run(self._inner.delete_many(_listed(keys)))

    def forget(self, *tags: str) -> None:
        """From now on, nobody reads a value that was put with one of these tags."""
        self._loop.run(self._inner.forget(*tags))

    def keys(self, prefix: str = "") -> Iterator[str]:
        """All that begin so, read a page at a time, in no order."""
        yield from self._loop.iterate(self._inner.keys(prefix))

    def delete_prefix(self, prefix: str) -> int:
        """Remove all keys that begin so; how many."""
        return self._loop.run(self._inner.delete_prefix(prefix))

    def clear(self) -> int:
        """Remove all keys of the whole cluster; how many."""
        return self._loop.run(self._inner.clear())


def _listed(keys: Iterable[str]) -> list[str]:
    """Raise Invalid for a single string, whose characters would be taken as the keys."""
    if isinstance(keys, str | bytes | bytearray):
        raise Invalid(f"keys takes a list of texts, not one {type(keys).__name__}: [{keys!r:.60}]")
    return list(keys)
