"""Jobs that never finish: a consumer sends the next step before it acknowledges its own."""

import random
from collections import Counter
from collections.abc import Callable
from itertools import count
from typing import Final

from msgspec.structs import replace

from dss.base.task_ids import ID_HEADER, KIND_HEADER, TaskKind
from dss.server.core.metadata.commands import DeleteQueue, PutQueue, QueueEntry
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.queues.commands import (
    AckWithResults,
    Cancel,
    Delivered,
    Drop,
    Message,
    MessageWithOptions,
    Nack,
    QueueSettings,
    Receive,
    Redrive,
    Reject,
    SendWithOptions,
    Start,
    TaskResult,
    TrimHistory,
)
from dss.server.core.queues.endings import SUCCEEDED, Ending
from dss.server.services.queues.replicas.reconcile import configure
from simulation.backups.cluster import PARTITIONS, Client

_PLAIN: Final = QueueSettings(visibility_ms=1_000, dedup_window_ms=3_600_000)
SETTINGS: Final = {
    "dead": _PLAIN,
    "plain": _PLAIN,
    "ordered": replace(_PLAIN, ordered=True),
    "history": replace(_PLAIN, history_ms=60_000),
    "fair": replace(_PLAIN, fair=True, partitions=1),
    "failing": replace(_PLAIN, max_deliveries=1, dead_letter_queue="dead"),
}
TARGETS: Final = tuple(SETTINGS)[1:]
TEMPORARY: Final = "temporary"
KIND: Final = TaskKind("worker", 3_600_000, "step")

Step = tuple[int, int]
"""A job and the number of one of its steps."""


def has_task_ids(job: int) -> bool:
    """Return True for a third of the jobs. Their results accumulate, and prolong each backup."""
    return job % 3 == 0


def task_id(job: int, step: int) -> str:
    return f"{job} {step}"


def result_of(job: int, step: int) -> bytes:
    return b"[%d, %d]" % (job, step)


