"""`MirroredCache`, the cache backend for a rolling move from Redis to DSS, or back.

A move passes through four configurations. Processes of any two neighbouring ones can run together:

    1. Redis alone    2. Redis, mirrored to DSS    3. DSS, mirrored to Redis    4. DSS alone

The primary serves reads and decides the outcome of each write, which is then repeated on the
mirror. Configurations 2 and 3 have different primaries, so each write holds a DSS lock on its key.
Otherwise two calls of `add` could both succeed, and two of `set` could leave different values.

The mirror lacks the writes of the unmirrored processes. Once those have stopped, `manage.py
dss_mirror` makes it equal to the primary.
"""

from contextlib import ExitStack, suppress
from functools import partial
from hashlib import sha256
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.core.cache import caches
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured
from redis.exceptions import LockError, LockNotOwnedError

from dss.client.clock import clock_s
from dss.django.cache import DssCache
from dss.django.client_argument import accept_client_argument
from dss.django.scrubbing import scrub_methods

__all__ = ["MirroredCache"]

MUTEX_WAIT_S: Final = 30
"""Outlasts the session of a writer that has died."""
_EXPIRY_METHODS: Final = ("expire", "expire_at", "persist", "pexpire", "pexpire_at")


@scrub_methods(
    "__contains__", "add", "decr", "decr_version", "delete", "delete_many", "get", "get_many",
    "get_or_set", "has_key", "incr", "incr_version", "set", "set_many", "touch",
)  # fmt: skip
@accept_client_argument
class MirroredCache(BaseCache):  # type: ignore[misc] # Django has no types
    """Reads from the alias in the option `primary`, and also writes to the one in `mirror`."""

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        super().__init__(params)
        options = params.get("OPTIONS", {})
        aliases = [options.get("primary"), options.get("mirror")]
        known = {name for name, one in caches.settings.items() if one.get("OPTIONS") != options}
        both = [caches[alias] for alias in aliases if alias in known]
        if sorted(isinstance(one, DssCache) for one in both) != [False, True]:
            raise ImproperlyConfigured(
                'CACHES: MirroredCache needs the OPTIONS "primary" and "mirror". One is the alias '
                "of a DssCache, and the other the alias of a Redis cache"
            )
        self.primary, self.mirror = both
        self.redis, self.dss = sorted(both, key=lambda one: isinstance(one, DssCache))
        self.default_timeout, self.version = self.primary.default_timeout, self.primary.version
        # Code that sends Redis commands builds its keys with `make_key`.
        self.key_prefix, self.key_func = self.redis.key_prefix, self.redis.key_func
        if self.mirror.version != self.version:
            raise ImproperlyConfigured("CACHES: give a cache and its mirror the same VERSION")

    def __getattr__(self, name: str) -> Any:
        """Provide django-redis's methods. Its data structures and its client are not mirrored."""
        if name in _EXPIRY_METHODS:
            getattr(self.redis, name)  # Django's own backend has none of them.
            return partial(self._write, name)
        if name == "lock" or "primary" not in vars(self):
            raise AttributeError(f"this cache has no attribute {name!r}")
        return getattr(self.primary, name)

    def key_mutex(self, key: Any) -> Any:
        """Return the lock for writes to a key. Its name hides the key, which may be a secret."""
        digest = sha256(str(key).encode()).hexdigest()
        return self.dss.lock(
            f"dss.mirror:{digest}", blocking_timeout=MUTEX_WAIT_S, dss_until_commit=False
        )

    def _timeout(self, timeout: Any) -> Any:
        return self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout

    def _write(self, method: str, key: Any, *args: Any, **options: Any) -> Any:
        with self.key_mutex(key):
            result = getattr(self.primary, method)(key, *args, **options)
            getattr(self.mirror, method)(key, *args, **options)
            return result

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        return self.primary.get(key, default, version=version)

    def get_many(self, keys: Any, version: int | None = None) -> Any:
        return self.primary.get_many(keys, version=version)

    def has_key(self, key: Any, version: int | None = None) -> Any:
        return self.primary.has_key(key, version=version)

    def set(
        self,
        key: Any,
        value: Any,
        timeout: Any = DEFAULT_TIMEOUT,
        version: int | None = None,
        **conditions: bool,
    ) -> Any:
        with self.key_mutex(key):
            is_set = self.primary.set(key, value, timeout, version=version, **conditions)
            if is_set or not any(conditions.values()):
                self.mirror.set(key, value, self._timeout(timeout), version=version)
            return is_set

    def add(
        self, key: Any, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        with self.key_mutex(key):
            if is_added := self.primary.add(key, value, timeout, version=version):
                self.mirror.set(key, value, self._timeout(timeout), version=version)
            return is_added

    def incr(self, key: Any, delta: int = 1, version: int | None = None, **options: Any) -> Any:
        with self.key_mutex(key):
            total = self.primary.incr(key, delta, version=version, **options)
            with suppress(ValueError):  # The key has not been copied yet.
                self.mirror.incr(key, delta, version=version, **options)
            return total

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        return await sync_to_async(self.incr)(key, delta, version)

    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        with self.key_mutex(key):
            new = self.primary.incr_version(key, delta, version)
            with suppress(ValueError):  # The key has not been copied yet.
                self.mirror.incr_version(key, delta, version)
            return new

    async def aincr_version(self, key: Any, delta: int = 1, version: int | None = None) -> Any:
        return await sync_to_async(self.incr_version)(key, delta, version)

    def touch(self, key: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> Any:
        return self._write("touch", key, self._timeout(timeout), version=version)

    def delete(self, key: Any, version: int | None = None, prefix: str | None = None) -> Any:
        options = {} if prefix is None else {"prefix": prefix}  # Only django-redis has it.
        return self._write("delete", key, version=version, **options)

    def delete_many(self, keys: Any, version: int | None = None) -> int:
        return sum(bool(self.delete(key, version)) for key in keys)

    def delete_pattern(self, *args: Any, **options: Any) -> Any:
        deleted = self.primary.delete_pattern(*args, **options)
        self.mirror.delete_pattern(*args, **options)
        return deleted

    def clear(self) -> None:
        self.primary.clear()
        self.mirror.clear()

    @property
    def lock(self) -> Any:
        """django-redis's `lock` method, which takes both locks. Django's own backend has none."""
        in_redis, in_dss = self.redis.lock, self.dss.lock

        def lock(*args: Any, **options: Any) -> _LockPair:
            dss_lock = in_dss(*args, **options)
            options.pop("dss_until_commit", None)
            return _LockPair(in_redis(*args, **options), dss_lock)

        return lock


class _LockPair:
    """A DSS lock and a Redis lock. Every process acquires them in that order, to avoid deadlock."""

    def __init__(self, in_redis: Any, in_dss: Any) -> None:
        self._redis, self._dss = in_redis, in_dss

    def __getattr__(self, name: str) -> Any:
        return getattr(self._dss, name)

    def __enter__(self) -> _LockPair:
        if not self.acquire():
            raise LockError("Unable to acquire lock within the time specified")
        return self

    def __exit__(self, *error: object) -> None:
        self.release()

    def acquire(
        self,
        sleep: float | None = None,
        blocking: bool | None = None,
        blocking_timeout: float | None = None,
        token: object = None,
    ) -> bool:
        wait_s = self._redis.blocking_timeout if blocking_timeout is None else blocking_timeout
        began_s = clock_s()

        def left_s() -> float | None:
            return None if wait_s is None else max(0.0, wait_s - (clock_s() - began_s))

        while self._dss.acquire(blocking=blocking, blocking_timeout=left_s()):
            # The DSS lock can time out during the wait for the Redis lock. Both are then retried.
            with suppress(LockNotOwnedError), ExitStack() as undo:
                undo.callback(self._dss.undo_acquire)
                if not self._redis.acquire(
                    blocking=blocking, blocking_timeout=left_s(), token=token
                ):
                    return False
                undo.callback(self._redis.release)
                if self._dss.timeout:
                    self._dss.reacquire()
                undo.pop_all()
                return True
        return False

    def release(self) -> None:
        try:
            self._redis.release()
        finally:
            self._dss.release()

    def extend(self, additional_time: float, replace_ttl: bool = False) -> bool:
        return all(one.extend(additional_time, replace_ttl) for one in (self._redis, self._dss))

    def reacquire(self) -> bool:
        return bool(self._redis.reacquire() and self._dss.reacquire())

    def locked(self) -> bool:
        return bool(self._redis.locked() or self._dss.locked())

    def owned(self) -> bool:
        return bool(self._redis.owned() and self._dss.owned())
