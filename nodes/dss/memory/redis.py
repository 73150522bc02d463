"""A backing store in one Redis server.

There is one connection, with one pipeline in flight at a time: pending operations are sent together
and in order. Each operation on a key is a Lua script, which also checks atomically that this
process owns the key's hash slot. A write is acknowledged when Redis replies. With `appendfsync
always`, that is after its fsync.

Under the prefix `dss:{cluster_id}:`, `slot:<n>` holds a hash slot's ownership record and
`line:<key>` holds a value. redis_scripts.py describes their fields. A value with a TTL also gets a
slightly longer Redis TTL, only for garbage collection. The value's real expiry is stored with it,
as a time on the Redis server's clock, because the nodes' own clocks may differ.
"""

from __future__ import annotations

import asyncio
import re
import time
from contextlib import suppress
from typing import Any, Final

from hiredis import pack_command
from redis.asyncio import Connection
from redis.exceptions import (
    NoScriptError,
    OutOfMemoryError,
    ReadOnlyError,
    RedisError,
    ResponseError,
)

from dss.base import limits
from dss.base.clock import boottime_ms
from dss.base.errors import DssError, Invalid
from dss.core.ring.ring import SLOTS
from dss.memory import batching, listing
from dss.memory.batching import Operation, OperationQueue, retention_ms, unix_ms
from dss.memory.listing import SCANNED_KEYS_MAX, ScannedLine
from dss.memory.ports import KeyPage, MemoryFull, MemoryUnavailable, Owner, Stored
from dss.memory.redis_scripts import SCRIPTS, without_flags
from dss.memory.redis_server import RedisServer
from dss.memory.redis_settings import CHECKED_SETTINGS, warnings_of
from dss.topology.memory_url import Credentials, RedisLocation

RECONNECT_BACKOFF_MS: Final = 200
"""The delay before reconnecting. While Redis is down, queued operations fail at this interval."""
WRONG_OWNER: Final = -2
"""The reply of the Lua script that acquires a hash slot, if the slot no longer belongs to the
process from which it was to be taken over.
"""
IDLE_S: Final = 0.1
"""A connection that was idle for longer than this is checked with PING before use. Redis may have
restarted, and a write sent on a dead connection has an unknown outcome.
"""
CLOCK_RESYNC_S: Final = 60.0
"""How often the offset to the server's clock is refreshed, in case either clock was adjusted."""


_GLOB: Final = re.compile(r"[*?\[\]\\]")
"""Matches the characters that must be escaped in a SCAN pattern."""


