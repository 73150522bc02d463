"""Cancels a task, whether it waits or runs, and runs an ended task again."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from dss.base.errors import Conflict, DssError, RemoteError
from dss.base.heartbeats import SNOOZED_HEADER, DeliveryId
from dss.base.levels import HISTORY_LEVEL
from dss.base.task_formats import AGE_LIMIT_REASON, LARGE_VALUE_START, RERUN_HEADER
from dss.base.tasks import TaskSet
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import (
    Cancel,
    Message,
    MessageWithOptions,
    Withdraw,
    Withdrawn,
)
from dss.server.core.queues.endings import CANCELLED
from dss.server.core.queues.receipts import message_id
from dss.server.core.queues.records import DEAD_HEADERS
from dss.server.services.queues.admin.finished import Finished
from dss.server.services.queues.admin.items import UNREADABLE, PeekedItem
from dss.server.services.queues.admin.management import Management
from dss.server.services.queues.receive.workers import Workers
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.tasks.situations import (
    POLL_S,
    REPORT_S,
    UNFINISHED,
    Situation,
    Situations,
)
from dss.server.services.queues.types import AnyMessage, Outcome, as_kind

_DROPPED_HEADERS: Final = (*DEAD_HEADERS, SNOOZED_HEADER)
_RETRY_BY_SENDING: Final = ("celery", "dramatiq")
"""The frameworks whose task can have several messages."""
_FOLLOW_MS: Final = 5_000
"""How long a cancellation that has returned still follows a running task to its retry. By then, the
worker knows of the cancellation, and sends no retry.
"""
_FOLLOWED_MAX: Final = 200

Send = Callable[[str, Sequence[AnyMessage]], Awaitable[Sequence[Outcome]]]


class Actions:
    """Executes the operations that change one task."""

    def __init__(
        self,
        partitions: Partitions,
        situations: Situations,
        workers: Workers,
        finished: Finished,
        management: Management,
        send: Send,
    ) -> None:
        self._partitions = partitions
        self._situations = situations
        self._workers = workers
        self._finished = finished
        self._management = management
        self._send = send
        self._followers = TaskSet()

    def stop(self) -> None:
        self._followers.cancel()

    async def cancel(
        self, entry: QueueEntry, situation: Situation, wait_ms: int, *, leased: bool
    ) -> Situation:
        """Cancel a task, and wait up to `wait_ms` for its end. Return its situation then.

        The result keeps the task's last message even if the queue has deleted it, because the
        caller derives the notifications from it.

        Args:
            leased: if False, raise Conflict instead of cancelling a task that a worker has.
        """
        after = await self._cancel_with_retry(entry, situation, wait_ms, leased)
        if after.state in UNFINISHED and after.task_id and len(self._followers) < _FOLLOWED_MAX:
            self._followers.spawn(self._follow(entry, after))
        return after

    async def _follow(self, entry: QueueEntry, situation: Situation) -> None:
        with suppress(DssError):
            await self._cancel_with_retry(entry, situation, _FOLLOW_MS, leased=True)

    async def _cancel_with_retry(
        self, entry: QueueEntry, situation: Situation, wait_ms: int, leased: bool
    ) -> Situation:
        """Also cancel a retry that a worker has sent just before the task was stopped."""
        after = await self._cancel(entry, situation, wait_ms, leased)
        may_have_run = situation.worker is not None or situation.state == "running"
        if may_have_run and after.task_id and after.state in ("cancelled", "acknowledged"):
            retry = await self._situations.of_newer_message(entry, after)
            if retry is not None and retry.state in UNFINISHED:
                return await self._cancel(entry, retry, wait_ms, leased)
        return after

    async def _cancel(
        self, entry: QueueEntry, situation: Situation, wait_ms: int, leased: bool
    ) -> Situation:
        clock = asyncio.get_running_loop().time
        began_s = clock()
        handled: set[tuple[str, int]] = set()
        while situation.state in UNFINISHED:
            item = situation.item
            is_stored = item is not None and item.state != "ended"
            delivery = DeliveryId(situation.id, item.deliveries if item and is_stored else 0)
            is_new = (delivery.id, delivery.deliveries) not in handled
            if item is not None and is_stored and not item.life.outcome:
                result = await self._cancel_message(entry.name, item, leased)
                if result == Withdrawn():
                    return self._cancelled(entry.name, situation, item)
                if result.missing:
                    situation = await self._refreshed(entry, situation)
                    continue
            if not leased:
                raise Conflict("leased", f"a worker has received message {situation.id}")
            if is_new:
                handled.add((delivery.id, delivery.deliveries))
                await self._workers.announce_cancelled([(entry.name, delivery)])
            # A task that its worker cannot interrupt stops only if it notices the cancellation.
            is_stuck = situation.attempt is not None and bool(situation.attempt.uninterruptible)
            wait_s = min(wait_ms / 1_000, REPORT_S) if is_stuck else wait_ms / 1_000
            if not is_new and clock() >= began_s + wait_s:
                break
            await asyncio.sleep(min(POLL_S, wait_ms / 1_000))
            situation = await self._refreshed(entry, situation)
            if situation.outcome == CANCELLED and item is not None:
                return self._cancelled(entry.name, situation, item)
        return situation

    async def _cancel_message(self, queue: str, item: PeekedItem, leased: bool) -> Withdrawn:
        """Below feature level 7, withdraw the message instead, which a lease prevents."""
        partitions = self._partitions
        older = Withdraw(queue, (item.sequence,))
        if partitions.may_have_level(item.partition, HISTORY_LEVEL):
            newer = Cancel(queue, item.sequence, leased)
            status, body = await partitions.submit_with_fallback(item.partition, newer, older)
        else:
            status, body = await partitions.submit(item.partition, older)
        if status >= 400:
            raise RemoteError(status, body)
        return as_kind(Withdrawn, body)

    def _cancelled(self, queue: str, situation: Situation, item: PeekedItem) -> Situation:
        """Record and describe the end of a message that no worker has settled."""
        task = item.task
        self._finished.record_cancelled(
            queue, task.name if task else "", (task.id if task else None) or item.id
        )
        life = replace(item.life, outcome=CANCELLED, ended_at_ms=self._situations.unix_ms())
        has_started = situation.state == "running" or item.state != "leased"
        ended = replace(item, state="ended", life=life, tries=item.tries - (not has_started))
        stored = replace(situation.stored, item=ended, holder=queue)
        return Situation("cancelled", item.id, stored, task_id=situation.task_id)

    async def _refreshed(self, entry: QueueEntry, before: Situation) -> Situation:
        """Look up a task again. Follow it to its next message if its worker has retried it."""
        after = await self._situations.of_message(entry.name, before.id, before.task_id)
        if after.state in ("retried", "unknown") and after.task_id:
            return await self._situations.of(entry, after.task_id, "task")
        return after

    async def rerun(self, entry: QueueEntry, situation: Situation, dedup_id: str | None) -> str:
        """Redrive a dead letter, or send a copy of an entry of the history. Return the new id."""
        item = situation.item
        if situation.state in UNFINISHED:
            raise Conflict("not_ended", f"the task is still {situation.state}")
        if item is None or item.headers == UNREADABLE.headers:
            raise Conflict(
                "not_stored",
                f"queue {entry.name!r} no longer has the task's message. To run ended tasks again, "
                "give the queue a history",
            )
        if situation.stored.holder != entry.name:
            raise Conflict(
                "moved",
                f"the task has moved to queue {situation.stored.holder!r}: redrive it there",
            )
        # A redrive would not reset the age of a Dramatiq message, so it would be skipped again.
        if item.state == "dead" and item.reason != AGE_LIMIT_REASON:
            if not await self._management.redrive(entry.name, [item.id], None):
                raise Conflict("not_ended", "the dead letter has just been redriven or dropped")
            return item.id
        if item.base64 and item.body.startswith(LARGE_VALUE_START):
            raise Conflict(
                "not_stored", "the history does not keep the arguments of a large Celery message"
            )
        headers = {
            name: text
            for name, text in (item.headers or {}).items()
            if name not in _DROPPED_HEADERS
        }
        if item.task is not None and item.task.framework in _RETRY_BY_SENDING:
            headers[RERUN_HEADER] = str(self._situations.unix_ms())
        message = Message(item.body, item.base64, headers or None, item.key)
        copy = MessageWithOptions(message, priority=item.priority, dedup_id=dedup_id)
        [outcome] = await self._send(entry.name, [copy])
        if outcome.status >= 400:
            raise RemoteError(outcome.status, outcome.body)
        if item.state == "dead":
            await self._management.drop_dead(entry.name, [item.id])
        return message_id(*outcome.body)
