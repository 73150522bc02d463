"""One seed: sends workflows, injects faults, takes backups, may restore one, and checks the end."""

import asyncio
import json
import random
from collections import Counter
from collections.abc import Coroutine, Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple
from unittest import mock

from dss.base.journals import Signal
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.payloads import Payloads
from dss.server.core.queues.commands import (
    CancelTasks,
    MarkBackup,
    MarkStep,
    Promote,
    Redrive,
    SendWithOptions,
    Withdraw,
    decode_payload,
)
from dss.server.core.queues.cut import ExportedPartition
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.records import Record
from dss.server.core.queues.workflows import runs, store, table
from dss.server.core.queues.workflows.commands import SignalRun
from dss.server.services.queues.workflows import courier, journals
from dss.server.services.queues.workflows.entries import new_entry
from simulation.moving.loop import SimLoop
from simulation.workflows.cluster import PARTITIONS, Cluster, Log
from simulation.workflows.programs import CHILD_QUEUES, ROOT_QUEUE, Program, generate, value_of
from simulation.workflows.workers import Facts, Worker, message_of
from simulation.world import World

FAULTS_S: Final = 3.0
RECOVERY_S: Final = 120.0


class Backup(NamedTuple):
    states: list[tuple[bytes, Payloads]]
    queues: dict[str, QueueEntry]
    facts: Facts
    changes: int
    """How many runs and links have changed between the first mark and the last."""


class Row(NamedTuple):
    partition: int
    queue: str
    record: Record
    program: Program


