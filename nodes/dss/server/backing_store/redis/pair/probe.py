"""Observes one server of a Redis pair."""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from redis.exceptions import RedisError, ResponseError

from dss.base.tasks import supervised
from dss.server.backing_store.redis.info import brief_info
from dss.server.backing_store.redis.marks import Marks
from dss.server.backing_store.redis.pair.decide import Link
from dss.server.backing_store.redis.pair.history import Copy, History
from dss.server.backing_store.redis.pair.sync_backoff import SyncBackoff
from dss.server.backing_store.redis.pipeline import FAILURES, TIMED_OUT, Command, Pipeline
from dss.server.backing_store.redis.server import RedisServer
from dss.server.backing_store.redis.settings import key_count, parse_info
from dss.server.backing_store.tenancy import CHECK_INTERVAL_S, EMPTY
from dss.server.common.store_status import USER_PREFIX

INTERVAL_S: Final = 0.2
SILENCE_S: Final = 1.0
"""A server that takes longer to respond counts as unreachable."""
STREAK: Final = 5
"""A standby is admitted after this many confirmed barriers in a row, and dropped after this many
unconfirmed ones. Either takes about a second.
"""
MIN_REPLICAS: Final = "min-replicas-to-write"
BARRIER: Final[tuple[Command, ...]] = (("PUBLISH", "dss:barrier", ""), ("WAIT", 1, 200))
"""WAIT alone would succeed on a deposed primary whose standby had confirmed all earlier writes.
PUBLISH gives the standby something new to confirm, and costs no disk sync.
"""
ACCESS_CHECK_S: Final = 3.0
"""How often a probe tests whether a role change could connect. Two failures in a row count."""
_STEP_COMMANDS: Final = (
    "REPLICAOF NO ONE", "CONFIG SET masteruser x", "ACL SETUSER x", "CLIENT SETNAME x",
    "CLIENT LIST", "CLIENT KILL ID 1", "EVAL x 0",
)  # fmt: skip
_REQUIRED: Final = {"appendonly": "yes", "appendfsync": "always", MIN_REPLICAS: "1"}
_SETTINGS: Final = (*_REQUIRED, "masteruser", "tls-replication", "replica-announce-*")
_FIELDS: Final = (
    "run_id loading role maxmemory maxmemory_policy connected_slaves master_link_status "
    "master_sync_in_progress master_host master_port sync_full cmdstat_publish aof_enabled "
    "aof_rewrite_in_progress aof_rewrite_scheduled aof_last_bgrewrite_status"
)
"""The INFO fields that `Observation` reads."""


class Observation:
    """The state of a server, from its INFO fields and its settings."""

    def __init__(self, fields: dict[str, str], peer: tuple[str, int]) -> None:
        get = fields.get
        self.run_id = get("run_id", "")
        self.keys = key_count(fields, "keys")
        self.is_loading = get("loading") != "0"
        is_master, user = get("role") == "master", get("masteruser", "")
        marked = user.removeprefix(USER_PREFIX) if user.startswith(USER_PREFIX) else ""
        self.is_primary = is_master and bool(marked) and marked == self.run_id
        self.is_alone = is_master and get(MIN_REPLICAS) == "0"
        self.follows = "" if is_master else marked
        self.was_attached = marked not in ("", self.run_id)
        self.has_role = self.is_primary or bool(self.follows)
        self.missing_settings = " and ".join(
            f"`{name} {value}`"
            for name, value in _REQUIRED.items()
            if get(name) != value and not (name == MIN_REPLICAS and self.has_role)
        )
        self.maxmemory = get("maxmemory")
        self.replicas = int(get("connected_slaves", 0))
        self.is_linked = get("master_link_status") == "up"
        self.is_receiving = self.is_linked or get("master_sync_in_progress") == "1"
        self.is_aof_complete = (
            get("aof_enabled") == "1"
            and get("aof_rewrite_in_progress") == get("aof_rewrite_scheduled") == "0"
            and get("aof_last_bgrewrite_status") == "ok"
        )
        self.replicates_with_tls = get("tls-replication") == "yes"
        self.source = (get("master_host", ""), int(get("master_port", 0)))
        """The address from which the server replicates."""
        self.address = (
            get("replica-announce-ip") or peer[0],
            int(get("replica-announce-port", 0)) or peer[1],
        )
        """The address for its peer. Redis blocks while it resolves a name, so this is an IP."""
        self.barriers_seen = get("cmdstat_publish", "")
        self.full_syncs = int(get("sync_full", 0))
        self._evicts_records = get("maxmemory_policy", "").startswith("allkeys")
        self.copy: Copy | None = None

    async def read_copy(self, pipeline: Pipeline, history: History) -> None:
        if not (self.is_loading or self.missing_settings or self._evicts_records):
            is_writing = self.is_primary and self.is_alone
            self.copy = await history.read(pipeline, self.run_id, is_writing=is_writing)


