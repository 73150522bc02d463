"""A backing store in one Redis server.

There is one connection, with one pipeline in flight at a time: pending operations are sent together
and in order. Operations on keys run in Lua scripts, which also check atomically that this
process owns the key's hash slot. A write is acknowledged when Redis replies. With `appendfsync
always`, that is after its fsync.

Under the prefix `dss:{cluster_id}:`, `slot:<n>` holds a hash slot's ownership record and
`line:<key>` holds a value. scripts.py describes their fields. A value with a TTL also gets a
slightly longer Redis TTL, only for garbage collection. The value's real expiry is stored with it,
as a time on the Redis server's clock, because the nodes' own clocks may differ.
"""

import asyncio
import re
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from redis.exceptions import (
    AskError,
    NoScriptError,
    OutOfMemoryError,
    ReadOnlyError,
    RedisError,
    ResponseError,
)

from dss.base.clock import boottime_ms
from dss.base.control_keys import is_control_key
from dss.base.errors import DssError, Invalid
from dss.base.slots import slot_of
from dss.base.tasks import TaskSet
from dss.server.backing_store import batching, listing
from dss.server.backing_store.batching import Operation, OperationQueue, unix_ms
from dss.server.backing_store.listing import SCANNED_KEYS_MAX, KeyQuery, ScannedLine
from dss.server.backing_store.ports import (
    KeyPage,
    MarkHolder,
    Owner,
    Stored,
    StoreFull,
    StoreUnavailable,
)
from dss.server.backing_store.redis.groups import Group, group_operations
from dss.server.backing_store.redis.info import brief_info
from dss.server.backing_store.redis.linger import Linger
from dss.server.backing_store.redis.mark_holder import RedisMarkHolder
from dss.server.backing_store.redis.marks import Marks
from dss.server.backing_store.redis.pipeline import (
    FAILURES,
    TIMED_OUT,
    Command,
    OnReplies,
    Pipeline,
)
from dss.server.backing_store.redis.scripts import (
    CONTROL,
    RESERVE,
    SCRIPTS,
    SWAP_MARK,
    without_flags,
)
from dss.server.backing_store.redis.sentinel import SentinelServer
from dss.server.backing_store.redis.server import RedisServer
from dss.server.backing_store.redis.settings import (
    CHECKED_SETTINGS,
    USAGE_FIELDS,
    parse_info,
    usage_of,
    warnings_of,
)
from dss.server.common import internal_limits
from dss.server.config.memory_url import Credentials, RedisLocation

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
SWEEP_EVERY_S: Final = 5.0
SWEEP_KEYS_MAX: Final = 2 * internal_limits.MEMORY_BATCH_OPS_MAX
"""The most expired control keys that one sweep deletes. It exceeds the writes of one batch."""

_MOVED: Final = re.compile(r"(?:MOVED )?\d+ (\S*):(\d+)")
_SLOT_VERSION: Final = struct.Struct("<Hd")
_CLOSED: Final = "the connection has been closed"
_GLOB: Final = re.compile(r"[*?\[\]\\]")
"""Matches the characters that must be escaped in a SCAN pattern."""
Counts = list[tuple[Group | Operation, int]]
"""The parts of a batch, each with the number of its commands."""


class _Scanned(NamedTuple):
    """The result of a KEYS operation, which may include expired and stale values."""

    lines: list[ScannedLine]
    after: str


