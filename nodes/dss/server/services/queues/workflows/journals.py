"""Reads a run's journal for its worker, and appends its steps and signals."""

import os
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from itertools import islice
from typing import Any, Final

import msgspec
from msgspec.structs import asdict

from dss.base.errors import DssError, Invalid, NotFound, RemoteError, TooLarge, Unavailable
from dss.base.journals import RECORD_BYTES_MAX, JournalPage, Signal, Step
from dss.base.limits import MIB
from dss.base.task_states import TaskState
from dss.server.core.machine import Result
from dss.server.core.queues.commands import Delivery
from dss.server.core.queues.receipts import parse_receipt
from dss.server.core.queues.workflows import runs
from dss.server.core.queues.workflows.commands import (
    GatherChange,
    NewPart,
    RecordSteps,
    Signalled,
    SignalRun,
    Suspension,
)
from dss.server.core.queues.workflows.parents import NOT_A_RUN, LeasedRun
from dss.server.core.queues.workflows.runs import Entry
from dss.server.services.queues.payloads import PayloadLoader
from dss.server.services.queues.registry import Registry
from dss.server.services.queues.replicas.leader_reads import read_on_leader
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.tasks.situations import Situations
from dss.server.services.queues.workflows.entries import decoded, new_entry, read_entries
from dss.server.services.queues.workflows.parts import Child, parts_of
from dss.server.services.queues.workflows.timelines import Timelines
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

READ_BYTES: Final = MIB
READ_ENTRIES: Final = 2_000
"""A page ends once it has reached either size."""
COMMAND_BYTES_MAX: Final = RECORD_BYTES_MAX + MIB
"""This allows for the encoding, and leaves a command below ENTRY_BYTES_MAX."""


class _Read(msgspec.Struct, frozen=True, array_like=True):
    page: JournalPage | None
    status: int = 200
    problem: dict[str, Any] = {}


_ReadRequest = tuple[str, int, Delivery, int, list[str] | None]
READ: Final = Method[_ReadRequest, _Read | None]("queue.read_journal")
"""Takes the arguments of `_read_as_leader`. A node that is no leader responds with None."""


