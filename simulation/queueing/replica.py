"""Compares the replicas of a queue partition by their logical contents.

Replicas may differ in which payloads they have spilled, in how their rows are divided into blocks,
and in which expired deduplication ids and full buckets they still store. Their snapshots and
receive results therefore cannot be compared byte by byte.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

import msgspec

from dss.server.core.machine import Result, SnapshotData, Wake
from dss.server.core.payloads import LivePayloads, PayloadBuffer
from dss.server.core.queues import task_snapshots
from dss.server.core.queues.commands import Delivered, Receive
from dss.server.core.queues.fairness import FairKeys
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.receives import with_payload
from dss.server.core.queues.records import Record
from simulation.queueing.life_cycles import check_life_cycles
from simulation.queueing.promptness import Promptness
from simulation.queueing.task_checks import TaskChecks
from simulation.witness import ObservedInPieces, Witness

BACKUP_EVERY: Final = 150
"""A backup is restored and checked once per this many log entries."""


def _rows(records: Iterable[Record]) -> list[Record]:
    """Return `records`, without the difference between removed and absent dead-letter headers.

    A snapshot below feature level 4 does not preserve that difference.
    """
    rows = list(records)
    for row in rows:
        row.failure_id = row.kind_number = 0
        if row.failure.headers == ():
            row.failure = msgspec.structs.replace(row.failure, headers=None)
    return rows


def _keys(fair: FairKeys) -> object:
    turns = fair.turns and list(fair.turns.save())
    return list(fair.order()), list(fair.overrides.save()), turns, len(fair.unindexed)


def _sorted_queues(machine: QueueMachine) -> list[Queue]:
    return [queue for _, queue in sorted(machine._queues.items())]


def logical_state(machine: QueueMachine, log_ms: int) -> bytes:
    """Encode everything that the replicas of a partition must agree on at time `log_ms`."""
    queues = [
        (
            (name, queue.incarnation, queue.version, queue.settings, queue.counters),
            _rows(queue.messages.in_order()),
            _rows(queue.dead.in_order()),
            _rows(queue.history.records()),
            list(queue.dedup_ids.entries(log_ms - queue.settings.dedup_window_ms)),
            sorted(queue.unique_ids.save()),
            queue.restores,
            (queue.paused_until_ms, list(queue.refunds.save())),
            queue.messages.fair and _keys(queue.messages.fair),
        )
        for name, queue in sorted(machine._queues.items())
    ]
    head = (machine.level, machine._sequence, machine._token, machine._wall_offset_ms)
    drops = machine.drops, machine._dropped
    clocks = machine._has_wall_clock, machine.unix_clock.offsets
    cancelling = sorted(record.sequence for _, record in machine.cancelling())
    marks = [
        (
            (backup, mark.began_ms, mark.until_ms, mark.through),
            [(index.definition, _rows(index.records())) for index in mark.pinned],
        )
        for backup, mark in machine.marks.items()
    ]
    tasks = b"".join(task_snapshots.pieces(machine.records, _sorted_queues(machine)))
    return msgspec.msgpack.encode((head, clocks, drops, cancelling, marks, queues, tasks))


class ObservedPayloads(ObservedInPieces):
    """The `Observed` wrapper of a queue partition. Implements `PayloadMachine`."""

    inner: QueueMachine

    def due_bound_ms(self) -> int | None:
        return self.inner.due_bound_ms()

    def _state(self, log_ms: int) -> bytes:
        self.inner.check_invariants()
        self.inner.shrink()  # A real node does this on a timer.
        return logical_state(self.inner, log_ms)

    @property
    def payloads(self) -> PayloadBuffer:
        return self.inner.payloads

    @property
    def can_spill(self) -> bool:
        return self.inner.can_spill

    @property
    def payload_bytes(self) -> int:
        return self.inner.payload_bytes

    def live_payloads(self, snapshot: SnapshotData | None = None) -> LivePayloads:
        return self.inner.live_payloads(snapshot)


class ObservedPartition(ObservedPayloads):
    """Also checks the partition against its reference model.

    Args:
        restored: called after a snapshot has replaced the state, with True if it is the leader's.
    """

    def __init__(
        self,
        node: str,
        inner: QueueMachine,
        witness: Witness,
        promptness: Promptness,
        task_checks: TaskChecks,
        restored: Callable[[bool], None],
    ) -> None:
        super().__init__(node, inner, witness)
        self._promptness = promptness
        self._task_checks = task_checks
        self._model = promptness.model
        self._restored = restored

    def apply(self, index: int, log_ms: int, commands: Sequence[Any]) -> list[Result]:
        is_first = index > self._witness.top
        self.inner.attaches_payloads = is_first or index % 2 == 0
        self._model.taken_by_commands = []
        results = super().apply(index, log_ms, commands)
        self._promptness.check(index, self.inner)
        if is_first:
            self._task_checks.check_first(index, self.inner)
            check_life_cycles(index, self.inner, self._model)
        else:
            self._task_checks.check_other(index, self.inner)
        if is_first and index % BACKUP_EVERY == 0:
            self._check_backup(log_ms)
        return results

    def _after_command(self) -> list[Wake]:
        self._model.taken_by_commands.append(self.inner._sequence)
        return super()._after_command()

    def _check_backup(self, log_ms: int) -> None:
        """Restore a backup into a separate partition, and check what its limited queues deliver."""
        queues = self._model.queues.values()
        receives = [Receive(queue.name, 10) for queue in queues if queue.settings.has_flow_control]
        if not receives:
            return
        floor, machine = self.inner.counter_max + 1, QueueMachine(self.inner.partition)
        machine.restore(self.inner.snapshot())
        machine.reset_for_restore(log_ms, floor)
        machine.restore(machine.snapshot())
        model = self._model.restored(floor)
        for at_ms in (log_ms, log_ms + 300):
            results = map(self._comparable, machine.apply(0, at_ms, receives))
            model.applied(0, at_ms, [(*step, ()) for step in zip(receives, results, strict=True)])
        self._model.counts["backups_restored"] += 1

    def _comparable(self, result: Result) -> Result:
        status, body = result
        if not (isinstance(body, list) and body and isinstance(body[0], Delivered)):
            return result
        return status, [
            one if one.on_disk is None else with_payload(one, self._model.sent[one.sequence])
            for one in body
        ]

    def restore(self, data: SnapshotData) -> None:
        self.inner.restore(data)
        self._restored(False)

    def prepare(self, data: SnapshotData) -> Callable[[], None]:
        replace = self.inner.prepare(data)

        def install() -> None:
            replace()
            self._restored(True)

        return install
