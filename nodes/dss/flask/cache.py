"""`DssCache`, the backend for Flask-Caching.

Integers are stored as numbers, so that the nodes can increment them. Other values are pickled.
Unpickling can run code, so each pickle is signed together with its key, and verified first.
"""

import hmac
import logging
import pickle
import re
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from functools import lru_cache, partial, wraps
from typing import Any, Final, cast
from urllib.parse import quote
from weakref import WeakSet

from flask_caching.backends.base import BaseCache

from dss.base.errors import Conflict, DssError, Invalid, TooLarge
from dss.base.limits import CACHE_TTL_MS_MAX, CACHE_TTL_MS_MIN, NAME_BYTES_MAX
from dss.base.names import fitting_key
from dss.base.redaction import conceal, scrubbed
from dss.client.checks import Duration
from dss.client.redis_errors import add_redis_bases, load_redis_errors
from dss.client.sync.chunked_cache import ChunkedCache
from dss.client.sync.shared import shared_client

PREFIX_BYTES_MAX: Final = NAME_BYTES_MAX // 2
"""A long key has its end replaced by a hash. Its prefix must stay intact for `clear`."""
_OPTIONS: Final = ("ca_file", "cache_wait", "endpoints", "headers", "name", "near_cache", "token")
_SIGNATURE_BYTES: Final = 32
_COUNTER: Final = re.compile(r"-?[0-9]{1,19}")
_MISSING: Final = sentinel("_MISSING")
_DEFAULT_PREFIX: Final = "flask_cache_"
"""The CACHE_KEY_PREFIX that Flask-Caching gives every cache whose application sets none."""
_log = logging.getLogger("dss.flask")
_unprefixed: Final[WeakSet[DssCache]] = WeakSet()
"""This process's caches that were created without a `key_prefix`."""


def cache_call[F: Callable[..., Any]](method: F) -> F:
    """Let handlers for redis-py's errors catch an outage, and keep values out of error reports."""

    @wraps(method)
    def call(*args: Any, **kwargs: Any) -> Any:
        try:
            return method(*args, **kwargs)
        except DssError as error:
            add_redis_bases(error)
            error.extra.pop("failed", None)  # These keys may contain session ids.
            raise

    return cast("F", scrubbed(call))


