"""Peek: reading the messages and dead letters of all partitions without leasing them.

Each partition is read on its leader, or on this node's replica if the leader does not respond.
Every partition has its own clock, so times are reported as ages instead of timestamps.
"""

import asyncio
import re
import sys
import time
from bisect import bisect_right
from collections.abc import Container, Iterable
from heapq import merge
from itertools import accumulate
from typing import Final

import msgspec
from msgspec.structs import replace

from dss.base.errors import Unavailable
from dss.base.limits import MIB, RECEIVE_BYTES_MAX
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.records import (
    Record,
)
from dss.server.core.queues.search import EVERYTHING, Filter, index_of, search_newest, search_step
from dss.server.core.queues.sizes import text_bytes
from dss.server.core.queues.whereabouts import TaskFilter, find_message, task_sources
from dss.server.services.queues.admin.items import PeekedItem, item_of, with_task
from dss.server.services.queues.admin.matching import (
    COMPRESSED,
    has_substring,
    has_words,
)
from dss.server.services.queues.admin.prefilter import Prefilter
from dss.server.services.queues.admin.words import words_of
from dss.server.services.queues.payloads import PayloadLoader
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

SEARCH_MESSAGES_MAX: Final = 10_000
"""How many messages a node reads for one search request, before it returns a cursor."""
SEARCH_BYTES_MAX: Final = 32 * MIB
"""How many bytes of messages a node reads for one search request, because they may be on disk."""
STEPS_MAX: Final = 32
"""How many search steps a node spends on one request, besides one per partition. A request that
needs more returns a cursor, even if it has found nothing yet.
"""
SEARCH_BATCH: Final = 1_000
"""How many payloads a search for a text reads at once."""
_VERBATIM: Final = re.compile(r"[\w.:-]+", re.ASCII)
DECODE_STEP_S: Final = 0.002
"""How long a node decodes tasks before it yields to the event loop."""

Positions = dict[int, int]
"""The cursor for messages: the sequence number that was read last in each partition."""


class PeekRequest(msgspec.Struct, frozen=True, array_like=True):
    """A request to read up to `limit` items from each partition, and the body of the RPC.

    With `dead`, the items are the dead letters after the cursor, ordered by partition and sequence
    number. Otherwise they are the oldest messages, or the newest if `newest` is set.
    """

    queue: str
    limit: int
    dead: bool = False
    newest: bool = False
    after: tuple[int, int] = (-1, 0)
    """The cursor for dead letters, as (partition, sequence)."""
    positions: Positions = {}
    wanted: Filter = EVERYTHING
    only: int | None = None
    """The one partition to read, if the request names a message."""
    body_bytes_max: int | None = None
    """Longer bodies are cut to this length."""
    text: str = ""
    """Selects the messages that match this text. See `matching.py`."""
    tasks: TaskFilter | None = None
    """Selects messages that have ended. It needs `newest`."""
    by_words: bool = False
    """If True, `text` has whole words. Otherwise it is a substring."""

    @property
    def reads_payloads(self) -> bool:
        """True if only a message's payload shows whether the request selects it."""
        return bool(self.text or (self.tasks and (self.tasks.name or self.tasks.task_id)))

    @property
    def is_plain(self) -> bool:
        """True for a first page without filters, which may omit an unreachable partition."""
        return not self.positions and self.wanted == EVERYTHING and not (self.text or self.tasks)

    def start(self, partition: int) -> int | None:
        """Return the sequence number after which to read a partition, or None to skip it."""
        if self.only not in (None, partition) or partition < self.after[0]:
            return None
        return self.after[1] if partition == self.after[0] else self.positions.get(partition, 0)


class Page(msgspec.Struct, frozen=True, array_like=True):
    """The items read from one partition."""

    items: list[PeekedItem]
    more: bool
    position: int = 0
    """The sequence number up to which the partition was searched."""
    # A node of 0.4.0 discards the page of a filtered search unless these three are True.
    searched: bool = True
    knows_keys: bool = True
    knows_history: bool = True

    def end(self, start: int) -> int:
        """Return where the partition's next page starts, given where this one did."""
        return self.position or (self.items[-1].sequence if self.items else start)


SEARCH: Final = Method[PeekRequest, dict[int, Page]]("queue.search")
SEARCH_TEXT: Final = Method[PeekRequest, dict[int, Page]]("queue.search_text")
"""A node of 0.4.0 refuses this method. With SEARCH, it would ignore `by_words`, and miss what comes
after the first 1,024 characters.
"""


