"""Runs one sequence of faults, and checks the availability rule after each settled event.

Raft's invariants and the workloads' reference models check safety throughout.
"""

import random
import warnings
from collections.abc import Callable
from functools import partial
from typing import Final

import msgspec

from dss.server.core.raft.settings import RaftSettings
from dss.server.node.raft_role import LAZY_MS, QUIESCE_AFTER
from simulation.plan import DRIFT_TOLERATED, Plan
from simulation.raftsim import QUIET_MS_MAX, Simulation
from simulation.scripted.faults import Faults
from simulation.scripted.probes import Probe
from simulation.sequences.events import Event, Events, Kind
from simulation.sequences.oracle import RECOVERY_MS_MAX, group_must_work, majorities
from simulation.sequences.state import State, machine_of
from simulation.upgrades import NEW
from simulation.wire import BYTES_PER_MS
from simulation.world import NetFaults

POLL_MS: Final = 20.0
DWELLS_MS: Final = {0: 72, 1_200: 14, 3_000: 12, RECOVERY_MS_MAX: 2}
"""How long a settled state lasts before it is checked again, and the percentage of such states.

Idle groups become quiescent after a second, and silent links are closed after two.
"""
STEADY_CHECKS: Final = 10
STEADY_MS_MAX: Final = 1_000.0
"""The longest that a write may take once the time for recovery is over."""
CROSSINGS_MAX: Final = 3
"""How often a burst's bytes may cross a throttled link: forwarded, replicated and delivered."""


def production_plan(seed: int, state: State, events: Events, *, quiesce_after: int = 0) -> Plan:
    """Return a plan with the default timeouts, a light workload and no random faults."""
    rng = random.Random(f"{seed}/scripted")
    plan = Plan(rng)
    plan.nodes = max(map(machine_of, state.members.union(*(event.nodes for event in events))))
    plan.settings = RaftSettings(
        quiesce_after=quiesce_after,
        relax_after=QUIESCE_AFTER,
        lazy_ms=LAZY_MS,
        log_tail_entries=rng.choice([5, 1_000]),
    )
    plan.net = NetFaults(delay_ms_mean=rng.choice([0.2, 2.0]))
    plan.kinds = ("disk_full",)
    plan.drift, plan.joins_ms, plan.sync_ms = DRIFT_TOLERATED, 0.0, rng.choice([0.0, 0.3, 3.0])
    plan.clients, plan.think_ms, plan.ttl_ms = rng.choice([0, 2, 2]), 500.0, 1_000
    plan.segment_bytes, plan.chunk_bytes = 4_096, rng.choice([1_000, 100_000])
    return plan