class Journals:
    def __init__(
        self,
        transport: Transport,
        partitions: Partitions,
        registry: Registry,
        payloads: PayloadLoader,
        situations: Situations,
        timelines: Timelines,
    ) -> None:
        self._transport = transport
        self._partitions = partitions
        self._registry = registry
        self._payloads = payloads
        self._situations = situations
        self._timelines = timelines

    def start(self) -> None:
        READ.serve(self._transport, lambda _, request: self._read_as_leader(*request))

    def _delivery_of(self, receipt: str) -> tuple[int, Delivery]:
        self._partitions.require_task_records()
        partition, sequence, number = parse_receipt(receipt)
        if partition >= self._partitions.count:
            raise Invalid("the receipt is not from this cluster", field="receipt")
        return partition, (sequence, number)

    # --- reading -------------------------------------------------------------------------

    async def read(
        self, queue: str, receipt: str, after: int, gathers: list[str] | None = None
    ) -> JournalPage:
        """Return the entries from position `after` on, and `gathers` or else all of them."""
        partition, delivery = self._delivery_of(receipt)
        request = queue, partition, delivery, after, gathers
        read = await read_on_leader(
            self._partitions,
            partition,
            partial(self._read_as_leader, *request),
            lambda node: READ.call(self._transport, node, request),
        )
        if read is None:
            text = f"the journal cannot be read: partition {partition} has no reachable leader"
            raise Unavailable(text, retry_after_ms=500)
        if read.page is None:
            raise RemoteError(read.status, read.problem)
        return read.page

    async def _read_as_leader(
        self, queue: str, partition: int, delivery: Delivery, after: int, gathers: list[str] | None
    ) -> _Read | None:
        partitions = self._partitions
        if partition not in partitions.led or not await partitions.confirm_leadership(partition):
            return None
        if (machine := partitions.machines.get(partition)) is None:
            return None
        found = machine.leased_run(queue, delivery)
        if not isinstance(found, LeasedRun):
            return _Read(None, *found)
        holder, record = found
        run = machine.run_of(holder, record)
        entries, position = _page_of(run, after)
        has_more = position < run.entry_count
        names = filter(run.gathers.__contains__, run.gathers if gathers is None else gathers)
        state = machine.state_of(run, record, [] if has_more else list(names))
        earlier_signals = run.types().count(runs.SIGNAL, 0, after)
        payloads = await read_entries(self._payloads, machine, [one.sequence for one in entries])
        items = list(decoded(entries, payloads, earlier_signals))
        return _Read(JournalPage(**asdict(state), entries=items, after=position, has_more=has_more))

    # --- writing -------------------------------------------------------------------------

    async def record(
        self,
        queue: str,
        receipt: str,
        writes: int,
        steps: Sequence[Step],
        gather: GatherChange | None,
        suspend: Suspension | None,
    ) -> Result:
        """Append to a run's journal. The result's body is a `RunState`."""
        partition, delivery = self._delivery_of(receipt)
        is_progress = any(step.type != "note" for step in steps)
        entries = tuple(map(new_entry, steps))
        command = RecordSteps(queue, delivery, writes, entries, is_progress, gather, suspend)
        if command.size > COMMAND_BYTES_MAX:
            raise TooLarge(
                f"one request can record {RECORD_BYTES_MAX:,} bytes: send fewer steps or children",
                limit=RECORD_BYTES_MAX,
            )
        return await self._partitions.submit(partition, command)

    async def parts(self, children: Sequence[Child], parent_key: str | None) -> tuple[NewPart, ...]:
        """Route the children of a gather. Raise NotFound, naming it, for a missing queue."""
        by_queue = defaultdict[str, list[Child]](list)
        for child in children:
            by_queue[child.queue].append(child)
        parts: list[NewPart] = []
        for name, own in by_queue.items():
            try:
                entry = await self._registry.get(name)
            except NotFound as error:
                error.extra["queue"] = name
                raise
            parts += parts_of(self._partitions, entry, own, parent_key)
        return tuple(parts)

    async def signal(
        self, queue: str, run_id: str, workflow: str | None, signal: Signal, dedup_id: str | None
    ) -> Signalled:
        """Store a signal.

        Raises:
            NotFound: `unknown_run`.
            RemoteError: `not_a_run`, `run_ended`, or `run_too_large`.
        """
        self._partitions.require_task_records()
        entry = await self._registry.get(queue)
        situation = await self._situations.of(entry, run_id, "task", workflow)
        stored = situation.stored
        if situation.state == TaskState.UNKNOWN:
            error = NotFound(
                f"queue {queue!r} has no run {run_id!r:.100}"
                + (f" of workflow {workflow!r:.100}" if workflow else "")
                + ": it was not sent to this queue, or has ended long ago"
            )
            error.code = "unknown_run"
            raise error
        if not stored.is_run:
            raise RemoteError(*NOT_A_RUN)
        size = runs.SIGNAL_ID_BYTES
        # Two signals with different names are never one signal.
        digest = runs.digest_of(size, signal.name, dedup_id) if dedup_id else os.urandom(size)
        command = SignalRun(queue, stored.sequence, digest, new_entry(signal))
        try:
            return await self._partitions.execute(stored.partition, command, Signalled)
        except DssError as error:
            if error.code != "run_ended":
                raise
            # The first attempt of this request may have ended the run.
            timeline = await self._timelines.of(queue, stored)
            if timeline is None or not runs.has_signal(timeline.signal_ids, digest):
                raise
            return Signalled(duplicate=True)


def _page_of(run: runs.Run, after: int) -> tuple[list[Entry], int]:
    """Return the entries of a page, and the position that follows it."""
    entries: list[Entry] = []
    position, size = after, 0
    for entry in islice(run.entries_from(after), READ_ENTRIES + 1):
        position += 1
        if entry.type != runs.PART:
            entries.append(entry)
            size += entry.size
        is_full = size >= READ_BYTES or position - after >= READ_ENTRIES
        if is_full and entry.type != runs.VALUE:  # A value belongs to the next entry.
            break
    return entries, position
