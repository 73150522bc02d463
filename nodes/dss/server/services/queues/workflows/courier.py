"""A leader's work for the workflows of its partition. See docs/internals/workflows.md.

A courier sends and cancels the children of the partition's gathers, reports the outcomes of its
links, and archives its ended runs. Each job reads the replicated state again, so a job can be
repeated or lost. A new leader's courier starts with a scan of all runs and links.
"""

import asyncio
from collections.abc import Callable, Iterator
from itertools import batched
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from dss.base.errors import DssError, NotFound, RemoteError, Unavailable
from dss.base.heartbeats import DeliveryId
from dss.base.journals import PARENT_HEADER
from dss.base.task_ids import ID_HEADER
from dss.base.tasks import TaskSet, supervised
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import BulkResult, Cancelled, MessageWithOptions
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.receipts import message_id
from dss.server.core.queues.workflows import runs
from dss.server.core.queues.workflows.commands import (
    ArchiveRun,
    CloseLink,
    PartContent,
    ReportChildren,
    Reported,
    SendChildren,
    SweepLink,
)
from dss.server.core.queues.workflows.parents import BACKUP_RUNNING
from dss.server.core.queues.workflows.runs import Entry, Link, Parent, Part, Run
from dss.server.core.queues.workflows.store import Work
from dss.server.services.queues.payloads import PayloadLoader
from dss.server.services.queues.receive.workers import Workers
from dss.server.services.queues.registry import Registry
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.replicas.reconcile import submit_configure
from dss.server.services.queues.send.queue_limits import QueueLimits, has_limits
from dss.server.services.queues.workflows import timelines
from dss.server.services.queues.workflows.entries import data_of, read_entries
from dss.server.services.queues.workflows.jobs import Jobs

JOBS_AT_ONCE: Final = 32
"""For each kind of job. Their commands share log entries, and each can hold about 1 MiB."""
REPORT_DELAY_S: Final = 0.5
"""How long outcomes collect while the parent cannot be waiting for them yet."""
KEPT_LINK_S: Final = 60.0
"""How often a link with failures checks whether its parent may still retry them."""
SCAN_ITEMS: Final = 500
"""How many runs or links a scan visits in one iteration of the event loop."""
SCAN_PAUSE_S: Final = 0.05

_decode_content: Final = msgspec.msgpack.Decoder(PartContent).decode
_decode_messages: Final = msgspec.msgpack.Decoder(list[MessageWithOptions]).decode

type _GatherKey = tuple[int, str]


class _Report(NamedTuple):
    """The last report of a link."""

    parent: Parent
    round: int
    page: int
    """The last page's sequence number. A count would be wrong for a link that was created again."""


class Means(NamedTuple):
    """What all couriers of a node use."""

    partitions: Partitions
    registry: Registry
    payloads: PayloadLoader
    limits: QueueLimits
    workers: Workers
    timelines: timelines.Timelines
    before_send: Callable[[QueueEntry], None]
    fences: dict[int, int]
    """The highest `closures` that each partition is known to have reached."""


class Couriers:
    """Runs a courier for each partition that this node leads, once it has a run or a link."""

    def __init__(self, means: Means) -> None:
        self._means = means
        self._couriers: dict[int, Courier] = {}
        self._has_stopped = False

    def stop(self) -> None:
        self._has_stopped = True
        for partition in list(self._couriers):
            self.stepped_down(partition)

    def stepped_down(self, partition: int) -> None:
        if (courier := self._couriers.pop(partition, None)) is not None:
            courier.stop()

    def applied(self, machine: QueueMachine) -> None:
        """Start the work that a leader's latest entries have caused."""
        if machine.workflows.work is None and not self._has_stopped:
            self.stepped_down(machine.partition)  # A snapshot may have replaced the state.
            self._couriers[machine.partition] = Courier(self._means, machine)
        if (courier := self._couriers.get(machine.partition)) is not None:
            courier.take_work()


