"""Reports code that uses Redis through the cache, and may swallow the resulting exception."""

from typing import Any, Final

from dss.django.call_sites import warn_once

CACHE_ATTRIBUTES: Final = frozenset((
    # The clients of django-redis, Django's RedisCache, django-redis-cache and their forks.
    "client", "_client", "_cache", "_server", "_servers", "clients", "get_client",
    "get_master_client", "master_client", "raw_client",
    # The data structures of django-redis.
    "hdel", "hexists", "hkeys", "hlen", "hset",
    "sadd", "scard", "sdiff", "sdiffstore", "sinter", "sinterstore", "sismember", "smembers",
    "smismember", "smove", "spop", "srandmember", "srem", "sscan", "sscan_iter", "sunion",
    "sunionstore",
    "zadd", "zcard", "zcount", "zincrby", "zpopmax", "zpopmin", "zrange", "zrangebyscore", "zrank",
    "zrem", "zremrangebyscore", "zrevrange", "zrevrangebyscore", "zscore",
))  # fmt: skip
LOCK_ATTRIBUTES: Final = frozenset(
    ("redis", "local", "do_acquire", "do_extend", "do_reacquire", "do_release")
)
LOCK_KEYS_MAX: Final = 4_096
_lock_keys: Final[set[str]] = set()
"""The keys of this process's recent locks."""


def remember_lock(key: str) -> None:
    if len(_lock_keys) >= LOCK_KEYS_MAX:
        _lock_keys.clear()
    _lock_keys.add(key)


def is_lock_key(key: str) -> bool:
    """Return True if this process has recently used the key for a lock."""
    return key in _lock_keys


def missing_attribute(owner: object, name: str, of_redis: frozenset[str]) -> Any:
    """Implement `__getattr__`: raise AttributeError, and log a warning if the name needs Redis."""
    if name not in of_redis:
        return object.__getattribute__(owner, name)  # raises the original error, even a property's
    kind = type(owner).__name__
    advice = (
        "Keep a Redis connection for that code, or rewrite it with Django's cache methods. "
        "`dss doctor --project PATH` lists such code"
    )
    warn_once(
        f"accesses Redis through {kind}.{name}, which DSS does not have. If that code ignores the "
        f"error, its feature, such as a rate limit, is off. {advice}"
    )
    raise AttributeError(f"{kind!r} object has no attribute {name!r}: it needs Redis. {advice}")
