"""Cancels all unfinished tasks that meet some conditions. Workers cannot outrun it.

The queue's deliveries are held while the matches are selected. The leased ones come first, because
their tasks could still start, or send retries.
"""

import asyncio
import math
import secrets
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from itertools import batched
from typing import Final

import msgspec
from msgspec.structs import replace

from dss.base.errors import DssError
from dss.base.journals import PARENT_HEADER
from dss.base.limits import BATCH_ITEMS_MAX
from dss.base.task_formats import NOTICE_HEADER
from dss.base.task_ids import ID_HEADER, KIND_HEADER, WORKFLOW, fitting_name, parse_kind, task_key
from dss.base.task_states import UNFINISHED, TaskState
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import HoldDeliveries
from dss.server.core.queues.endings import CANCELLED
from dss.server.core.queues.records import key_hash
from dss.server.core.queues.search import Filter
from dss.server.services.queues.admin.items import PeekedItem
from dss.server.services.queues.admin.peek import Peeker, PeekRequest
from dss.server.services.queues.admin.previews import COUNT_S, Counts, Kind
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.tasks.cancellations import MAY_HAVE_RETRY, Cancellations
from dss.server.services.queues.tasks.notifier import NOTIFY_S, Notifier, Rights
from dss.server.services.queues.tasks.situations import RETRY_BY_SENDING, Situation, Situations

HOLD_MS: Final = 20_000
"""How long the queue stands still if this node fails. It exceeds a step's retries."""
RENEWAL_S: Final = 2.0
AT_ONCE: Final = 64
"""How many lookups or notifications run at once."""


class Conditions(msgspec.Struct, frozen=True):
    name: str | None = None
    key: str | None = None
    state: str | None = None
    """The state of a task, or that of a message."""
    search: str = ""
    by_words: bool = True
    ids: Sequence[str] | None = None
    """Selects the tasks of these messages, instead of the other conditions."""


class Tally(msgspec.Struct):
    """What has become of the selected tasks. See `CancelledTasks` in the API."""

    cancelled: int = 0
    cancelling: int = 0
    finished: int = 0
    ended_workflows: int = 0
    not_notified: int = 0
    not_notified_reason: str | None = None
    escaped: int = 0


