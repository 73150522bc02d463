"""Fault injection: crashes, partitions, pauses, disk faults, clock jumps and competing leaders.

disk.py and world.py define the fault models; this module decides when to apply them. At any time,
only a minority of the nodes may have lost their data, because Raft guarantees nothing if a majority
has.
"""

from collections import Counter
from typing import TYPE_CHECKING

from dss.server.core.raft import effects as fx
from simulation.chaos_members import MemberChanges
from simulation.simnode import SimNode
from simulation.world import NetFaults

if TYPE_CHECKING:
    from simulation.raftsim import Simulation

CALM_EVERY_MS = 10_000.0
FREE_BYTES_MAX = 20_000
"""The most free space that a disk has left when the `disk_full` fault strikes."""


class Chaos:
    """Injects the faults that the seed selected, at random times, while `active` is true.

    The fault kind `x` is implemented by the method `_x`, which returns False if it could not apply.
    """

    def __init__(self, sim: Simulation) -> None:
        self.sim = sim
        self.active = True
        self.counts: Counter[str] = Counter()
        self.rng = self._rng = sim.world.rng("chaos")
        self._wall_rng = sim.world.rng("wall clocks")
        self.members = MemberChanges(self)
        self._was_calm = False
        self._kinds = list(sim.plan.kinds)
        if {"partition", "slow_link"} & set(self._kinds):
            self._kinds.append("heal")
        if "locks" not in sim.plan.workloads:
            self._kinds = [kind for kind in self._kinds if not kind.startswith("client_")]

    def start(self) -> None:
        self._next()
        self.members.start()

    def _next(self) -> None:
        self.sim.world.after(
            self._rng.expovariate(1.0) * self.sim.plan.fault_every_ms, self._inject_fault
        )

    def _inject_fault(self) -> None:
        if not self.active:
            return
        self._next()
        if not self._kinds or self._calm():
            return
        kind = self._rng.choice(self._kinds)
        self.sim.world.trace("fault", kind)
        if getattr(self, f"_{kind}")() is not False:
            self.counts[kind] += 1

    def _calm(self) -> bool:
        """Return True if the simulation is in one of its periodic fault-free intervals.

        At the start of each such interval, heal all existing faults.
        """
        calm = (
            self.sim.plan.has_calm_periods
            and self.sim.world.now % CALM_EVERY_MS < CALM_EVERY_MS / 3
        )
        if calm and not self._was_calm:
            self._heal_all()
        self._was_calm = calm
        return calm

    def _leaders(self) -> list[SimNode]:
        return self.sim.leaders(self._rng.choice(list(self.sim.workloads)))

    def _pick(self) -> SimNode:
        leaders = self._leaders()
        if leaders and self._rng.random() < self.sim.plan.leader_target_chance:
            return self._rng.choice(leaders)
        return self._rng.choice(list(self.sim.nodes.values()))

    # --- processes ---

    def _crash(self) -> None:
        node = self._pick()
        if self._rng.random() < 0.2:
            self.died(node, power=False)
        elif self._rng.random() < 0.5:
            # Crash during a later disk operation, possibly an fsync.
            node.wal_files.crash_after(self._rng.randrange(1, 30))
        else:
            self.died(node)

    def died(self, node: SimNode, *, power: bool = True) -> None:
        """Crash a node and schedule its restart. If `power` is True, simulate a power loss too."""
        if not node.alive:
            return
        node.crash(power=power)
        for other in self.sim.nodes.values():
            self._link(other, node.node_id, up=False)
        if node.lost:
            self.sim.world.after(
                self._rng.uniform(500.0, 5_000.0), lambda: self._replace_disk(node)
            )
            return
        delay = self._rng.uniform(1.0, self.sim.plan.down_ms_max)
        self.sim.world.after(delay, lambda: self.restart(node))

    def damaged(self, node: SimNode) -> None:
        """Handle a node that has detected corruption: it stays down until its disk is replaced."""
        assert node.node_id in self.members.endangered, (
            f"{node.node_id}: corruption without an injected fault"
        )
        node.lost = True
        self.counts["damage_found"] += 1
        self.died(node)

    def restart(self, node: SimNode) -> None:
        if node.alive or node.lost:
            return
        if self.active:  # The node may fail to find a majority of agreeing clocks.
            node.wall_skew_ms = None if self._wall_rng.random() < 0.2 else 0.0
        node.guard(node.start)
        for other in self.sim.nodes.values():
            self._link(other, node.node_id, up=True)
            self._link(node, other.node_id, up=True)

    def _stop(self) -> bool:
        """Shut a node down gracefully: withdraw queued lock requests, transfer leadership, exit."""
        node = self._pick()
        engine = node.engine
        if not node.alive or node.paused or engine is None:
            return False
        generation = node.generation
        for gid, group in engine.groups.items():
            places = group.waits.local()
            leaders = [each for each in self.sim.leaders(gid) if not each.paused]
            if places and leaders and self.sim.workloads[gid] is self.sim.clients:
                self.sim.clients.withdraw(max(leaders, key=lambda each: each.term(gid)), places)
                self.counts["withdrawals"] += 1

        def hand_over() -> None:
            if node.generation == generation and node.engine is not None:
                for gid in node.engine.groups:
                    node.engine.post_event(gid, fx.Transfer(None))

        def end() -> None:
            if node.generation == generation and node.engine is not None:
                node.engine.abandon()
                self.died(node, power=False)

        self.sim.world.after(self._rng.uniform(0.0, 100.0), hand_over)
        self.sim.world.after(self._rng.uniform(100.0, 600.0), end)
        return True

    def _restart_all(self) -> None:
        for node in self.sim.nodes.values():
            self.died(node)

    def outage(self, duration_ms: float) -> None:
        """Cut the power of all nodes, and restart them after `duration_ms`."""
        for node in self.sim.nodes.values():
            node.crash()
        self.sim.world.after(duration_ms, self._heal_all)

    def new_leader(self, node: SimNode) -> None:
        """Possibly crash a new leader before it has replicated its log (Raft paper, fig. 8)."""
        plan = self.sim.plan
        if not self.active or self._rng.random() >= plan.new_leader_crash_chance:
            return
        generation = node.generation
        round_trip_ms = 2 * (plan.net.delay_ms_min + plan.net.delay_ms_mean)

        def die() -> None:
            if node.generation == generation and self.active:
                self.counts["new_leader_killed"] += 1
                self.died(node)

        self.sim.world.after(self._rng.expovariate(1.0) * 3 * round_trip_ms, die)

    def _pause(self) -> None:
        node = self._pick()
        if not node.alive or node.paused:
            return
        node.pause()
        generation = node.generation

        def resume() -> None:
            if node.generation == generation:
                node.resume()

        self.sim.world.after(self._rng.uniform(10.0, 5_000.0), resume)

    def _transfer(self) -> None:
        for node in self.sim.nodes.values():
            if node.alive and node.engine and not node.paused:
                for gid in node.engine.groups:
                    target = self._rng.choice(list(self.sim.nodes))
                    node.engine.post_event(gid, fx.Transfer(target))

    def _fight(self) -> None:
        """Let a leader replicate to a minority only, then crash or isolate it (Raft fig. 8)."""
        leaders = self._leaders()
        if not leaders:
            return
        rng, net = self._rng, self.sim.net
        leader = rng.choice(leaders)
        others = [name for name in self.sim.nodes if name != leader.node_id]
        reached = rng.sample(others, rng.randint(0, max(0, len(self.sim.nodes) // 2 - 1)))
        net.heal()
        for other in others:
            if other not in reached:
                net.cut(leader.node_id, other)
                net.cut(other, leader.node_id)
        for workload in self.sim.workloads.values():
            if leader.alive and not leader.paused:
                workload.burst(leader)
        generation = leader.generation

        def end() -> None:
            if not self.active or leader.generation != generation:
                return
            net.heal()
            if rng.random() < 0.5:
                self.died(leader)
            else:
                for other in others:
                    net.cut(leader.node_id, other)
                    net.cut(other, leader.node_id)

        self.sim.world.after(rng.uniform(1.0, 100.0), end)

    def _client_crash(self) -> None:
        self.sim.clients.crash_one()

    def _client_pause(self) -> None:
        self.sim.clients.pause_one()

    # --- clocks ---

    def _clock_jump(self) -> None:
        node = self._pick()
        node.jump(self._rng.choice([50.0, 1_000.0, 20_000.0]))
        node.wall_skew_ms = self._wall_rng.choice([None, -5_000.0, 300.0, 5_000.0])

    # --- network ---

    def _link(self, node: SimNode, peer: str, *, up: bool) -> None:
        """Notify `node`, after a short delay, that its link to `peer` went down or came up."""
        if node.node_id == peer or node.engine is None or not node.alive:
            return
        engine = node.engine
        node.later(self._rng.uniform(0.1, 5.0), lambda: engine.link_changed(peer, up))

    def _partition(self) -> None:
        rng, net, nodes = self._rng, self.sim.net, self.sim.nodes
        names = list(nodes)
        topology = rng.choice(["isolate", "split", "one_way", "bridge"])
        self.counts[f"partition_{topology}"] += 1
        if topology == "isolate":
            victim = self._pick().node_id
            pairs = [(victim, other) for other in names if other != victim]
        elif topology == "split":
            # Replace earlier cuts, so that leadership moves between the sides (Raft fig. 8).
            net.heal()
            side = [name for name in names if rng.random() < 0.5]
            pairs = [(a, b) for a in side for b in names if b not in side]
        elif topology == "one_way":
            victim = self._pick().node_id
            for other in names:
                if other != victim and rng.random() < 0.7:
                    net.cut(victim, other)
            return
        else:
            pairs = [(a, b) for a in names for b in names if a < b and rng.random() < 0.4]
        for a, b in pairs:
            net.cut(a, b)
            net.cut(b, a)
            if rng.random() < 0.5:
                self._link(nodes[a], b, up=False)
                self._link(nodes[b], a, up=False)

    def _slow_link(self) -> None:
        """Delay all messages to one node, then silently drop all messages from it."""
        net, others = self.sim.net, list(self.sim.nodes)
        victim = self._pick().node_id
        others.remove(victim)
        by_ms = self._rng.uniform(100.0, 2_000.0)
        for other in others:
            net.slow(other, victim, by_ms)

        def cut() -> None:
            if self.active:
                for other in others:
                    net.cut(victim, other)

        self.sim.world.after(by_ms, cut)
        self.sim.world.after(3 * by_ms, net.heal)

    def _heal(self) -> None:
        self.sim.net.heal()
        for node in self.sim.nodes.values():
            for peer in self.sim.nodes:
                self._link(node, peer, up=True)

    # --- disks ---

    def _disk_error(self) -> None:
        """Make a WAL operation fail: a random upcoming one, or the next fsync of several sectors.

        The second case is targeted because it is especially dangerous. The next WAL record rewrites
        only some of the sectors that the failed fsync did not persist, so the others remain
        readable but not durable.
        """
        files, operations = self._pick().wal_files, self._rng.randrange(1, 20)
        if operations % 2:
            files.fail_after(operations)
        else:
            files.fail_sync_of = 2

    def _disk_full(self) -> None:
        node = self._pick()
        files = self._rng.choice([node.wal_files, node.snapshot_files])
        files.capacity_bytes = files.used_bytes() + self._rng.randrange(FREE_BYTES_MAX)

        def restore_capacity() -> None:
            for each in (node.wal_files, node.snapshot_files):
                each.capacity_bytes = None

        self.sim.world.after(self._rng.uniform(100.0, 3_000.0), restore_capacity)

    def _bit_rot(self) -> bool:
        """Flip a bit on a node's disk, and kill the process so that it reads the damage on restart.

        Each disk gets at most one flip, and the power stays on. Recovery tells corruption from a
        torn write by a marker that records how much of the WAL is durable
        (storage/durable_mark.py). After a power loss, that marker may be out of date. Recovery
        could then mistake the flipped bit for a torn write, and silently truncate the log.
        """
        node, rng = self._pick(), self._rng
        files = rng.choice([node.wal_files, node.wal_files, node.snapshot_files])
        # Payload files can be repaired, and have their own faults (queueing/files.py).
        names = [name for name in files.names() if files.written_bytes(name) and ".pay" not in name]
        if not names or node.node_id in self.members.endangered or not self.members.may_lose(node):
            return False
        self.members.endangered[node.node_id] = None
        name = rng.choice(names)
        written = files.written_bytes(name)
        near_end = max(0, written - 4_096) if rng.random() < 0.5 else 0
        files.flip(name, rng.randrange(near_end, written), rng.randrange(8))
        self.died(node, power=False)
        return True

    def _wipe(self) -> bool:
        """Replace a node's disk with an empty one."""
        node = self._pick()
        if node.absent or not self.members.may_lose(node):
            return False
        self.members.endangered[node.node_id] = None
        self.died(node)
        node.wipe()
        return True

    def _replace_disk(self, node: SimNode) -> None:
        if node.lost and not node.alive:
            node.wipe()
            self.restart(node)

    def _slow_disk(self) -> None:
        """Slow down a node's fsyncs for a while, as a noisy neighbour on the same disk would."""
        node = self._pick()
        node.stall_ms = self._rng.uniform(50.0, 1_000.0)

        def fast_again() -> None:
            node.stall_ms = 0.0

        self.sim.world.after(self._rng.uniform(100.0, 5_000.0), fast_again)

    # --- members ---

    def _expel(self) -> bool:
        return self.members.expel(self._pick())

    # --- healing ---

    def end(self) -> None:
        """Stop injecting faults permanently, and heal everything."""
        self.active = False
        self.sim.net.faults = NetFaults()
        # With one entry per append, a backlog from a partition needs one fsync per entry (in one
        # seed, 3,400 entries took 13 s at 3 ms each). Speed up the disk, so that the convergence
        # deadline does not measure fsync latency.
        piecemeal = self.sim.plan.settings.max_append_bytes == 1
        self.sim.plan.sync_ms = min(self.sim.plan.sync_ms, 0.3 if piecemeal else 3.0)
        self._heal_all()

    def _heal_all(self) -> None:
        """Heal the network, disks and clocks, and resume or restart each node that has its data."""
        for node in self.sim.nodes.values():
            node.wal_files.heal()
            node.snapshot_files.heal()
            node.stall_ms = node.wall_skew_ms = 0.0
            if node.paused:
                node.resume()
            if not node.alive:
                self.restart(node)
        self._heal()
