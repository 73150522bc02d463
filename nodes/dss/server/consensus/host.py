"""Runs the Raft engine of one process on an asyncio loop, and implements `ports.Consensus`.

The `Host` class runs group commits (one WAL write and fsync for all Raft groups), and decides
whether the fsync runs in a thread. It forwards proposals to leaders on other nodes. While there is
no leader, it holds proposals for up to one election timeout.
"""

import asyncio
import logging
import os
import random
import time
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import msgspec

from dss.base.errors import ConfigProblem, StorageFailed, Unavailable
from dss.base.levels import FEATURE_LEVEL
from dss.base.tasks import PeriodicTimer
from dss.server.common import internal_limits
from dss.server.consensus.call_sink import CallSink
from dss.server.consensus.cycle_scheduler import CycleScheduler
from dss.server.consensus.events import RaftEvents
from dss.server.consensus.forwarder import Forwarder
from dss.server.consensus.graceful_shutdown import GracefulShutdown
from dss.server.consensus.group_views import GroupViews
from dss.server.consensus.split_vote import SplitVote
from dss.server.consensus.sync_policy import SyncPolicy
from dss.server.consensus.wall_clock import WallClock
from dss.server.core.machine import Machine
from dss.server.core.raft.follower import EntriesLost
from dss.server.core.raft.messages import Configuration, GroupMessage, VoteRequest
from dss.server.core.raft.settings import RaftSettings
from dss.server.engine import levels
from dss.server.engine.engine import Engine
from dss.server.engine.group import Proposal
from dss.server.engine.ports import Admission, Sink
from dss.server.observe.logs import event
from dss.server.observe.metrics import Histogram
from dss.server.storage.snapshots import SnapshotStore
from dss.server.storage.wal import GroupState, Wal
from dss.server.transport.links import Links
from dss.server.transport.ports import Peer
from dss.server.transport.wire import PAYLOADS

log = logging.getLogger("dss.raft")

RECLAIM_EVERY_S: Final = 5.0
SPARE_EVERY_BYTES: Final = internal_limits.WAL_SEGMENT_BYTES // 2
"""Reclaim space and prepare a spare WAL segment each time this many bytes have been written.

A timer also does this work, but under load a segment can fill up long before the timer fires.
"""
OVERLAP_TICK_MS: Final = 10
"""The shortest time between ticks during a sync. A timer that needs the WAL stays due meanwhile."""
_YIELD_CPU: Final = getattr(os, "sched_yield", None)