class DssCache(BaseCache):
    """Stores values in DSS. Flask-Caching passes `CACHE_OPTIONS` as keyword arguments.

    Args:
        secret_key: signs the values. Flask-Caching passes the application's SECRET_KEY.
        default_timeout: the TTL in seconds if a call gives none. 0 means no expiry.
        key_prefix: separates this cache from others in the cluster. It may be a function.
        fallback_keys: earlier secret keys, whose values are still read.
        options: arguments of `dss.client.sync.connect`, such as `endpoints` and `cache_wait`.
    """

    serializer: Any = pickle

    @scrubbed
    def __init__(
        self,
        secret_key: str | bytes,
        *,
        default_timeout: int = 300,
        key_prefix: str | Callable[[], str] | None = None,
        fallback_keys: Iterable[str | bytes] = (),
        **options: Any,
    ) -> None:
        super().__init__(default_timeout)
        options.pop("ignore_delete_many_errors", None)  # As on Redis, only an outage fails it.
        if unknown := sorted(options.keys() - _OPTIONS):
            raise Invalid(
                f"CACHE_OPTIONS: DssCache has no option {unknown[0]!r}. Remove Redis's options; "
                f"DSS has {', '.join(_OPTIONS)}"
            )
        if not secret_key:
            raise Invalid("DssCache signs its values: set SECRET_KEY before you create the cache")
        self._signing_keys = [
            hmac.digest(one.encode() if isinstance(one, str) else one, b"dss.flask", "sha256")
            for one in (secret_key, *fallback_keys)
        ]
        self.key_prefix = key_prefix or ""
        self._siblings: Mapping[Any, Any] = {}
        """The application's caches, if this one has the default CACHE_KEY_PREFIX."""
        if not callable(key_prefix):
            self._prefix()
        load_redis_errors()
        self._client = shared_client(**{"name": "flask", **options})
        self._values_under = lru_cache(partial(ChunkedCache, self._client))
        if key_prefix is None:
            _unprefixed.add(self)

    @classmethod
    @scrubbed
    def factory(
        cls, app: Any, config: dict[str, Any], args: list[Any], kwargs: dict[str, Any]
    ) -> DssCache:
        """Create the backend from a Flask application's settings."""
        kwargs.update(conceal(kwargs))  # Flask-Caching's own frame shows them, too
        defaults = {
            "secret_key": app.secret_key,
            "fallback_keys": app.config.get("SECRET_KEY_FALLBACKS") or (),
            "key_prefix": config.get("CACHE_KEY_PREFIX"),
        }
        cache = cls(**defaults | kwargs)
        is_explicit = "key_prefix" in kwargs or app.config.get("CACHE_KEY_PREFIX") is not None
        if cache.key_prefix == _DEFAULT_PREFIX and not is_explicit:
            # The siblings are checked at each call. Now, they may still include the backend that
            # this one replaces in a second `init_app`.
            cache._siblings = getattr(app, "extensions", {}).get("cache", {})
        return cache

    def __getattr__(self, name: str) -> Any:
        if name in ("_read_client", "_write_client"):
            _warn_of_raw_access()
        raise AttributeError(f"{type(self).__name__!r} object has no attribute {name!r}")

    def _prefix(self) -> str:
        if len(self._siblings) > 1:
            self._refuse_shared_keys()
        given = self.key_prefix() if callable(self.key_prefix) else self.key_prefix
        prefix = f"flask:{quote(given, safe='')}:"
        if len(prefix) > PREFIX_BYTES_MAX:
            raise Invalid(f"shorten CACHE_KEY_PREFIX by {len(prefix) - PREFIX_BYTES_MAX} bytes")
        return prefix

    def _refuse_shared_keys(self) -> None:
        backends = (one for one in self._siblings.values() if isinstance(one, DssCache))
        if sum(one.key_prefix == self.key_prefix for one in backends) > 1:
            raise Invalid(
                "two caches of this application have the default CACHE_KEY_PREFIX, so they would "
                "share their keys. Give each its own. If they are meant to share keys, or use "
                f'different clusters, set app.config["CACHE_KEY_PREFIX"] = "{_DEFAULT_PREFIX}"'
            )

    @property
    def _values(self) -> ChunkedCache:
        return self._values_under(self._prefix())

    def _key(self, key: object) -> str:
        return fitting_key(f"{self._prefix()}{key}")

    def _ttl(self, timeout: Duration | None) -> float | None:
        timeout = self.default_timeout if timeout is None else timeout
        seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else float(timeout)
        if seconds in (0, -1):  # The Redis backend takes both for "no expiry".
            return None
        return min(max(seconds * 1_000, CACHE_TTL_MS_MIN), CACHE_TTL_MS_MAX) / 1_000

    def _encode(self, key: str, value: Any) -> int | bytes:
        if type(value) is int and abs(value) < 2**63:
            return value
        data: bytes | None = self.serializer.dumps(value)
        if data is None:
            raise TypeError(f"CACHE_SERIALIZER cannot serialize a {type(value).__name__}")
        return _signature(self._signing_keys[0], key, data) + data

    def _decode(self, key: str, raw: Any, default: Any = None) -> Any:
        if not isinstance(raw, bytes):
            return int(raw) if _COUNTER.fullmatch(str(raw)) else default
        signature, data = raw[:_SIGNATURE_BYTES], raw[_SIGNATURE_BYTES:]
        expected = (_signature(one, key, data) for one in self._signing_keys)
        if not any(hmac.compare_digest(signature, one) for one in expected):
            _log.warning("a value that was not signed with this SECRET_KEY counts as missing")
            return default
        try:
            return self.serializer.loads(data)
        except (AttributeError, ImportError, pickle.PickleError) as error:
            _log.warning("a value that cannot be loaded counts as missing: %s", error)
            return default

    @cache_call
    def get(self, key: str) -> Any:
        key = self._key(key)
        return self._decode(key, self._values.get(key))

    @cache_call
    def get_many(self, *keys: str) -> list[Any]:
        own = list(map(self._key, keys))
        found = self._values.get_many(own)
        return [self._decode(key, found.get(key)) for key in own]

    @cache_call
    def has(self, key: str) -> bool:
        key = self._key(key)
        return self._decode(key, self._values.get(key), _MISSING) is not _MISSING

    @cache_call
    def set(self, key: str, value: Any, timeout: Duration | None = None) -> bool:
        return bool(self.set_many({key: value}, timeout))

    @cache_call
    def set_many(self, mapping: Mapping[str, Any], timeout: Duration | None = None) -> list[Any]:
        """Store the values, and return the keys of those that were not too large."""
        given = {self._key(key): key for key in mapping}
        values = {key: self._encode(key, mapping[original]) for key, original in given.items()}
        try:
            self._values.set_many(values, ttl=self._ttl(timeout))
        except TooLarge as error:
            failed = error.extra.get("failed", list(values))
            self._values.delete_many(failed)  # Readers must not keep getting the old values.
            _log.warning("%d values are not cached, because they are too large", len(failed))
            return [original for key, original in given.items() if key not in failed]
        return list(mapping)

    @cache_call
    def add(self, key: str, value: Any, timeout: Duration | None = None) -> bool:
        """Store the value unless the key has a readable one."""
        key, ttl = self._key(key), self._ttl(timeout)
        raw = self._encode(key, value)
        if self._values.add(key, raw, ttl=ttl):
            return True
        entry = self._values.entry(key)
        if entry is None or self._decode(key, entry.value, _MISSING) is not _MISSING:
            return False
        try:
            self._values.set(key, raw, ttl=ttl, if_version=entry.version)
        except Conflict:
            return False
        return True

    @cache_call
    def delete(self, key: str) -> bool:
        return self._values.delete(self._key(key))

    @cache_call
    def delete_many(self, *keys: str) -> list[Any]:
        self.unlink(*keys)
        return list(keys)

    @cache_call
    def unlink(self, *keys: str) -> int:
        """Delete the keys, and return how many existed, as the Redis backend does."""
        return self._values.delete_many(list(map(self._key, keys)))

    @cache_call
    def clear(self) -> bool:
        """Delete the keys of this prefix. This scans the whole backing store."""
        if self in _unprefixed and len(_unprefixed) > 1:
            raise Invalid(
                "nothing was cleared, because another DssCache also has no key_prefix, and may "
                "hold sessions. Give the cache that you clear its own key_prefix. If they are "
                'meant to share keys, pass key_prefix=""'
            )
        self._values.delete_prefix(self._prefix())
        return True

    @cache_call
    def inc(self, key: str, delta: int = 1) -> int:
        """Add to a counter atomically, and keep its expiry. A new counter does not expire."""
        return self._client.cache.incr(self._key(key), delta)

    @cache_call
    def dec(self, key: str, delta: int = 1) -> int:
        return self.inc(key, -delta)


def _signature(signing_key: bytes, key: str, data: bytes) -> bytes:
    name = key.encode()
    return hmac.digest(signing_key, len(name).to_bytes(4) + name + data, "sha256")


@lru_cache(1)
def _warn_of_raw_access() -> None:
    _log.warning(
        "this code needs the cache's Redis client, which DssCache does not have. If it ignores the "
        "error, its feature is off. `dss doctor --project PATH` lists such code",
        stack_info=True,
    )
