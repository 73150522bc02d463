"""Takes backups of one seed's cluster, and lets the jobs continue from each of them."""

import random
from collections import Counter
from collections.abc import Mapping, Sequence, Set
from pathlib import Path
from typing import Any, Final

from dss.base.errors import Unavailable
from dss.base.ids import FIRST_PARTITION_GROUP, META_GROUP
from dss.base.task_ids import task_key
from dss.server.backup.archive import create_backup, read_part, verify
from dss.server.backup.locations import Folder
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.payloads import Payloads
from dss.server.core.queues.backups import MARK_LOST
from dss.server.core.queues.commands import (
    Delivered,
    Redrive,
    SendWithOptions,
    Start,
    decode_payload,
)
from dss.server.core.queues.endings import FAILED, SUCCEEDED
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.task_lookup import Found
from dss.server.services.queues.replicas.reconcile import is_unknown, reconcile_commands
from dss.server.storage.payloads import decode_file
from simulation.backups.cluster import PARTITIONS, Client, Cluster
from simulation.backups.jobs import SETTINGS, TEMPORARY, Jobs, Step, result_of, task_id
from simulation.backups.queue_restore import RestoredQueues
from simulation.backups.source import TTL_MS, Killed, SimSource
from simulation.queueing.task_checks import find

JOBS: Final = 16
CONSUMERS: Final = 3
BACKUPS: Final = 3
ATTEMPTS_MAX: Final = 5
ROUNDS_MAX: Final = 100
"""How often the restored cluster's queues are polled in vain before a job counts as lost."""


class Restored:
    """The partitions of a backup, without Raft."""

    def __init__(self, folder: Folder) -> None:
        manifest = verify(folder)
        self.metadata = MetaMachine()
        self.machines: list[QueueMachine] = []
        self._files: list[Payloads] = []
        self._now_ms: list[int] = []
        self.indexes: list[int] = []
        """The log index at which each partition was exported."""
        for part in manifest.parts:
            if part.group == META_GROUP:
                self.metadata.restore(read_part(folder, part))
            elif part.group >= FIRST_PARTITION_GROUP:
                machine = QueueMachine(len(self.machines))
                machine.restore(read_part(folder, part))
                assert not machine.marks, "the backup contains a mark"
                machine.reset_for_restore(part.log_ms, manifest.counter_max + 1)
                self.machines.append(machine)
                self._now_ms.append(part.log_ms)
                self.indexes.append(part.index)
                self._files.append({})
                for file in part.payloads:
                    self._files[-1] |= decode_file(part.group, read_part(folder, file))[2]
        state, queues = self.metadata.state(), self.metadata.queues
        for machine in self.machines:
            for name, (incarnation, _) in machine.queues().items():
                assert not is_unknown(state, queues, name, incarnation), f"{name} stops the node"
            for command in list(reconcile_commands(state, queues, machine, machine.drops)):
                assert self._apply(machine.partition, command)[0] == 200, command

    def _apply(self, partition: int, command: Any) -> Any:
        self._now_ms[partition] += 10
        return self.machines[partition].apply(0, self._now_ms[partition], [command])[0]

    def _body_of(self, partition: int, one: Delivered) -> bytes:
        if one.on_disk is None:
            return one.body
        return decode_payload(self._files[partition][one.sequence]).body

    def _run(self, client: Client) -> None:
        result = None
        try:
            while True:
                step = client.send(result)
                assert isinstance(step, tuple)
                result = self._apply(*step)
        except StopIteration:
            return

    @property
    def unix_ms(self) -> int:
        clocks = zip(self.machines, self._now_ms, strict=True)
        return max(machine.unix_clock.unix_ms(now_ms) for machine, now_ms in clocks)

    def find(self, step: Step, queue: str, partition: int) -> Found | None:
        machine = self.machines[partition]
        now_ms = machine.unix_clock.unix_ms(self._now_ms[partition])
        return find(machine, queue, task_key(task_id(*step)), now_ms, self._files[partition])

    def check(self, reached: Mapping[int, int], ended: Set[tuple[int, int]]) -> None:
        """Check that no `ended` message is back, and that each job gets beyond its step."""
        for machine in self.machines:
            for name in machine.queues():
                back = ended & {(machine.partition, row.sequence) for row in machine.messages(name)}
                assert not back, f"{back} had ended before the backup began"
        jobs = Jobs(self.metadata, random.Random(0), self._body_of)
        idle_rounds = progress = 0
        while idle_rounds < ROUNDS_MAX:
            lost = [job for job, step in reached.items() if jobs.steps.get(job, 0) <= step + 1]
            if not lost:
                break
            before, progress = progress, sum(jobs.steps.get(job, 0) for job in lost)
            idle_rounds = idle_rounds + 1 if progress == before else 0
            for partition in range(PARTITIONS):
                self._run(jobs.redrive(partition))
            for queue, partition in jobs.sources():
                self._run(jobs.consume(queue, partition, may_fail=False))
        assert not lost, f"the restored cluster has lost the jobs {lost}"
        for machine in self.machines:
            machine.check_invariants()