class Scripted(Simulation):
    """A simulation whose faults come from a sequence. Each service has a subclass."""

    faults: Faults
    _burst_bytes = 0

    def start_clients(self) -> None:
        """Start the workloads, and the administrator who scales the cluster to `faults.state`."""
        raise NotImplementedError

    def new_write(self, gid: int) -> msgspec.Struct:
        """Return a command that a working group accepts."""
        raise NotImplementedError

    def new_burst(self, gid: int) -> list[list[msgspec.Struct]]:
        """Return batches of commands that occupy a throttled link for over an election timeout."""
        raise NotImplementedError

    def inject(self, event: Event) -> None:
        self.faults.inject(event)
        for gid in self.workloads if event.kind is Kind.OVERLOAD else ():
            node = self.faults.nodes[event.node]
            if node.raft(gid) is not None:
                client = Probe(node, gid, partial(self.new_write, gid))
                self._burst_bytes += sum(map(client.submit, self.new_burst(gid)))

    def bootstrap(self, state: State) -> None:
        """Start the nodes and the clients."""
        # A process may crash before one of its tasks has taken its first step.
        warnings.filterwarnings("ignore", "coroutine .* was never awaited")
        self.chaos = self.faults = Faults(self, state)
        self.upgrades.scenario = NEW
        self.upgrades.start()
        self.faults.start()
        self.wait_for(self._has_bootstrapped, "the cluster does not bootstrap")
        self.start_clients()

    def play(self, state: State, events: Events) -> list[float]:
        """Run the sequence, and return the recovery time of each check that required progress."""
        if events and events[0].kind is Kind.OLD:
            state, events = state.apply(events[0]), events[1:]
        self.bootstrap(state)
        recoveries_ms: list[float] = []
        for event in events:
            self.inject(event)
            if event.gap_ms is None:
                recoveries_ms += self._settle(event)
            else:
                self._sleep(event.gap_ms)
        self.faults.end()
        for workload in self.workloads.values():
            workload.stop()
        self.wait_for(self.has_finished, "the cluster does not converge after all repairs")
        self._check_final_state()
        return recoveries_ms

    def has_finished(self) -> bool:
        return all(each.quiet() for each in self.workloads.values()) and self._has_converged()

    def wait_for(self, condition: Callable[[], bool], failure: str) -> None:
        deadline_ms = self.world.now + QUIET_MS_MAX
        while not condition():
            assert self.world.now < deadline_ms, f"{failure}\n{self._describe()}"
            self._sleep(100.0)

    def _sleep(self, duration_ms: float) -> None:
        self.world.run_until(self.world.now + duration_ms)

    def _has_bootstrapped(self) -> bool:
        """Return True once every voter has applied an entry, as it has when it reports ready."""
        return all(self.witnesses[gid].top for gid in self.workloads) and all(
            (raft := self.nodes[name].raft(gid)) and raft.applied_index
            for gid in self.workloads
            for name in self.faults.voter_sets(gid)[0]
        )

    def _settle(self, event: Event) -> list[float]:
        """Check the rule after `event`. Return the longest pause, unless no group had to work."""
        deadline_ms = self.world.now + RECOVERY_MS_MAX
        # The draw depends only on the event, so that shrinking the others does not change it.
        [dwell_ms] = self.world.rng(str(event)).choices(list(DWELLS_MS), list(DWELLS_MS.values()))
        pauses_ms = [self._await_writes(event, deadline_ms)]
        self._sleep(dwell_ms)
        for _ in range(STEADY_CHECKS if dwell_ms == RECOVERY_MS_MAX else min(1, dwell_ms)):
            self._sleep(200.0)
            deadline_ms = max(deadline_ms, self.world.now + STEADY_MS_MAX)
            pauses_ms.append(self._await_writes(event, deadline_ms))
        return [max(pauses_ms)] if any(pauses_ms) else []

    def _await_writes(self, event: Event, deadline_ms: float) -> float:
        """Wait until each connected majority has acknowledged a new write through one of its nodes.

        Return the time taken, which is 0 only if there is no such majority. While a throttled link
        is saturated, the deadline moves, but only by the time that the bursts' bytes need.
        """
        started_ms = self.world.now
        latest_ms = deadline_ms + CROSSINGS_MAX * self._burst_bytes / BYTES_PER_MS
        probes = {
            (gid, name): Probe(node, gid, partial(self.new_write, gid))
            for gid in self.workloads
            for name, node in self.faults.nodes.items()
        }
        while waiting := [
            (gid, majority)
            for gid in self.workloads
            for majority in self._majorities(gid)
            if not any(probes[gid, name].succeeded for name in majority)
        ]:
            assert self.world.now < deadline_ms, (
                f"unavailable after '{event}': no write succeeds for (group, majority) "
                f"{waiting}\n{self._describe()}"
            )
            for gid, majority in waiting:
                # One node usually suffices, and saves the others' writes.
                for name in majority[: 1 if self.world.now == started_ms else None]:
                    probes[gid, name].poll()
            self._sleep(POLL_MS)
            if self.faults.busy_until_ms > self.world.now:
                deadline_ms = min(latest_ms, deadline_ms + POLL_MS)
        return self.world.now - started_ms

    def _majorities(self, gid: int) -> list[tuple[str, ...]]:
        """Return the majorities that must work. A membership change needs the new voters' too."""
        state = self.faults.state
        committed, *changing = self.faults.voter_sets(gid)
        if all(group_must_work(state, voters) for voters in changing):
            return majorities(state, committed)
        return []

    def _describe(self) -> str:
        return "\n".join(
            f"  group {gid} on {name}: {raft.role} in term {raft.term}, leader {raft.leader}, "
            f"committed {raft.commit_index} of {raft.last_index}, "
            f"voters {','.join(raft.membership.voters)}, links {','.join(sorted(node.links.up))}"
            for gid in self.workloads
            for name, node in self.faults.nodes.items()
            if (raft := node.raft(gid)) and not node.paused
        )