def require_partitions(required: Iterable[int], read: Container[int]) -> None:
    """Raise Unavailable if a partition was not read, because a partial result would mislead."""
    if missing := [partition for partition in required if partition not in read]:
        raise Unavailable(
            f"partition {missing[0]} cannot be searched: this node has no replica of it, and its "
            "leader is unreachable or runs an older release. Retry later, or on another queue node",
            retry_after_ms=1_000,
        )


class Search:
    """Searches this node's replicas for one request, and yields to the event loop between steps."""

    def __init__(
        self,
        partitions: Partitions,
        queue: str,
        wanted: Filter,
        *,
        dead: bool,
        newest: bool = False,
        tasks: TaskFilter | None = None,
    ) -> None:
        self._tasks = tasks
        self._partitions = partitions
        self._queue = queue
        self._wanted = wanted
        self._dead = dead
        self._newest = newest
        self._steps_left = STEPS_MAX

    async def run(self, partition: int, after: int, limit: int) -> tuple[list[Record], int | None]:
        """Return up to `limit` records, and where to continue or None. See `search_step`."""
        records: list[Record] = []
        while True:
            # The partition can move, and the queue can be deleted, between two steps.
            machine = self._partitions.machines.get(partition)
            queue = machine.queue(self._queue) if machine is not None else None
            if machine is None or queue is None or not (queue.held or self._tasks):
                return records, None
            missing = limit - len(records)
            if self._tasks is not None:
                sources = task_sources(machine, queue, self._tasks, self._wanted)
                found, position = search_newest(sources, after, missing)
            else:
                index = index_of(queue, self._dead, self._wanted)
                found, position = search_step(
                    index, self._wanted, after, missing, reverse=self._newest
                )
            records += found
            await asyncio.sleep(0)
            if position is None or len(records) == limit or not self._steps_left:
                return records, position
            after = position
            self._steps_left -= 1

    def has_tasks(self, partition: int, after: int) -> bool:
        """Return True if a search for ended tasks has rows left to check in a partition."""
        machine = self._partitions.machines.get(partition)
        queue = machine.queue(self._queue) if machine is not None else None
        if machine is None or queue is None or self._tasks is None:
            return False
        sources = task_sources(machine, queue, self._tasks, self._wanted)
        return any(index.blocks_before(after) for index, _ in sources)