class RedisMemory(OperationQueue):
    """The cache's backing store in Redis 6 or newer, or in a compatible server such as Valkey.

    Args:
        timeout_ms: how long a pipeline may take before the outcome of its writes counts as unknown.
    """

    kind = "redis"

    def __init__(
        self,
        place: RedisLocation,
        credentials: Credentials,
        cluster_id: str,
        timeout_ms: int = limits.MEMORY_TIMEOUT_MS,
    ) -> None:
        super().__init__(self._signal)
        self._server = RedisServer(place, credentials, timeout_ms / 1000)
        self.address = self._server.name
        self._prefix = f"dss:{{{cluster_id}}}:"
        self._timeout_s = timeout_ms / 1000
        self._connection: Connection | None = None
        self._shas: dict[str, str] = {}
        self._warnings: list[str] = []
        self._used_at = 0.0
        self._clock_read_at = 0.0
        self._boot_unix_ms = 0
        """The Unix time on the server's clock at which this machine's CLOCK_BOOTTIME was zero."""
        self._work = asyncio.Event()
        self._pump: asyncio.Task[None] | None = None

    async def start(self) -> None:
        self._pump = asyncio.create_task(self._run(), name="memory-redis")

    async def stop(self) -> None:
        if self._pump is not None:
            self._pump.cancel()
            await asyncio.gather(self._pump, return_exceptions=True)
        self._server.close()
        self.abandon_all("the backing store has been closed")
        with suppress(RedisError):  # closing TLS waits for the server, which may not respond
            await self._disconnect(nowait=False)

    def warnings(self) -> list[str]:
        return self._warnings

    def use_credentials(self, credentials: Credentials) -> None:
        """Set the credentials for future connections. The open connection stays authenticated."""
        self._server.credentials = credentials

    def unix_ms(self) -> int:
        return self._boot_unix_ms + boottime_ms()

    def _signal(self) -> None:
        self._work.set()

    async def _run(self) -> None:
        while True:
            await self._work.wait()
            self._work.clear()
            while len(self):
                reason = await self._execute(self.take())
                if reason:
                    self.abandon_all(reason)
                    await asyncio.sleep(RECONNECT_BACKOFF_MS / 1000)

    async def _execute(self, batch: list[Operation]) -> str:
        """Send a batch and complete its operations. Return the connection error, or "" if none."""
        begun = False
        try:
            async with asyncio.timeout(self._timeout_s):
                connection = await self._connected()
                # redis-py's own packing inspects every argument in Python, which is much slower.
                packed = [pack_command(command) for op in batch for command in self._commands(op)]
                begun = True
                await connection.send_packed_command(packed, check_health=False)
                refusals = [await self._read_replies(connection, operation) for operation in batch]
                self._used_at = time.monotonic()
                if any(isinstance(error, NoScriptError) for error in refusals):  # SCRIPT FLUSH
                    await self._load_scripts(connection)
        except (RedisError, OSError, TimeoutError) as error:
            await self._disconnect()
            reason = f"backing store (redis at {self.address}): {str(error) or 'timed out'}"
            for operation in batch:
                operation.abandon(reason, begun=begun)
            return reason
        except asyncio.CancelledError:
            for operation in batch:
                operation.abandon("the backing store is being closed", begun=begun)
            raise
        self.requeue(
            [
                operation
                for operation, error in zip(batch, refusals, strict=True)
                if isinstance(error, NoScriptError)
            ]
        )
        if any(isinstance(error, ReadOnlyError) for error in refusals):
            await self._disconnect()  # demoted to a replica, so look up the primary again
        return ""

    async def _connected(self) -> Connection:
        """Return the current connection if it is still alive, or else open a new one."""
        connection = self._connection
        if connection is not None:
            try:
                if time.monotonic() - self._used_at > IDLE_S:
                    await _call(connection, "PING")
                if time.monotonic() - self._clock_read_at > CLOCK_RESYNC_S:
                    await self._read_clock(connection)
            except (RedisError, OSError):
                await self._disconnect()
                connection = None
        return connection or await self._connect()

    async def _connect(self) -> Connection:
        connection = self._connection = await self._server.connect()
        await self._load_scripts(connection)
        await self._check_settings(connection)
        if not await self._read_clock(connection):
            self._warnings.append(
                "redis: TIME is not allowed: where the clocks of cache nodes differ, values with a "
                "TTL may expire early or late once a node has restarted"
            )
        return connection

    async def _load_scripts(self, connection: Connection) -> None:
        for kind, script in SCRIPTS.items():
            try:
                self._shas[kind] = await _call(connection, "SCRIPT", "LOAD", script)
            except ResponseError:
                plain = without_flags(script)
                self._shas[kind] = await _call(connection, "SCRIPT", "LOAD", plain)

    async def _check_settings(self, connection: Connection) -> None:
        settings = {}
        for name in CHECKED_SETTINGS:
            try:
                reply = await _call(connection, "CONFIG", "GET", name)
            except ResponseError:
                continue
            if len(reply) == 2:
                settings[name] = reply[1].decode()
        self._warnings = warnings_of(settings)

    async def _read_clock(self, connection: Connection) -> bool:
        """Measure the offset between this machine's clock and the Redis server's, and return True.

        If Redis refuses the TIME command, assume that the clocks agree and return False.
        """
        self._clock_read_at = time.monotonic()
        sent_ms = boottime_ms()
        try:
            seconds, micros = await _call(connection, "TIME")
        except ResponseError:
            self._boot_unix_ms = unix_ms() - boottime_ms()
            return False
        self._boot_unix_ms = int(seconds) * 1000 + int(micros) // 1000 - sent_ms
        return True

    async def _disconnect(self, *, nowait: bool = True) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            await connection.disconnect(nowait=nowait)

    def _commands(self, operation: Operation) -> list[tuple[Any, ...]]:
        kind, sha = operation.kind, self._shas.get(operation.kind, "")
        if kind == batching.ACQUIRE:
            at_least = time.time_ns() // 1_000  # ledger.py explains why versions never repeat
            owner_args = (*operation.owner, at_least, operation.predecessor)
            return [
                ("EVALSHA", sha, 1, f"{self._prefix}slot:{slot}", *owner_args)
                for slot in operation.slots
            ]
        if operation.query is not None:
            query = operation.query
            escaped = _GLOB.sub(r"\\\g<0>", query.prefix)
            pattern = f"{self._prefix}line:{escaped}*"
            cursor, count = query.after or "0", query.limit
            slots = f"{self._prefix}slot:"
            return [
                ("EVALSHA", sha, 1, f"{slots}0", slots, cursor, pattern, count, SCANNED_KEYS_MAX,
                 SLOTS)
            ]  # fmt: skip
        if kind == batching.OWNER:
            return [("HMGET", f"{self._prefix}slot:{operation.slot}", "owner", "sequence")]
        stamp, stored = operation.stamp, operation.stored
        assert stamp is not None
        now_ms = self.unix_ms()
        command: tuple[Any, ...] = (
            "EVALSHA",
            sha,
            2,
            f"{self._prefix}slot:{stamp.slot}",
            f"{self._prefix}line:{operation.key}",
            stamp.owner,
            stamp.epoch,
            stamp.acquired,
            stamp.acknowledged,
            stamp.sent,
            operation.version,
            now_ms,
        )
        if stored is not None:
            expiry = stored.expires_unix_ms
            kept = retention_ms(expiry - now_ms) if expiry else 0
            command += (stored.value, stored.content_type, expiry, kept)
        return [command]

    async def _read_replies(
        self, connection: Connection, operation: Operation
    ) -> ResponseError | None:
        """Read an operation's replies and complete it. Return the error from Redis, if any.

        After a NoScriptError the operation stays incomplete, so that the caller can retry it.
        """
        replies: list[Any] = []
        refusal: ResponseError | None = None
        for _ in operation.slots or (0,):
            try:
                replies.append(await connection.read_response())
            except ResponseError as error:
                refusal = refusal or error
        if refusal is not None:
            self._refuse(operation, refusal)
        elif operation.kind == batching.ACQUIRE:
            numbers = dict(zip(operation.slots, replies, strict=True))
            acquired = {slot: number for slot, number in numbers.items() if number != WRONG_OWNER}
            self.finish_acquire(operation, None if -1 in replies else acquired)
        elif operation.kind == batching.KEYS:
            operation.succeed(self._key_page(*replies[0]))
        elif operation.kind == batching.OWNER:
            owner, sequence = replies[0]
            operation.succeed(Owner((owner or b"").decode(), int(sequence or 0)))
        else:
            reply: list[Any] = [*replies[0], 0, None]
            status, renewed, result = reply[:3]
            line = operation.kind in (batching.READ, batching.FENCE)
            self.finish(operation, status, bool(renewed), _stored(result) if line else bool(result))
        return refusal

    def _key_page(self, cursor: bytes, lines: list[Any], slots: list[Any]) -> KeyPage:
        floors = {n: int(floor or 0) for n, (sequence, floor) in enumerate(slots) if sequence}
        start = len(f"{self._prefix}line:".encode())
        found = (
            ScannedLine(
                key[start:].decode(), int(version), int(expiry or 0), (kind or b"").decode()
            )
            for key, version, expiry, kind in lines
            if version
        )
        after = "" if cursor == b"0" else cursor.decode()
        return listing.page(found, floors, self.unix_ms(), after)

    def _refuse(self, operation: Operation, error: ResponseError) -> None:
        reason = f"backing store (redis at {self.address}): {error}"
        if isinstance(error, NoScriptError):
            return
        # Redis 6 reports OOM from inside the script, but only before the script's first write.
        is_full = isinstance(error, OutOfMemoryError) or "-OOM " in str(error)
        if operation.kind == batching.KEYS:
            operation.fail(_listing_error(error, reason))
        elif "user_script" in str(error) and not is_full:
            # The script failed partway, and Redis does not roll back its earlier writes.
            operation.abandon(reason, begun=True)
        elif is_full:
            operation.fail(
                MemoryFull(
                    f"backing store (redis at {self.address}) is full: raise its maxmemory, give "
                    "values a TTL, or let it evict (maxmemory-policy)"
                )
            )
        else:
            operation.fail(MemoryUnavailable(reason))


def _listing_error(error: ResponseError, reason: str) -> DssError:
    """Convert a Redis error during a key listing into the error to report to the client."""
    text = str(error)
    if "invalid cursor" in text:
        return Invalid("after: expected the `next` value of the previous page", field="after")
    if "can't run this command" in text or "no permissions" in text:
        return MemoryUnavailable(f"{reason}. To list keys, the Redis user needs the command +scan")
    return MemoryUnavailable(reason)


async def _call(connection: Connection, *command: Any) -> Any:
    await connection.send_command(*command)
    return await connection.read_response()


def _stored(line: list[bytes | None] | None) -> Stored | None:
    if line is None:
        return None
    value, version, kind, expiry = line
    return Stored(value or b"", int(version or b"0"), (kind or b"").decode(), int(expiry or b"0"))
