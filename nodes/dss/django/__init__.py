"""A Django cache backend and session engine on the DSS cache.

    CACHES = {"default": {"BACKEND": "dss.django.DssCache", "LOCATION": "http://127.0.0.1:8021"}}
    SESSION_ENGINE = "dss.django"

Integers are stored as plain numbers, so that the nodes can increment them. Other values are
pickled, as in Django's own backends. Unpickling can run code, so each pickle is signed with
Django's SECRET_KEY and verified first: write access to the cache is not enough to forge one. This
is the only place where DSS unpickles data from the network.
"""

from __future__ import annotations

import copy
import hmac
import logging
import pickle
import re
import time
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import lru_cache
from typing import Any, Final
from urllib.parse import quote

try:
    from asgiref.sync import sync_to_async
    from django.conf import settings
    from django.contrib.sessions.backends import cache as cache_sessions
    from django.core.cache import caches
    from django.core.cache.backends.base import DEFAULT_TIMEOUT, MEMCACHE_MAX_KEY_LENGTH, BaseCache
    from django.core.exceptions import ImproperlyConfigured
    from django.utils.crypto import salted_hmac
except ModuleNotFoundError as error:
    if (error.name or "").partition(".")[0] not in ("asgiref", "django"):
        raise
    raise ModuleNotFoundError(
        "dss.django needs Django, which is not installed here: pip install 'dss-sync[django]'",
        name="django",
    ) from error

from dss.base.errors import Conflict, Indeterminate, Invalid, TooLarge
from dss.base.limits import CACHE_TTL_MS_MAX, CACHE_TTL_MS_MIN
from dss.client.cache.requests import OUTAGE_ERRORS
from dss.client.cache.values import fitting_key
from dss.client.checks import Duration
from dss.client.sync import Cache, Client, connect
from dss.client.transport.older_nodes import OlderNode

__all__ = ["DssCache", "SessionStore"]

_OPTIONS: Final = {
    "token": "token", "name": "name", "headers": "headers", "ca_file": "ca_file",
    "wait": "cache_wait", "on_error": "cache_on_error", "near": "near_cache",
}  # fmt: skip
"""Maps the OPTIONS of a CACHES entry to the arguments of `connect`."""
_DJANGO_OPTIONS: Final = ("MAX_ENTRIES", "CULL_FREQUENCY")
_FAIL_FAST_OPTIONS: Final = ("cache_wait", "cache_on_error")
"""The arguments of `connect` that make a cache call give up, instead of waiting, while a failed
cache node's keys move to another node.
"""
_TTL_S_MIN: Final = CACHE_TTL_MS_MIN / 1_000
_SALT: Final = "dss.django.DssCache"
_SIGNATURE_BYTES: Final = 32
_SECRETS_MAX: Final = 8
"""How many of SECRET_KEY and its fallbacks keep their derived signing key in memory."""
_COUNTER: Final = re.compile(r"-?[0-9]{1,19}")
"""Matches the text form in which a node returns a counter."""
PREFIX_BYTES_MAX: Final = 128
"""The longest key prefix, in bytes. A key that is too long has its end replaced by a hash, and this
limit keeps the prefix intact, so that `clear` still finds the key.
"""
_NOTHING: Final = object()
_log = logging.getLogger("dss.django")
_clients: Final[dict[str, Client]] = {}
"""The shared DSS clients, one for each set of connection options. They are global because Django
creates a cache backend per thread. A client reconnects by itself after a fork.
"""