class Courier:
    def __init__(self, means: Means, machine: QueueMachine) -> None:
        self._means = means
        self._partitions = means.partitions
        self._machine = machine
        self._store = machine.workflows
        self._work = self._store.work = Work(needs_scan=True)
        self._gathers = Jobs(self._send_gather, "send the children of a run", JOBS_AT_ONCE)
        self._links = Jobs(self._report_link, "report children to their parent", JOBS_AT_ONCE)
        self._ended = Jobs(self._archive, "store the timeline of a run", JOBS_AT_ONCE)
        self._next_part: dict[_GatherKey, int] = {}
        self._reported: dict[bytes, _Report] = {}
        self._is_scanning = False
        self._tasks = TaskSet()

    def stop(self) -> None:
        self._store.work = None
        self._tasks.cancel()
        for jobs in (self._gathers, self._links, self._ended):
            jobs.stop()

    def take_work(self) -> None:
        work = self._work
        while work.gathers:
            self._add_gather(*work.gathers.popitem())
        while work.links:
            gather_id, is_urgent = work.links.popitem()
            if is_urgent:
                self._links.add(gather_id)
            else:
                self._links.add_later(gather_id, REPORT_DELAY_S)
        while work.ended_runs:
            self._ended.add(work.ended_runs.popitem()[0])
        if work.needs_scan and not self._is_scanning:
            self._is_scanning = True
            self._tasks.spawn(self._scan())

    def _add_gather(self, key: _GatherKey, first_part: int) -> None:
        self._next_part[key] = min(first_part, self._next_part.get(key, first_part))
        self._gathers.add(key)

    @supervised
    async def _scan(self) -> None:
        self._work.needs_scan = True  # An error may have interrupted the last scan.
        while self._work.needs_scan:
            self._work.needs_scan = False
            await self._visit(list(self._store.runs.items), self._scan_run)
            await self._visit(list(self._store.links.items), self._scan_link)
        self._is_scanning = False

    async def _visit[Key](self, keys: list[Key], visit: Callable[[Key], None]) -> None:
        for some in batched(keys, SCAN_ITEMS, strict=False):
            for key in some:
                visit(key)
            backlog = self._gathers.backlog + self._links.backlog + self._ended.backlog
            # New work must not wait behind all that the scan finds.
            await asyncio.sleep(SCAN_PAUSE_S * (backlog // SCAN_ITEMS))

    def _scan_run(self, sequence: int) -> None:
        if (run := self._store.runs.get(sequence)) is None:
            return
        for name, gather in run.gathers.items():
            if gather.unfinished and not self._was_sent(sequence, run, name, gather.parts):
                self._add_gather((sequence, name), 0)
        if run.ended_at_ms or not self._machine.has_queue(run.queue, run.incarnation):
            self._ended.add(sequence)

    def _scan_link(self, gather_id: bytes) -> None:
        link = self._store.links.get(gather_id)
        if link is not None and (link.entries or self._machine.has_lost_children(link)):
            self._links.add(gather_id)

    def _was_sent(self, sequence: int, run: Run, name: str, parts: list[Part]) -> bool:
        """Return True if this node's replicas show that the links have these parts."""
        gather, gather_id = run.gathers[name], run.gather_id(name)
        for part in parts:
            machine = self._partitions.machines.get(part.partition)
            link = machine.workflows.links.get(gather_id) if machine else None
            if link is None or link.round != gather.round or not link.states[part.first]:
                return False
            if link.parent.address != (self._machine.partition, run.first_sequence or sequence):
                return False
        return not gather.is_cancelled

    def _check_unfrozen(self) -> None:
        if self._store.is_frozen:
            raise RemoteError(*BACKUP_RUNNING)

    # --- sending and cancelling children -------------------------------------------------

    async def _send_gather(self, key: _GatherKey) -> None:
        # `_add_gather` may lower the next part while this job waits.
        while (number := self._next_part.pop(key, None)) is not None:
            run = self._store.runs.get(key[0])
            gather = run.gathers.get(key[1]) if run else None
            if gather is None or not gather.unfinished or number >= len(gather.parts):
                continue
            try:
                await self._send_part(key, number, gather.parts[number])
                number += 1
                self._gathers.note_progress(key)
            finally:
                self._next_part[key] = min(number, self._next_part.get(key, number))

    async def _send_part(self, key: _GatherKey, number: int, part: Part) -> None:
        """Send or cancel the unfinished children of a part."""
        means, partitions = self._means, self._partitions
        [payload] = await read_entries(means.payloads, self._machine, (part.sequence,))
        target = partitions.machines.get(part.partition)
        fence = max(means.fences.get(part.partition, 0), target.workflows.closures if target else 0)
        # The fence must be older than the proof that the children are still needed.
        if not await partitions.confirm_leadership(self._machine.partition):
            raise Unavailable("this node is no longer the partition's leader")
        self._check_unfrozen()
        command = self._command_for(key, number, part, _decode_content(data_of(payload)), fence)
        if command is None:
            return
        entry = await self._target_of(command) if command.messages else None
        if entry is not None:
            if part.partition not in partitions.layout(entry):
                command = _ending(command, f"the partitions of queue {entry.name!r} have changed")
            else:
                await self._admit(entry, command)
        elif command.messages:
            command = _ending(command, f"queue {command.queue!r} was deleted")
        try:
            result = await partitions.execute(part.partition, command, Cancelled)
        except DssError as error:
            if error.code == "stale_fence":
                means.fences[part.partition] = error.extra["fence"]
            elif error.code == "not_configured" and entry is not None:
                await submit_configure(partitions, part.partition, entry)
            raise
        if result.leased:
            await means.workers.announce_cancelled(
                [
                    (command.queue, DeliveryId(message_id(part.partition, sequence), deliveries))
                    for sequence, deliveries in result.leased
                ]
            )

    def _command_for(
        self, key: _GatherKey, number: int, part: Part, content: PartContent, fence: int
    ) -> SendChildren | None:
        """Return None if the part has no unfinished child, or belongs to an earlier round."""
        sequence, name = key
        run = self._store.runs.get(sequence)
        if run is None or (gather := run.gathers[name]).parts[number : number + 1] != [part]:
            return None
        gather_id, skipped = run.gather_id(name), set(content.skipped)
        children = [
            (index, message)
            for index, message in zip(
                content.indexes, _decode_messages(content.messages), strict=True
            )
            if gather.states[index] == runs.UNFINISHED and index not in skipped
        ]
        if not children:
            return None
        blocked = self._machine.blocked_keys(sequence, run)
        queue, incarnation = gather.queues[gather.places[part.first]]
        return SendChildren(
            gather_id,
            Parent(
                self._machine.partition,
                run.first_sequence or sequence,
                run.queue,
                run.key,
                name,
                blocked,
            ),
            len(gather.states),
            gather.round,
            fence,
            queue,
            incarnation,
            tuple([index for index, _ in children]),
            () if gather.is_cancelled else tuple(_with_ids(children, gather_id, run)),
            "cancelled" if gather.is_cancelled else None,
            may_exist=gather.is_restored,
        )

    async def _target_of(self, command: SendChildren) -> QueueEntry | None:
        """Return the children's queue, or None if it has been deleted."""
        registry = self._means.registry
        try:
            entry = await registry.get(command.queue)
            if entry.incarnation != command.incarnation:
                entry = await registry.get_fresh(command.queue)
        except NotFound:
            return None
        return entry if entry.incarnation == command.incarnation else None

    async def _admit(self, entry: QueueEntry, command: SendChildren) -> None:
        self._means.before_send(entry)
        # Waiting runs may fill their queue, and can leave it only through their descendants.
        if (
            has_limits(entry.settings)
            and runs.blocked_key(entry.name) not in command.parent.blocked
        ):
            await self._means.limits.check(entry, command.messages)

    # --- reporting outcomes --------------------------------------------------------------

    async def _report_link(self, gather_id: bytes) -> None:
        await self._sweep(gather_id)
        if (link := self._store.links.get(gather_id)) is None:
            self._reported.pop(gather_id, None)
            return
        parent, round_number = link.parent, link.round
        last = self._reported.get(gather_id)
        # In another round, the parent needs the successes that it has ignored after a failure.
        is_current = last is not None and (last.parent, last.round) == (parent, round_number)
        pages = link.entries_after(last.page if last and is_current else 0)
        last_page = link.last_page
        is_finished, has_failures = not link.unfinished, link.has_failures
        must_ask = is_finished and has_failures and not self._is_needed(link)
        batches = list(_batches(pages)) if pages or must_ask else []
        for batch in batches:
            self._check_unfrozen()
            sequences = [entry.sequence for entry in batch]
            payloads = await read_entries(self._means.payloads, self._machine, sequences)
            report = ReportChildren(parent.sequence, parent.gather, gather_id, tuple(payloads))
            if not (await self._partitions.execute(parent.partition, report, Reported)).is_needed:
                await self._close(CloseLink(gather_id, parent))
                return
            if batch:
                self._reported[gather_id] = _Report(parent, round_number, batch[-1].sequence)
        if is_finished and has_failures:
            self._links.add_later(gather_id, KEPT_LINK_S)
        elif is_finished:
            await self._close(CloseLink(gather_id, parent, last_page))

    async def _sweep(self, gather_id: bytes) -> None:
        link = self._store.links.get(gather_id)
        has_more = link is not None and self._machine.has_lost_children(link)
        while has_more:
            command = SweepLink(gather_id)
            result = await self._partitions.execute(self._machine.partition, command, BulkResult)
            has_more = result.more

    def _is_needed(self, link: Link) -> bool:
        """Return True if a replica on this node shows that the parent may still retry."""
        machine = self._partitions.machines.get(link.parent.partition)
        if machine is None:
            return False
        run = machine.workflows.runs.get(machine.workflows.present_sequence(link.parent.sequence))
        gather = run.gathers.get(link.parent.gather) if run else None
        return gather is not None and not gather.has_succeeded

    async def _close(self, command: CloseLink) -> None:
        await self._execute_here(command)
        if command.gather_id not in self._store.links.items:
            self._reported.pop(command.gather_id, None)

    async def _execute_here(self, command: CloseLink | ArchiveRun) -> None:
        status, body = await self._partitions.submit(self._machine.partition, command)
        if status >= 400:
            raise RemoteError(status, body)

    # --- ended runs ----------------------------------------------------------------------

    async def _archive(self, sequence: int) -> None:
        run = self._store.runs.get(sequence)
        if run is None or (run.ended_at_ms and run.has_unfinished_children):
            return  # The last report adds the run again.
        has_queue = self._machine.has_queue(run.queue, run.incarnation)
        if has_queue and self._store.may_continue(sequence, run):
            return  # So does the closing of its link.
        if self._store.is_held(sequence):
            raise RemoteError(*BACKUP_RUNNING)
        timeline = b""
        if run.keep_ms:
            described = await self._means.timelines.describe(self._machine, sequence)
            timeline = timelines.encoded(described)
        await self._execute_here(ArchiveRun(sequence, timeline))


def _with_ids(
    children: list[tuple[int, MessageWithOptions]], gather_id: bytes, run: Run
) -> Iterator[MessageWithOptions]:
    parent = f"{run.key.hex()} {run.queue}"
    for index, item in children:
        headers = {
            **(item.message.headers or {}),
            ID_HEADER: runs.child_key(gather_id, index).hex(),
            PARENT_HEADER: parent,
        }
        yield replace(item, message=replace(item.message, headers=headers))


def _ending(command: SendChildren, reason: str) -> SendChildren:
    """Return a command that ends the unsent children instead of sending them."""
    return replace(command, messages=(), end_as="deleted", reason=reason)


def _batches(pages: list[Entry]) -> Iterator[list[Entry]]:
    """Divide pages into the contents of commands. Without pages, that is one empty command."""
    batch: list[Entry] = []
    size = 0
    for page in pages:
        if batch and size + page.size > runs.PAGE_BYTES // 4:
            yield batch
            batch, size = [], 0
        batch.append(page)
        size += page.size
    yield batch
