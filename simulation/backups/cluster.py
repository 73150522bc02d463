"""Queue partitions on the simulated Raft nodes, with metadata that is not replicated."""

from collections.abc import Callable, Generator, Sequence
from typing import Any, Final

import msgspec

from dss.base.ids import FIRST_PARTITION_GROUP
from dss.base.levels import FEATURE_LEVEL
from dss.server.core.machine import Machine, Result
from dss.server.core.metadata.commands import Partition, RegisterNode, Replica, SetTable
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.queues.commands import Delivered
from dss.server.core.queues.machine import QueueMachine
from simulation.plan import Plan
from simulation.queueing.replica import ObservedPayloads
from simulation.raftsim import Simulation
from simulation.upgrades import NEW
from simulation.world import NetFaults, World

PARTITIONS: Final = 3
TIMEOUT_MS: Final = 500.0
RETRY_MS: Final = 30.0
FAULTS: Final = ("crash", "partition", "pause", "transfer", "stop", "restart_all", "slow_disk")

Client = Generator[tuple[int, msgspec.Struct] | float, Any, Any]
"""Yields a delay in ms, or a partition and a command. It then receives the command's result."""


def _plan(seed: int) -> Plan:
    rng = World(seed).rng("backups")
    plan = Plan.of(seed)
    plan.nodes, plan.joins_ms = 3, 0.0
    plan.workloads = ("tally",) * PARTITIONS  # Those have no clients unless they are started.
    plan.settings = msgspec.structs.replace(
        plan.settings, election_min_ms=150, election_max_ms=300, heartbeat_ms=50, pre_vote=True,
        max_append_bytes=65_536, max_inflight=64, log_tail_entries=5, apply_align_entries=1,
    )  # fmt: skip
    plan.net, plan.sync_ms = NetFaults(loss=rng.choice([0.0, 0.02])), 0.3
    plan.kinds = ("crash", *rng.sample(FAULTS, 3))
    plan.fault_every_ms, plan.down_ms_max = rng.choice([400.0, 1_000.0]), 600.0
    plan.leader_target_chance, plan.new_leader_crash_chance = 0.9, 0.0
    plan.has_calm_periods = False
    # A backup must read the pages faster than the jobs fill them.
    plan.queues.tasks, plan.queues.page_records, plan.queues.record_page_bytes = True, 8, 32_768
    plan.snapshot_every_entries, plan.chunk_bytes = rng.choice([20, 100]), 100_000
    return plan


class _Observed(ObservedPayloads):
    def _comparable(self, result: Result) -> Result:
        """Omit the payloads, because the replicas differ in which ones they have spilled."""
        status, body = result
        if isinstance(body, list) and body and isinstance(body[0], Delivered):
            return status, [(one.sequence, one.deliveries) for one in body]
        return result


class _Request:
    """One attempt of a command. Implements `engine.ports.Sink`."""

    def __init__(self, done: Callable[[Result | None], None]) -> None:
        self._done: Callable[[Result | None], None] | None = done

    def finish(self, result: Result | None) -> None:
        done, self._done = self._done, None
        if done is not None:
            done(result)

    def respond(self, request_id: int, status: int, body: Any) -> None:
        self.finish((status, body) if status < 500 else None)

    def flush(self) -> None:
        """Do nothing, because responses are not buffered."""


class Cluster(Simulation):
    first_gid = FIRST_PARTITION_GROUP

    def __init__(self, seed: int) -> None:
        super().__init__(seed, plan=_plan(seed))
        self.upgrades.scenario = NEW
        self.rng = self.world.rng("jobs")
        self.metadata = MetaMachine()
        self.metadata.set_level(0, 0, FEATURE_LEVEL)
        table = (Partition((Replica("n1", "disk"),)),) * PARTITIONS
        self.metadata.apply(0, 0, [RegisterNode("n1", "queue", "disk"), SetTable(0, table)])

    def new_machine(self, gid: int, node: str) -> Machine:
        return _Observed(node, QueueMachine(gid - self.first_gid), self.witnesses[gid])

    def start_nodes(self) -> None:
        self.upgrades.start()
        for node in self.nodes.values():
            node.guard(node.start)
        self.wait_for(self._is_at_newest_level, "the cluster does not start")

    def _is_at_newest_level(self) -> bool:
        return all(machine.level == FEATURE_LEVEL for machine in self.replicas())

    def replicas(self) -> Sequence[Any]:
        alive = [node for node in self.nodes.values() if node.alive]
        return [node.machine(gid) for node in alive for gid in self.workloads]

    def sleep(self, duration_ms: float) -> None:
        for node in self.nodes.values():
            if node.engine is not None:  # It may have restarted with the production sizes.
                self.plan.queues.configure(node.engine.payloads)
        self.world.run_until(self.world.now + duration_ms)

    def wait_for(self, condition: Callable[[], object], failure: str) -> None:
        deadline_ms = self.world.now + 30_000.0
        while not condition():
            assert self.world.now < deadline_ms, failure
            self.sleep(10.0)

    def spawn(self, client: Client, result: Result | None = None) -> None:
        """Run a client. Each of its commands is retried until it has a definite result."""
        try:
            step = client.send(result)
        except StopIteration:
            return
        if isinstance(step, tuple):
            self.submit(*step, lambda result: self.spawn(client, result))
        else:
            self.world.after(step, lambda: self.spawn(client))

    def submit(
        self, partition: int, command: msgspec.Struct, done: Callable[[Result], None]
    ) -> None:
        def finished(result: Result | None) -> None:
            if result is None:
                self.world.after(RETRY_MS, lambda: self.submit(partition, command, done))
            else:
                self.world.after(0.2, lambda: done(result))

        request, gid = _Request(finished), self.first_gid + partition
        if leaders := self.leaders(gid):
            node = self.rng.choice(leaders)
            node.run_now(lambda: node.propose(gid, 1, command, request))
        self.world.after(TIMEOUT_MS if leaders else 0.0, lambda: request.finish(None))
