"""A simulated node: the real Raft engine and WAL on a simulated disk, clock and network.

Only the disk survives a crash.
"""

import random
from collections import Counter
from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec

from dss.base.errors import ConfigProblem, CorruptData, StorageFailed
from dss.base.levels import FEATURE_LEVEL, SERVED_LEVEL_MIN
from dss.server.consensus.host import OVERLAP_TICK_MS
from dss.server.consensus.sync_policy import SYNC_LONG_NS
from dss.server.core.machine import Machine
from dss.server.core.raft.messages import Configuration, GroupMessage, VoteResponse
from dss.server.core.raft.raft import Raft
from dss.server.engine.engine import Engine
from dss.server.engine.group import Proposal
from dss.server.engine.ports import Sink
from dss.server.storage.snapshots import SnapshotStore
from dss.server.storage.wal import Wal
from simulation.deadlines import check_schedule, check_tick
from simulation.disk import SimCrash, SimFiles
from simulation.witness import Observed

if TYPE_CHECKING:
    from simulation.raftsim import Simulation

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(GroupMessage)

RECLAIM_CHANCE = 0.01
"""The probability of freeing old WAL segments after each engine iteration.

A real node frees them on a timer.
"""
SLOW_THREAD_CHANCE = 0.05
EPOCH_MS = 1_800_000_000_000
"""The Unix time at which every run starts."""
WALL_ERROR_MS = 50
"""How far a node's monotonic clock may drift from its wall clock before the node notices."""