class Peeker:
    """Reads messages and dead letters of all partitions, for clients and peers, without leasing."""

    def __init__(
        self, transport: Transport, partitions: Partitions, payloads: PayloadLoader
    ) -> None:
        self._payloads = payloads
        self._transport = transport
        self._partitions = partitions

    def start(self) -> None:
        for method in (SEARCH, SEARCH_TEXT):
            method.serve(self._transport, lambda _, request: self._read_led(request))

    async def peek(
        self, entry: QueueEntry, request: PeekRequest
    ) -> tuple[list[PeekedItem], Positions | None]:
        """Return the oldest or the newest messages, sorted oldest first, and the cursor or None."""
        pages = await self._pages(entry, request)
        if request.tasks is None:
            items = [one for page in pages.values() for one in page.items]
            items.sort(key=lambda one: (-one.age_ms, one.partition, one.sequence))
            items = items[::-1] if request.newest else items
        else:
            # The cursor needs each partition's own order, which a change of the clock can upset.
            parts = [page.items for page in pages.values()]
            items = list(merge(*parts, key=lambda one: -one.life.sent_at_ms))
        kept = await _within_bytes(items[: request.limit])
        positions = request.positions | {one.partition: one.sequence for one in kept}
        more = len(kept) < len(items)
        for partition, page in pages.items():
            position = positions.get(partition, 0)
            is_returned = not page.items or page.items[-1].sequence == position
            if is_returned and (page.more or page.position):
                positions[partition] = page.end(position)
            more |= page.more
        return kept[::-1] if request.newest else kept, positions if more else None

    async def dead(
        self, entry: QueueEntry, request: PeekRequest
    ) -> tuple[list[PeekedItem], tuple[int, int] | None]:
        """Return a page of dead letters, and the next cursor or None.

        A cursor is (partition, sequence number), and pages follow that order. Each page is then
        sorted by the time of dead-lettering, oldest first.
        """
        pages = await self._pages(entry, request)
        items: list[PeekedItem] = []
        cursor = None
        for partition, page in sorted(pages.items()):
            items += page.items
            if page.more:
                cursor = partition, page.end(request.start(partition) or 0)
                break
        kept = await _within_bytes(items[: request.limit])
        if len(kept) < len(items):
            cursor = kept[-1].partition, kept[-1].sequence
        return sorted(kept, key=lambda one: -(one.dead_ms or one.age_ms)), cursor

    async def _pages(self, entry: QueueEntry, request: PeekRequest) -> dict[int, Page]:
        partitions = self._partitions
        method = SEARCH_TEXT if request.text else SEARCH
        responses, _ = await method.call_each(self._transport, partitions.leaders(), request)
        pages = {partition: page for part in responses.values() for partition, page in part.items()}
        pages |= await self._read_local(request, partitions.to_read(pages))
        if not request.is_plain:
            is_moved = request.wanted.source is not None
            layout = range(partitions.count) if is_moved else partitions.layout(entry)
            require_partitions([each for each in layout if request.start(each) is not None], pages)
        return pages

    async def _read_led(self, request: PeekRequest) -> dict[int, Page]:
        return await self._read_local(request, self._partitions.led)

    async def _read_local(self, request: PeekRequest, partitions: Iterable[int]) -> dict[int, Page]:
        """Read a page from each local partition, within one budget."""
        search = Search(
            self._partitions,
            request.queue,
            request.wanted,
            dead=request.dead,
            newest=request.newest,
            tasks=request.tasks,
        )
        pages: dict[int, Page] = {}
        budget = _Budget(request)
        starts = {partition: request.start(partition) for partition in sorted(partitions)}
        # The newest tasks are wanted first, and each partition with rows may have some of them.
        sharing = {
            partition
            for partition, start in starts.items()
            if request.reads_payloads and start is not None and search.has_tasks(partition, start)
        }
        for partition, start in starts.items():
            if start is None:
                continue
            if partition in sharing:
                budget.share(len(sharing))
                sharing.remove(partition)
            page = await self._read_page(request, search, partition, start, budget)
            if page is not None:
                pages[partition] = page
        return pages

    async def _read_page(
        self, request: PeekRequest, search: Search, partition: int, position: int, budget: _Budget
    ) -> Page | None:
        """Read one partition from `position` on. Return None if it has moved meanwhile."""
        items: list[PeekedItem] = []
        # All ages of a page need the same clock reading. Otherwise sorting by age could reorder the
        # partition's messages, and the cursor would repeat or skip some.
        log_ms: int | None = None
        while True:
            count = min(SEARCH_BATCH, budget.messages) if request.reads_payloads else request.limit
            records, end = await search.run(partition, position, count + 1)
            if partition not in self._partitions.machines:
                return None
            log_ms = self._partitions.log_ms(partition) if log_ms is None else log_ms
            read = budget.to_read(records[:count])
            missing = request.limit - len(items)
            found = await self._items(request, partition, read, log_ms, missing + 1)
            kept = budget.to_return(found[:missing])
            items += kept
            if len(kept) < len(found):
                return Page(items, True, kept[-1].sequence if kept else position)
            position = read[-1].sequence if read else position
            if len(read) == len(records):
                # A finished search keeps its position, or each later page would repeat its work.
                kept_position = position if request.reads_payloads else 0
                return Page(items, end is not None, end or kept_position)
            if not (request.reads_payloads and read) or len(items) == request.limit:
                return Page(items, True, position)

    async def _items(
        self, request: PeekRequest, partition: int, records: list[Record], log_ms: int, limit: int
    ) -> list[PeekedItem]:
        """Describe up to `limit` `records` that the request selects, unless they are gone."""
        if not records:
            return []
        machine = self._partitions.machines[partition]
        queue = machine.queue(request.queue)
        payloads = await self._payloads.read(partition, [record.sequence for record in records])
        await asyncio.sleep(0)
        if request.tasks and (needle := _needle(request.tasks)):
            records = [one for one in records if _may_have(payloads.get(one.sequence), needle)]
        clock = self._partitions.unix_clock(machine)
        candidates: Iterable[Record | None] = records
        if request.text:
            prefilter = Prefilter(request.text, partition, payloads, by_words=request.by_words)
            candidates = prefilter.candidates(records)
        items: list[PeekedItem] = []
        steps = _Steps()
        for record in candidates:
            await steps.pause_if_due()
            if record is None:
                continue
            payload = payloads.get(record.sequence)
            if payload is None and not (queue and find_message(machine, queue, record.sequence)):
                continue
            item = item_of(machine, request.queue, record, payload, log_ms, clock)
            # Otherwise the serving node decodes the few tasks that it returns.
            if request.reads_payloads or request.body_bytes_max is not None:
                item = with_task(item)
            if await _has_text(item, request) and _is_selected_task(item, request.tasks):
                items.append(_shortened(item, request.body_bytes_max))
            if len(items) == limit:
                break
        return items