class Jobs:
    """The clients of one cluster. They run on a simulated cluster, and on a restored one.

    Args:
        body_of: returns a delivery's body, given its partition.

    Attributes:
        steps: the highest step of each job whose send has been acknowledged.
        ended: the (partition, sequence number) of the messages whose end has been acknowledged.
        places: the queue and the partition of each task whose send has begun.
        succeeded: the steps whose result has been acknowledged.
    """

    def __init__(
        self, metadata: MetaMachine, rng: random.Random, body_of: Callable[[int, Delivered], bytes]
    ) -> None:
        self.steps: dict[int, int] = {}
        self.ended: set[tuple[int, int]] = set()
        self.places: dict[Step, tuple[str, int]] = {}
        self.succeeded: set[Step] = set()
        self.counts: Counter[str] = Counter()
        self.is_running = True
        self._metadata = metadata
        self._rng = rng
        self._body_of = body_of
        self._numbers = count()

    def create(self, name: str, settings: QueueSettings) -> Client:
        self._metadata.apply(0, 0, [PutQueue(name, settings)])
        for partition in range(PARTITIONS):
            yield partition, configure(self._metadata.queues[name], None)

    def start_job(self, queue: str | None = None) -> Client:
        job = next(self._numbers)
        yield from self._send(job, 0, queue)
        return job

    def _send(self, job: int, step: int, queue: str | None = None) -> Client:
        """Send a step, always to the same place, so that a repeated one is deduplicated."""
        rng = random.Random(job * 100_000 + step)
        entry = self._metadata.queues[queue or rng.choice(TARGETS)]
        key = job % 6
        partitions = _partitions(entry)
        is_ordered = entry.settings.ordered
        partition = partitions[key % len(partitions)] if is_ordered else rng.choice(partitions)
        headers = None
        if has_task_ids(job):
            self.places[job, step] = entry.name, partition
            headers = {ID_HEADER: task_id(job, step), KIND_HEADER: KIND.header}
        item = MessageWithOptions(
            Message(b"%d %d" % (job, step), headers=headers, key=str(key)),
            delay_ms=rng.choice([0, 0, 0, 100]),
            priority=0 if is_ordered else rng.choice([0, 0, 3]),
            dedup_id=f"{job} {step}",
        )
        status, sent = yield partition, SendWithOptions(entry.name, entry.incarnation, (item,))
        assert status == 200, sent
        self.steps[job] = max(step, self.steps.get(job, 0))
        return entry.name, partition, sent.sequences[0]

    def consume(self, queue: str, partition: int, *, may_fail: bool) -> Client:
        """Handle one batch."""
        status, batch = yield partition, Receive(queue, 4)
        done: dict[Step, tuple[int, int]] = {}
        for one in batch if status == 200 else ():
            receipt = (one.sequence, one.receipt_number)
            if may_fail and self._rng.random() < 0.1:
                self.counts["failures"] += 1
                yield partition, self._rng.choice([Nack, Reject])(queue, (receipt,))
                continue
            job, step = map(int, self._body_of(partition, one).split())
            if may_fail and has_task_ids(job) and step % 2 == 0:
                yield partition, Start(queue, (receipt,), 1_000, at_most_once=True)
            sent = yield from self._send(job, step + 1)
            if may_fail and self._rng.random() < 0.1:
                yield from self._acknowledge(queue, partition, {(job, step): receipt})
                yield from self._replace(job, step + 1, *sent)
            else:
                done[job, step] = receipt
        if done:
            yield from self._acknowledge(queue, partition, done)

    def _acknowledge(self, queue: str, partition: int, done: dict[Step, tuple[int, int]]) -> Client:
        receipts = tuple(done.values())
        results = tuple(
            TaskResult(result_of(*step), KIND.result_ttl_ms) if step in self.places else None
            for step in done
        )
        ack = AckWithResults(queue, receipts, ending=Ending(SUCCEEDED), results=results)
        status, settled = yield partition, ack
        if status == 200 and not settled.stale:
            self.ended.update((partition, sequence) for sequence, _ in receipts)
            self.succeeded.update(done.keys() & self.places.keys())

    def _replace(self, job: int, step: int, queue: str, partition: int, sequence: int) -> Client:
        """Send a step's successor without receiving that step, and then cancel it."""
        yield from self._send(job, step + 1)
        yield partition, Cancel(queue, sequence)
        self.counts["cancellations"] += 1

    def sources(self) -> list[tuple[str, int]]:
        """Return each queue and partition that a consumer reads."""
        entries = [entry for entry in self._metadata.queues.values() if entry.name != "dead"]
        return [(entry.name, partition) for entry in entries for partition in _partitions(entry)]

    def consumer(self) -> Client:
        while self.is_running:
            yield from self.consume(*self._rng.choice(self.sources()), may_fail=True)
            yield self._rng.uniform(1.0, 30.0)

    def redrive(self, partition: int) -> Client:
        for name in list(self._metadata.queues):
            status, result = yield partition, Redrive(name)
            self.counts["redrives"] += result.count if status == 200 else 0

    def janitor(self) -> Client:
        while self.is_running:
            partition = self._rng.randrange(PARTITIONS)
            yield from self.redrive(partition)
            yield partition, TrimHistory("history", size=self._rng.choice([100, 10_000]))
            yield self._rng.uniform(50.0, 300.0)

    def recreator(self) -> Client:
        """Start jobs in a queue, and delete it once they have all moved on."""
        while self.is_running:
            yield from self.create(TEMPORARY, SETTINGS["plain"])
            entry = self._metadata.queues[TEMPORARY]
            job = yield from self.start_job(TEMPORARY)
            while self.is_running and not self.steps[job]:
                yield 20.0
            if self.steps[job]:
                self._metadata.apply(0, 0, [DeleteQueue(TEMPORARY)])
                for partition in range(PARTITIONS):
                    yield partition, Drop(TEMPORARY, entry.incarnation)
                self.counts["deletions"] += 1
            yield self._rng.uniform(1.0, 300.0)


def _partitions(entry: QueueEntry) -> tuple[int, ...]:
    return entry.layout or tuple(range(PARTITIONS))
