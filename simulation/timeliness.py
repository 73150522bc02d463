"""Upper bounds: once the faults end, every timer fires and every request completes in time.

The checks compare the reference models' timers with simulated real time. A log clock that stands
still or falls back therefore fails them, although it violates no safety rule.
"""

from collections.abc import Hashable
from typing import TYPE_CHECKING, Final

from dss.server.core.raft import effects as fx
from simulation.simnode import EPOCH_MS, SimNode
from simulation.workload import Timer

if TYPE_CHECKING:
    from simulation.raftsim import Simulation

POLL_MS: Final = 100.0
LATE_MS_MAX: Final = 1_000.0
"""How late a timer may fire under a stable leader."""
LEADER_CHANGE_MS_MAX: Final = 5_000.0
"""How much later a timer in log time may fire for each leader change."""
REQUEST_MS_MAX: Final = 3_000.0
"""How long a node may keep a request without a response, unless the request waits for a lock."""
QUIET_TIMER_MS: Final = 10_000
QUIET_MS: Final = 8_000.0
"""How long a group with running timers stays without requests before it loses its leader."""
OUTAGE_MS: Final = 6_000.0


class Timeliness:
    """Checks the upper bounds of one Raft group, from `start` until the run ends."""

    def __init__(self, sim: Simulation, gid: int) -> None:
        self._sim = sim
        self._gid = gid
        self._term = 0
        self._leader_since = 0.0
        self._excused_ms = 0.0
        """The time without a leader so far, plus the allowance for each leader change."""
        self._due: dict[Timer, float] = {}
        """When each timer is due in real time. For log time, `_excused_ms` must be added."""
        self._requests: dict[Hashable, float] = {}
        """When each request that lacks a response was first seen."""

    def start(self) -> None:
        self._poll()

    def _poll(self) -> None:
        sim, gid = self._sim, self._gid
        sim.world.after(POLL_MS, self._poll)
        leader = max(sim.leaders(gid), key=lambda node: node.term(gid), default=None)
        raft = leader.raft(gid) if leader is not None else None
        if leader is None or raft is None or raft.log.term_at(raft.applied_index) != raft.term:
            self._excused_ms += POLL_MS
            return
        if raft._leading is not None and raft._leading.transfer_target is not None:
            self._term = 0  # Even a handover that fails refuses proposals, like a leader change.
            return
        if raft.term != self._term:
            self._term, self._leader_since = raft.term, sim.world.now
            self._excused_ms += LEADER_CHANGE_MS_MAX
        self._check_timers(raft.log_ms(leader.now_ms()))
        self._check_requests()

    def _check_timers(self, log_ms: int) -> None:
        now, workload = self._sim.world.now, self._sim.workloads[self._gid]
        known, self._due = self._due, {}
        for timer in workload.timers():
            due = self._due[timer] = known[timer] if timer in known else self._due_at(timer, log_ms)
            due = max(due, self._leader_since) if timer.on_wall_clock else due + self._excused_ms
            assert now - due <= LATE_MS_MAX, f"the timer of {timer.name} is overdue: {timer}"
        workload.counts["timers_checked"] += len(self._due.keys() - known.keys())

    def _due_at(self, timer: Timer, log_ms: int) -> float:
        now = self._sim.world.now
        if timer.on_wall_clock:
            return max(now, timer.due_ms - EPOCH_MS)
        slowest = min(node.drift for node in self._sim.nodes.values())
        return now + max(0, timer.due_ms - log_ms) / slowest - self._excused_ms

    def _check_requests(self) -> None:
        now = self._sim.world.now
        requests = (each for node in self._sim.members() for each in self._open_requests(node))
        self._requests = {each: self._requests.get(each, now) for each in requests}
        for request, since in self._requests.items():
            waited_ms = now - max(since, self._leader_since)
            assert waited_ms <= REQUEST_MS_MAX, f"a request has no response: {request}"

    def _open_requests(self, node: SimNode) -> list[Hashable]:
        group = node.engine.groups.get(self._gid) if node.engine is not None else None
        if group is None:
            return []
        # A request that still waits in the reference model is covered by its timer.
        waits = self._sim.clients.rules.model.waits.values()
        waiting = {at for wait in waits for at in (wait.at, *wait.duplicates)}
        requests = [
            *(("write", index) for index in group.proposals),
            *(("read", ref) for ref in group.reads),
            *(("read at", index) for index, _ in group.read_waiters),
            *(("wait", at) for at in group.waits.local() if at not in waiting),
        ]
        return [(node.node_id, node.generation, *request) for request in requests]


def interrupt_quiet_timers(sim: Simulation) -> None:
    """Start long timers, send no requests, and replace the leaders just before the timers fire."""
    for workload in sim.workloads.values():
        workload.start_timers(QUIET_TIMER_MS)
    sim.world.run_until(sim.world.now + QUIET_MS)
    kind = sim.world.rng("timeliness").choice(["handover", "crash", "outage"])
    sim.chaos.counts[f"quiet_{kind}"] += 1
    if kind == "outage":
        sim.chaos.outage(OUTAGE_MS)
        return
    for gid in sim.workloads:
        for leader in sim.leaders(gid):
            if kind == "crash":
                sim.chaos.died(leader)
            elif leader.engine is not None:
                leader.engine.post_event(gid, fx.Transfer(None))