class RedisStore(OperationQueue):
    """The cache's backing store in Redis 6 or newer, or in a compatible server such as Valkey.

    Args:
        timeout_ms: how long a pipeline may stall before the outcome of its writes is unknown.
    """

    kind = "redis"

    def __init__(
        self,
        place: RedisLocation,
        credentials: Credentials,
        cluster_id: str,
        timeout_ms: int = internal_limits.MEMORY_TIMEOUT_MS,
    ) -> None:
        super().__init__(self._signal)
        self._server = (
            SentinelServer(place, credentials, timeout_ms / 1000, self._on_moved)
            if place.service
            else RedisServer(place, credentials, timeout_ms / 1000)
        )
        self.address = self._server.name
        self.scheme = place.scheme
        self._prefix = f"dss:{{{cluster_id}}}:"
        self._expiries = f"{self._prefix}expiries"
        self._marks = Marks(self._prefix, self.tenancy)
        self._can_sweep = False
        self._sweep_at = time.monotonic() + SWEEP_EVERY_S
        self._timeout_s = timeout_ms / 1000
        self._pipeline: Pipeline | None = None
        self._shas: dict[str, str] = {}
        self._info: list[Command] = []
        """The commands that read USAGE_FIELDS."""
        self._warnings: list[str] = []
        self._used_at = 0.0
        self._clock_read_at = 0.0
        self._boot_unix_ms = 0
        """The Unix time on the server's clock at which this machine's CLOCK_BOOTTIME was zero."""
        self._loop: asyncio.AbstractEventLoop | None = None
        """The event loop, between `start` and `stop`."""
        self._is_busy = False
        """True while a batch lingers, is scheduled or is in flight, or while a task runs. Each of
        those ends with a call of `_send_next`.
        """
        self._linger = Linger(self._send_next)
        self._flush_due = False
        self._is_corked = False
        self._after_batch: list[Callable[[], None]] | None = None
        """The callbacks of `call_after_batch`, or None unless a batch is being completed."""
        self._tasks = TaskSet()

    async def start(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._signal()

    async def stop(self) -> None:
        self._loop, self._is_busy = None, False
        self._linger.cancel()
        await self._tasks.stop()
        self._server.close()
        self.abandon_all(_CLOSED)
        with suppress(RedisError):  # closing TLS waits for the server, which may not respond
            await self._disconnect(nowait=False)

    def mark_holders(self) -> list[MarkHolder]:
        return [RedisMarkHolder(self._server, self._marks, self._timeout_s, self._follow)]

    def _follow(self, error: ResponseError) -> bool:
        """Send the next connection to the server that a MOVED error names, and return True."""
        if moved := _moved_to(error):
            self._server.redirect(moved[1], int(moved[2]))
        return moved is not None

    def warnings(self) -> list[str]:
        return self._warnings

    def use_credentials(self, credentials: Credentials) -> None:
        """Set the credentials for future connections. The open connection stays authenticated."""
        self._server.credentials = credentials

    def unix_ms(self) -> int:
        return self._boot_unix_ms + boottime_ms()

    async def suspect_slots(self, slots: Sequence[int]) -> Sequence[int]:
        suspects: Sequence[int] = await self._put(Operation(batching.AUDIT, slots=tuple(slots)))
        return suspects

    def keys(self, prefix: str, after: str, limit: int) -> asyncio.Future[KeyPage]:
        scan = self._put(Operation(batching.KEYS, query=KeyQuery(prefix, after, limit)))
        return asyncio.ensure_future(self._key_page(scan))

    async def _key_page(self, scan: asyncio.Future[_Scanned]) -> KeyPage:
        """Filter a scan by the floors of its keys' slots, which Redis cannot compute from a key.

        A floor only rises, so reading it after the scan cannot let a stale value pass.
        """
        lines, after = await scan
        slots = tuple({slot_of(line.key) for line in lines})
        floors = await self._put(Operation(batching.FLOORS, slots=slots)) if slots else {}
        return listing.page(lines, floors, self.unix_ms(), after)

    def is_transferring(self) -> bool:
        return self._pipeline is not None and self._pipeline.is_transferring

    def _signal(self) -> None:
        if self._linger.is_active and self._linger.is_complete(self._waiting):
            self._linger.cancel()
            self._is_busy = False
        if not self._is_busy and self._loop is not None:
            self._is_busy = True
            # This iteration's operations form one batch, unless the caller flushes them earlier.
            self._flush_due = True
            if not self._is_corked:
                self._loop.call_soon(self.flush)

    def cork(self) -> None:
        self._is_corked = True

    def call_after_batch(self, callback: Callable[[], None]) -> bool:
        if self._after_batch is None:
            return False
        self._after_batch.append(callback)
        return True

    def flush(self) -> None:
        self._is_corked = False
        if self._flush_due:
            self._flush_due = False
            self._send_next()

    def _send_next(self) -> None:
        """Send the next batch, after checking or opening the connection if that is necessary."""
        pipeline, now = self._pipeline, time.monotonic()
        if self._loop is None or not self._waiting:
            self._is_busy = False
        elif (
            pipeline is not None
            and pipeline.is_open
            and self._shas
            and now - self._used_at <= IDLE_S
            and now < self.tenancy.check_at
            and now - self._clock_read_at <= CLOCK_RESYNC_S
        ):
            self._send(pipeline)
        else:
            self._tasks.spawn(self._connect_and_send(), "redis-store")

    def _send(self, pipeline: Pipeline) -> None:
        batch = self.take()
        if self._used_at >= self._sweep_at and self._can_sweep:
            self._sweep_at = self._used_at + SWEEP_EVERY_S
            batch.append(Operation(batching.SWEEP))
        now_ms = self.unix_ms()
        parts = group_operations(batch, self._prefix, now_ms, can_sweep=self._can_sweep)
        commands: list[Command] = []
        reads = [part for part in parts if isinstance(part, Group) and part.script == batching.READ]
        share = internal_limits.MEMORY_BATCH_BYTES_MAX // (len(reads) or 1)
        counts = []
        for part in parts:
            if isinstance(part, Group):
                added = [self._group_command(part, now_ms, -share if part in reads[:1] else share)]
            else:
                added = self._commands(part)
            commands += added
            counts.append((part, len(added)))
        self._transmit(pipeline, commands, partial(self._on_replies, counts))

    def _transmit(self, pipeline: Pipeline, commands: list[Command], on_replies: OnReplies) -> None:
        pipeline.send(commands, on_replies)

    def _on_moved(self) -> None:
        """Leave a server that is no longer the primary. Its replies must not count any more."""
        if self._pipeline is not None:
            self._pipeline.fail("the primary has changed")

    def _on_replies(self, counts: Counts, replies: list[Any], problem: str) -> None:
        callbacks: list[Callable[[], None]] = []
        self._after_batch = callbacks
        try:
            self._complete_batch(counts, replies, problem)
        finally:
            self._after_batch = None
            for callback in callbacks:
                callback()

    def _complete_batch(self, counts: Counts, replies: list[Any], problem: str) -> None:
        """Complete a batch's operations, and continue with the next batch."""
        is_demoted = False
        written = 0
        for operation, reply in _match(counts, replies):
            if type(reply) is int:
                self.finish(operation, batching.OK, False, reply == 1)
                written += 1
                continue
            if reply is None:
                operation.abandon(self._describe(problem), begun=True)
                continue
            try:
                refusal = self._complete(operation, reply)
            except (ValueError, TypeError) as error:  # another program has written DSS's keys
                operation.abandon(self._describe(f"malformed data: {error}"), begun=True)
            else:
                is_demoted |= refusal is not None and _is_demotion(refusal)
        self._used_at = time.monotonic()
        if self._loop is None:
            self.abandon_all(_CLOSED)
        elif problem or is_demoted:  # a replica cannot write, so look up the primary again
            self._tasks.spawn(self._reset(problem), "redis-store")
        elif not self._linger.start(self._loop, written, self._waiting):
            self._send_next()

    async def _connect_and_send(self) -> None:
        try:
            async with asyncio.timeout(self._timeout_s):
                pipeline = await self._connected()
                if time.monotonic() >= self.tenancy.check_at:
                    await self._marks.verify(pipeline, self._shas[SWAP_MARK])
        except FAILURES as error:
            if isinstance(error, ResponseError):
                self._follow(error)
            await self._reset(str(error) or TIMED_OUT)
            return
        if pipeline.is_open:
            self._send(pipeline)
        else:
            await self._reset(pipeline.problem or _CLOSED)

    async def _reset(self, problem: str) -> None:
        """Disconnect. After a `problem`, also fail the queued operations and back off."""
        await self._disconnect()
        if problem:
            self.abandon_all(self._describe(problem))
            await asyncio.sleep(RECONNECT_BACKOFF_MS / 1000)
        self._send_next()

    def _describe(self, problem: object) -> str:
        return f"backing store (redis at {self.address}): {problem}"

    async def _connected(self) -> Pipeline:
        """Return the current connection if it is still alive, or else open a new one."""
        pipeline = self._pipeline
        if pipeline is not None:
            try:
                await pipeline.call("PING")
                if time.monotonic() - self._clock_read_at > CLOCK_RESYNC_S:
                    await self._read_clock(pipeline)
                if not self._shas:
                    await self._load_scripts(pipeline)
            except RedisError:
                await self._disconnect()
                pipeline = None
        return pipeline or await self._connect()

    async def _open(self) -> Pipeline:
        return Pipeline(await self._server.connect(), self._timeout_s)

    async def _connect(self) -> Pipeline:
        pipeline = self._pipeline = await self._open()
        self.tenancy.check_at = 0.0
        await self._load_scripts(pipeline)
        await self._check_settings(pipeline)
        if not await self._read_clock(pipeline):
            self._warnings.append(
                "redis: TIME is not allowed: where the clocks of cache nodes differ, values with a "
                "TTL may expire early or late once a node has restarted"
            )
        return pipeline

    async def _load_scripts(self, pipeline: Pipeline) -> None:
        for kind, script in SCRIPTS.items():
            try:
                self._shas[kind] = await pipeline.call("SCRIPT", "LOAD", script)
            except ResponseError:
                plain = without_flags(script)
                self._shas[kind] = await pipeline.call("SCRIPT", "LOAD", plain)
        brief = await brief_info(pipeline, USAGE_FIELDS)
        self._info = [brief] if brief else [("INFO", "memory"), ("INFO", "keyspace")]

    async def _check_settings(self, pipeline: Pipeline) -> None:
        settings = {}
        for name in CHECKED_SETTINGS:
            try:
                reply = await pipeline.call("CONFIG", "GET", name)
            except ResponseError:
                continue
            if len(reply) == 2:
                settings[name] = reply[1].decode()
        self._warnings = warnings_of(settings)
        self._can_sweep = True
        try:
            await pipeline.call("ZRANGEBYSCORE", self._expiries, 0, 0)
        except ResponseError:
            self._can_sweep = False
            if settings.get("maxmemory-policy", "").startswith("volatile"):
                self._warnings.append(
                    "redis: sorted sets are not allowed, so revocations and chords can be evicted. "
                    "Grant +zadd +zrem +zrangebyscore"
                )

    async def _read_clock(self, pipeline: Pipeline) -> bool:
        """Measure the offset between this machine's clock and the Redis server's, and return True.

        If Redis refuses the TIME command, assume that the clocks agree and return False.
        """
        self._clock_read_at = time.monotonic()
        sent_ms = boottime_ms()
        try:
            seconds, micros = await pipeline.call("TIME")
        except ResponseError:
            self._boot_unix_ms = unix_ms() - boottime_ms()
            return False
        self._boot_unix_ms = int(seconds) * 1000 + int(micros) // 1000 - sent_ms
        return True

    async def _disconnect(self, *, nowait: bool = True) -> None:
        if self._pipeline is not None:
            pipeline, self._pipeline = self._pipeline, None
            await pipeline.close(_CLOSED, nowait=nowait)

    def _commands(self, operation: Operation) -> list[Command]:
        kind, sha = operation.kind, self._shas.get(operation.kind, "")
        if kind == batching.ACQUIRE:
            return self._acquire_commands(operation, sha)
        if operation.query is not None:
            query = operation.query
            escaped = _GLOB.sub(r"\\\g<0>", query.prefix)
            pattern = f"{self._prefix}line:{escaped}*"
            cursor, count = query.after or "0", query.limit
            first = f"{self._prefix}slot:0"
            return [("EVALSHA", sha, 1, first, cursor, pattern, count, SCANNED_KEYS_MAX)]
        if kind == batching.FLOORS:
            packed = struct.pack(f"<{len(operation.slots)}H", *operation.slots)
            slots = f"{self._prefix}slot:"
            return [("EVALSHA", sha, 1, f"{slots}0", slots, packed)]
        if kind == batching.OWNER:
            return [("HMGET", f"{self._prefix}slot:{operation.slot}", "owner", "sequence")]
        if kind == batching.TOKENS:
            return [("HMGET", f"{self._prefix}tokens", operation.key)]
        if kind == batching.SAVE_TOKENS:
            assert operation.stored is not None
            record = operation.stored.value
            return [("EVALSHA", sha, 1, f"{self._prefix}tokens", operation.key, record)]
        if kind == batching.USAGE:
            return [*self._info, ("DEL", f"{self._prefix}probe")]  # no such key, so no disk write
        if kind == batching.AUDIT:
            owner, versions = self._ledger.expected(operation.slots)
            packed = b"".join(map(_SLOT_VERSION.pack, operation.slots, versions, strict=False))
            slots = f"{self._prefix}slot:"
            return [("EVALSHA", sha, 1, f"{slots}0", slots, owner, packed)]
        assert kind == batching.SWEEP, kind
        return [("EVALSHA", sha, 1, self._expiries, self.unix_ms(), SWEEP_KEYS_MAX)]

    def _acquire_commands(self, operation: Operation, sha: str) -> list[Command]:
        at_least = time.time_ns() // 1_000  # ledger.py explains why versions never repeat
        arguments, expected = (*operation.owner, at_least), operation.predecessor
        keys = [f"{self._prefix}slot:{slot}" for slot in operation.slots]
        if expected is None:
            return [("EVALSHA", sha, 1, key, *arguments) for key in keys]
        commands: list[Command] = []
        for slot, key in zip(operation.slots, keys, strict=True):
            written = (operation.acknowledged or {}).get(slot, 0)
            commands.append(("EVALSHA", sha, 2, key, keys[0], *arguments, expected, written))
            expected = operation.owner[0]  # The winner of the first slot takes the rest.
        return commands

    def _group_command(self, group: Group, now_ms: int, budget: int) -> Command:
        keys, stamp = group.keys, group.stamp
        if group.script.startswith((CONTROL, RESERVE)):
            keys.append(self._expiries)
        common = (stamp.owner, stamp.epoch, now_ms, len(group.operations), budget)
        return ("EVALSHA", self._shas[group.script], len(keys), *keys, *common, *group.parameters)

    def _complete(self, operation: Operation, replies: list[Any]) -> ResponseError | None:
        """Complete an operation with its replies. Return the error from Redis, if any.

        An operation that should be retried goes back into the queue instead.
        """
        refusal: ResponseError | None = None
        for each in replies:
            if isinstance(each, ResponseError):
                refusal = refusal or each
        if isinstance(refusal, NoScriptError):  # after SCRIPT FLUSH
            self._shas.clear()
            self.requeue(operation)
        elif operation.kind == batching.USAGE:  # The user may lack the command INFO.
            *sections, deleted = replies
            info = b"".join(each for each in sections if isinstance(each, bytes))
            write_error = "" if isinstance(deleted, int) else str(deleted)
            operation.succeed(usage_of(parse_info(info), write_error))
        elif operation.kind == batching.AUDIT:
            operation.succeed(replies[0] if refusal is None else operation.slots)
        elif refusal is not None:
            self._refuse(operation, refusal)
        elif operation.kind == batching.SWEEP:
            if replies[0] == SWEEP_KEYS_MAX:
                self._sweep_at = 0.0
        elif operation.kind == batching.ACQUIRE:
            numbers = dict(zip(operation.slots, replies, strict=True))
            acquired = {slot: number for slot, number in numbers.items() if number != WRONG_OWNER}
            self.finish_acquire(operation, None if -1 in replies else acquired)
        elif operation.kind == batching.KEYS:
            operation.succeed(self._scanned(*replies[0]))
        elif operation.kind == batching.FLOORS:
            floors = zip(operation.slots, replies[0], strict=True)
            operation.succeed({slot: int(floor) for slot, floor in floors if floor is not None})
        elif operation.kind == batching.TOKENS:
            operation.succeed(replies[0][0] or b"")
        elif operation.kind == batching.SAVE_TOKENS:
            operation.succeed(None)
        elif operation.kind == batching.OWNER:
            owner, sequence = replies[0]
            operation.succeed(Owner((owner or b"").decode(), int(sequence or 0)))
        else:
            reply: list[Any] = [*replies[0], 0, None]
            status, renewed, result = reply[:3]
            line = operation.kind in (batching.READ, batching.FENCE)
            self.finish(operation, status, bool(renewed), _stored(result) if line else bool(result))
        return refusal

    def _scanned(self, cursor: bytes, lines: list[Any]) -> _Scanned:
        start = len(f"{self._prefix}line:".encode())
        found = [
            ScannedLine(
                key[start:].decode(), int(version), int(expiry or 0), (kind or b"").decode()
            )
            for key, version, expiry, kind in lines
            if version
        ]
        return _Scanned(found, "" if cursor == b"0" else cursor.decode())

    def _refuse(self, operation: Operation, error: ResponseError) -> None:
        reason = self._describe(error)
        # Redis 6 reports OOM from inside the script, but only before the script's first write.
        is_full = isinstance(error, OutOfMemoryError) or "-OOM " in str(error)
        if moved := _moved_to(error):
            self._server.redirect(moved[1], int(moved[2]))
            operation.fail(StoreUnavailable(self._describe(f"moved to {moved[1]}:{moved[2]}")))
        elif is_full and operation.stored and _may_use_reserve(operation):
            operation.uses_reserve = True
            self.requeue(operation)
        elif operation.kind == batching.KEYS:
            operation.fail(_listing_error(error, reason))
        elif "user_script" in str(error) and not (is_full or _is_demotion(error)):
            # The script failed partway, and Redis does not roll back its earlier writes.
            operation.abandon(reason, begun=True)
        elif is_full:
            self.writes_refused += 1
            operation.fail(
                StoreFull(
                    f"backing store (redis at {self.address}) is full: raise its maxmemory, give "
                    "values a TTL, or let it evict (maxmemory-policy)"
                )
            )
        else:
            operation.fail(StoreUnavailable(reason))


def _match(counts: Counts, replies: list[Any]) -> Iterator[tuple[Operation, Any]]:
    """Yield each operation with its replies, with the result of a normal change, or with None."""
    end = 0
    for part, count in counts:
        start, end = end, end + count
        own = replies[start:end] if end <= len(replies) else None
        if isinstance(part, Operation):
            yield part, own
        elif own is not None and isinstance(own[0], list):
            for operation, reply in zip(part.operations, own[0], strict=True):
                yield operation, reply if type(reply) is int else [reply]
        else:
            for operation in part.operations:
                yield operation, own


def _moved_to(error: ResponseError) -> re.Match[str] | None:
    """Return the host and port in a Redis Cluster's MOVED error, as a match."""
    return None if type(error) is AskError else _MOVED.fullmatch(str(error))


def _is_demotion(error: ResponseError) -> bool:
    """Return True if the server is not the primary. Redis 6 wraps READONLY in a script error."""
    return isinstance(error, ReadOnlyError) or "-READONLY " in str(error) or bool(_moved_to(error))


def _may_use_reserve(operation: Operation) -> bool:
    return not operation.uses_reserve and is_control_key(operation.key)


def _listing_error(error: ResponseError, reason: str) -> DssError:
    """Convert a Redis error during a key listing into the error to report to the client."""
    text = str(error)
    if "invalid cursor" in text:
        return Invalid("after: expected the `next` value of the previous page", field="after")
    if "can't run this command" in text or "no permissions" in text:
        return StoreUnavailable(f"{reason}. To list keys, the Redis user needs the command +scan")
    return StoreUnavailable(reason)


def _stored(line: list[bytes | None] | None) -> Stored | None:
    if line is None:
        return None
    value, version, kind, expiry = line
    return Stored(value or b"", int(version or b"0"), (kind or b"").decode(), int(expiry or b"0"))