class Host(GroupViews):
    """Runs all Raft groups of this process on the current event loop.

    Args:
        stop_node: called with a reason when the node must stop, after a storage error or a violated
            invariant. Continuing could lose acknowledged writes.
        split_vote: forces split votes, in TEST_MODE only.
        linger_on_call: if True, a proposal made through `call` may delay the next WAL write by a
            few event loop iterations, so that related proposals share one fsync.
    """

    # Slots keep the instance dict below 30 attributes, beyond which CPython's lookups are slower.
    __slots__ = (
        "_applied_listeners",
        "_calls",
        "_deferred_tick",
        "_offloads",
        "_preparing",
        "_reclaim_timer",
        "_role_listeners",
        "_scheduler",
        "_shutdown",
        "_spare_at_bytes",
        "_stop_node",
        "_stopped",
        "_sync_thread",
        "_syncing",
        "_timer",
        "_timer_at_ms",
        "_wal",
        "applied_groups",
        "engine",
        "events",
        "fatal_error",
        "flush",
        "forwarder",
        "has_applied",
        "incarnation",
        "linger_on_call",
        "links",
        "loop",
        "node_id",
        "settings",
        "split_vote",
        "sync_policy",
        "sync_seconds",
        "wall_clock",
    )  # fmt: skip

    def __init__(
        self,
        *,
        node_id: str,
        incarnation: str,
        wal: Wal,
        recovered: dict[int, GroupState],
        snapshots: SnapshotStore,
        settings: RaftSettings,
        links: Links,
        stop_node: Callable[[str], None],
        snapshot_every_entries: int = internal_limits.SNAPSHOT_EVERY_ENTRIES,
        split_vote: SplitVote | None = None,
        feature_level: int = FEATURE_LEVEL,
        linger_on_call: bool = False,
        log_budget_bytes: int | None = None,
    ) -> None:
        self.loop = asyncio.get_running_loop()
        self.node_id = node_id
        self.incarnation = incarnation
        self.settings = settings
        self.links = links
        self.flush = links.flush
        self.sync_policy = SyncPolicy()
        self.sync_seconds: Histogram | None = None
        self.split_vote = split_vote
        self._stop_node = stop_node
        self.fatal_error: BaseException | None = None
        """The error that has stopped this node."""
        self.wall_clock: WallClock | None = None
        """Only a queue node has a wall clock."""
        self._wal = wal
        self.linger_on_call = linger_on_call
        self._syncing = self._is_overlap_due = False
        self._stopped = False
        self._timer: asyncio.TimerHandle | None = None
        self._timer_at_ms = 0
        self._deferred_tick = False
        self._calls = CallSink(self.loop)
        self._role_listeners: list[Callable[[int, str, int, str | None], None]] = []
        self._applied_listeners: dict[int, list[Callable[[], None]]] = {}
        self.has_applied = asyncio.Event()
        """Set whenever any group has applied entries."""
        self.applied_groups: set[int] = set()
        """The groups that have applied entries since the rollback check last emptied this set."""
        self._offloads = 0
        self._preparing = False
        self._spare_at_bytes = SPARE_EVERY_BYTES
        # A dedicated thread, so that an fsync never queues behind snapshots in the default pool.
        self._sync_thread = ThreadPoolExecutor(1, "wal-sync")
        self.events = RaftEvents(node_id, {gid: state.term for gid, state in recovered.items()})
        seeds = random.SystemRandom()
        self.engine = Engine(
            node_id=node_id,
            incarnation=incarnation,
            wal=wal,
            recovered=recovered,
            snapshots=snapshots,
            settings=settings,
            rng=(
                (lambda gid: split_vote.timeouts())
                if split_vote is not None
                else (lambda gid: random.Random(seeds.getrandbits(64)))  # noqa: S311
            ),
            hooks=self,
            snapshot_every_entries=snapshot_every_entries,
            feature_level=feature_level,
            log_budget_bytes=log_budget_bytes,
        )
        self._scheduler = CycleScheduler(self.loop, self.engine, self._cycle)
        self.forwarder = Forwarder(self, links, hold_ms=settings.election_max_ms)
        self._shutdown = GracefulShutdown(self, links)
        links.on_raft(self._received)
        links.on_link(lambda node_id, up, reason: self.engine.link_changed(node_id, up))
        self._reclaim_timer = PeriodicTimer(self._reclaim, lambda: RECLAIM_EVERY_S, self.loop)
        self._reclaim_timer.start()

    # --- engine hooks -------------------------------------------------------------------

    def now_ms(self) -> int:
        return time.monotonic_ns() // 1_000_000

    def wall_offset_ms(self) -> int | None:
        return self.wall_clock.offset_ms() if self.wall_clock is not None else None

    def send(self, peer: str, message: GroupMessage) -> None:
        if self.split_vote is not None and isinstance(message, VoteRequest):
            self.loop.call_later(self.split_vote.vote_delay_s, self.links.send, peer, message)
            return
        self.links.buffer(peer, message)

    def payloads_stalled_ms(self, peer: str) -> float:
        return 1_000 * self.links.stalled_s(peer, PAYLOADS)

    def wake(self) -> None:
        if self._syncing:
            if not self._is_overlap_due:
                self._is_overlap_due = True
                self.soon(self._overlap)
        elif not self._stopped:
            self._scheduler.wake()

    def soon(self, step: Callable[[], None]) -> None:
        self.loop.call_soon(self._run_step, step)

    def _run_step(self, step: Callable[[], None]) -> None:
        if not self._stopped:
            try:
                step()
            except Exception as error:
                self.on_fatal_error(error)

    def refused(self, group: int, proposal: Proposal, code: str, leader: str | None) -> None:
        self.forwarder.refused(group, proposal, code, leader)

    def role_changed(
        self, group: int, role: str, term: int, leader: str | None, reason: str
    ) -> None:
        event(log, "role_changed", group=group, role=role, term=term, leader=leader, reason=reason)
        self.events.role_changed(group, role, term, leader, reason)
        self.forwarder.role_changed(group, leader)
        for listener in self._role_listeners:
            listener(group, role, term, leader)

    def voted(self, group: int, term: int, candidate: str) -> None:
        self.events.voted(group, term, candidate)

    def applied(self, group: int) -> None:
        self.applied_groups.add(group)
        self.has_applied.set()
        for listener in self._applied_listeners.get(group, ()):
            listener()

    def offload(self, work: Callable[[], None], done: Callable[[], None]) -> None:
        self._offloads += 1
        future = self.loop.run_in_executor(None, work)

        def finished(result: asyncio.Future[None]) -> None:
            self._offloads -= 1
            error = result.exception()
            if error is not None:
                self._fail(f"a background disk operation failed: {error}")
            elif not self._stopped:
                try:
                    done()
                except Exception as failure:
                    self.on_fatal_error(failure)

        future.add_done_callback(finished)

    # --- cycles and time ----------------------------------------------------------------

    def _cycle(self) -> None:
        if self._stopped or self._syncing:
            return
        try:
            if must_sync := self.engine.begin():
                if self.sync_policy.threaded:
                    self._syncing = True
                    future = self.loop.run_in_executor(self._sync_thread, self.engine.sync)
                    future.add_done_callback(self._synced)
                    self.wake()
                    self._arm()
                    return
                self.engine.sync()
            self.engine.finish(_YIELD_CPU)
            if must_sync:
                self._record_sync()
            self._arm()
        except Exception as error:
            self.on_fatal_error(error)

    def _overlap(self) -> None:
        self._is_overlap_due = False
        if self._syncing and not self._is_disk_stalled:
            self.engine.overlap()
            self._arm()

    @property
    def _is_disk_stalled(self) -> bool:
        """True during an overlong sync. A busy event loop is late to notice that one has ended."""
        return not self.engine.may_overlap and self._wal.sync_started_ns != 0

    def _synced(self, future: asyncio.Future[None]) -> None:
        self._syncing = False
        error = future.exception()
        if error is not None:
            self.on_fatal_error(error)
            return
        if self._stopped:
            return
        self._record_sync()
        try:
            self.engine.finish(_YIELD_CPU)
            self._arm()
        except Exception as failure:
            self.on_fatal_error(failure)
            return
        if self.engine.pending:
            self.wake()

    def _record_sync(self) -> None:
        took_ns = self._wal.last_sync_ns
        self.sync_policy.record(took_ns)
        if self.sync_seconds is not None:
            self.sync_seconds.observe(took_ns / 1e9)
        if self._wal.bytes_written >= self._spare_at_bytes:
            self._spare_at_bytes += SPARE_EVERY_BYTES
            self.loop.call_soon(self._reclaim_space, True)

    def on_fatal_error(self, error: BaseException) -> None:
        """Stop this node because of `error`."""
        self.fatal_error = self.fatal_error or error
        if isinstance(error, ConfigProblem):
            self._fail(error.message)
        elif isinstance(error, EntriesLost):
            self._fail(str(error).partition("\n")[0])
        elif isinstance(error, OSError | StorageFailed):
            self._fail(f"the log cannot be written: {error}")
        else:
            # The core's message ends with its trace, and the traceback shows the failing step.
            self._fail(f"a defect of DSS, please report it: {type(error).__name__}: {error}", error)

    def _fail(self, reason: str, defect: BaseException | None = None) -> None:
        """Stop this node after a fatal error. It writes, sends and acknowledges nothing more."""
        if self._stopped:
            return
        self._stopped = True
        log.error("%s; this node is stopping", reason, exc_info=defect)
        self._stop_node(reason)
        self._abandon()

    def _abandon(self) -> None:
        """Fail all outstanding requests, so that no client waits on a stopped node."""
        self.forwarder.close()
        self.engine.abandon()
        self._calls.close(f"{self.node_id} is stopping: the write may or may not take effect")

    def _arm(self) -> None:
        """Schedule a call to `_tick` for no later than the Raft engine's next deadline."""
        at_ms = self.engine.ticker.next_tick_ms()
        if self._syncing:
            at_ms = max(at_ms, self.now_ms() + OVERLAP_TICK_MS)
        if self._timer is not None:
            if self._timer_at_ms <= at_ms:
                return
            self._timer.cancel()
        self._timer_at_ms = at_ms
        delay_s = max(0, at_ms - self.now_ms()) / 1000
        self._timer = self.loop.call_later(delay_s, self._tick)

    def _tick(self) -> None:
        self._timer = None
        if self._stopped or (self._syncing and self._is_disk_stalled):
            return
        late_ms = self.now_ms() - self._timer_at_ms
        if late_ms > self.settings.heartbeat_ms and not self._deferred_tick:
            # The event loop was blocked. Read the messages that peers sent in the meantime before
            # an election timer can fire, which takes one more loop iteration.
            self._deferred_tick = True
            self._timer_at_ms = 0  # `_arm` must not replace this timer with an immediate one.
            self._timer = self.loop.call_later(0.001, self._tick)
            self.send_overdue_heartbeats()
            return
        is_late, self._deferred_tick = self._deferred_tick, False
        try:
            self.engine.tick()
            if not self.engine.pending:  # Otherwise the pending cycle sets the timer.
                self._arm()
            elif is_late:
                self._work_now()
        except Exception as error:
            self.on_fatal_error(error)

    def send_overdue_heartbeats(self) -> None:
        """Send the heartbeats that are due, without waiting for the next loop iteration.

        An overloaded node's iterations can be so long that its followers would elect another
        leader. The call may run a whole cycle, which syncs the WAL and responds to clients, so the
        engine's hooks and sinks must not make it.
        """
        is_silent = self._stopped or (self._syncing and self._is_disk_stalled)
        if not is_silent and self.engine.ticker.tick_heartbeats():
            self._run_step(self._work_now)

    def _work_now(self) -> None:
        if self._syncing:
            self._overlap()
        else:
            self._cycle()

    def _reclaim(self) -> None:
        self._reclaim_space(early=False)
        if self._stopped:
            self._reclaim_timer.stop()

    def _reclaim_space(self, early: bool) -> None:
        if self._stopped:
            return
        if not self._syncing:
            try:
                self.engine.reclaim(early=early)
            except Exception as error:
                self.on_fatal_error(error)
                return
        self._ensure_spare_segment()  # The reclaim may already have recycled a segment.

    def _ensure_spare_segment(self) -> None:
        """Prepare the WAL's next segment file and its ballast file, if either is missing.

        The work runs in a thread, because filling a file with zeros takes tens of milliseconds.
        """
        self._spare_at_bytes = self._wal.bytes_written + SPARE_EVERY_BYTES
        is_ready = self._wal.prepared and self._wal.ballast.is_allocated
        if not (is_ready or self._preparing or self.engine.space.is_full):
            self._preparing = True
            self.offload(self._prepare, self._prepared)

    def _prepared(self) -> None:
        self._preparing = False

    def _prepare(self) -> None:
        self._wal.ballast.allocate()
        if not self._wal.prepare() and self._wal.prepare_error:
            log.warning("could not prepare a spare log segment: %s", self._wal.prepare_error)

    def start(self) -> None:
        """Start the engine's timer. Groups may be opened before or after this call."""
        self._arm()

    async def stop(self) -> None:
        """Shut down gracefully, fail the remaining requests, and close the WAL."""
        await self.drain()
        failed, self._stopped = self._stopped, True
        self._reclaim_timer.stop()
        if self._timer is not None:
            self._timer.cancel()
        # Polling is acceptable here: it happens once per process, and only until the running disk
        # work ends.
        while self._syncing or self._offloads:  # noqa: ASYNC110
            await asyncio.sleep(0.005)
        if not failed:
            self._abandon()
        self._sync_thread.shutdown()
        self._wal.close()

    async def drain(self) -> None:
        """Transfer leadership to other nodes and drain in-flight requests, before a shutdown."""
        if not self._stopped:
            await self._shutdown.run()

    def transfer(self, group: int, target: str | None) -> None:
        """Transfer leadership of `group` to `target`, unless that node is shutting down."""
        if not self._shutdown.is_leaving(target):
            super().transfer(group, target)

    @property
    def stopped(self) -> bool:
        """True once this node's Raft groups have stopped writing, sending and responding."""
        return self._stopped

    def _received(self, peer: Peer, messages: list[GroupMessage]) -> None:
        if self._stopped:
            return
        # A cycle waits for the next loop iteration so that more writes can share its sync. If one
        # group does all the writing, its leader's link is the only source of further entries, and
        # an acknowledgement needs no sync.
        is_alone = (
            self.engine.has_sole_writer
            and self.links.is_read_complete
            and not (self._scheduler.is_requested or self._syncing or self.sync_policy.threaded)
        )
        try:
            self.engine.receive(peer.node_id, peer.incarnation, messages, wake=not is_alone)
        # For example, the disk fails when a snapshot starts to arrive.
        except Exception as error:
            self.on_fatal_error(error)
        if is_alone and self.engine.pending:
            self._cycle()

    # --- ports.Consensus ----------------------------------------------------------------

    def unix_ms(self) -> int:
        offset_ms = self.wall_offset_ms()
        return round(time.time() * 1_000) if offset_ms is None else self.now_ms() + offset_ms

    def submit(
        self,
        group: int,
        request_ids: Sequence[int],
        items: bytes,
        commands: Sequence[Any],
        sink: Sink,
    ) -> None:
        local = self.engine.groups.get(group)
        if local is not None and local.machine.codec.newest_level > local.level:
            # Check before forwarding, because a leader of an older release would not know the op.
            admitted = levels.refuse_too_new(local, request_ids, items, commands, sink)
            request_ids, items, commands = admitted
            if not request_ids:
                return
        self.forwarder.submit(group, request_ids, items, commands, sink)

    def call(
        self,
        group: int,
        command: msgspec.Struct,
        on_result: Callable[[tuple[int, Any]], None] | None = None,
    ) -> Awaitable[tuple[int, Any]]:
        local = self.engine.groups.get(group)
        if local is None:
            raise self.no_quorum(group)
        if self.linger_on_call:
            self._scheduler.linger(overlaps=bool(self._calls.pending))
        rid, future = self._calls.open(on_result)
        item = local.machine.codec.encode_item(rid, command)
        self.submit(group, (rid,), item, (command,), self._calls)
        if future.done():  # The command was refused.
            self._calls.flush()
        return future

    def create_group(self, group: int, configuration: Configuration, machine: Machine) -> None:
        self.engine.create_group(group, configuration, machine)
        self._arm()

    def open_group(self, group: int, machine: Machine) -> bool:
        opened = self.engine.open_group(group, machine)
        self._arm()
        return opened

    async def load_group(self, group: int, machine: Machine) -> None:
        await asyncio.to_thread(self.engine.restore_machine, group, machine)
        self.engine.start_recovered(group, machine)
        self._arm()

    def leave_group(
        self, group: int, machine: Machine, log_end: tuple[int, int], left_at: int
    ) -> bool:
        if self.log_end(group) != log_end:
            return False
        if not self.engine.reset_group(group, machine, left_at):
            return False
        self._applied_listeners.pop(group, None)
        return True

    def on_role(self, listener: Callable[[int, str, int, str | None], None]) -> None:
        self._role_listeners.append(listener)

    def on_applied(self, group: int, listener: Callable[[], None]) -> None:
        self._applied_listeners.setdefault(group, []).append(listener)

    def set_admission(self, admission: Admission) -> None:
        self.engine.admission = admission

    def log_bytes(self) -> int:
        return self.engine.log_budget.usage()

    async def durable(self) -> None:
        """Return once everything written to the WAL so far is synced."""
        if not self.engine.pending and not self._syncing and not self._stopped:
            return
        # Records that were buffered during a running cycle are synced by the next cycle.
        cycle = self.engine.cycles + (1 if self.engine.pending else 0)
        while self.engine.cycles_finished < cycle:
            if self._stopped:
                raise Unavailable(f"{self.node_id} is stopping")
            await asyncio.sleep(0.001)  # This wait is rare, so polling is simpler than an event.
