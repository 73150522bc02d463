"""The random parameters of one simulation run: cluster size, settings, workloads and fault kinds.

The run's seed determines them. chaos.py separately chooses when and where each fault strikes.
"""

import copy
import random
from collections.abc import Iterator
from itertools import count
from typing import Final

import msgspec

from dss.server.core.raft.settings import RaftSettings
from simulation.locks.scenarios import USES
from simulation.queueing.sizes import QueuePlan
from simulation.world import NetFaults, World

WORKLOADS: Final = ("locks", "queues", "flow", "history", "tasks", "tally")
"""`flow` is the queue workload of those seeds that have fair and limited queues, `history` of
those that have histories and cancellations, and `tasks` of those that have task ids and results.
"""

KINDS: Final = (
    "crash",
    "partition",
    "slow_link",
    "pause",
    "disk_error",
    "disk_full",
    "bit_rot",
    "wipe",
    "restart_all",
    "transfer",
    "stop",
    "fight",
    "slow_disk",
    "expel",
    "clock_jump",
    "client_crash",
    "client_pause",
)
"""The kinds of fault that Chaos injects as events. Message faults, latency and clock drift are
continuous and are configured separately.
"""

DRIFT_TOLERATED: Final = 0.001
"""The largest relative clock drift between two nodes at which lease durations are guaranteed."""


