"""`MirroredSessions`, which keeps Flask-Session's sessions during a move from Redis, or back.

The steps are those of dss.django.mirror. Each write holds a DSS lock on its session, so that a
concurrent copy cannot undo a logout.
"""

import logging
import math
import re
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from hashlib import sha256
from typing import Any, Final

from flask import current_app

from dss.base.errors import Conflict, Invalid
from dss.flask.cache import DssCache, cache_call

MUTEX_WAIT_S: Final = 30
"""Outlasts the lock session of a writer that has died."""
PROGRESS_KEYS: Final = 5_000
_COPIED: Final = "copied"
_DELETED: Final = "deleted"
_SKIPPED: Final = "skipped"
_LEFT: Final = "left"
_FOREIGN: Final = sentinel("_FOREIGN")
"""Stands for data that is not provably a session of this application, and is never changed."""
_UUID: Final = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""The form of a session id before Flask-Session 0.6."""
_log = logging.getLogger("dss.flask")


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
        """Make the mirror equal to the primary, and return the number of keys by outcome.

        This needs an application context, as in `flask shell`. The outcomes are `copied`, `deleted`
        and `skipped`, which counts the keys that are not this application's sessions.

        Raises:
            Invalid: nothing was changed, because the settings seem wrong, or because the mirror has
                sessions that the primary lacks and `delete` is False.
            Conflict: some sessions still differ (`mirror_incomplete`).
        """
        prefix = current_app.config.get("SESSION_KEY_PREFIX", "session:")
        if not prefix:
            raise Invalid(
                "sessions cannot be listed without a SESSION_KEY_PREFIX. Instead, keep mirroring "
                "until all older sessions have expired"
            )
        if isinstance(self._primary, _InDss) and self._primary.has_only_foreign_data(prefix):
            raise Invalid(
                "nothing was changed, because no session in DSS is signed with this SECRET_KEY. "
                "Check key_prefix and SECRET_KEY"
            )
        if not delete and (count := sum(map(self._is_stale, _logged(self._mirror.keys(prefix))))):
            raise Invalid(
                f"nothing was changed, because the mirror has {count} sessions that the primary "
                "lacks. Check the direction, the Redis database, key_prefix and SECRET_KEY. If "
                "those sessions have ended, pass delete=True"
            )
        counts = Counter(map(self._delete_if_stale, _logged(self._mirror.keys(prefix))))
        counts.update(map(self._copy, _logged(self._primary.keys(prefix))))
        del counts[""]
        # A mirror that is short of memory may have evicted copies, so they are counted again.
        missing = sum(map(self._is_missing, _logged(self._primary.keys(prefix))))
        if differing := max(missing, counts[_LEFT]):
            raise Conflict(
                "mirror_incomplete",
                f"{differing} sessions still differ in the mirror, because they are too large or "
                "were evicted, or their keys hold other data. Check the mirror's memory, the key "
                f"prefixes and SECRET_KEY. The outcomes were {dict(counts)}",
            )
        return dict(counts)

    def _is_stale(self, key: str) -> bool:
        with self._mutex(key):
            return self._primary.read(key) is None and isinstance(self._mirror.read(key), dict)

    def _is_missing(self, key: str) -> bool:
        if isinstance(self._mirror.read(key), dict):
            return False
        with self._mutex(key):  # A write may have been in progress.
            is_copied = isinstance(self._mirror.read(key), dict)
            return not is_copied and isinstance(self._primary.read(key), dict)

    def _delete_if_stale(self, key: str) -> str:
        """Return the outcome of a key that only the mirror has, or "" for any other."""
        with self._mutex(key):
            if self._primary.read(key) is not None or (copy := self._mirror.read(key)) is None:
                return ""
            if copy is _FOREIGN:
                return _SKIPPED
            self._mirror.delete(key)
            return _DELETED

    def _copy(self, key: str) -> str:
        """Return the outcome of a key of the primary, or "" if it has expired."""
        with self._mutex(key):
            session, ttl = self._primary.read(key), self._primary.ttl(key)
            copy = self._mirror.read(key)
            if session is _FOREIGN:
                return _LEFT if isinstance(copy, dict) else _SKIPPED
            if session is None or ttl == 0:
                return ""
            if copy is _FOREIGN:
                return _LEFT
            return _COPIED if self._mirror.set(key, session, math.ceil(ttl or 0)) else "too large"


def _logged(keys: Iterator[str]) -> Iterator[str]:
    """Yield the keys, and log the progress of a long pass."""
    for count, key in enumerate(keys, 1):
        if count % PROGRESS_KEYS == 0:
            _log.warning(
                "%d sessions read in this pass", count
            )  # `flask shell` hides lower levels.
        yield key


class _InDss:
    def __init__(self, cache: DssCache) -> None:
        self._cache = cache
        self.get, self.set, self.delete = cache.get, cache.set, cache.delete

    def read(self, key: str) -> Any:
        """Return a key's session, None if the key is missing, or _FOREIGN if it has other data."""
        whole_key = self._cache._key(key)
        if (raw := self._cache._values.get(whole_key)) is None:
            return None
        session = self._cache._decode(whole_key, raw)
        return session if isinstance(session, dict) else _FOREIGN

    def has_only_foreign_data(self, prefix: str) -> bool:
        has_foreign_data = False
        for found in map(self.read, self.keys(prefix)):
            if isinstance(found, dict):
                return False
            has_foreign_data |= found is _FOREIGN
        return has_foreign_data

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

    def read(self, key: str) -> Any:
        from redis import ResponseError  # redis-py is slow to load.

        if "\N{REPLACEMENT CHARACTER}" in key:  # `keys` has found one that is not UTF-8.
            return _FOREIGN
        try:
            if (data := self._client.get(key)) is None:
                return None
        except ResponseError as error:
            if "WRONGTYPE" not in str(error):
                raise
            return _FOREIGN
        if not _may_be_session(key):
            return _FOREIGN
        with suppress(Exception):  # Unpickling can raise anything.
            if isinstance(session := self._serializer.decode(data), dict):
                return session
        return _FOREIGN

    def set(self, key: str, value: Any, timeout: int) -> bool:
        return bool(self._client.set(key, self._serializer.encode(value), ex=timeout or None))

    def ttl(self, key: str) -> float | None:
        left_ms = self._client.pttl(key)
        return None if left_ms == -1 else max(0, left_ms) / 1_000

    def keys(self, prefix: str) -> Iterator[str]:
        pattern = re.sub(r"(\W)", r"\\\1", prefix) + "*"
        keys = self._client.scan_iter(pattern, 1_000, "string")
        return (key.decode(errors="replace") for key in keys)


def _may_be_session(key: str) -> bool:
    """Return False if the key has more than an id after the prefix, as with a longer prefix."""
    config = current_app.config
    session_id = key.removeprefix(config.get("SESSION_KEY_PREFIX", "session:"))
    base64_chars = math.ceil(config.get("SESSION_ID_LENGTH", 32) * 4 / 3)
    is_short = len(session_id) <= base64_chars or _UUID.fullmatch(session_id) is not None
    return is_short and re.fullmatch(r"[\w-]+", session_id) is not None
