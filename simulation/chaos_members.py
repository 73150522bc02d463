"""Raft membership changes that an administrator makes while faults are being injected.

* Replace: a node whose disk was replaced is removed from its Raft groups, and then added again. Its
  membership entry then has the id of the new disk.
* Remove: a healthy voter is removed while it runs. Once the removal is committed, the node either
  has its disk wiped or deletes only its Raft groups' data (as a queue node does when a partition
  moves away). The node then rejoins.
* Add: a node with a new id, which took no part in the bootstrap, joins at a random time.

At most a minority of the nodes is absent, joining or leaving at any time, because Raft guarantees
nothing beyond that.
"""

from typing import TYPE_CHECKING, Final

from dss.server.core.raft import effects as fx
from dss.server.core.raft.messages import Member
from simulation.simnode import SimNode

if TYPE_CHECKING:
    from simulation.chaos import Chaos

POLL_INTERVAL_MS: Final = 200.0


class MemberChanges:
    """Removes and adds Raft members in the simulation, one step at a time on a periodic timer.

    Attributes:
        endangered: the nodes that are leaving, or whose data is damaged or gone, even if the
            node has not detected that yet.
    """

    def __init__(self, chaos: Chaos) -> None:
        self.chaos = chaos
        self.sim = chaos.sim
        self._rng = chaos.sim.world.rng("members")
        self.endangered: dict[str, None] = {}

    def start(self) -> None:
        for node in self.sim.nodes.values():
            if node.absent:
                self.endangered[node.node_id] = None
        self._poll()

    def may_lose(self, node: SimNode) -> bool:
        """Return True if a majority of nodes would still have data after `node` lost its own."""
        if node.node_id in self.endangered:
            return True
        return len(self.endangered) < (len(self.sim.nodes) - 1) // 2

    def expel(self, node: SimNode) -> bool:
        """Start removing a healthy node. Return False if that is not safe now."""
        if node.node_id in self.endangered or not self.may_lose(node):
            return False
        self.endangered[node.node_id] = None
        node.leaving = True
        node.keeps_disk = self._rng.random() < 0.5
        return True

    def _poll(self) -> None:
        self.sim.world.after(POLL_INTERVAL_MS, self._poll)
        for node in self.sim.nodes.values():
            if node.leaving:
                self._advance_removal(node)
            if not node.absent or node.lost or not self._may_join(node):
                continue
            steps = [self._advance_addition(node, gid) for gid in self.sim.workloads]
            if all(steps):
                node.absent = False
                self.endangered.pop(node.node_id, None)
                self.chaos.counts["readmitted"] += 1

    def _advance_removal(self, node: SimNode) -> None:
        """Take the next step in removing `node` from all Raft groups, then discard its data."""
        if node.lost or node.absent:
            node.leaving = False  # it lost its disk before the removal finished
            return
        gone = {}
        for gid in self.sim.workloads:
            leader = self._leader(gid)
            if leader is None:
                return
            raft = leader.raft(gid)
            assert raft is not None
            known = raft.membership.members.get(node.node_id)
            gone[gid] = raft.non_member_at(node.node_id)
            if known is not None and leader is not node:
                self._change(leader, gid, known, remove=True)
            elif known is not None and leader.engine is not None:
                leader.engine.post_event(gid, fx.Transfer(None))
        if all(gone.values()) and node.keeps_disk:
            if node.leave(gone):
                node.leaving, node.absent = False, True
                self.chaos.counts["left"] += 1
        elif all(gone.values()):
            node.leaving = False
            self.chaos.counts["expelled"] += 1
            if node.alive:
                node.crash(power=False)
            node.wipe()
            delay = self.chaos.rng.uniform(1.0, 2_000.0)
            self.sim.world.after(delay, lambda: self.chaos.restart(node))

    def _may_join(self, node: SimNode) -> bool:
        """Return True if `node` may join: its scheduled time has come, or faults have stopped."""
        return self.sim.world.now >= node.joins_ms or not self.chaos.active

    def _leader(self, gid: int) -> SimNode | None:
        leaders = [each for each in self.sim.leaders(gid) if not each.paused]
        return max(leaders, key=lambda each: each.term(gid)) if leaders else None

    def _change(self, leader: SimNode, gid: int, member: Member, *, remove: bool) -> None:
        engine = leader.engine
        assert engine is not None

        def done(code: str) -> None:
            self.chaos.counts[f"change_{code or 'done'}"] += 1

        supported_level = self.sim.nodes[member.node_id].supported_level
        leader.guard(
            lambda: engine.change_members(
                gid, member, remove=remove, done=done, feature_level=supported_level
            )
        )

    def _advance_addition(self, node: SimNode, gid: int) -> bool:
        """Take the next step in adding `node` to a Raft group.

        Return True once the group has committed a configuration in which `node` is a voter.
        """
        leader = self._leader(gid)
        if leader is None:
            return False
        raft = leader.raft(gid)
        assert raft is not None
        membership = raft.membership
        known = membership.members.get(node.node_id)
        member = Member(node.node_id, node.incarnation)
        if known == member:
            return node.node_id in membership.voters and raft.commit_index >= membership.index
        self._change(leader, gid, member if known is None else known, remove=known is not None)
        return False