class Plan:
    """The randomly drawn parameters of one seed. A test may change them before the run starts."""

    def __init__(self, rng: random.Random) -> None:
        self.nodes = rng.choice([1, 2, 3, 3, 3, 4, 5, 5, 7])
        self.workloads = rng.choice([("queues",), ("locks",), ("locks",), ("tally", "locks")])
        election_min = rng.choice([150, 300, 600])
        self.settings = RaftSettings(
            heartbeat_ms=rng.choice([20, 50]),
            election_min_ms=election_min,
            # Nearly equal timeouts cause split votes and competing candidates.
            election_max_ms=int(election_min * rng.choice([1.05, 2, 3])),
            pre_vote=rng.random() < 0.7,
            log_tail_entries=rng.choice([5, 1_000]),
            # With one entry per message and one message in flight, followers catch up slowly.
            max_append_bytes=rng.choice([1, 65_536]),
            max_inflight=rng.choice([1, 64]),
        )
        self.net = NetFaults.drawn(rng)
        # One seed in ten has only network faults. The others have at least two more kinds.
        self.kinds = () if rng.random() < 0.1 else tuple(rng.sample(KINDS, rng.randint(2, 8)))
        self.drift = rng.choice([0.0, DRIFT_TOLERATED, 0.2])
        self.sync_ms = rng.choice([0.0, 0.3, 3.0, 20.0])
        self.segment_bytes = rng.choice([16_384, 65_536])
        self.snapshot_every_entries = rng.choice([20, 100, 100_000])
        self.fault_every_ms = rng.choice([100.0, 500.0, 1_500.0, 4_000.0])
        self.has_calm_periods = rng.random() < 0.6
        """Whether all faults are healed for a third of the time, so that workloads make progress.
        """
        self.down_ms_max = rng.choice([100.0, 1_000.0, 4_000.0])
        self.leader_target_chance = rng.choice([0.0, 0.5, 0.9])
        self.new_leader_crash_chance = rng.choice([0.0, 0.0, 0.3])
        """The probability that a newly elected leader crashes within a few round trips."""
        self.proposal_every_ms = rng.choice([5.0, 10.0, 50.0])
        self.reads = rng.random() < 0.8
        self.clients = rng.randint(2, 5)
        self.lock_names = rng.choice([1, 2, 5])
        self.lock_uses = tuple(rng.sample(USES, rng.choice([0, 2, 4, len(USES)])))
        self.ttl_ms = rng.choice([300, 1_000, 3_000])
        self.think_ms = rng.choice([20.0, 80.0, 300.0])
        self.joins_ms = rng.choice([0.0, 0.0, 0.0, rng.uniform(1.0, 20_000.0)])
        """The time at which an additional node joins the cluster, or 0 if none does."""
        self.chunk_bytes = rng.choice([100, 1_000, 100_000])
        """The snapshot chunk size. Small chunks prolong transfers, so that faults hit them."""
        self.inline_rows = rng.choice([3, 3, 1_000])
        """The largest state machine, in rows, whose snapshot is encoded synchronously.

        A larger state machine is encoded in the background, and applies no log entries meanwhile.
        """
        if self.chunk_bytes == 100 and self.snapshot_every_entries == 20:
            # Make all nodes snapshot at the same indexes, so that a new leader can finish a
            # transfer that the previous one started.
            self.settings = msgspec.structs.replace(self.settings, apply_align_entries=8)
        dice = rng.random()
        if dice < 0.12:
            self._use_competing_leaders(rng)
        elif dice < 0.18:
            self._use_stale_leaders()
        else:
            self.settings = msgspec.structs.replace(
                self.settings, quiesce_after=rng.choice([0, 0, 2, 20])
            )
        # Draw new parameters last, so that they do not change the rest of each seed's plan.
        self.settings = msgspec.structs.replace(self.settings, lazy_ms=rng.choice([0, 10, 10, 50]))
        self.log_budget_bytes = rng.choice([None, None, 4_000, 40_000])
        """The memory limit for all of a node's Raft logs together, or None for no such limit.

        A small limit drops entries that slow followers need, which forces snapshot transfers.
        """
        # Draw from a copy, because the caller may continue to use `rng`.
        self.queues = QueuePlan(random.Random(copy.copy(rng).random()))
        if self.has_queues and self.queues.short_log:
            self.nodes = max(3, self.nodes)
            self.snapshot_every_entries = min(100, self.snapshot_every_entries)
            self.settings = msgspec.structs.replace(self.settings, log_tail_entries=5)

    @classmethod
    def of(cls, seed: int) -> Plan:
        return cls(World(seed).rng("plan"))

    def _use_competing_leaders(self, rng: random.Random) -> None:
        """Make leaders change faster than entries reach a majority (Raft paper, fig. 8)."""
        self.nodes = 5
        self.workloads = ("tally",)
        self.settings = msgspec.structs.replace(
            self.settings,
            pre_vote=False,
            max_append_bytes=1,
            max_inflight=1,
            log_tail_entries=1_000,
        )
        self.net.delay_ms_mean = rng.choice([2.0, 10.0])
        self.joins_ms = 0.0
        self.kinds = ("fight", "crash")
        self.has_calm_periods = False
        self.sync_ms = 3.0
        self.fault_every_ms = 150.0
        self.down_ms_max = 1_000.0
        self.leader_target_chance = 0.9
        self.new_leader_crash_chance = 0.9
        self.snapshot_every_entries = 100_000

    def _use_stale_leaders(self) -> None:
        """Choose faults that leave a deposed leader believing that it still leads.

        Messages to the leader are delayed. Later, all messages from the leader are dropped.
        """
        self.nodes = 3
        self.workloads = ("tally",)
        self.settings = msgspec.structs.replace(
            self.settings, election_min_ms=150, election_max_ms=450
        )
        self.joins_ms = 0.0
        self.kinds = ("slow_link",)
        self.has_calm_periods = False
        self.reads = True
        self.sync_ms = 0.3
        self.net.delay_ms_mean = 0.2
        self.proposal_every_ms = 5.0
        self.fault_every_ms = 1_500.0
        self.leader_target_chance = 0.9

    @property
    def has_queues(self) -> bool:
        return "queues" in self.workloads

    def runs(self, workload: str) -> bool:
        if workload == "flow":
            return self.has_queues and self.queues.flow_control
        if workload == "history":
            return self.has_queues and self.queues.history
        if workload == "tasks":
            return self.has_queues and self.queues.tasks
        return workload in self.workloads

    @property
    def lease_durations_hold(self) -> bool:
        """True if clocks never jump and drift little enough that no lock session expires early."""
        return self.drift <= DRIFT_TOLERATED and "clock_jump" not in self.kinds


def seeds_with(workload: str | None, first: int) -> Iterator[int]:
    """Yield the seeds that run `workload`, starting at `first`. None matches every seed."""
    assert workload is None or workload in WORKLOADS, workload
    return (seed for seed in count(first) if not workload or Plan.of(seed).runs(workload))