async def observe(pipeline: Pipeline, brief: Command | None = None) -> Observation:
    """Read a server's state. `brief` is from `brief_info`, and fails while the server loads."""
    infos = [brief] if brief else [("INFO",), ("INFO", "commandstats")]
    names = [_SETTINGS] if brief else [(name,) for name in _SETTINGS]
    replies = await pipeline.call_all(*infos, *(("CONFIG", "GET", *each) for each in names))
    fields, settings = parse_info(b"".join(replies[: len(infos)])), replies[len(infos) :]
    for reply in settings:
        words = [(word or b"").decode(errors="replace") for word in reply]
        fields.update(zip(words[::2], words[1::2], strict=True))
    return Observation(fields, pipeline.peer)


async def is_confirmed(pipeline: Pipeline) -> bool:
    """Return True if a replica confirms everything that the server has executed so far."""
    _, replicas = await pipeline.call_all(*BARRIER)
    return bool(replicas)


async def _check_permissions(pipeline: Pipeline) -> None:
    """Raise RedisError if the user lacks a command of actions.py. Redis 6 cannot tell."""
    user = await pipeline.call("ACL", "WHOAMI")
    trials = [("ACL", "DRYRUN", user, *command.split()) for command in _STEP_COMMANDS]
    with suppress(ResponseError):
        for reply in await pipeline.call_all(*trials):
            if reply != b"OK":
                raise RedisError(reply.decode(errors="replace"))