class DssCache(BaseCache):  # type: ignore[misc] # Django has no types
    """A Django cache backend that stores values in DSS. The manual describes its settings."""

    def __init__(self, location: str | Iterable[str], params: dict[str, Any]) -> None:
        super().__init__(params)
        given = {
            name: value
            for name, value in params.get("OPTIONS", {}).items()
            if name not in _DJANGO_OPTIONS
        }
        unknown = sorted(given.keys() - _OPTIONS.keys())
        if unknown:
            raise ImproperlyConfigured(
                f"CACHES: DssCache has no option {unknown[0]!r}; it has: {', '.join(_OPTIONS)}"
            )
        # Django's own backends accept both ";" and "," between servers.
        endpoints = location.replace(";", ",") if isinstance(location, str) else list(location)
        self._connect: dict[str, Any] = {"endpoints": endpoints or None}
        self._connect |= {_OPTIONS[name]: value for name, value in given.items()}
        self._client_key = repr(sorted(self._connect.items()))
        self._errors_are_misses = given.get("on_error") == "miss"
        self._prefix = f"django:{quote(str(self.key_prefix), safe='')}:"
        """The prefix of all keys of this Django cache. It is added outside KEY_FUNCTION, so caches
        with different KEY_PREFIX settings never share a key.
        """
        if len(self._prefix) > PREFIX_BYTES_MAX:
            raise ImproperlyConfigured(
                f"CACHES: KEY_PREFIX is too long for DssCache: percent-encoded, it may have "
                f"{PREFIX_BYTES_MAX - len('django::')} characters"
            )

    @property
    def _cache(self) -> Cache:
        return self._client.cache

    @property
    def _client(self) -> Client:
        key = self._client_key
        client = _clients.get(key)
        if client is None:
            made = connect(**self._connect)
            client = _clients.setdefault(key, made)
            if client is not made:  # another thread was faster
                made.close()
            elif "cache_wait" in self._connect:
                _warn_of_logouts()
        return client

    def _strict(self) -> DssCache:
        """Return a copy of this backend that never reports an outage as a cache miss.

        The copy ignores the `wait` and `on_error` options. If a cache node fails, the copy waits
        for another node to take over, and raises an error if none does in time.
        """
        strict = copy.copy(self)
        # Sentry and the debug toolbar replace an instance's methods with wrappers that call the
        # original instance, which would bring its options back.
        for name in vars(self):
            if callable(getattr(type(self), name, None)):
                delattr(strict, name)
        strict._connect = {k: v for k, v in self._connect.items() if k not in _FAIL_FAST_OPTIONS}
        strict._client_key = repr(sorted(strict._connect.items()))
        strict._errors_are_misses = False
        return strict

    def _key(self, key: Any, version: int | None) -> str:
        return fitting_key(self._prefix + self.make_and_validate_key(key, version=version))

    def validate_key(self, key: Any) -> None:
        """Warn of a key that memcached would refuse. Ordinary keys skip Django's slow check."""
        if len(key) > MEMCACHE_MAX_KEY_LENGTH or " " in key or not key.isprintable():
            super().validate_key(key)

    @staticmethod
    def _seconds(timeout: Duration | None) -> float | None:
        """Convert a Django timeout to a TTL within the range that DSS allows.

        Return 0 (delete the key) for a timeout of 0 or less, and None (never expire) for None.
        """
        if timeout is None:
            return None
        if isinstance(timeout, timedelta):
            timeout = timeout.total_seconds()
        return min(max(timeout, _TTL_S_MIN), CACHE_TTL_MS_MAX / 1_000) if timeout > 0 else 0

    def _ttl(self, timeout: Any) -> float | None:
        return self._seconds(self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout)

    # --- Django's calls -------------------------------------------------------------------

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        key = self._key(key, version)
        value = _loaded(key, self._cache.get(key, _NOTHING))
        return default if value is _NOTHING else value

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        requested = {self._key(key, version): key for key in keys}
        secret = settings.SECRET_KEY
        return {
            requested[key]: value
            for key, raw in self._cache.get_many(requested).items()
            if (value := _loaded(key, raw, secret)) is not _NOTHING
        }

    def get_or_set(
        self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Return the cached value, or on a miss store and return `default`.

        If `default` is callable and several processes miss at once, only one of them calls it.
        """
        key = self._key(key, version)

        def load() -> int | bytes:
            return _stored(key, default() if callable(default) else default)

        ttl = self._ttl(timeout)
        value = _loaded(key, self._cache.get_or_load(key, load, ttl=ttl))
        if value is _NOTHING:
            with suppress(*(OUTAGE_ERRORS if self._errors_are_misses else ())):
                self._delete_unreadable(key)
            value = _loaded(key, self._cache.get_or_load(key, load, ttl=ttl))
        if value is _NOTHING:  # a process with another secret was faster
            return default() if callable(default) else default
        return value

    def _delete_unreadable(self, key: str) -> bool:
        """Delete the key if its value cannot be decoded, for example because of a wrong signature.

        Return True if the key was deleted or did not exist. Return False if its value is readable,
        or if another client overwrote it in the meantime.
        """
        entry = self._cache.entry(key)
        if entry is None:
            return True
        return _loaded(key, entry.value) is _NOTHING and self._replace(key, entry.version, b"", 0)

    def _replace(self, key: str, version: str, raw: int | bytes, ttl: float | None) -> bool:
        """Store `raw` only if the key's value still has `version`. Return True if stored.

        A `ttl` of 0 deletes the key instead.
        """
        try:
            self._cache.set(key, raw, ttl=ttl, if_version=version)
        except Conflict as error:
            if error.code != "precondition_failed":
                raise
            return False
        return True

    def set(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        key = self._key(key, version)
        self._put({key: _stored(key, value)}, self._ttl(timeout))

    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        own = {self._key(key, version): key for key in data}
        values = {key: _stored(key, data[original]) for key, original in own.items()}
        return [own[key] for key in self._put(values, self._ttl(timeout))]

    def _put(self, values: dict[str, int | bytes], ttl: float | None) -> list[str]:
        """Store the values, and return the keys that could not be stored."""
        try:
            if len(values) == 1:  # `set` takes less CPU time
                [(key, value)] = values.items()
                self._cache.set(key, value, ttl=ttl)
            else:
                self._cache.set_many(values, ttl=ttl)
        except TooLarge as error:
            failed: list[str] = error.extra.get("failed", list(values))
            self._cache.delete_many(failed)  # readers must not keep getting the old values
            # The error names the key, which may contain a session id, so it is not logged.
            _log.warning("%d values are not cached, because they are too large", len(failed))
            return failed
        except OUTAGE_ERRORS as error:
            failed = error.extra.setdefault("failed", list(values))
            if not self._errors_are_misses:
                raise
            _log.warning("not cached, because the cache is unavailable (%s)", error.code)
            return list(failed)
        return []

    def add(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        key = self._key(key, version)
        raw, ttl = _stored(key, value), self._ttl(timeout)
        if self._cache.add(key, raw, ttl=ttl):
            return True
        return self._delete_unreadable(key) and self._cache.add(key, raw, ttl=ttl)

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        return self._cache.touch(self._key(key, version), self._ttl(timeout))

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        """Add to a value atomically and keep its expiry.

        ValueError means that the key is missing. An outage raises a different error.
        """
        total = self._incr(self._key(key, version), delta)
        if total is None:
            raise ValueError(f"Key {key!r} not found")
        return total

    def _incr(self, key: str, delta: Any) -> Any:
        """Add `delta` to the key's value. Return the new value, or None if the key is missing."""
        if _is_counted(delta):
            # Invalid: the value or the sum is no 64-bit integer, or the node is an older one.
            with suppress(Invalid, OlderNode):
                return self._client._run_direct(lambda one: one.cache._incr_existing(key, delta))
        while True:
            began_s = time.monotonic()
            entry = self._cache.entry(key)
            if entry is None or (value := _loaded(key, entry.value)) is _NOTHING:
                return None
            total = value + delta
            ttl = None if entry.ttl is None else entry.ttl - (time.monotonic() - began_s)
            if ttl is not None and ttl < _TTL_S_MIN:
                # Rounding up to the shortest TTL would keep a busy counter alive for ever.
                if self._replace(key, entry.version, b"", 0):
                    return None
            elif all(map(_is_counted, (value, delta, total))):  # on an older node
                return self._cache.incr(key, delta, ttl=ttl, ttl_from="created")
            elif self._replace(key, entry.version, _stored(key, total), ttl):
                return total

    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        return BaseCache.incr_version(self._strict(), key, delta, version)

    def delete(self, key: Any, version: int | None = None) -> bool:
        return self._cache.delete(self._key(key, version))

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        self._cache.delete_many([self._key(key, version) for key in keys])

    def clear(self) -> None:
        """Delete all keys of this KEY_PREFIX. Other keys in the cluster remain."""
        self._cache.delete_prefix(self._prefix)

    # Django builds these from several simpler calls, which loses their guarantees. Its other async
    # methods run the blocking ones. All run in a thread, because pickling may query the database.

    async def aget_or_set(
        self,
        key: Any,
        default: Any,
        timeout: Any = DEFAULT_TIMEOUT,  # noqa: ASYNC109 (Django's name)
        version: int | None = None,
    ) -> Any:
        return await sync_to_async(self.get_or_set)(key, default, timeout, version)

    async def aincr_version(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        return await sync_to_async(self.incr_version)(key, delta, version)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self,
        data: Mapping[Any, Any],
        timeout: Any = DEFAULT_TIMEOUT,  # noqa: ASYNC109 (Django's name)
        version: int | None = None,
    ) -> list[Any]:
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        return await sync_to_async(self.incr)(key, delta, version)

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)


