"""A guard for Redis: one Lua script checks the fencing token and runs the command atomically.

It works with the blocking and asyncio clients of redis-py, without importing either.
"""

from collections.abc import Awaitable
from typing import Any, Final, Protocol

from dss.guards.tokens import StaleToken, check_mode

SCRIPT: Final = """
local token, shared = tonumber(ARGV[1]), ARGV[2] == 'shared'
local newest, alone = string.match(redis.call('GET', KEYS[1]) or '0', '^(%d+):?(%d*)$')
if alone == '' then alone = newest end
local least = shared and alone or newest
if token < tonumber(least) then return {0, least} end
if token > tonumber(newest) then newest = ARGV[1] end
if not shared then alone = newest end
redis.call('SET', KEYS[1], newest == alone and newest or newest .. ':' .. alone)
local command = {ARGV[3]}
for i = 2, #KEYS do command[#command + 1] = KEYS[i] end
for i = 4, #ARGV do command[#command + 1] = ARGV[i] end
return {1, redis.call(unpack(command))}
"""
"""The Lua script that checks a fencing token, records it, and runs the command.

Each lock has one Redis key, which holds the largest token seen. If that token came from a reader,
the value is `<largest token>:<largest exclusive token>`.
"""
PREFIX: Final = "dss:fence:"


class Client(Protocol):
    """The subset of the Redis client interface that the guard uses."""

    def eval(self, script: str, numkeys: int, /, *keys_and_args: Any) -> Any: ...


class RedisGuard:
    """Atomically checks a fencing token and runs a Redis command.

    Args:
        prefix: the newest tokens of lock `a` are stored at the key `{prefix}a`, which never
            expires. In Redis Cluster that key must be in the same slot as the data, so include the
            data's {hash tag} in the lock name.

    If Redis loses these keys, stale tokens are accepted again. Disable eviction (`maxmemory-policy
    noeviction`) and make acknowledged writes durable (`appendonly yes`, `appendfsync always`). A
    failover to a replica may still lose the latest writes, including tokens.

    Example:
        RedisGuard(redis).run("orders/42", 7, "SET", "order", "packed")
    """

    def __init__(self, client: Client, *, prefix: str = PREFIX) -> None:
        self._client = client
        self._prefix = prefix

    def run(
        self, name: str, token: int, command: str, key: str, *args: Any, mode: str = "exclusive"
    ) -> Any:
        """Run the Redis `command` and return its reply, if the fencing token is still valid.

        `token` is the caller's fencing token for the lock `name`. If it is outdated, raise
        StaleToken without running the command.
        """
        return _result(name, token, self._send(name, token, mode, command, key, args))

    def _send(
        self, name: str, token: int, mode: str, command: str, key: str, args: tuple[Any, ...]
    ) -> Any:
        check_mode(mode)
        fence = self._prefix + name
        return self._client.eval(SCRIPT, 2, fence, key, token, mode, command, *args)


class AsyncRedisGuard(RedisGuard):
    """A `RedisGuard` for `redis.asyncio` clients.

    Example:
        await AsyncRedisGuard(async_redis).run("orders/42", 7, "SET", "order", "packed")
    """

    async def run(
        self, name: str, token: int, command: str, key: str, *args: Any, mode: str = "exclusive"
    ) -> Any:
        """Run the Redis `command` and return its reply, if the fencing token is still valid.

        `token` is the caller's fencing token for the lock `name`. If it is outdated, raise
        StaleToken without running the command.
        """
        reply: Awaitable[Any] = self._send(name, token, mode, command, key, args)
        return _result(name, token, await reply)


def _result(name: str, token: int, reply: Any) -> Any:
    done, *rest = reply
    if not done:
        raise StaleToken(name, token, int(rest[0]))
    return rest[0] if rest else None
