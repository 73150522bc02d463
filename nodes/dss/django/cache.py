"""`DssCache`, the cache backend."""

import copy
import logging
import math
import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from functools import lru_cache
from itertools import islice
from typing import Any, Final
from urllib.parse import quote

from asgiref.sync import sync_to_async
from django.conf import settings
from django.contrib.sessions.backends import cache as cache_sessions
from django.core.cache.backends.base import DEFAULT_TIMEOUT, MEMCACHE_MAX_KEY_LENGTH, BaseCache
from django.core.exceptions import ImproperlyConfigured
from django.utils.module_loading import import_string

from dss.base.errors import Conflict, DssError, Invalid, TooLarge
from dss.base.limits import (
    BATCH_ITEMS_MAX,
    CACHE_TTL_MS_MAX,
    CACHE_TTL_MS_MIN,
    NAME_BYTES_MAX,
    VALUE_BYTES_MAX,
)
from dss.base.names import fitting_key
from dss.base.redaction import conceal
from dss.client.cache.requests import OUTAGE_ERRORS
from dss.client.checks import Duration
from dss.client.redis_errors import CONNECTION_ERRORS, add_redis_bases, load_redis_errors
from dss.client.sync import Client, connect
from dss.client.sync.chunked_cache import ChunkedCache, is_large
from dss.django.checks import check_caches, refuse_shared_keys
from dss.django.client_argument import accept_client_argument
from dss.django.key_patterns import KeyPattern, escape, shortened_head
from dss.django.options import (
    CONNECT_ARGUMENTS,
    LOCK_UNTIL_COMMIT,
    follows_django_redis,
    ignores_exceptions,
    location_of,
    review,
)
from dss.django.outages import handle_outage, may_ignore_outage, raises_outage
from dss.django.raw_redis import CACHE_ATTRIBUTES, is_lock_key, missing_attribute, remember_lock
from dss.django.scrubbing import scrub_methods
from dss.django.signing import MISSING, Codec, is_counter
lazy from dss.django.locks import Lock  # It imports redis-py, which is slow to load.

_FAIL_FAST_OPTIONS: Final = ("cache_wait", "cache_on_error")
"""The arguments of `connect` that make a cache call give up, instead of waiting, while a failed
cache node's keys move to another node.
"""
_WRITE_ERRORS: Final = (TooLarge, *OUTAGE_ERRORS)
_TTL_S_MIN: Final = CACHE_TTL_MS_MIN / 1_000
_TTL_S_MAX: Final = CACHE_TTL_MS_MAX / 1_000
PREFIX_BYTES_MAX: Final = 128
"""The longest key prefix, in bytes. A key that is too long has its end replaced by a hash, and this
limit keeps the prefix intact, so that `clear` still finds the key.
"""
_log = logging.getLogger("dss.django")
_clients: Final[dict[str, Client]] = {}
"""The shared DSS clients, one for each set of connection options. They are global because Django
creates a cache backend per thread. A client reconnects by itself after a fork.
"""
_chunked_cache: Final = lru_cache(256)(ChunkedCache)