# --- sessions -----------------------------------------------------------------------------


class SessionStore(cache_sessions.SessionStore):  # type: ignore[misc] # Django has no types
    """Django sessions in a `DssCache`, for `SESSION_ENGINE = "dss.django"`.

    Django's own cache session engine treats any cache error as a missing session, which logs the
    visitor out. If a cache node fails, this engine instead waits for another node to take over, and
    fails the request if none does in time. Both engines store sessions under the same keys.
    """

    def __init__(self, session_key: str | None = None) -> None:
        super().__init__(session_key)
        cache = caches[settings.SESSION_CACHE_ALIAS]
        if not isinstance(cache, DssCache):
            raise ImproperlyConfigured(
                f'SESSION_ENGINE "dss.django" needs a DssCache, and the cache '
                f"{settings.SESSION_CACHE_ALIAS!r} is not one: set SESSION_CACHE_ALIAS"
            )
        self._cache = cache._strict()

    def load(self) -> Any:
        data = self._cache.get(self.cache_key)
        if data is None:
            self._session_key = None
            return {}
        return data

    async def aload(self) -> Any:
        return await sync_to_async(self.load)()

    def save(self, must_create: bool = False) -> None:
        """Store the session. If a cache node fails during an update, repeat the update."""
        is_update = not must_create and self.session_key is not None
        try:
            super().save(must_create)
        except Indeterminate:
            if not is_update:
                raise
            super().save()

    async def asave(self, must_create: bool = False) -> None:
        await sync_to_async(self.save)(must_create)


