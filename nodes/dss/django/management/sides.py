"""Strict access to the two caches of a `MirroredCache`: an outage never looks like a miss."""

import copy
import math
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum, auto
from functools import cached_property
from typing import Any, NamedTuple

import redis
from django.core.management.base import CommandError

from dss.base.errors import Conflict, TooLarge
from dss.base.names import fitting_key
from dss.django.cache import DssCache
from dss.django.key_patterns import escape
from dss.django.management.key_forms import KeyForm, Name, Owner
from dss.django.signing import MISSING


class NoValue(Enum):
    """Why a key has no value."""

    MISSING = auto()
    UNREADABLE = auto()
    """The key holds something else, such as a lock or another application's value."""


class Value(NamedTuple):
    """A cached value."""

    data: Any
    ttl_s: int | None
    """None if the value never expires."""


class RedisSide:
    """The cache in Redis, whose database any program may share."""

    def __init__(self, cache: Any, other_caches: list[Any]) -> None:
        self._cache = copy.copy(cache)
        self._cache._ignore_exceptions = False
        if (server := _primary_server(self._cache)) is None:
            raise CommandError("only Django's and django-redis's unsharded backends work")
        self._server: Any = server
        self.form = KeyForm(self._cache)
        self._neighbours = [_Neighbour(other, server) for other in other_caches if _is_redis(other)]

    def stored_keys(self) -> Iterator[str]:
        """Yield the keys that start like this cache's. A key may appear twice."""
        for stored in self._server.scan_iter(f"{escape(self.form.prefix)}*", 1_000):
            yield stored.decode(errors="replace")

    def owner(self, stored: str) -> Owner:
        """Return the alias to which a stored key belongs."""
        own = self.form.fit(stored)
        rivals = (other for other in self._neighbours if other.form.fit(stored) >= own)
        return self.form.owner(stored, [other.form for other in rivals if other.shares_database])

    def read(self, name: Name) -> Value | NoValue:
        """Read from the primary server. The backend itself would read from a lagging replica."""
        stored = self.form.make(name)
        try:
            data = self._get(name, stored)
        except Exception as error:  # A serializer can raise anything, as for a lock's token.
            cause = error.__cause__ if isinstance(error.__cause__, redis.RedisError) else error
            if isinstance(cause, redis.RedisError) and "WRONGTYPE" not in str(cause):
                raise cause from None
            return NoValue.UNREADABLE
        if data is MISSING:
            return NoValue.MISSING
        ttl_ms = self._server.pttl(stored)
        if ttl_ms == -1:
            return Value(data, None)
        return Value(data, math.ceil(ttl_ms / 1_000)) if ttl_ms > 0 else NoValue.MISSING

    def _get(self, name: Name, stored: str) -> Any:
        if hasattr(self._cache, "client"):  # django-redis
            return self._cache.client.get(name.key, MISSING, name.version, self._server)
        raw = self._server.get(stored)
        return MISSING if raw is None else self._cache._cache._serializer.loads(raw)

    def write(self, name: Name, value: Value) -> bool:
        """Store a value, and return True."""
        self._cache.set(name.key, value.data, value.ttl_s, version=name.version)
        return True

    def delete(self, name: Name) -> None:
        """Delete a value."""
        self._server.delete(self.form.make(name))


class _Neighbour:
    """Another alias with a Redis backend."""

    def __init__(self, cache: Any, server: Any) -> None:
        self.form = KeyForm(cache)
        self._cache = cache
        self._server = server

    @cached_property
    def shares_database(self) -> bool:
        """False only if the alias provably uses another database. Host names prove nothing."""
        if (other := _primary_server(self._cache)) is None:
            return True
        servers = (self._server, other)
        if len({int(each.connection_pool.connection_kwargs.get("db", 0)) for each in servers}) > 1:
            return False
        with suppress(KeyError, redis.RedisError):
            return len({each.info("server")["run_id"] for each in servers}) == 1
        return True


def _is_redis(cache: Any) -> bool:
    modules = " ".join(base.__module__ for base in type(cache).__mro__).lower()
    return not isinstance(cache, DssCache) and ("redis" in modules or "valkey" in modules)


def _primary_server(cache: Any) -> Any:
    """Return the client through which a Redis backend writes, or None if it has several."""
    with suppress(AttributeError, NotImplementedError):
        pool = cache.client if hasattr(cache, "client") else cache._cache
        return pool.get_client(write=True)
    return None


class DssSide:
    """The cache in DSS. A whole key is the result of KEY_FUNCTION after a start from KEY_PREFIX."""

    def __init__(self, cache: DssCache, other_caches: list[Any]) -> None:
        self._cache = cache._strict()
        self._prefix = cache._prefix
        self.form = KeyForm(self._cache, any_version=True)
        # Two different locations can name the same cluster, so they do not separate keys.
        self._rivals = [
            KeyForm(other)
            for other in other_caches
            if isinstance(other, DssCache) and other._prefix == self._prefix
        ]

    def stored_keys(self) -> Iterator[str]:
        """Yield the whole keys under this KEY_PREFIX. A long one ends with a hash."""
        return self._cache._values.keys(self._prefix)

    def whole_key(self, name: Name) -> str:
        """Return the key as `stored_keys` yields it."""
        return fitting_key(self._prefix + self.form.make(name))

    def without_prefix(self, whole_key: str) -> str:
        """Return the part of a whole key that KEY_FUNCTION has made."""
        return whole_key.removeprefix(self._prefix)

    def owner(self, stored: str) -> Owner:
        """Return the alias to which the result of a KEY_FUNCTION belongs."""
        return self.form.owner(stored, self._rivals)

    def has_rival(self, stored: str) -> bool:
        """Return True if the result of a KEY_FUNCTION fits another alias."""
        return any(rival.parse(stored) for rival in self._rivals)

    def read(self, name: Name) -> Value | NoValue:
        """Return a key's value."""
        return self.read_whole(self.whole_key(name))[0]

    def read_whole(self, whole_key: str) -> tuple[Value | NoValue, str]:
        """Return the value under a whole key, and the version of its entry."""
        if (entry := self._cache._values.entry(whole_key)) is None:
            return NoValue.MISSING, ""
        try:
            data = self._cache._codec.decode(whole_key, entry.value)
        except Exception:  # A serializer can raise anything.
            data = MISSING
        if data is MISSING:
            # An entry has no bytes if the chunks of its large value were evicted.
            return NoValue.MISSING if entry.value == b"" else NoValue.UNREADABLE, entry.version
        ttl_s = None if entry.ttl is None else max(1, math.ceil(entry.ttl))
        return Value(data, ttl_s), entry.version

    def write(self, name: Name, value: Value) -> bool:
        """Store a value. Return False if it is too large."""
        with suppress(TooLarge):  # Only a session raises. Other values are returned as failed.
            return not self._cache.set_many({name.key: value.data}, value.ttl_s, name.version)
        return False

    def delete(self, name: Name) -> None:
        """Delete a value."""
        self._cache._values.delete(self.whole_key(name))

    def delete_unchanged(self, whole_key: str, entry_version: str) -> bool:
        """Delete a value unless it was written again. Return True if it was deleted."""
        with suppress(Conflict):
            self._cache._values.set(whole_key, b"", ttl=0, if_version=entry_version)
            return True
        return False