class BulkCancellation:
    """Executes one request."""

    def __init__(
        self,
        partitions: Partitions,
        peeker: Peeker,
        situations: Situations,
        cancellations: Cancellations,
        notifier: Notifier,
        entry: QueueEntry,
        conditions: Conditions,
        rights: Rights,
    ) -> None:
        self._partitions = partitions
        self._peeker = peeker
        self._situations = situations
        self._cancellations = cancellations
        self._notifier = notifier
        self._entry = entry
        self._conditions = conditions
        self._rights = rights
        self._hold = HoldDeliveries(entry.name, secrets.randbits(63), HOLD_MS)
        self._renewal_due_s = -math.inf
        self._tally = Tally()
        self._marked: dict[tuple[int, int], None] = {}
        """The partition and the sequence number of each leased match."""
        self._has_read_all = True

    async def run(self, wait_ms: int) -> Tally:
        self._partitions.require_task_records()
        try:
            await self._keep_hold()
            if self._conditions.ids is not None:
                await self._cancel_ids(self._conditions.ids)
            else:
                async for matches in self._matches():
                    await self._cancel_all(matches)
                    await self._keep_hold()
        finally:
            with suppress(DssError):  # The hold then expires.
                await self._partitions.execute_for(self._entry, replace(self._hold, duration_ms=0))
        until_s = asyncio.get_running_loop().time() + wait_ms / 1_000
        for some in batched(self._marked, AT_ONCE, strict=False):
            await asyncio.gather(*(self._await_end(*numbers, until_s) for numbers in some))
        return self._tally

    async def count(self) -> Counts:
        """Count the matches for a preview, without holding the queue."""
        self._partitions.require_task_records()
        clock = asyncio.get_running_loop().time
        until_s = clock() + COUNT_S
        found = Counter[str]()
        has_workflows = False
        async for matches in self._matches(until_s):
            for item in matches:
                found[Kind.LEASED if _is_running(item) else Kind.WAITING] += 1
                has_workflows = has_workflows or _belongs_to_workflow(item)
                if item.state == "leased":
                    self._marked[item.partition, item.sequence] = None
        return Counts(found, Counter(), self._has_read_all, has_workflows=has_workflows)

    async def _keep_hold(self) -> None:
        """Place the hold, or renew it when that is due. Call this before each step."""
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._renewal_due_s:
            self._renewal_due_s = now_s + RENEWAL_S
            await self._partitions.execute_for(self._entry, self._hold)

    async def _matches(self, until_s: float = math.inf) -> AsyncIterator[list[PeekedItem]]:
        """Yield the matches of each page, the leased ones first. Stop at `until_s`."""
        state = self._conditions.state
        passes: list[str | None] = []
        if state in (None, TaskState.WAITING, TaskState.RUNNING, "leased"):
            passes.append("leased")
        if state not in (TaskState.RUNNING, "leased"):
            passes.append(None if state == TaskState.WAITING else state)
        for listed in passes:
            request = self._first_page(listed)
            while True:
                items, positions = await self._peeker.peek(self._entry, request)
                yield list(filter(self._is_match, items))
                if positions is None:
                    break
                if asyncio.get_running_loop().time() >= until_s:
                    self._has_read_all = False
                    return
                request = replace(request, positions=positions)

    def _first_page(self, state: str | None) -> PeekRequest:
        conditions = self._conditions
        name = conditions.name and fitting_name(conditions.name)
        # Newest first, so that the request ends even while producers keep sending.
        return PeekRequest(
            self._entry.name,
            BATCH_ITEMS_MAX,
            newest=True,
            wanted=Filter(state=state, key=key_hash(conditions.key) or None, task_name=name),
            text=conditions.search,
            by_words=conditions.by_words,
        )

    async def _cancel_ids(self, ids: Sequence[str]) -> None:
        seen: set[str] = set()
        for some in batched(dict.fromkeys(ids), AT_ONCE, strict=False):
            await self._keep_hold()
            unfinished: list[PeekedItem] = []
            for situation in await asyncio.gather(*map(self._latest_of, some)):
                if situation.id and situation.id in seen:  # Two messages led to the same retry.
                    continue
                seen.add(situation.id)
                if situation.state in UNFINISHED and situation.item is not None:
                    unfinished.append(situation.item)
                elif situation.state == TaskState.CANCELLED:
                    self._tally.cancelled += 1
                elif situation.state == TaskState.RETRIED:
                    self._tally.escaped += 1
                else:
                    self._tally.finished += 1
            await self._cancel_all(unfinished)

    async def _latest_of(self, message_id: str) -> Situation:
        """Look up a message, or the retry that its task has sent since."""
        situation = await self._situations.of(self._entry, message_id, "message")
        if situation.state in MAY_HAVE_RETRY and situation.lookup_id:
            newest = await self._situations.of_task(self._entry, situation.lookup_id)
            return newest if newest.stored.is_known else situation
        return situation

    async def _cancel_all(self, items: Iterable[PeekedItem]) -> None:
        by_partition = defaultdict[int, list[PeekedItem]](list)
        for item in items:
            by_partition[item.partition].append(item)
        for partition, matches in by_partition.items():
            await self._cancel(partition, matches)

    def _is_match(self, item: PeekedItem) -> bool:
        conditions, headers = self._conditions, item.headers or {}
        # A notice completes an earlier cancellation.
        if NOTICE_HEADER in headers or (item.partition, item.sequence) in self._marked:
            return False
        if conditions.key not in (None, item.key):  # The index has only a hash.
            return False
        if conditions.state == (TaskState.WAITING if _is_running(item) else TaskState.RUNNING):
            return False
        if conditions.name is None:
            return True
        if (kind := parse_kind(headers.get(KIND_HEADER, ""))) is not None:
            return kind.name == fitting_name(conditions.name)
        return item.task is not None and item.task.name == conditions.name

    async def _cancel(self, partition: int, items: Sequence[PeekedItem]) -> None:
        queue, submit = self._entry.name, self._cancellations.submit
        result = await submit(queue, partition, [item.sequence for item in items])
        ended, leased = set(result.ended), dict(result.leased)
        self._marked.update({(partition, sequence): None for sequence in leased})
        cancelled = [item for item in items if item.sequence in ended]
        self._tally.cancelled += len(cancelled)
        # A task that was running a moment ago may have sent its retry, to any partition.
        keys = [
            key
            for item in items
            if item.state == "leased" and (key := _retry_key(item)) is not None
        ]
        for each in self._partitions.layout(self._entry) if keys else ():
            retries = await submit(queue, each, keys=keys)
            for sequence in (*retries.ended, *dict(retries.leased)):
                self._marked[each, sequence] = None
        missing = [
            item for item in items if item.sequence not in ended and item.sequence not in leased
        ]
        self._marked.update({(partition, item.sequence): None for item in missing})
        for some in batched(cancelled, AT_ONCE, strict=False):
            await self._keep_hold()
            await asyncio.gather(*(self._complete(item) for item in some))

    async def _await_end(self, partition: int, sequence: int, until_s: float) -> None:
        """Wait for the end of a marked message, and count it."""
        clock = asyncio.get_running_loop().time
        situation = first = await self._situations.of_message(self._entry.name, partition, sequence)
        while situation.state in UNFINISHED and clock() < until_s:
            await self._situations.await_change(self._entry, situation, until_s)
            situation = await self._situations.of_message(self._entry.name, partition, sequence)
        if situation.state in UNFINISHED:
            self._tally.cancelling += 1
        elif situation.state == TaskState.CANCELLED:
            self._tally.cancelled += 1
            message = situation.message or first.message
            if situation.outcome == CANCELLED and message is not None:
                await self._complete(message)
        elif situation.state != TaskState.RETRIED:
            self._tally.finished += 1
        elif situation.lookup_id:
            await self._count_retry(situation.lookup_id)

    async def _count_retry(self, task_id: str) -> None:
        """Count the retry that a marked task has sent, unless it is among the marked messages."""
        newest = await self._situations.of_task(self._entry, task_id)
        stored = newest.stored
        if newest.state == TaskState.RETRIED:
            self._tally.escaped += 1
        elif (
            stored.outcome == CANCELLED and (stored.partition, stored.sequence) not in self._marked
        ):
            self._tally.cancelled += 1  # A tombstone has cancelled the retry.

    async def _complete(self, item: PeekedItem) -> None:
        """Notify the callers of a cancelled message."""
        tally = self._tally
        self._cancellations.record_cancelled(self._entry.name, item)
        steps = self._notifier.notifications_for(self._entry.name, item)
        if steps is None:
            return
        tally.ended_workflows += steps.ends_workflow
        # During an outage of the cache, retries for each task would hold the queue for hours.
        retry_s = 0.0 if tally.not_notified else NOTIFY_S
        if failure := await self._notifier.notify(item.id, steps, self._rights, retry_s):
            tally.not_notified += 1
            tally.not_notified_reason = tally.not_notified_reason or failure


def _belongs_to_workflow(item: PeekedItem) -> bool:
    headers = item.headers or {}
    kind = parse_kind(headers.get(KIND_HEADER, ""))
    return PARENT_HEADER in headers or (kind is not None and kind.framework == WORKFLOW)


def _is_running(item: PeekedItem) -> bool:
    return item.state == "leased" and not item.life.is_provisional


def _retry_key(item: PeekedItem) -> bytes | None:
    """Return the key of a task that retries by sending itself again, or else None."""
    headers = item.headers or {}
    kind = parse_kind(headers.get(KIND_HEADER, ""))
    if kind is None or kind.framework not in RETRY_BY_SENDING or ID_HEADER not in headers:
        return None
    return task_key(headers[ID_HEADER])
