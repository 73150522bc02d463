"""`MirroredSessions`, which keeps Flask-Session's sessions during a move from Redis, or back.

The steps are those of dss.django.mirror. Each write holds a DSS lock on its session, so that a
concurrent copy cannot undo a logout.
"""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Iterator
from hashlib import sha256
from typing import Any, Final

from flask import current_app

from dss.base.errors import Invalid
from dss.flask.cache import DssCache, cache_call

MUTEX_WAIT_S: Final = 30
"""Outlasts the lock session of a writer that has died."""


class MirroredSessions:
    """A SESSION_CACHELIB that reads from `primary`, and also writes to `mirror`.

    One of the two is the Redis client from SESSION_REDIS, and the other is a `DssCache`.
    """

    def __init__(self, *, primary: Any, mirror: Any) -> None:
        redis, self._dss = sorted((primary, mirror), key=lambda one: isinstance(one, DssCache))
        if not (isinstance(self._dss, DssCache) and hasattr(redis, "scan_iter")):
            raise Invalid("MirroredSessions needs one redis.Redis and one dss.flask.DssCache")
        self._primary, self._mirror = (
            _InRedis(one) if one is redis else _InDss(one) for one in (primary, mirror)
        )

    def _mutex(self, key: str) -> Any:
        name = self._dss._key(f"dss.mirror:{sha256(key.encode()).hexdigest()}")
        return self._dss._client.lock(name, wait=MUTEX_WAIT_S)

    @cache_call
    def get(self, key: str) -> Any:
        return self._primary.get(key)

    @cache_call
    def set(self, key: str, value: Any, timeout: int) -> None:
        with self._mutex(key):
            self._primary.set(key, value, timeout)
            self._mirror.set(key, value, timeout)

    @cache_call
    def delete(self, key: str) -> None:
        with self._mutex(key):
            self._primary.delete(key)
            self._mirror.delete(key)

    @cache_call
    def synchronize(self, *, delete: bool = False) -> dict[str, int]:
        """Make the mirror equal to the primary, and return the number of sessions by outcome.

        This needs an application context, as in `flask shell`. Without `delete`, it changes nothing
        and raises Invalid if the mirror has sessions that the primary lacks.
        """
        prefix = current_app.config.get("SESSION_KEY_PREFIX", "session:")
        if not prefix:
            raise Invalid(
                "sessions cannot be listed without a SESSION_KEY_PREFIX. Instead, keep mirroring "
                "until all older sessions have expired"
            )
        stale = filter(self._is_stale, self._mirror.keys(prefix))
        if not delete and (count := sum(1 for _ in stale)):
            raise Invalid(
                f"nothing was changed, because the mirror has {count} sessions that the primary "
                "lacks. Check the direction, the Redis database, key_prefix and SECRET_KEY. If "
                "those sessions have ended, pass delete=True"
            )
        counts = Counter(map(self._copy, stale))
        counts.update(map(self._copy, self._primary.keys(prefix)))
        return dict(counts)

    def _is_stale(self, key: str) -> bool:
        with self._mutex(key):
            return self._primary.get(key) is None and self._mirror.get(key) is not None

    def _copy(self, key: str) -> str:
        with self._mutex(key):
            value, ttl = self._primary.get(key), self._primary.ttl(key)
            if value is None or ttl == 0:
                self._mirror.delete(key)
                return "deleted"
            return "copied" if self._mirror.set(key, value, math.ceil(ttl or 0)) else "too large"


class _InDss:
    def __init__(self, cache: DssCache) -> None:
        self._cache = cache
        self.get, self.set, self.delete = cache.get, cache.set, cache.delete

    def ttl(self, key: str) -> float | None:
        """Return the seconds until a key expires: 0 if it is missing, and None if it never does."""
        entry = self._cache._client.cache.entry(self._cache._key(key))
        return entry.ttl if entry else 0

    def keys(self, prefix: str) -> Iterator[str]:
        own = self._cache._prefix()
        return (key.removeprefix(own) for key in self._cache._values.keys(own + prefix))


class _InRedis:
    """Sessions in the format of `SESSION_TYPE = "redis"`."""

    def __init__(self, client: Any) -> None:
        self._client, self.delete = client, client.delete

    @property
    def _serializer(self) -> Any:
        from flask_session.base import MsgSpecSerializer  # The rest of dss.flask works without it.

        format_name = current_app.config.get("SESSION_SERIALIZATION_FORMAT", "msgpack")
        return MsgSpecSerializer(current_app, format_name)

    def get(self, key: str) -> Any:
        data = self._client.get(key)
        return self._serializer.decode(data) if data else None

    def set(self, key: str, value: Any, timeout: int) -> bool:
        return bool(self._client.set(key, self._serializer.encode(value), ex=timeout or None))

    def ttl(self, key: str) -> float | None:
        left_ms = self._client.pttl(key)
        return None if left_ms == -1 else max(0, left_ms) / 1_000

    def keys(self, prefix: str) -> Iterator[str]:
        pattern = re.sub(r"(\W)", r"\\\1", prefix) + "*"
        return (key.decode() for key in self._client.scan_iter(pattern, 1_000, "string"))
