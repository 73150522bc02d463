"""Fencing token checks for the resources that locks protect.

A lock alone cannot stop a holder that was paused past its session's TTL and then resumes writing.
The resource can, by rejecting any token smaller than one it has already seen. Guards never contact
DSS: they need only the token that the caller sends.

* `tokens.py`: the fencing rules, and an in-memory guard
* `http.py`: middleware that rejects HTTP requests with stale tokens
* `redis.py`: checks the token and runs a Redis command atomically
* `sql.py`: checks the token in the caller's SQL transaction
* `databases.py`: differences between SQL databases and their drivers
"""

from dss.guards.http import TOKEN_HEADER, AsgiGuard, aiohttp_guard
from dss.guards.redis import AsyncRedisGuard, RedisGuard
from dss.guards.sql import SqlGuard
from dss.guards.tokens import MemoryFences, StaleToken

__all__ = [
    "TOKEN_HEADER", "AsgiGuard", "AsyncRedisGuard", "MemoryFences", "RedisGuard", "SqlGuard",
    "StaleToken", "aiohttp_guard",
]  # fmt: skip
