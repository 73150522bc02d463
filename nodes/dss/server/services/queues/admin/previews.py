"""Counts what a purge, a redrive, a drop or the deletion of a queue would change. Nothing changes.

Each partition is counted on its leader, with the filter that the operation itself selects by. The
leader also returns its bound. Given all bounds, the operation leaves later messages alone.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator
from enum import StrEnum
from itertools import islice
from typing import Final, Literal, NamedTuple

import msgspec

from dss.base.limits import BATCH_ITEMS_MAX
from dss.base.names import is_internal_queue
from dss.server.core.queues.index import MessageIndex
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.records import LEASED, Record
from dss.server.core.queues.search import EVERYTHING, Filter, index_of, search_step
from dss.server.core.queues.workflows.runs import is_child
from dss.server.services.queues.admin.selections import (
    Bound,
    Cutoff,
    bound_of,
    confirmed_partitions,
    from_leaders,
    selects_dead,
)
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

COUNT_S: Final = 1.0
"""How long a node counts rows one by one. The console waits three seconds for a read."""
LEADER_WAIT_S: Final = 1.0

Operation = Literal["purge", "delete", "redrive", "drop"]


class Kind(StrEnum):
    """The kinds of things that an operation changes or keeps."""

    WAITING = "waiting"
    LEASED = "leased"
    DEAD = "dead"
    MOVED = "moved"
    """The dead letters of other queues, which are ordinary messages in a dead-letter queue."""
    CHILDREN = "children"
    ORPHANS = "orphans"
    """Moved dead letters that have no queue to return to."""
    HISTORY = "history"
    SCHEDULES = "schedules"


class Request(msgspec.Struct, frozen=True, array_like=True):
    queue: str
    operation: Operation
    wanted: Filter = EVERYTHING
    to: str | None = None
    """The destination of a redrive."""


class Counts(NamedTuple):
    """What an operation would change and keep. Unless `is_complete`, there may be more of each."""

    changed: Counter[str]
    kept: Counter[str]
    is_complete: bool = True
    cutoff: Cutoff | None = None
    has_workflows: bool = False
    """True if the changes may include runs or their children."""


class _Part(msgspec.Struct, array_like=True):
    """The counts of one partition. It has no bound if it has nothing that could be selected."""

    changed: dict[str, int] = {}
    kept: dict[str, int] = {}
    is_complete: bool = True
    bound: Bound | None = None
    has_workflows: bool = False


PREVIEW: Final = Method[tuple[Request, list[int]], dict[int, _Part]]("queue.preview")


class Previews:
    """Counts the partitions for clients and peers."""

    def __init__(self, transport: Transport, partitions: Partitions) -> None:
        self._transport = transport
        self._partitions = partitions

    def start(self) -> None:
        PREVIEW.serve(self._transport, lambda _, body: self._count_led(body))

    async def count(self, request: Request) -> Counts:
        """Return the counts of all partitions. Raise Unavailable if one has no leader."""
        parts = await from_leaders(
            self._transport,
            self._partitions,
            PREVIEW,
            self._count_led,
            lambda missing: (request, missing),
            range(self._partitions.count),
            LEADER_WAIT_S,
        )
        return Counts(
            sum((Counter(part.changed) for part in parts.values()), Counter[str]()),
            sum((Counter(part.kept) for part in parts.values()), Counter[str]()),
            all(part.is_complete for part in parts.values()),
            {partition: part.bound for partition, part in parts.items() if part.bound},
            any(part.has_workflows for part in parts.values()),
        )

    async def _count_led(self, body: tuple[Request, list[int]]) -> dict[int, _Part]:
        request, wanted = body
        led = await confirmed_partitions(self._partitions, set(wanted))
        until_s = asyncio.get_running_loop().time() + COUNT_S
        parts: dict[int, _Part] = {}
        for partition in led:
            if partition not in self._partitions.led:  # It has moved during an earlier count.
                continue
            machine = self._partitions.machines[partition]
            queue = machine.queue(request.queue)
            if queue is None:
                parts[partition] = _Part()
                continue
            count = _PartitionCount(machine, queue, request, until_s)
            parts[partition] = await count.run(self._partitions.log_ms(partition))
        return parts


class _PartitionCount:
    """Counts one partition, from its counters where they suffice."""

    def __init__(
        self, machine: QueueMachine, queue: Queue, request: Request, until_s: float
    ) -> None:
        self._machine = machine
        self._queue = queue
        self._request = request
        self._until_s = until_s
        self._changed = Counter[str]()
        self._kept = Counter[str]()
        self._is_complete = True

    async def run(self, log_ms: int) -> _Part:
        queue, request = self._queue, self._request
        is_dead = request.operation != "purge" and selects_dead(request.wanted)
        index = index_of(queue, is_dead, request.wanted)
        bound = bound_of(index, log_ms) if queue.held else None
        if request.operation == "delete":
            self._count_contents()
        elif request.operation == "purge":
            await self._count_purge()
        else:
            await self._count_letters(index)
        changed, kept = dict(self._changed), dict(self._kept)
        return _Part(changed, kept, self._is_complete, bound, self._has_workflows())

    def _has_workflows(self) -> bool:
        """Return True if the queue has runs or children. Of many links, only some are checked."""
        workflows, name = self._machine.workflows, self._queue.name
        # A link's usage counts for the first of its queues.
        links = map(workflows.links.get, islice(workflows.links.items, BATCH_ITEMS_MAX))
        return name in workflows.usages.queues or any(one and one.has_queue(name) for one in links)

    def _count_contents(self) -> None:
        queue, changed = self._queue, self._changed
        changed[Kind.MOVED] = queue.messages.failures.origins.total()
        changed[Kind.WAITING] = len(queue.messages) - changed[Kind.MOVED]
        changed[Kind.DEAD] = len(queue.dead)
        changed[Kind.HISTORY] = len(queue.history or ())
        changed[Kind.SCHEDULES] = len(self._machine.schedules.tables.get(queue.name) or ())

    async def _count_purge(self) -> None:
        queue, wanted = self._queue, self._request.wanted
        messages, changed, kept = queue.messages, self._changed, self._kept
        if is_internal_queue(queue.name):
            return
        if wanted != EVERYTHING:
            async for record in self._rows(messages, wanted):
                if record.state == LEASED:
                    kept[Kind.LEASED] += 1
                else:
                    changed[Kind.MOVED if record.failure.moved else Kind.WAITING] += 1
            async for _ in self._rows(queue.dead, wanted):
                kept[Kind.DEAD] += 1
            return
        kept[Kind.DEAD] = len(queue.dead)
        kept[Kind.LEASED] = messages.counts[LEASED]
        unleased = len(messages) - kept[Kind.LEASED]
        moved = messages.failures.origins.total()
        if moved:
            async for record in self._rows(messages, Filter(state="leased")):
                moved -= record.failure.moved
        # Consumers may have leased more messages during the count.
        changed[Kind.MOVED] = min(max(0, moved), unleased)
        changed[Kind.WAITING] = unleased - changed[Kind.MOVED]

    async def _count_letters(self, index: MessageIndex) -> None:
        queue, request = self._queue, self._request
        origins = queue.messages.failures.origins
        is_all = request.wanted == EVERYTHING
        if is_all and request.operation == "drop":
            self._changed[Kind.DEAD] = len(queue.dead)
            self._kept[Kind.MOVED] = origins.total()
            return
        searches = [(index, request.wanted)]
        if is_all:
            sources = {name for name, _ in origins}
            searches += [(queue.messages, Filter(source=name)) for name in sources]
        for searched, wanted in searches:
            is_moved = searched is queue.messages
            async for record in self._rows(searched, wanted):
                if reason := self._why_kept(record, is_moved):
                    self._kept[reason] += 1
                else:
                    self._changed[Kind.MOVED if is_moved else Kind.DEAD] += 1

    def _why_kept(self, letter: Record, is_moved: bool) -> Kind | None:
        request = self._request
        if letter.state == LEASED:
            return Kind.LEASED
        if request.operation == "drop":
            return None
        if is_child(letter.kind, letter.task_key or b""):
            return Kind.CHILDREN
        if not is_moved:
            return None
        target = self._machine.queue(request.to) if request.to else None
        can_leave = self._machine.can_leave(self._queue, letter.failure.origin, target)
        return None if can_leave else Kind.ORPHANS

    async def _rows(self, index: MessageIndex, wanted: Filter) -> AsyncIterator[Record]:
        """Yield the wanted rows until the time is up."""
        after: int | None = 0
        while after is not None and len(index):
            if asyncio.get_running_loop().time() >= self._until_s:
                self._is_complete = False
                return
            records, after = search_step(index, wanted, after, BATCH_ITEMS_MAX)
            for record in records:
                yield record
            await asyncio.sleep(0)
