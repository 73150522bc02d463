"""Fencing token checks for the resources that locks protect.

A lock alone cannot stop a holder that was paused past its session's TTL and then resumes writing.
The resource can, by rejecting any token smaller than one it has already seen. Guards never contact
DSS: they need only the token that the caller sends.
"""

from dss.guards.http import TOKEN_HEADER, AsgiGuard, aiohttp_guard
from dss.guards.redis import AsyncRedisGuard, RedisGuard
from dss.guards.sql import SqlGuard
from dss.guards.tokens import MemoryFences, StaleToken

__all__ = [
    "TOKEN_HEADER", "AsgiGuard", "AsyncRedisGuard", "MemoryFences", "RedisGuard", "SqlGuard",
    "StaleToken", "aiohttp_guard",
]  # fmt: skip