class _Log:
    """Learns of the messages from a partition's log. Implements `witness.EntryChecks`.

    Attributes:
        bodies: the body of each sequence number.
        started_once: the log index at which each (queue, sequence number) was started with
            `at_most_once`, unless a redrive may have returned that message since.
    """

    def __init__(self) -> None:
        self.bodies: dict[int, bytes] = {}
        self.started_once: dict[tuple[str, int], int] = {}

    def applied(self, index: int, log_ms: int, steps: Any) -> None:
        for command, (status, body), _ in steps:
            if status != 200:
                continue
            if isinstance(command, SendWithOptions):
                self.bodies[body.sequences[0]] = command.messages[0].message.body
            elif isinstance(command, Start) and not body.stale:
                self.started_once[command.queue, command.deliveries[0][0]] = index
            elif isinstance(command, Redrive) and body.count:
                for name, sequence in list(self.started_once):
                    if name == command.queue:
                        del self.started_once[name, sequence]

    def leader_changed(self, index: int, log_ms: int) -> None:
        """Do nothing."""

    def level_raised(self, index: int, log_ms: int, level: int) -> None:
        """Do nothing."""


class Run:
    """One seed. `run` raises AssertionError if a rule is broken."""

    def __init__(self, seed: int, directory: Path) -> None:
        self._cluster = cluster = Cluster(seed)
        self._location = Folder(directory)
        self._logs = logs = [_Log() for _ in range(PARTITIONS)]
        for witness, rules in zip(cluster.witnesses.values(), logs, strict=True):
            witness.rules = rules
        self._jobs = Jobs(
            cluster.metadata, cluster.rng, lambda at, one: logs[at].bodies[one.sequence]
        )
        self.counts = self._jobs.counts

    def run(self) -> Counter[str]:
        cluster, jobs = self._cluster, self._jobs
        with cluster.plan.queues.constants():
            cluster.start_nodes()
            cluster.spawn(self._start_clients())
            cluster.wait_for(lambda: len(jobs.steps) >= JOBS, "the jobs do not start")
            cluster.chaos.start()
            for number in range(BACKUPS):
                is_killed = cluster.rng.random() < 0.3
                self._back_up(f"b{number}", cluster.rng.randrange(2, 14) if is_killed else None)
            cluster.chaos.end()
            cluster.sleep(1_000.0)
            # An attempt can still meet a queue that is deleted and created again.
            attempts = (self._back_up(f"last{number}", None) for number in range(ATTEMPTS_MAX))
            assert any(attempts), "backups fail without any fault"
            self._back_up("abandoned", 5)
            jobs.is_running = False
            self._check_nothing_is_pinned()
        return self.counts

    def _start_clients(self) -> Client:
        jobs = self._jobs
        for name, settings in SETTINGS.items():
            yield from jobs.create(name, settings)
        for _ in range(JOBS):
            yield from jobs.start_job()
        for client in (jobs.janitor(), jobs.recreator()):
            self._cluster.spawn(client)
        for _ in range(CONSUMERS):
            self._cluster.spawn(jobs.consumer())

    def _back_up(self, name: str, requests: int | None) -> bool:
        """Take and check a backup. Return False if it has reported a failure, or was killed."""
        cluster, jobs = self._cluster, self._jobs
        accepted, ended, elections = list(jobs.steps), set(jobs.ended), cluster.elections
        succeeded = set(jobs.succeeded)
        try:
            made = create_backup(self._location, "sim", SimSource(cluster, name, requests))
        except Killed:
            self.counts["killed"] += 1
            return False
        except Unavailable as error:
            if "created again" not in error.message and MARK_LOST not in error.message:
                raise
            self.counts["failed"] += 1
            return False
        reached = {job: jobs.steps[job] for job in accepted}
        folder = self._location.child(made.name)
        restored = Restored(folder)
        by_queue = RestoredQueues(folder, restored.metadata.queues, restored.unix_ms)
        for cluster_copy in (restored, by_queue):
            found = {step: cluster_copy.find(step, *place) for step, place in jobs.places.items()}
            self._check_results(found, succeeded)
            self._check_at_most_once(found, restored.indexes)
        restored.check(reached, ended)
        self.counts["restored"] += 1
        self.counts["restored_after_failover"] += cluster.elections > elections
        self.counts["restored_with_files"] += any(part.payloads for part in made.parts)
        self.counts["acks_during_backups"] += len(jobs.ended) - len(ended)
        return True

    def _check_results(self, found: Mapping[Step, Found | None], succeeded: Set[Step]) -> None:
        """Check that the results of `succeeded` are there, and that no step lacks its successor."""
        for (job, number), task in found.items():
            if task is not None and task.outcome == SUCCEEDED:
                self.counts["results_restored"] += 1
                assert task.record is not None, f"the result of {task} is lost"
                assert task.record.result == result_of(job, number), task
                assert found[job, number + 1], f"step {number} of job {job} has no successor"
            elif (job, number) in succeeded and self._jobs.places[job, number][0] != TEMPORARY:
                raise AssertionError(f"the result of step {number} of job {job} is lost: {task}")

    def _check_at_most_once(
        self, found: Mapping[Step, Found | None], indexes: Sequence[int]
    ) -> None:
        """Check that no task waits that had started with that option before its export."""
        for log, index in zip(self._logs, indexes, strict=True):
            for (_, sequence), started_index in log.started_once.items():
                job, number = map(int, log.bodies[sequence].split())
                if started_index <= index and (task := found[job, number]) is not None:
                    assert task.outcome is not None, f"{task} would run twice"
                    self.counts["lost_at_most_once"] += task.outcome == FAILED

    def _check_nothing_is_pinned(self) -> None:
        cluster = self._cluster
        assert any(machine.marks for machine in cluster.replicas())
        cluster.sleep(TTL_MS + 1_500.0)
        cluster.wait_for(cluster._has_converged, "the replicas do not converge")
        for machine in cluster.replicas():
            assert not machine.marks, f"the marks {list(machine.marks)} have not expired"
            assert not machine.pinned_totals.memory
            machine.check_invariants()