class Run:
    def __init__(self, seed: int) -> None:
        self._world = World(seed)
        self._rng = rng = self._world.rng("workflows")
        self._loop = SimLoop(lambda: self._world.now, self._world.after)
        self._counts: Counter[str] = Counter()
        self._roots = [generate(rng, f"r{at}", may_hang=at == 0) for at in range(rng.randint(2, 5))]
        self._programs = {each.path: each for root in self._roots for each in root.tree()}
        self._facts = Facts()
        self._withdrawn: set[str] = set()
        self._tasks: list[asyncio.Task[None]] = []
        self._backup: Backup | None = None
        self._cluster: Cluster

    def run(self) -> Counter[str]:
        """Return how often each command, refusal and event has occurred."""
        rng = self._rng
        random.seed(self._world.seed)  # The couriers' backoffs have jitter.
        with (
            mock.patch.object(store, "CLOSED_LINKS_MAX", rng.choice([1, 4, 2_048])),
            mock.patch.object(table, "PACKED_BYTES_MAX", rng.choice([0, 2_048])),
            mock.patch.object(journals, "READ_ENTRIES", rng.choice([2, 2_000])),
            mock.patch.object(courier, "KEPT_LINK_S", 1.0),
        ):
            main = self._loop.create_task(self._main())
            try:
                while not main.done():
                    self._world.run_until(self._world.now + 100.0)
            finally:
                self._loop.failure = None
                self._loop.run(self._stop)
                main.cancel()
                with suppress(Exception):
                    self._world.run_until(self._world.now + 1.0)
        main.result()
        return self._counts

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        def raise_error(task: asyncio.Task[None]) -> None:
            if not task.cancelled():
                task.result()

        self._tasks.append(self._loop.create_task(work))
        self._tasks[-1].add_done_callback(raise_error)
        return self._tasks[-1]

    def _start_clients(self) -> None:
        for _ in range(self._rng.choice([1, 3, 6])):
            self._spawn(Worker(self._cluster, self._programs, self._facts).run())
        self._spawn(self._send_signals())

    def _stop(self) -> None:
        self._cluster.stop()
        while self._tasks:
            self._tasks.pop().cancel()

    async def _main(self) -> None:
        rng = self._rng
        cluster = self._cluster = Cluster(self._world, self._loop, rng, self._counts)
        cluster.bootstrap()
        messages = tuple(message_of(root, f"{at + 1:032x}") for at, root in enumerate(self._roots))
        incarnation = cluster.queues[ROOT_QUEUE].incarnation
        cluster.logs[0].apply([SendWithOptions(ROOT_QUEUE, incarnation, messages)])
        self._start_clients()
        faults = [self._spawn(self._inject_faults()), self._spawn(self._take_backups())]
        await asyncio.sleep(FAULTS_S * rng.choice([0.3, 1.0, 2.0]))
        cluster.has_faults = False
        await asyncio.wait(faults)
        if self._backup is not None and rng.random() < 0.6:
            self._restore(self._backup)
        await self._recover()
        for root in self._roots:
            assert root.path in self._facts.results or root.path in self._withdrawn, root.path

    def _rows(self, *, dead: bool = False) -> Iterator[Row]:
        for partition, log in enumerate(self._cluster.logs):
            for name in (*CHILD_QUEUES, "letters"):
                is_letter = dead and name != "letters"
                if (queue := log.leader.queue(name)) is None or (name == "letters" and not dead):
                    continue
                for record in list((queue.dead if is_letter else queue.messages).records()):
                    [payload] = log.leader.payloads.get((record.sequence,))
                    body = decode_payload(payload or log.files[record.sequence]).body
                    yield Row(partition, name, record, self._programs[json.loads(body)])

    async def _send_signals(self) -> None:
        """Send each signal until its run has confirmed it, often before the run waits."""
        while True:
            await asyncio.sleep(self._rng.random() * 0.3)
            for partition, queue, record, program in list(self._rows()):
                for action in program.actions or ():
                    fact = (partition, record.sequence), action.name
                    if action.type != "signal" or not action.is_sent or fact in self._facts.signals:
                        continue
                    entry = new_entry(Signal(action.name, json.dumps(value_of(program, action))))
                    command = SignalRun(
                        queue, record.sequence, runs.digest_of(8, action.name), entry
                    )
                    if (await self._cluster.submit(partition, command))[0] == 200:
                        self._facts.signals.add(fact)

    # --- faults --------------------------------------------------------------------------

    async def _inject_faults(self) -> None:
        rng, cluster = self._rng, self._cluster
        kinds = rng.sample(["elect", "spill", "cancel", "withdraw", "promote", "redrive"], 4)
        while cluster.has_faults:
            await asyncio.sleep(rng.expovariate(12.0))
            kind, log = rng.choice(["elect", *kinds]), rng.choice(cluster.logs)
            rows = list(self._rows(dead=kind == "redrive"))
            if kind == "elect":
                log.elect()
            elif kind == "spill":
                log.spill()
            elif rows and (kind in ("promote", "redrive") or rng.random() < 0.3):
                self._interfere(kind, rng.choice(rows))

    def _interfere(self, kind: str, row: Row) -> None:
        commands = {
            "cancel": CancelTasks, "withdraw": Withdraw, "promote": Promote, "redrive": Redrive,
        }  # fmt: skip
        machine = self._cluster.logs[row.partition].leader
        run = machine.workflows.runs.get(row.record.sequence)
        # A run ends without a worker only if it is withdrawn, or has not started.
        if kind == "withdraw" or (kind == "cancel" and not (run and run.writes)):
            self._withdrawn.add(row.program.path)
        command = commands[kind](row.queue, (row.record.sequence,))
        self._cluster.logs[row.partition].apply([command])

    async def _take_backups(self) -> None:
        rng, cluster = self._rng, self._cluster
        while cluster.has_faults:
            await asyncio.sleep(rng.random() * 0.3)
            if rng.random() < 0.25:
                cluster.delete_queue("doomed")
                await asyncio.sleep(rng.random() * 0.2)
                cluster.create_queue("doomed")
                continue
            backup = await self._back_up(f"backup-{cluster.log_ms}")
            if self._backup is None or backup.changes > self._backup.changes:
                self._backup = backup

    async def _back_up(self, name: str) -> Backup:
        rng, cluster, facts = self._rng, self._cluster, self._facts.copy()

        async def mark(partition: int, step: MarkStep) -> int:
            await asyncio.sleep(rng.random() * rng.choice([0.002, 0.1, 0.2]))
            [(_, marked)] = cluster.logs[partition].apply([MarkBackup(name, step, 60_000)])
            return int(marked.began_ms)

        began_ms = {
            each: await mark(each, "begin") for each in rng.sample(range(PARTITIONS), PARTITIONS)
        }
        images = [log.leader.workflows.images[name] for log in cluster.logs]
        changes = sum(len(each.runs) + len(each.links) for each in images)
        facts.results |= self._facts.results  # A run may have ended just before its mark.
        facts.signals |= self._facts.signals  # Their senders are not pinned.
        for partition in rng.sample(range(PARTITIONS), PARTITIONS):
            await mark(partition, "seal")
        incarnations = {name: entry.incarnation for name, entry in cluster.queues.items()}
        states = []
        for partition, log in enumerate(cluster.logs):
            await mark(partition, "renew")
            copy = ExportedPartition(partition)
            copy.restore(log.leader.snapshot())
            copy.cut(name, began_ms[partition], cluster.log_ms, incarnations, 2**62)
            copy.check_invariants()
            states.append((copy.snapshot(), dict(log.files)))
            await mark(partition, "end")
        return Backup(states, dict(cluster.queues), facts, changes)

    def _restore(self, backup: Backup) -> None:
        self._stop()
        self._facts = backup.facts
        cluster = self._cluster = Cluster(self._world, self._loop, self._rng, self._counts)
        cluster.queues, cluster.has_faults = backup.queues, False
        for partition, (state, files) in enumerate(backup.states):
            machine = QueueMachine(partition)
            machine.restore(state)
            machine.reset_for_restore(cluster.log_ms, 2 * machine.counter_max)
            self._counts["restored_runs"] += len(machine.workflows.runs.items)
            cluster.logs.append(Log(cluster, machine, files))
        cluster.start()
        self._start_clients()

    # --- recovery ------------------------------------------------------------------------

    async def _recover(self) -> None:
        """Redrive what has failed, cancel what hangs, and wait until nothing is left."""
        rng, logs = self._rng, self._cluster.logs
        only_roots_first = rng.random() < 0.5
        until_s = self._loop.time() + RECOVERY_S
        while any(log.leader.messages_held or log.leader.workflows.usages.queues for log in logs):
            assert self._loop.time() < until_s, f"no progress: {self._describe()}"
            await asyncio.sleep(0.25)
            letters, waiting = list(self._rows(dead=True)), list(self._rows())
            roots = [row for row in letters + waiting if row.program in self._roots]
            for row in letters:
                if row in roots or not (only_roots_first and roots):
                    self._interfere("redrive", row)
            # A child that was redriven by itself may have no parent that could cancel it.
            for row in waiting:
                if row.program.never_ends and (row in roots or not self._is_linked(row)):
                    self._interfere("cancel", row)
        for log in logs:
            log.check()

    def _is_linked(self, row: Row) -> bool:
        key = row.record.task_key or b""
        link = self._cluster.logs[row.partition].leader.workflows.link_of(row.queue, key)
        return link is not None and link.states[key[-1]] == runs.UNFINISHED

    def _describe(self) -> str:
        rows = [(row.program.path, row.partition, row.record.sequence) for row in self._rows()]
        journals = [list(log.leader.workflows.journals()) for log in self._cluster.logs]
        return f"{rows} {journals}"
