"""Simulates a rolling upgrade while faults are being injected.

A seed has one of three scenarios: all nodes stay on the old release; all run the new release from
the start; or nodes are upgraded one at a time at random moments, the last ones after the faults are
healed. A node whose disk is replaced may come back with the old release. Leaders raise the feature
level (data format version) by the same rule as real nodes (engine/levels.py).
"""

from functools import partial
from typing import TYPE_CHECKING, Final

from dss.base.levels import FEATURE_LEVEL, SERVED_LEVEL_MIN
from dss.server.core.raft.messages import Member
from dss.server.engine import levels
from simulation.simnode import SimNode

if TYPE_CHECKING:
    from simulation.raftsim import Simulation

POLL_INTERVAL_MS: Final = 100.0
OLD, NEW, ROLLING = "old", "new", "rolling"


class Upgrades:
    """Simulates a rolling upgrade: upgrades the nodes, then switches to the new data format.

    Before the run starts, a test may set `scenario` to ROLLING, or to OLD or NEW to keep all nodes
    on that release.
    """

    def __init__(self, sim: Simulation) -> None:
        self._sim = sim
        self._rng = sim.world.rng("levels")
        self.scenario = self._rng.choice([OLD, NEW, ROLLING, ROLLING])
        plan = sim.plan
        self.old_level = SERVED_LEVEL_MIN
        """The newest feature level that the old release supports."""
        self._share = plan.queues.upgrade_share if plan.has_queues else 1.25
        self._stopped: dict[str, None] = {}

    @property
    def level(self) -> int:
        """The data format version that every Raft group must use at the end of the run."""
        return self.old_level if self.scenario == OLD else FEATURE_LEVEL

    def start(self) -> None:
        for node in self._sim.nodes.values():
            node.supported_level = FEATURE_LEVEL if self.scenario == NEW else self.old_level
            if self.scenario == ROLLING:
                # Some times fall after the fault phase, so the group must wait for those nodes.
                at_ms = self._rng.uniform(0.0, 1_000.0 * self._share * self._sim.seconds)
                self._sim.world.after(at_ms, partial(self._upgrade, node))
        self._poll()

    def end(self) -> None:
        """Upgrade all remaining nodes, unless the scenario stays on the old release."""
        if self.scenario != OLD:
            for node in self._sim.nodes.values():
                self._upgrade(node)

    def replaced(self, node: SimNode) -> None:
        """Sometimes downgrade a node to the old DSS release after its disk was replaced.

        The node is upgraded again later. The old release supports only an older data format, so a
        Raft group that uses a newer format must not add the node until then.
        """
        if self.scenario == OLD or not self._sim.chaos.active or self._rng.random() < 0.5:
            return
        node.supported_level = self.old_level
        at_ms = self._rng.uniform(1_000.0, 10_000.0)
        self._sim.world.after(at_ms, partial(self._upgrade, node))

    def is_member(self, node: SimNode) -> bool:
        """Return True if any Raft group lists this node, with its current disk id, as a member."""
        member = Member(node.node_id, node.incarnation)
        for gid in self._sim.workloads:
            rafts = [raft for each in self._sim.nodes.values() if (raft := each.raft(gid))]
            newest = max(rafts, key=lambda raft: raft.commit_index)
            if newest.membership.members.get(node.node_id) == member:
                return True
        return False

    def stopped(self, node: SimNode) -> None:
        """Stop a node that received log entries too new for its release, until it is upgraded.

        A real node would exit with code 78. This happens only in the simulator, to a node that came
        back with an empty disk and the old release. A real cluster sends such a node no entries
        until it has been added as a member again.
        """
        self._sim.chaos.counts["stopped_by_a_level"] += 1
        self._stopped[node.node_id] = None
        node.crash(power=False)

    def _upgrade(self, node: SimNode) -> None:
        if node.supported_level == FEATURE_LEVEL:
            return
        node.supported_level = FEATURE_LEVEL
        self._sim.chaos.counts["upgraded"] += 1
        self._sim.world.trace(node.node_id, "upgraded")
        self._sim.chaos.died(node, power=False)
        if node.node_id in self._stopped:
            del self._stopped[node.node_id]
            self._sim.chaos.restart(node)

    def _poll(self) -> None:
        sim = self._sim
        sim.world.after(POLL_INTERVAL_MS, self._poll)
        for node in sim.nodes.values():
            if not node.alive or node.paused or node.engine is None:
                continue
            for gid, group in node.engine.groups.items():
                if not node.leads(gid) or group.level == node.supported_level:
                    continue
                level = levels.target_level(
                    group, node.supported_level, partial(self._announced_level, node)
                )
                if level:
                    self._raise(node, gid, level)

    def _raise(self, node: SimNode, gid: int, level: int) -> None:
        engine = node.engine
        assert engine is not None

        def done(code: str) -> None:
            self._sim.chaos.counts[f"raise_{code or 'done'}"] += 1

        node.guard(lambda: engine.raise_level(gid, level, done))

    def _announced_level(self, node: SimNode, member: Member) -> int:
        """Return the newest data format version that `member` supports.

        Return 0 if `node` cannot reach `member`.
        """
        other = self._sim.nodes[member.node_id]
        linked = other.alive and not self._sim.net.is_cut(node.node_id, other.node_id)
        return other.supported_level if linked and other.incarnation == member.incarnation else 0