class Probe:
    """Polls one server, and calls `on_change` with each result.

    Attributes:
        access_problem: why a new connection fails or lacks permissions, although `seen` is set.
        streak: the number of confirmed barriers in a row, or minus the number of unconfirmed ones.
        seen_at: the monotonic time of the latest observation.
        heard_at: the time at which a barrier last arrived from the server's primary.
        receiving_at: the time at which the server was last attached, or connected to its primary.
    """

    def __init__(
        self, server: RedisServer, history: History, marks: Marks, on_change: Callable[[], None]
    ) -> None:
        self.server = server
        self._seen: Observation | None = None
        self._problem = self.access_problem = ""
        self._marks, self._mark, self._mark_due = marks, EMPTY, 0.0
        self.syncs = SyncBackoff()
        self._history = history
        self.streak = 0
        self.seen_at = self.heard_at = self.receiving_at = time.monotonic()
        self._on_change = on_change

    @property
    def is_foreign(self) -> bool:
        """True if the server's data is not this installation's. It then counts as unreachable."""
        return self._seen is not None and not self._marks.tenancy.allows(self._mark)

    @property
    def seen(self) -> Observation | None:
        """The latest observation, or None while the server is unreachable."""
        return None if self.is_foreign else self._seen

    @property
    def problem(self) -> str:
        """Why the server is unreachable. It is empty before the first result."""
        return self._marks.tenancy.describe(self._mark) if self.is_foreign else self._problem

    @property
    def link(self) -> Link:
        # A third server's confirmations would say nothing about the standby.
        if self.seen is None or self.seen.replicas != 1 or self.streak <= -STREAK:
            return "failing"
        return "steady" if self.streak >= STREAK else "uncertain"

    async def connect(self, timeout_s: float) -> Pipeline:
        async with asyncio.timeout(timeout_s):
            return Pipeline(await self.server.connect(), timeout_s)

    async def check_mark(self, pipeline: Pipeline) -> None:
        """Raise RedisError if the server at the end of a new connection is foreign."""
        if not (await observe(pipeline)).is_loading:
            await self._read_mark(pipeline)
        if not self._marks.tenancy.allows(self._mark):
            if not self._marks.tenancy.is_in_use:
                self._marks.tenancy.note_owner(self._mark)
            raise RedisError(self._marks.tenancy.describe(self._mark))

    async def _read_mark(self, pipeline: Pipeline) -> None:
        try:
            self._mark = await self._marks.read(pipeline)
            self._mark_due = time.monotonic() + CHECK_INTERVAL_S
        except ResponseError as error:
            if "MASTER is down" not in str(error):  # A disconnected replica may refuse reads.
                raise

    @supervised
    async def run(self) -> None:
        while True:
            started = time.monotonic()
            try:
                await self._poll()
            except FAILURES as error:
                problem = str(error) or TIMED_OUT
            if problem != TIMED_OUT and self.seen_at > started + INTERVAL_S:
                continue  # A closed connection does not show that the server is gone.
            self._seen, self._problem, self.streak = None, problem, 0
            self.access_problem = ""
            self._on_change()
            await asyncio.sleep(INTERVAL_S)

    @supervised
    async def check_access(self) -> None:
        """Keep testing new connections: an open one outlives its password or certificate."""
        problem = ""
        while True:
            await asyncio.sleep(ACCESS_CHECK_S)
            previous, problem = problem, await self._try_access() if self.seen else ""
            self.access_problem = problem if previous and self.seen else ""

    async def _try_access(self) -> str:
        try:
            pipeline = await self.connect(SILENCE_S)
            try:
                await _check_permissions(pipeline)
            finally:
                await pipeline.close("the check has ended", nowait=True)
        except FAILURES as error:
            return str(error) or TIMED_OUT
        return ""

    async def _poll(self) -> None:
        pipeline = await self.connect(SILENCE_S)
        self._mark_due, brief, steady_polls = 0.0, None, 0
        try:
            while True:
                due = time.monotonic() + INTERVAL_S
                if steady_polls == STREAK:
                    brief = await brief_info(pipeline, _FIELDS)
                seen = await observe(pipeline, brief if steady_polls >= STREAK else None)
                steady_polls = steady_polls + 1 if seen.is_primary or seen.is_linked else 0
                if not seen.run_id:
                    raise RedisError("INFO has no run_id: a pair needs Redis or Valkey")
                if not seen.is_loading and (self.is_foreign or due >= self._mark_due):
                    await self._read_mark(pipeline)
                if self._marks.tenancy.allows(self._mark):
                    await self._inspect(pipeline, seen)
                self._record(seen)
                await asyncio.sleep(due - time.monotonic())
        finally:
            await pipeline.close("the probe has ended", nowait=True)

    async def _inspect(self, pipeline: Pipeline, seen: Observation) -> None:
        """Test the replication, and read or maintain the history."""
        if not (seen.is_primary and seen.replicas):
            self.streak = 0
        elif await is_confirmed(pipeline):
            self.streak = max(self.streak, 0) + 1
        else:
            self.streak = min(self.streak, 0) - 1
        with suppress(ResponseError):  # The server is up. A step would report the error.
            if not (seen.is_linked or seen.replicas):
                await seen.read_copy(pipeline, self._history)
            await self._limit_syncs(pipeline, seen)
            if seen.is_primary:
                has_standby = self.streak > 0 and not seen.is_alone
                await self._history.maintain(pipeline, seen.run_id, has_standby=has_standby)

    async def _limit_syncs(self, pipeline: Pipeline, seen: Observation) -> None:
        if not seen.is_primary:
            self.syncs = SyncBackoff()
        elif rule := self.syncs.update(
            seen.full_syncs, has_replica=seen.replicas > 0, is_confirming=self.streak >= STREAK
        ):
            await pipeline.call("ACL", "SETUSER", USER_PREFIX + seen.run_id, rule)

    def _record(self, seen: Observation) -> None:
        before, self._seen, self._problem = self._seen, seen, ""
        now = self.seen_at = time.monotonic()
        if before is None or seen.barriers_seen != before.barriers_seen:
            self.heard_at = now
        if before is None or seen.is_receiving or seen.source != before.source:
            self.receiving_at = now
        self._on_change()
