"""Starts this release on the data of an earlier one, whose feature level it does not serve.

The nodes first write a log and snapshots at an old level, under the seed's faults. They then all
stop, and start with this release, except perhaps one member that stays dead. The faults continue,
and nodes also crash while they raise the level. The rules:

* No new command, read or snapshot uses a level below SERVED_LEVEL_MIN.
* After the faults, a quorum serves, although the dead member has never reported its level.
* Each running replica then replaces its old data with a snapshot, without further writes.
* The dead member and any new replica catch up, and nothing that was acknowledged is lost.

The state machine is `Tally`, whose hash covers the level of each command. The real machines' rules
for old levels are tested with stored logs.
"""

from collections import Counter
from collections.abc import Callable
from typing import Any, Final, cast

import msgspec

from dss.base.levels import BASE_LEVEL, FEATURE_LEVEL, SERVED_LEVEL_MIN
from dss.server.engine.ports import Sink
from simulation.plan import Plan
from simulation.raftsim import CONVERGE_MS_MAX, Simulation
from simulation.simnode import SimNode
from simulation.upgrades import OLD, Upgrades

GID: Final = Simulation.first_gid
CRASH_CHANCE: Final = 0.3
"""The probability that a node crashes between its rise in level and the following snapshot."""


class _CheckedSink(msgspec.Struct, eq=False):
    """Checks the level at which a command of this release was applied."""

    node: SimNode
    sink: Sink

    def respond(self, request_id: int, status: int, body: Any) -> None:
        if status == 200:
            _check_level(self.node, "a command")
        self.sink.respond(request_id, status, body)

    def flush(self) -> None:
        self.sink.flush()


def _check_level(node: SimNode, action: str) -> None:
    level = node.machine(GID).level
    assert level >= SERVED_LEVEL_MIN, f"{node.node_id} served {action} at level {level}"


class _Node(SimNode):
    """Checks that this release uses no old level, and crashes around the rise in level."""

    is_dead = False
    _is_below_level = False

    @property
    def _is_upgraded(self) -> bool:
        return self.supported_level >= SERVED_LEVEL_MIN

    def start(self) -> None:
        if self.is_dead:
            return
        super().start()
        self._is_below_level = self._is_upgraded and self.machine(GID).level < SERVED_LEVEL_MIN

    def propose(self, gid: int, rid: int, command: msgspec.Struct, sink: Sink) -> None:
        super().propose(gid, rid, command, _CheckedSink(self, sink) if self._is_upgraded else sink)

    def read(self, gid: int, done: Callable[[Any], None]) -> None:
        def checked(machine: Any) -> None:
            if machine is not None and self._is_upgraded:
                _check_level(self, "a read")
            done(machine)

        super().read(gid, checked)

    def offload(self, work: Callable[[], None], done: Callable[[], None]) -> None:
        assert self.engine is not None
        if self._is_upgraded and self.engine.groups[GID].snapshot_busy:
            _check_level(self, "a snapshot")
        super().offload(work, done)

    def applied(self, group: int) -> None:
        super().applied(group)
        if not self._is_below_level:
            return
        assert self.engine is not None
        sim = cast(OldData, self.sim)
        if self.machine(GID).level < SERVED_LEVEL_MIN:
            sim.counts["old_snapshots_installed"] += self.engine.snapshotter.installed > 0
            return
        self._is_below_level = False
        sim.counts["new_replicas"] += self.absent and self.engine.groups[GID].has_old_data
        if sim.chaos.active and self.rng.random() < CRASH_CHANCE:
            sim.counts["crashes"] += 1
            files = self.rng.choice([self.wal_files, self.snapshot_files])
            files.crash_after(self.rng.randrange(1, 6))

    def needs_old_rules(self) -> bool:
        """Return True if a restart would load a snapshot or replay a command of an old level."""
        assert self.engine is not None
        group = self.engine.groups[GID]
        index = self.engine.wal.durable_snapshot(GID)
        snapshot = self.engine.snapshots.meta(GID, index) if index else None
        if snapshot is not None:
            return snapshot.configuration.feature_level < SERVED_LEVEL_MIN
        return bool(cast(OldData, self.sim).old_commands.intersection(group.machine.inner.idents))  # type: ignore[attr-defined]


class _StopAndUpgrade(Upgrades):
    """Upgrades all nodes at once, as an upgrade that skips a release must."""

    def __init__(self, sim: OldData) -> None:
        super().__init__(sim)
        self._run = sim
        self.scenario = OLD
        self.old_level = self._rng.choice([BASE_LEVEL, 3, SERVED_LEVEL_MIN - 1])

    def start(self) -> None:
        super().start()
        at_ms = self._rng.uniform(0.3, 0.9) * 1_000 * self._run.seconds
        self._run.world.after(at_ms, self._upgrade_all)

    def _upgrade_all(self) -> None:
        sim = self._run
        self.old_level = FEATURE_LEVEL
        sim.old_commands = set(range(cast(Any, sim.workloads[GID])._proposed + 1))
        victim = cast(_Node, self._rng.choice(sim.members()))
        if self._rng.random() < 0.6 and sim.chaos.members.may_lose(victim):
            sim.chaos.members.endangered[victim.node_id] = None
            sim.dead, victim.is_dead = victim, True
            sim.counts["dead_members"] += 1
        for node in sim.nodes.values():
            node.supported_level = FEATURE_LEVEL
            sim.chaos.died(node, power=self._rng.random() < 0.5)

    def end(self) -> None:
        self._run.check_progress()


class OldData(Simulation):
    """The simulation of one seed. `counts` says which situations it has met."""

    node_kind = _Node

    def __init__(self, seed: int, *, seconds: float = 6.0) -> None:
        plan = Plan.of(seed)
        plan.workloads = ("tally",)
        plan.joins_ms = plan.joins_ms and plan.joins_ms % (1_000 * seconds)
        super().__init__(seed, seconds=seconds, plan=plan)
        self.upgrades = _StopAndUpgrade(self)
        self.counts: Counter[str] = Counter()
        self.dead: _Node | None = None
        self.old_commands: set[int] = set()

    def check_progress(self) -> None:
        """End the faults, check the rules without the dead member, and then let it start."""
        self.chaos.end()
        self.workloads[GID].stop()
        until = self.world.now + CONVERGE_MS_MAX
        while waiting := self._nodes_with_old_data():
            assert self.world.now < until, f"{waiting} still have old data"
            self.world.run_until(self.world.now + 200.0)
        self._check_liveness()
        if self.dead is not None:
            self.dead.is_dead = False

    def _nodes_with_old_data(self) -> list[str]:
        waiting = []
        for node in cast(list[_Node], self.members()):
            if node.engine is not None:
                node.run_now(node.engine.reclaim)  # A real node does this on a timer.
            is_raised = node.alive and node.machine(GID).level >= SERVED_LEVEL_MIN
            if node is not self.dead and (not is_raised or node.needs_old_rules()):
                waiting.append(node.node_id)
        return waiting