class SimNode:
    """One simulated node process and its disk. It gives the Raft engine its clock and network.

    Attributes:
        alive: the process is running or paused.
        lost: the data directory is corrupt, so the node cannot start until it is wiped.
        absent: the node is new or has a new disk, and is not yet a voter in every Raft group.
        leaving: the node is running, and is being removed from its groups.
        keeps_disk: after leaving, the node drops only its groups' data instead of being wiped.
        joins_ms: the earliest time at which a new node is added to the groups.
        stall_ms: extra latency that is currently added to every fsync.
        wall_skew_ms: how far the node's wall clock is ahead, or None if it has no agreed time.
        supported_level: the newest data format version that the node's software supports. A change
            takes effect at the next start (upgrades.py).
        generation: increases at every start and crash, which invalidates scheduled actions.
    """

    def __init__(self, sim: Simulation, node_id: str) -> None:
        self.sim = sim
        self.node_id = node_id
        self.wipes = 0
        self._incarnation = incarnation_of(node_id, 0)
        self.rng = sim.world.rng(f"node/{node_id}")
        self._exit_rng = sim.world.rng(f"ends/{node_id}")
        self.drift = 1.0 + self.rng.uniform(-0.5, 0.5) * sim.plan.drift
        self.offset_ms = self.rng.uniform(0.0, 100_000.0)
        self.wal_files = SimFiles(self.rng)
        self.snapshot_files = SimFiles(self.rng)
        self.alive = False
        self.paused = False
        self.lost = False
        self.absent = False
        self.leaving = False
        self.keeps_disk = False
        self._groups_to_drop: dict[int, int] | None = None
        self.left: Counter[int] = Counter()
        """How many times this node has left each Raft group and deleted that group's data."""
        self.joins_ms = 0.0
        self.stall_ms = 0.0
        self.wall_skew_ms: float | None = 0.0
        self._wall_offset_ms = 0
        self.supported_level = FEATURE_LEVEL
        self.generation = 0
        self.engine: Engine | None = None
        self._deferred: list[Callable[[], None]] = []
        self._cycle_due = self._is_overlap_due = False
        self._overlaps = False
        """True while a sync runs as in a thread, so that the engine does other work meanwhile."""
        self._tick_at: float | None = None

    @property
    def incarnation(self) -> str:
        return self._incarnation

    def raft(self, gid: int) -> Raft | None:
        """Return a group's Raft core, or None if the node is down or does not have the group."""
        group = self.engine.groups.get(gid) if self.engine is not None else None
        return group.raft if group is not None else None

    def machine(self, gid: int) -> Machine:
        """Return this node's real state machine for a Raft group, without the checking wrapper."""
        assert self.engine is not None
        observed = self.engine.groups[gid].machine
        assert isinstance(observed, Observed)
        return observed.inner

    def term(self, gid: int) -> int:
        raft = self.raft(gid)
        return raft.term if raft is not None else 0

    def leads(self, gid: int) -> bool:
        raft = self.raft(gid)
        return raft is not None and raft.role == "leader"

    # --- engine hooks ---

    def now_ms(self) -> int:
        return int(self.offset_ms + self.sim.world.now * self.drift)

    def payloads_stalled_ms(self, peer: str) -> float:
        return float("inf")

    def wall_offset_ms(self) -> int | None:
        if self.wall_skew_ms is None:
            return None
        offset_ms = EPOCH_MS + int(self.sim.world.now + self.wall_skew_ms) - self.now_ms()
        if abs(offset_ms - self._wall_offset_ms) >= WALL_ERROR_MS:
            self._wall_offset_ms = offset_ms
        return self._wall_offset_ms

    def unix_ms(self) -> int:
        return EPOCH_MS + int(self.sim.world.now + (self.wall_skew_ms or 0))

    def send(self, peer: str, message: GroupMessage) -> None:
        if type(message) is VoteResponse and message.granted and not message.pre:
            self.sim.invariants[message.group].voted(self.incarnation, message.term, peer)
        self.transmit(peer, message)

    def transmit(self, peer: str, message: GroupMessage) -> None:
        left = self.times_left(peer, message.group)
        self.sim.net.send(self.node_id, peer, (self.incarnation, left, _encode(message)))

    def flush(self) -> None:
        """Do nothing: the simulated network does not buffer messages."""

    def wake(self) -> None:
        if not self._cycle_due:
            self._cycle_due = True
            self.later(self.rng.random() * 0.3, self._cycle)
        elif self._overlaps and not self._is_overlap_due:
            self._is_overlap_due = True
            self.later(0.0, self._overlap)

    def soon(self, step: Callable[[], None]) -> None:
        self.later(self.rng.random() * 0.3, step)

    def refused(self, group: int, proposal: Proposal, code: str, leader: str | None) -> None:
        position = 0
        for count, sink in proposal.sinks:
            for rid in proposal.rids[position : position + count]:
                sink.respond(rid, 503, {"code": code, "leader": leader})
            position += count

    def voted(self, group: int, term: int, candidate: str) -> None:
        """Do nothing: the invariants check votes as they are sent."""

    def role_changed(
        self, group: int, role: str, term: int, leader: str | None, reason: str
    ) -> None:
        self.sim.world.trace(self.node_id, group, role, term, leader)
        if role == "leader":
            assert self.engine is not None
            raft = self.engine.groups[group].raft
            self.sim.invariants[group].elected(self.incarnation, term, raft)
            self.sim.elections += 1
            self.sim.chaos.new_leader(self)

    def applied(self, group: int) -> None:
        assert self.engine is not None
        index = self.engine.groups[group].applied_index
        self.sim.world.trace(self.node_id, group, "applied", index)

    def offload(self, work: Callable[[], None], done: Callable[[], None]) -> None:
        def both() -> None:
            work()
            done()

        def work_first() -> None:
            work()
            self.later(self._thread_delay_ms(), done)

        if self.sim.plan.has_queues:
            # Several threads use the payload files at once, so let their steps interleave.
            self.later(self._thread_delay_ms(), work_first)
        else:
            self.later(self.rng.uniform(0.5, 30.0), both)

    def _thread_delay_ms(self) -> float:
        is_slow = self.sim.chaos.active and self.rng.random() < SLOW_THREAD_CHANCE
        return self.rng.expovariate(1.0) * (200.0 if is_slow else 2.0)

    # --- lifecycle ---

    def start(self) -> None:
        """Recover from the disk and start running. The first start bootstraps the Raft groups."""
        self.generation += 1
        self.alive, self.paused = True, False
        self._deferred = []
        self._cycle_due, self._tick_at = False, None
        self._overlaps = self._is_overlap_due = False
        plan = self.sim.plan
        wal, recovered = Wal.open(self.wal_files, segment_bytes=plan.segment_bytes)
        self.engine = Engine(
            node_id=self.node_id,
            incarnation=self.incarnation,
            wal=wal,
            recovered=recovered,
            snapshots=SnapshotStore(self.snapshot_files),
            settings=plan.settings,
            rng=lambda gid: random.Random(self.rng.getrandbits(64)),
            hooks=self,
            snapshot_every_entries=plan.snapshot_every_entries,
            feature_level=self.supported_level,
            level_min=min(self.supported_level, SERVED_LEVEL_MIN),  # See old_data.py.
            log_budget_bytes=plan.log_budget_bytes,
        )
        self.engine.snapshotter.chunk_bytes = plan.chunk_bytes
        self.engine.snapshotter.inline_rows = plan.inline_rows
        self.sim.payload_files.attach(self, self.engine)
        self.open_groups(self.engine)
        self.schedule_tick()

    def open_groups(self, engine: Engine) -> None:
        """Open the Raft groups that are on the disk, and create those that are not."""
        for gid in self.sim.workloads:
            self._open(engine, gid)

    def _open(self, engine: Engine, gid: int) -> None:
        machine = self.sim.new_machine(gid, self.node_id)
        if not engine.open_group(gid, machine):
            if self.wipes:  # a new disk must not bootstrap: wait to be added
                engine.create_group(gid, Configuration(()), machine)
            else:
                self.sim.invariants[gid].bootstrapping(self.incarnation)
                engine.create_group(gid, self.sim.configuration, machine)
        self.sim.invariants[gid].restarted(self.incarnation, engine.groups[gid].raft)

    def crash(self, *, power: bool = True) -> None:
        """Crash the node: by a power loss if `power` is set, and otherwise as by `kill -9`.

        A power loss may lose or tear unsynced data.
        """
        if not self.alive:
            return
        self.alive = False
        self.generation += 1
        if self.engine is not None:
            self.sim.add_engine_counters(self, self.engine)
        self.engine = None
        if power:
            self.wal_files = self.wal_files.crash(self.rng)
            self.snapshot_files = self.snapshot_files.crash(self.rng)
        else:
            self.wal_files = self.wal_files.kill()
            self.snapshot_files = self.snapshot_files.kill()
        for invariants in self.sim.invariants.values():
            invariants.crashed(self.incarnation)
        self.sim.world.trace(self.node_id, "crash")

    def wipe(self) -> None:
        """Replace the disk with an empty one. The node must be down."""
        assert not self.alive
        self.wipes += 1
        self._incarnation = incarnation_of(self.node_id, self.wipes)
        self.lost, self.absent, self.leaving = False, True, False
        if self.sim.world.now:
            self.sim.upgrades.replaced(self)
        self.wal_files = SimFiles(self.rng)
        self.snapshot_files = SimFiles(self.rng)

    def leave(self, left_at: dict[int, int]) -> bool:
        """Delete the data of the Raft groups that removed this node. Return True when done.

        `left_at` maps each group's id to a log index at which the node is no longer a member. The
        deletion is asynchronous, so call this repeatedly until it returns True.
        """
        if self._groups_to_drop is None:
            self._groups_to_drop = left_at
        if self._groups_to_drop:
            self.run_now(self.wake)
            return False
        self._groups_to_drop = None
        return True

    def _drop_groups(self, engine: Engine) -> None:
        groups_to_drop = self._groups_to_drop or {}
        for gid, left_at in list(groups_to_drop.items()):
            if engine.reset_group(gid, self.sim.new_machine(gid, self.node_id), left_at):
                del groups_to_drop[gid]
                self.has_left(gid)

    def times_left(self, peer: str, gid: int) -> int:
        """Return the total number of times that this node and `peer` have left Raft group `gid`.

        Each message carries this count. If the count has changed when the message arrives, the
        message is stale and is discarded.
        """
        other = self.sim.nodes.get(peer)
        return self.left.get(gid, 0) + (other.left.get(gid, 0) if other is not None else 0)

    def has_left(self, gid: int) -> None:
        self.left[gid] += 1
        self.sim.invariants[gid].crashed(self.incarnation)

    def pause(self) -> None:
        """Freeze the process until `resume`. Incoming messages are buffered, as in a socket."""
        self.paused = True

    def resume(self) -> None:
        """Unfreeze the process: handle the buffered events in order, then resume Raft ticks."""
        self.paused = False
        deferred, self._deferred = self._deferred, []
        for action in deferred:
            self.later(0.0, action)
        self._tick_at = None
        self.later(0.0, self.schedule_tick)

    def jump(self, by_ms: float) -> None:
        """Move the node's monotonic clock forward, as when a suspended virtual machine resumes."""
        self.offset_ms += by_ms
        if self.engine is not None:
            self._tick_at = None
            self.schedule_tick()

    def later(self, delay_ms: float, action: Callable[[], None], *, timer: bool = False) -> None:
        """Schedule `action`. It is dropped if the node crashes, and deferred while it is paused."""
        generation = self.generation

        def run() -> None:
            if self.generation != generation or not self.alive:
                return
            if not self.paused:
                self.guard(action)
            elif not timer:  # `resume` restarts the timer
                self._deferred.append(action)

        self.sim.world.after(delay_ms, run)

    def guard(self, action: Callable[[], None]) -> None:
        """Run `action`, and crash the node on any error that would stop a real one."""
        try:
            action()
        except SimCrash:
            self.sim.chaos.died(self)
        except ConfigProblem:
            if self.sim.upgrades.is_member(self):
                raise  # a member must never be sent a feature level that it does not support
            self.sim.upgrades.stopped(self)
        except CorruptData:
            self.sim.chaos.damaged(self)
        except OSError, StorageFailed:
            # After a failed write or fsync, a real node exits and its supervisor restarts it.
            # Usually the machine stays up, so the page cache survives.
            if not {"disk_error", "disk_full"} & set(self.sim.plan.kinds):
                raise
            self.sim.chaos.died(self, power=self._exit_rng.random() < 0.3)

    # --- cycles and time ---

    def _cycle(self) -> None:
        self._cycle_due = False
        assert self.engine is not None
        if not self.engine.begin():
            self._finish()
            return
        delay = self.sim.plan.sync_ms * self.rng.expovariate(1.0) + self.stall_ms
        if delay < 0.05:
            self._sync_and_finish()
        else:
            # As with the real fdatasync thread, no other cycle starts until the sync is done.
            self._cycle_due = True
            self.later(delay, self._sync_and_finish)
            self._overlaps = delay > SYNC_LONG_NS / 1e6
            self.wake()

    def _overlap(self) -> None:
        self._is_overlap_due = False
        assert self.engine is not None
        if self._overlaps and self.engine.may_overlap:
            self.engine.overlap()
            self.schedule_tick()
        elif self._overlaps:
            self.engine.applier.fail_writes("has a stalled disk")

    def _sync_and_finish(self) -> None:
        self._cycle_due = self._overlaps = False
        assert self.engine is not None
        self.engine.sync()
        self._finish()

    def _finish(self) -> None:
        engine = self.engine
        assert engine is not None
        engine.finish()
        if self._groups_to_drop:
            self._drop_groups(engine)
        for gid, group in engine.groups.items():
            self.sim.invariants[gid].stepped(self.incarnation, group.raft)
            self.sim.invariants[gid].check_level(
                self.incarnation, group.raft, group.applied_index, group.machine.level
            )
        if self.rng.random() < RECLAIM_CHANCE:
            engine.wal.prepare()
            engine.reclaim()
        if engine.pending:
            self.wake()
        self.schedule_tick()

    def schedule_tick(self) -> None:
        assert self.engine is not None
        tick_ms = self.engine.ticker.next_tick_ms()
        check_schedule(self.engine, tick_ms)
        at = (tick_ms - self.offset_ms) / self.drift
        if self._overlaps:
            at = max(at, self.sim.world.now + OVERLAP_TICK_MS)
        if self._tick_at is not None and self._tick_at <= at:
            return
        self._tick_at = at
        self.later(at - self.sim.world.now + 0.01, lambda: self._tick(at), timer=True)

    def _tick(self, at: float) -> None:
        if self._tick_at != at:
            return
        self._tick_at = None
        assert self.engine is not None
        self.engine.tick()
        check_tick(self.engine)
        if not self.engine.pending:  # otherwise the pending cycle schedules the tick
            self.schedule_tick()

    # --- incoming messages and requests ---

    def receive(self, sender: str, payload: tuple[str, int, bytes]) -> None:
        """Handle a Raft message from a peer.

        `payload` is (the peer's disk id, the value of `times_left` when sent, the encoded message).
        The message is discarded if either node has left the Raft group since it was sent. A real
        cluster never delivers such a message: its links preserve order, so old messages arrive
        before the request that lets a node rejoin.
        """
        incarnation, left, data = payload
        message = _decode.decode(data)
        if not self.alive or left != self.times_left(sender, message.group):
            return

        def handle() -> None:
            assert self.engine is not None
            self.engine.receive(sender, incarnation, [message])

        self.run_now(handle)

    def run_now(self, action: Callable[[], None]) -> None:
        """Run `action` now, or on resume if the node is paused. Drop it if the node is down."""
        if not self.alive:
            return
        if self.paused:
            self._deferred.append(action)
        else:
            self.guard(action)

    def propose(self, gid: int, rid: int, command: msgspec.Struct, sink: Sink) -> None:
        """Propose a client's command to the Raft group `gid`. `sink` receives the response."""
        assert self.engine is not None
        group = self.engine.groups.get(gid)
        if group is None:
            sink.respond(rid, 503, {"code": "no_quorum", "leader": None})
            return
        item = group.machine.codec.encode_item(rid, command)
        self.engine.propose(gid, [rid], item, [command], sink)

    def read(self, gid: int, done: Callable[[Any], None]) -> None:
        """Perform a linearizable read. `done` gets the state machine, or None if the read fails."""
        engine = self.engine
        assert engine is not None
        if gid not in engine.groups:
            done(None)
            return
        generation = self.generation

        def ready(leader: str | None, ok: bool) -> None:
            done(self.machine(gid) if ok and self.generation == generation else None)

        engine.read(gid, ready)


def incarnation_of(node_id: str, wipes: int) -> str:
    return f"inc-{node_id}-{wipes}"