def _warn_of_logouts() -> None:
    """Log a warning if Django is configured so that a cache node failure would log visitors out."""
    cache = settings.CACHES.get(settings.SESSION_CACHE_ALIAS, {})
    if cache_sessions.__name__ == settings.SESSION_ENGINE and "wait" in cache.get("OPTIONS", {}):
        _log.warning(
            'the cache of sessions has the option "wait", so visitors are logged out when a cache '
            'node fails: set SESSION_ENGINE = "dss.django"'
        )


# --- values -------------------------------------------------------------------------------


def _is_counted(value: Any) -> bool:
    """Return True for a 64-bit integer, which is stored as a number so that `incr` works."""
    return type(value) is int and abs(value) < 2**63


def _stored(key: str, value: Any) -> int | bytes:
    if _is_counted(value):
        return value  # type: ignore[no-any-return]
    data = pickle.dumps(value, pickle.HIGHEST_PROTOCOL)
    return _signature(settings.SECRET_KEY, key, data) + data


def _loaded(key: str, raw: Any, secret: str | bytes = "") -> Any:
    """Decode a cached value, or return _NOTHING if it must be treated as a miss.

    That is the case if its signature is wrong, or if the pickled class cannot be imported. A caller
    with many values passes SECRET_KEY as `secret`, because reading a setting is slow.
    """
    if not isinstance(raw, bytes):
        if isinstance(raw, str) and _COUNTER.fullmatch(raw):
            raw = int(raw)
        if raw is _NOTHING or _is_counted(raw):
            return raw
        raw = b""
    signature, data = raw[:_SIGNATURE_BYTES], raw[_SIGNATURE_BYTES:]
    expected = _signature(secret or settings.SECRET_KEY, key, data)
    if not hmac.compare_digest(signature, expected) and not any(
        hmac.compare_digest(signature, _signature(each, key, data))
        for each in settings.SECRET_KEY_FALLBACKS
    ):
        _log.warning("a value that was not signed with this SECRET_KEY counts as missing")
        return _NOTHING
    try:
        return pickle.loads(data)  # noqa: S301 (signed by this project)
    except (AttributeError, ImportError) as error:
        _log.warning("a value of a class that cannot be imported counts as missing: %s", error)
        return _NOTHING


def _signature(secret: str | bytes, key: str, data: bytes) -> bytes:
    """Sign the data together with its key, so that a value cannot be copied to another key."""
    name = key.encode()
    signer = _signer(secret).copy()
    signer.update(len(name).to_bytes(4) + name + data)
    return signer.digest()


@lru_cache(_SECRETS_MAX)
def _signer(secret: str | bytes) -> hmac.HMAC:
    """Return an HMAC without data, to be copied. Deriving its key costs more than signing."""
    return salted_hmac(_SALT, b"", secret, algorithm="sha256")  # type: ignore[no-any-return]
