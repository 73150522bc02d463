"""Injects the events of a sequence into a simulation, in place of its random faults."""

import errno
from collections.abc import Callable
from typing import Final, cast

from dss.base.levels import FEATURE_LEVEL, SERVED_LEVEL_MIN
from dss.server.engine.group import Group
from simulation.chaos import Chaos
from simulation.raftsim import Simulation
from simulation.scripted.node import LinkedNode
from simulation.sequences.events import Event, Kind
from simulation.sequences.state import State
from simulation.simnode import SimNode

SHUTDOWN_MS_MAX: Final = 5_000.0
FAILED_WRITES: Final = 1_000
"""More writes than a process attempts on a full disk."""


class Faults(Chaos):
    """Keeps the simulated nodes and links in the condition that `state` describes.

    A node that was removed by scaling keeps running until the next cold start.
    """

    def __init__(self, sim: Simulation, state: State) -> None:
        super().__init__(sim)
        self.active = False
        self.state = state
        self.nodes = cast(dict[str, LinkedNode], sim.nodes)
        self._applied: dict[int, tuple[int, list[str]]] = {}
        """For each group, the highest index that a node has applied, and the voters there."""
        self.busy_until_ms = 0.0
        """Until then, bytes are queued on a throttled link."""
        self._copy_on_write = self.rng.random() < 0.25
        """If True, a full disk also fails the writes to a preallocated file."""

    def start(self) -> None:
        for name in sorted(self.state.members):
            self.restart(self.nodes[name])

    def inject(self, event: Event) -> None:
        """Execute an event. A graceful shutdown takes simulated time."""
        self.state = self.state.apply(event)
        self.sim.net.heal()
        for cut in self.state.cuts:
            self.sim.net.cut(*cut)
        if event.kind is Kind.COLD_START:
            for node in self.nodes.values():
                node.crash()
        steps: dict[Kind, list[Callable[[LinkedNode], None]]] = {
            Kind.KILL: [self._kill],
            Kind.STOP: [self._shut_down],
            Kind.START: [self.restart],
            Kind.RESTART: [self._shut_down, self.restart],
            Kind.UPGRADE: [self._shut_down, self.restart],
            Kind.PAUSE: [LinkedNode.pause],
            Kind.RESUME: [LinkedNode.resume, self.restart],
            Kind.LOSE: [LinkedNode.crash],
            Kind.REBOOT: [LinkedNode.crash, self.restart],
            Kind.COLD_START: [self.restart],
            Kind.FILL: [self._set_disk],
            Kind.FREE: [self._set_disk],
            Kind.ADD: [self._kill, self.restart],
        }
        for step in steps.get(event.kind, ()):
            for name in event.nodes:
                step(self.nodes[name])

    def end(self) -> None:
        """Repair and upgrade every node, including the lost ones, for the final comparison."""
        self.state = State(self.state.members)
        self.sim.net.heal()
        for node in self.nodes.values():
            if node.paused or node.supported_level != FEATURE_LEVEL:
                self._kill(node)
            self._set_disk(node)
            self.restart(node)

    def died(self, node: SimNode, *, power: bool = True) -> None:
        """Restart a node that has exited because of its full disk, as a supervisor would."""
        assert node.node_id in self.state.full, f"{node.node_id} has exited, but its disk works"
        self._kill(node)

        def supervise() -> None:
            if node.node_id in self.state.running:
                self.restart(node)

        self.sim.world.after(self.rng.uniform(100.0, 1_000.0), supervise)

    def restart(self, node: SimNode) -> None:
        if not node.alive:
            # An old node runs today's code, limited to the level of the previous release.
            node.supported_level = (
                SERVED_LEVEL_MIN if node.node_id in self.state.old else FEATURE_LEVEL
            )
            self._set_disk(node)
            node.guard(node.start)

    def _kill(self, node: SimNode) -> None:
        node.crash(power=False)

    def _shut_down(self, node: LinkedNode) -> None:
        if node.engine is None:
            return
        world, engine = self.sim.world, node.engine
        task = node.loop.create_task(node.host.shutdown.run())
        deadline_ms = world.now + SHUTDOWN_MS_MAX
        while node.engine is engine and not task.done():
            assert world.now < deadline_ms, f"{node.node_id} does not finish its shutdown"
            world.run_until(world.now + 10.0)
        if node.engine is engine:
            task.result()
            node.host.forwarder.close()
            engine.abandon()
            node.flush()
        self._kill(node)

    def _set_disk(self, node: SimNode) -> None:
        is_full = node.node_id in self.state.full
        for files in (node.wal_files, node.snapshot_files):
            files.capacity_bytes = files.used_bytes() if is_full else None
            files.heal()
            if is_full and self._copy_on_write:
                files.fail["pwrite"] = [errno.ENOSPC] * FAILED_WRITES

    # --- the replicas of each group, which scaling changes ---

    def record_applied(self, group: Group) -> None:
        if group.applied_index > self._applied.get(group.gid, (0,))[0]:
            voters = [voter.node_id for voter in group.configuration.voters]
            self._applied[group.gid] = group.applied_index, voters

    def voter_sets(self, gid: int) -> list[list[str]]:
        """Return a group's committed voters, followed by those of any change in progress."""
        index, voters = self._applied[gid]
        memberships = [raft.membership for node in self.nodes.values() if (raft := node.raft(gid))]
        return [voters, *(list(each.voters) for each in memberships if each.index > index)]