class _Budget:
    """What a node may still read and return for one request. The first message always fits."""

    def __init__(self, request: PeekRequest) -> None:
        self._messages = SEARCH_MESSAGES_MAX if request.reads_payloads else sys.maxsize
        self._read_bytes = SEARCH_BYTES_MAX if request.reads_payloads else RECEIVE_BYTES_MAX
        self._returned_bytes = RECEIVE_BYTES_MAX
        self._has_read = self._has_returned = False
        self._reserved_messages = self._reserved_bytes = 0
        """What is kept for the partitions that are read later."""

    @property
    def messages(self) -> int:
        """How many more messages the current partition may read."""
        return self._messages - self._reserved_messages

    def share(self, partitions: int) -> None:
        """Limit the next partition to its share, given how many partitions remain to be read."""
        self._reserved_messages = self._messages * (partitions - 1) // partitions
        self._reserved_bytes = self._read_bytes * (partitions - 1) // partitions

    def to_read(self, records: list[Record]) -> list[Record]:
        """Return the leading records whose payloads may be read at once, and count them."""
        allowed = records[: self.messages]
        sizes = [one.size + one.metadata_size for one in allowed]
        bytes_left = min(self._read_bytes - self._reserved_bytes, RECEIVE_BYTES_MAX)
        count = _count_within(sizes, bytes_left, at_least_one=not self._has_read)
        self._messages -= count
        self._read_bytes -= sum(sizes[:count])
        self._has_read |= count > 0
        return records[:count]

    def to_return(self, items: list[PeekedItem]) -> list[PeekedItem]:
        """Return the leading items that fit into the response, and count them."""
        sizes = list(map(_size, items))
        count = _count_within(sizes, self._returned_bytes, at_least_one=not self._has_returned)
        self._returned_bytes -= sum(sizes[:count])
        self._has_returned |= count > 0
        return items[:count]


def _count_within(sizes: Iterable[int], bytes_left: int, *, at_least_one: bool) -> int:
    """Return how many leading `sizes` fit in `bytes_left`."""
    totals = list(accumulate(sizes))
    return max(bisect_right(totals, bytes_left), int(at_least_one and bool(totals)))


def _size(item: PeekedItem) -> int:
    """Return the bytes of the parts of an item that can be large."""
    texts = [*(item.task.texts if item.task else ()), item.report.traceback if item.report else ""]
    return len(item.body) + text_bytes("".join(texts))


async def _within_bytes(items: list[PeekedItem]) -> list[PeekedItem]:
    """Return the leading items that fit into one response, with their tasks."""
    steps = _Steps()
    decoded = []
    for item in items:
        await steps.pause_if_due()
        decoded.append(with_task(item))
    return decoded[: _count_within(map(_size, decoded), RECEIVE_BYTES_MAX, at_least_one=True)]


class _Steps:
    """Lets the event loop run whenever the caller has worked for a while."""

    def __init__(self) -> None:
        self._pause_at_s = time.perf_counter() + DECODE_STEP_S

    async def pause_if_due(self) -> None:
        if time.perf_counter() >= self._pause_at_s:
            await asyncio.sleep(0)
            self._pause_at_s = time.perf_counter() + DECODE_STEP_S


async def _has_text(item: PeekedItem, request: PeekRequest) -> bool:
    if not request.text:
        return True
    if request.by_words:
        return await has_words(item, words_of(request.text))
    return has_substring(item, request.text)


def _is_selected_task(item: PeekedItem, tasks: TaskFilter | None) -> bool:
    if tasks is None or not (tasks.name or tasks.task_id):
        return True
    task = item.task
    return task is not None and tasks.name in (None, task.name) and tasks.task_id in (None, task.id)


def _needle(tasks: TaskFilter) -> bytes:
    """Return bytes that each selected payload contains, unless a producer may have escaped them."""
    text = tasks.task_id or tasks.name or ""
    return text.encode() if _VERBATIM.fullmatch(text) else b""


def _may_have(payload: bytes | None, needle: bytes) -> bool:
    """Rule out most payloads without decoding them, which makes a search ten times as fast."""
    return payload is not None and (needle in payload or COMPRESSED in payload)


def _shortened(item: PeekedItem, bytes_max: int | None) -> PeekedItem:
    if bytes_max is None or len(item.body) <= bytes_max:
        return item
    return replace(item, body=item.body[:bytes_max], body_size=len(item.body))