@scrub_methods(
    "__init__", "__contains__", "decr_version", "get_or_set", "aadd", "adecr", "adelete",
    "adelete_many", "aget", "aget_many", "ahas_key", "aincr", "aincr_version", "aset", "aset_many",
    "atouch",
)  # fmt: skip
@accept_client_argument
class DssCache(BaseCache):  # type: ignore[misc] # Django has no types
    """A Django cache backend that stores values in DSS. The manual describes its settings."""

    def __init__(self, location: str | Iterable[str], params: dict[str, Any]) -> None:
        try:
            super().__init__(params)
            self._configure(location, params)
        except Exception:
            # Django's own frame shows them, too. A misspelled option may also hold a secret.
            params.update(conceal(params), OPTIONS=conceal(params.get("OPTIONS", {}), True))
            raise

    def _configure(self, location: str | Iterable[str], params: dict[str, Any]) -> None:
        given = params.get("OPTIONS", {})
        if errors := [f"{e.problem}. {e.hint}" for e in review(given, location) if e.is_error]:
            raise ImproperlyConfigured(f"CACHES: {' '.join(errors)}")
        if self.key_prefix == "":  # The project may lack "dss.django" in INSTALLED_APPS.
            refuse_shared_keys()
        self._codec = Codec(given)
        self._follows_django_redis = follows_django_redis(given)
        self._ignore_exceptions = ignores_exceptions(given)
        self._lock_until_commit = given.get(LOCK_UNTIL_COMMIT) in (None, True)
        self._connect: dict[str, Any] = {"endpoints": location_of(location) or None}
        self._connect |= {
            to: given[name] for name, to in CONNECT_ARGUMENTS.items() if name in given
        }
        self._client_key = repr(sorted(self._connect.items()))
        self._errors_are_misses: bool = given.get("on_error") == "miss"
        self._holds_sessions = False
        reverse = params.get("REVERSE_KEY_FUNCTION")
        self._reverse_key = import_string(reverse) if isinstance(reverse, str) else reverse
        self._prefix = _prefix_of(self.key_prefix)
        """The prefix of all keys of this Django cache. It is added outside KEY_FUNCTION, so caches
        with different KEY_PREFIX settings never share a key.
        """
        if len(self._prefix) > PREFIX_BYTES_MAX:
            raise ImproperlyConfigured(
                f"CACHES: KEY_PREFIX is too long for DssCache: percent-encoded, it may have "
                f"{PREFIX_BYTES_MAX - len('django::')} characters"
            )

    def __getattr__(self, name: str) -> Any:
        return missing_attribute(self, name, CACHE_ATTRIBUTES)

    # The Redis backends keep their clients in `_cache` and `_client`, so those names must fail.

    @property
    def _values(self) -> ChunkedCache:
        return _chunked_cache(_clients.get(self._client_key) or self._dss_client, self._prefix)

    @property
    def _dss_client(self) -> Client:
        client = _clients.get(self._client_key)  # the key has the token, so it gets no variable
        if client is None:
            load_redis_errors()
            made = connect(**self._connect)
            client = _clients.setdefault(self._client_key, made)
            if client is not made:  # another thread was faster
                made.close()
            else:
                _log_checks()
        return client

    def _strict(self) -> DssCache:
        """Return a copy of this backend that never reports an outage as a cache miss.

        The copy ignores `wait`, `on_error` and IGNORE_EXCEPTIONS. If a cache node fails, it waits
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
        strict._errors_are_misses = strict._ignore_exceptions = False
        return strict

    def _key(self, key: Any, version: int | None) -> str:
        return fitting_key(self._prefix + self.make_and_validate_key(key, version=version))

    def validate_key(self, key: Any) -> None:
        """Warn of a key that memcached would refuse. Ordinary keys skip Django's slow check."""
        if self._follows_django_redis:  # It accepts any key.
            if is_lock_key(key):
                self._refuse_held_lock(key)
        elif len(key) > MEMCACHE_MAX_KEY_LENGTH or " " in key or not key.isprintable():
            super().validate_key(key)

    def _refuse_held_lock(self, key: str) -> None:
        """Raise for the key of a held lock, which the same call would see or release on Redis."""
        with suppress(*CONNECTION_ERRORS):  # The cache call itself handles an outage.
            if self._dss_client.election(self._lock_name(key)).leader() is not None:
                raise Invalid(
                    "this key is the name of a held lock, which cache methods neither see nor "
                    "release: use the lock's locked() and release(), or give the value another key"
                )

    def _lock_name(self, key: str) -> str:
        # A key may be a URL, whose empty segment a lock's name must not have.
        return fitting_key(self._prefix + key.replace("%", "%25").replace("/", "%2F"))

    @staticmethod
    def _seconds(timeout: Duration | None) -> float | None:
        """Convert a Django timeout to a TTL within the range that DSS allows.

        Return 0 (delete the key) for a timeout of 0 or less, and None (never expire) for None.
        """
        if timeout is None:
            return None
        if isinstance(timeout, timedelta):
            timeout = timeout.total_seconds()
        if _TTL_S_MIN <= timeout <= _TTL_S_MAX:
            return timeout
        return min(max(timeout, _TTL_S_MIN), _TTL_S_MAX) if timeout > 0 else 0

    def _ttl(self, timeout: Any) -> float | None:
        return self._seconds(self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout)

    # --- Django's calls -------------------------------------------------------------------

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        key = self._key(key, version)
        try:
            value = self._codec.decode(key, self._values.get(key, MISSING))
        except CONNECTION_ERRORS as error:
            if not handle_outage(error, ignore=self._ignore_exceptions):
                raise
            return default
        return default if value is MISSING else value

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        requested = {self._key(key, version): key for key in keys}
        try:
            found = self._values.get_many(requested)
        except CONNECTION_ERRORS as error:
            if not handle_outage(error, ignore=self._ignore_exceptions):
                raise
            return {}
        secret, decode = settings.SECRET_KEY, self._codec.decode
        return {
            requested[key]: value
            for key, raw in found.items()
            if (value := decode(key, raw, secret)) is not MISSING
        }

    def get_or_set(
        self, key: Any, default: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Return the cached value, or on a miss store and return `default`.

        If `default` is callable and several processes miss at once, only one of them calls it.
        """
        ttl, has_called = self._ttl(timeout), False
        if ttl == 0 and self._follows_django_redis:
            # Nothing is stored, so the caller gets `default` itself, unchanged by the serializer.
            return super().get_or_set(key, default, timeout, version)
        key = self._key(key, version)

        def load() -> int | bytes:
            nonlocal has_called
            has_called = True
            return self._codec.encode(key, default() if callable(default) else default)

        try:
            value = self._codec.decode(key, self._values.get_or_load(key, load, ttl=ttl))
            if value is MISSING:
                with suppress(*(OUTAGE_ERRORS if self._errors_are_misses else ())):
                    self._delete_unreadable(key)
                value = self._codec.decode(key, self._values.get_or_load(key, load, ttl=ttl))
        except CONNECTION_ERRORS as error:
            # `get_or_load` survives an outage after the load, so a later error is `default`'s own.
            if not handle_outage(error, ignore=self._ignore_exceptions and not has_called):
                raise
            value = MISSING
        if value is MISSING:  # after an outage, or if a process with another secret was faster
            return default() if callable(default) else default
        return value

    def _delete_unreadable(self, key: str) -> bool:
        """Delete the key if its value cannot be decoded, for example because of a wrong signature.

        Return True if the key was deleted or did not exist. Return False if its value is readable,
        or if another client overwrote it in the meantime.
        """
        entry = self._values.entry(key)
        if entry is None:
            return True
        return self._codec.decode(key, entry.value) is MISSING and self._replace(
            key, entry.version, b"", 0
        )

    def _replace(self, key: str, version: str, raw: int | bytes, ttl: float | None) -> bool:
        """Store `raw` only if the key's value still has `version`. Return True if stored.

        A `ttl` of 0 deletes the key instead.
        """
        try:
            self._values.set(key, raw, ttl=ttl, if_version=version)
        except Conflict as error:
            if error.code != "precondition_failed":
                raise
            return False
        return True

    @may_ignore_outage
    def set(
        self,
        key: Any,
        value: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        *,
        nx: bool = False,
        xx: bool = False,
    ) -> bool | None:
        """Store a value: with django-redis's `nx` only a new one, with `xx` only a replacement."""
        if nx:
            return self.add(key, value, timeout, version)
        key = self._key(key, version)
        raw, ttl = self._codec.encode(key, value), self._ttl(timeout)
        if xx:
            while entry := self._dss_client.cache.entry(key):
                if self._replace(key, entry.version, raw, ttl):
                    return True
            return False
        if ttl == 0 and self._follows_django_redis:
            return self._values.delete(key)
        self._refuse_large_session(key, raw)
        try:
            self._values.set(key, raw, ttl=ttl)
        except _WRITE_ERRORS as error:
            if not self._tolerate(error, [key]):
                raise
            return False if self._follows_django_redis else None
        return True if self._follows_django_redis else None

    @may_ignore_outage
    def set_many(
        self, data: Mapping[Any, Any], timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        own = {self._key(key, version): key for key in data}
        values = {key: self._codec.encode(key, data[original]) for key, original in own.items()}
        for key, raw in values.items():
            self._refuse_large_session(key, raw)
        try:
            self._values.set_many(values, ttl=self._ttl(timeout))
        except _WRITE_ERRORS as error:
            failed = error.extra.get("failed", list(values))
            if not self._tolerate(error, failed):
                raise
            return [own[key] for key in failed]
        return []

    def _tolerate(self, error: DssError, failed: list[str]) -> bool:
        """Handle the failure to store some keys. Return False if the caller must raise `error`."""
        if isinstance(error, TooLarge):
            self._values.delete_many(failed)  # readers must not keep getting the old values
            _log.warning(
                "%d values are not cached, because they are too large: %s",
                len(failed),
                error.message,
            )
            return True
        error.extra.setdefault("failed", failed)
        if self._errors_are_misses:
            _log.warning("not cached, because the cache is unavailable (%s)", error.code)
        return self._errors_are_misses

    def _refuse_large_session(self, key: str, raw: int | bytes) -> None:
        """Raise for a session that needs chunks. Backups of sessions and earlier releases would
        not find them, which would log the visitor out.
        """
        if is_large(raw) and (self._holds_sessions or _is_session(key)):
            raise TooLarge(
                f"the session was not saved, because it exceeds {VALUE_BYTES_MAX:,} bytes. "
                "Keep large data in the database, or use Django's cached_db engine",
                limit=VALUE_BYTES_MAX,
            )

    def add(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        key = self._key(key, version)
        raw, ttl = self._codec.encode(key, value), self._ttl(timeout)
        self._refuse_large_session(key, raw)
        try:
            if self._values.add(key, raw, ttl=ttl):
                return True
            return self._delete_unreadable(key) and self._values.add(key, raw, ttl=ttl)
        except CONNECTION_ERRORS as error:
            # Django would try 10,000 other session keys, and then fail anyway.
            if not handle_outage(error, ignore=self._ignore_exceptions and not _is_session(key)):
                raise
            return None  # type: ignore[return-value] # as in django-redis

    @raises_outage  # django-redis does not apply IGNORE_EXCEPTIONS to the methods for timeouts
    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        return self._values.touch(self._key(key, version), self._ttl(timeout))

    @may_ignore_outage
    def incr(
        self,
        key: Any,
        delta: int = 1,
        version: int | None = None,
        *,
        ignore_key_check: bool = False,
    ) -> Any:
        """Add to a value atomically and keep its expiry.

        ValueError means that the key is missing. An outage raises a different error. With
        django-redis's `ignore_key_check`, a missing key counts as 0 and never expires.
        """
        name = self._key(key, version)
        while (total := self._incr(name, delta)) is None:
            if not ignore_key_check:
                raise ValueError(f"Key {key!r} not found")
            raw = self._codec.encode(name, delta)
            if self._delete_unreadable(name) and self._values.add(name, raw):
                return delta
        return total

    def _incr(self, key: str, delta: Any) -> Any:
        """Add `delta` to the key's value. Return the new value, or None if the key is missing."""
        if is_counter(delta):
            # Invalid: the value or the sum is no 64-bit integer.
            with suppress(Invalid):
                return self._dss_client._run_direct(
                    lambda one: one.cache._incr_existing(key, delta)
                )
        while True:
            began_s = time.monotonic()
            entry = self._values.entry(key)
            if entry is None or (value := self._codec.decode(key, entry.value)) is MISSING:
                return None
            total = value + delta
            ttl = None if entry.ttl is None else entry.ttl - (time.monotonic() - began_s)
            if ttl is not None and ttl < _TTL_S_MIN:
                # Rounding up to the shortest TTL would keep a busy counter alive for ever.
                if self._replace(key, entry.version, b"", 0):
                    return None
            elif self._replace(key, entry.version, self._codec.encode(key, total), ttl):
                return total

    @may_ignore_outage
    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        strict = self._strict()
        if self._follows_django_redis:  # It keeps the TTL, whereas Django applies the default.
            strict.default_timeout = strict.ttl(key, version)
        return BaseCache.incr_version(strict, key, delta, version)

    def delete(self, key: Any, version: int | None = None, prefix: str | None = None) -> bool:
        """Delete a key. django-redis's `prefix` replaces the KEY_PREFIX."""
        if prefix is None:
            key = self._key(key, version)
        else:
            made = self.key_func(key, prefix, self.version if version is None else version)
            key = fitting_key(_prefix_of(prefix) + made)
        try:
            return self._values.delete(key)
        except CONNECTION_ERRORS as error:
            # A logout must not report success while a copy of the cookie remains valid.
            is_logout = cache_sessions.KEY_PREFIX in key
            if not handle_outage(error, ignore=self._ignore_exceptions and not is_logout):
                raise
            return None  # type: ignore[return-value] # as in django-redis

    @may_ignore_outage
    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> int | None:
        deleted = self._values.delete_many([self._key(key, version) for key in keys])
        return deleted if self._follows_django_redis else None

    @may_ignore_outage
    def clear(self) -> None:
        """Delete all keys of this KEY_PREFIX. Other keys in the cluster remain."""
        self._dss_client.cache.delete_prefix(self._prefix)

    # --- django-redis's calls -------------------------------------------------------------

    def lock(
        self,
        key: Any,
        version: int | None = None,
        timeout: Duration | None = None,
        sleep: float = 0.1,
        blocking: bool = True,
        blocking_timeout: Duration | None = None,
        *,
        thread_local: bool = True,
        dss_until_commit: bool | None = None,
    ) -> Lock:
        """Return a DSS lock with redis-py's interface. It needs no `sleep`, as it does not poll.

        `dss_until_commit` overrides the option `dss_lock_until_commit` for this lock.
        """
        made = self.make_key(key, version=version)
        remember_lock(made)
        name = self._lock_name(made)
        until_commit = self._lock_until_commit if dss_until_commit is None else dss_until_commit
        return Lock(
            self._dss_client, name, timeout, blocking, blocking_timeout, thread_local, until_commit
        )

    def ttl(self, key: Any, version: int | None = None) -> int | None:
        """Return the seconds until a key expires: 0 if it is missing, and None if it never does."""
        left_ms = self.pttl(key, version)
        return left_ms and math.ceil(left_ms / 1_000)

    @raises_outage
    def pttl(self, key: Any, version: int | None = None) -> int | None:
        """Return `ttl` in milliseconds."""
        with suppress(*(OUTAGE_ERRORS if self._errors_are_misses else ())):
            if entry := self._dss_client.cache.entry(self._key(key, version)):
                return None if entry.ttl is None else round(1_000 * entry.ttl)
        return 0

    def expire(self, key: Any, timeout: Any, version: int | None = None) -> bool:
        """Set a new timeout. Return False if the key is missing."""
        return self.touch(key, timeout, version)

    def pexpire(self, key: Any, timeout: Any, version: int | None = None) -> bool:
        """Set a new timeout in milliseconds."""
        return self.touch(
            key, timeout / 1_000 if isinstance(timeout, int | float) else timeout, version
        )

    def expire_at(self, key: Any, when: datetime | float, version: int | None = None) -> bool:
        """Set the expiry to a datetime or a Unix time."""
        when_s = when.timestamp() if isinstance(when, datetime) else when
        return self.touch(key, when_s - time.time(), version)

    def pexpire_at(self, key: Any, when: datetime | float, version: int | None = None) -> bool:
        """Set the expiry to a datetime or a Unix time in milliseconds."""
        return self.expire_at(key, when if isinstance(when, datetime) else when / 1_000, version)

    def persist(self, key: Any, version: int | None = None) -> bool:
        """Remove a key's timeout. Return False if the key is missing or had none."""
        return self.ttl(key, version) is not None and self.touch(key, None, version)

    @may_ignore_outage
    def keys(self, search: str, version: int | None = None) -> list[str]:
        """Return the keys that match a Redis pattern. This scans the whole backing store."""
        return list(dict.fromkeys(self.iter_keys(search, version=version)))

    def iter_keys(
        self, search: str, itersize: int | None = None, *, version: int | None = None
    ) -> Iterator[str]:
        """Yield the keys that match a Redis pattern. The nodes choose the page size.

        Raises:
            Invalid: the pattern may match a key that is too long to be stored under its own name.
        """
        start = self.make_key("", version=version)
        for key in self._matching(self._pattern(search, version, None)):
            if shortened_head(key) is not None:
                # If the list omitted this key, a caller that deletes the listed keys would leave a
                # stale value. The error does not quote the key, which may be a secret.
                raise Invalid(
                    f"the pattern may match a key of over {NAME_BYTES_MAX} bytes with its prefix, "
                    "which is stored as a hash and cannot be listed: use delete_pattern() to "
                    "delete keys, narrow the start of the pattern, or shorten such keys"
                )
            made = key.removeprefix(self._prefix)
            yield self._reverse_key(made) if self._reverse_key else made.removeprefix(start)

    @may_ignore_outage
    def delete_pattern(
        self,
        pattern: str,
        version: int | None = None,
        prefix: str | None = None,
        *,
        itersize: int | None = None,
    ) -> int:
        """Delete the keys that match a Redis pattern, and return their number."""
        parsed, cache = self._pattern(pattern, version, prefix), self._strict()._values
        if parsed.is_prefix:
            return cache.delete_prefix(parsed.prefix)
        keys, deleted = self._matching(parsed), 0
        while batch := list(islice(keys, BATCH_ITEMS_MAX)):
            deleted += cache.delete_many(batch)
        return deleted

    def _pattern(self, pattern: str, version: int | None, prefix: str | None) -> KeyPattern:
        prefix = str(self.key_prefix) if prefix is None else prefix
        number = self.version if version is None else version
        made = self.key_func(
            pattern, escape(prefix), escape(number) if isinstance(number, str) else number
        )
        return KeyPattern(_prefix_of(prefix) + made)

    def _matching(self, pattern: KeyPattern) -> Iterator[str]:
        # The option `wait` is meant for single keys, and would cut a scan short.
        try:
            yield from filter(pattern.matches, self._strict()._values.keys(pattern.prefix))
        except CONNECTION_ERRORS as error:
            add_redis_bases(error)
            raise

    # --- async calls ----------------------------------------------------------------------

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
        return _found(key, await sync_to_async(self.incr_version)(key, delta, version))

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self,
        data: Mapping[Any, Any],
        timeout: Any = DEFAULT_TIMEOUT,  # noqa: ASYNC109 (Django's name)
        version: int | None = None,
    ) -> list[Any]:
        return await sync_to_async(self.set_many)(data, timeout, version) or []

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        return _found(key, await sync_to_async(self.incr)(key, delta, version))

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> Any:
        return await sync_to_async(self.delete_many)(keys, version)


def _found(key: Any, result: Any) -> Any:
    """Report an ignored outage as a missing key, because the caller expects a number."""
    if result is None:
        raise ValueError(f"Key {key!r} not found")
    return result


def _prefix_of(key_prefix: object) -> str:
    return f"django:{quote(str(key_prefix), safe='')}:"


def _is_session(key: str) -> bool:
    """Return True for a key of Django's cache engine. The `cached_db` engine survives a miss."""
    return cache_sessions.KEY_PREFIX in key and f"{cache_sessions.KEY_PREFIX}d_db" not in key


def _log_checks() -> None:
    """Log the warnings of the system checks, which a production server does not run."""
    for warning in check_caches():
        if not warning.is_silenced():
            _log.warning("%s %s (%s)", warning.msg, warning.hint, warning.id)
