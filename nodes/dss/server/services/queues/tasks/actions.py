"""Cancels a task, whether it waits or runs, and runs an ended task again."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from dss.base.errors import Conflict, DssError, RemoteError
from dss.base.heartbeats import SNOOZED_HEADER, DeliveryId
from dss.base.task_formats import AGE_LIMIT_REASON, LARGE_VALUE_START, RERUN_HEADER
from dss.base.tasks import TaskSet
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import (
    Cancel,
    Message,
    MessageWithOptions,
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
from dss.server.services.queues.tasks.retry_holds import RetryHolds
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
_SUPERSEDED: Final = ("retried", "acknowledged")
"""The states of an ended message that do not show whether its task has ended."""
_MAY_HAVE_RETRY: Final = (*_SUPERSEDED, "cancelled", "unknown")
"""A worker can be interrupted, or can die, just after it has sent a task's retry."""
_RENEW_HOLD_S: Final = 1.0
_FOLLOW_MS: Final = 5_000
"""How long a cancellation that has returned still follows a running task to its retry. By then, the
worker knows of the cancellation, and sends no retry.
"""
_FOLLOWED_MAX: Final = 200

Send = Callable[[str, Sequence[AnyMessage]], Awaitable[Sequence[Outcome]]]


def _retries_by_sending(situation: Situation) -> bool:
    """Return True if the task may have other messages with the same task id."""
    task = situation.item.task if situation.item else None
    return bool(situation.task_id) and (task is None or task.framework in _RETRY_BY_SENDING)


class _Hold:
    """The hold of one cancellation on its task's retries. A waiting task needs none.

    Args:
        is_enabled: False if the cancellation leaves a running task alone, and so its retries.
    """

    def __init__(self, holds: RetryHolds, queue: str, *, is_enabled: bool) -> None:
        self._is_enabled = is_enabled
        self._holds = holds
        self._queue = queue
        self._task_id = ""
        self._renewed_s = -math.inf

    async def renew(self, situation: Situation) -> None:
        if not self._is_enabled:
            return
        self._task_id = situation.task_id
        await self._holds.hold(self._queue, self._task_id)
        self._renewed_s = asyncio.get_running_loop().time()

    async def keep(self, situation: Situation) -> None:
        """Place the hold if the task can send retries, and renew it when that is due."""
        is_due = asyncio.get_running_loop().time() >= self._renewed_s + _RENEW_HOLD_S
        if is_due and _retries_by_sending(situation):
            await self.renew(situation)

    async def release(self) -> None:
        if self._task_id:
            await self._holds.release(self._queue, self._task_id)


class Actions:
    """Executes the operations that change one task."""

    def __init__(
        self,
        partitions: Partitions,
        situations: Situations,
        workers: Workers,
        finished: Finished,
        management: Management,
        holds: RetryHolds,
        send: Send,
    ) -> None:
        self._partitions = partitions
        self._situations = situations
        self._workers = workers
        self._finished = finished
        self._management = management
        self._holds = holds
        self._send = send
        self._followers = TaskSet()

    def stop(self) -> None:
        self._followers.cancel()

    async def cancel(
        self, entry: QueueEntry, situation: Situation, wait_ms: int, *, leased: bool
    ) -> Situation:
        """Cancel a task, and wait up to `wait_ms` for its end. Return its situation then.

        The cancellation applies to the task, so it follows the task to its retries.
        The result keeps the task's last message even if the queue has deleted it, because the
        caller derives the notifications from it.

        Args:
            leased: if False, raise Conflict instead of cancelling a task that a worker has.
        """
        after = await self._cancel(entry, situation, wait_ms, leased)
        if after.state in UNFINISHED and after.task_id and len(self._followers) < _FOLLOWED_MAX:
            self._followers.spawn(self._follow(entry, after))
        return after

    async def _follow(self, entry: QueueEntry, situation: Situation) -> None:
        with suppress(DssError):
            await self._cancel(entry, situation, _FOLLOW_MS, leased=True)

    async def _cancel(
        self, entry: QueueEntry, situation: Situation, wait_ms: int, leased: bool
    ) -> Situation:
        hold = _Hold(self._holds, entry.name, is_enabled=leased)
        if situation.state in _SUPERSEDED and _retries_by_sending(situation):
            await hold.renew(situation)
            situation = await self._newest(entry, situation)
        after = await self._cancel_messages(entry, situation, wait_ms, leased, hold)
        if after.state not in UNFINISHED:
            await hold.release()
        return after

    async def _cancel_messages(
        self, entry: QueueEntry, situation: Situation, wait_ms: int, leased: bool, hold: _Hold
    ) -> Situation:
        """Cancel one message of a task after the other, until the task has ended."""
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
                    ended = self._cancelled(entry.name, situation, item)
                    if not item.deliveries:
                        return ended
                    situation = await self._with_retry(entry, ended, ended, hold)
                    continue
                if result.missing:
                    situation = await self._refreshed(entry, situation, hold)
                    continue
            if not leased:
                raise Conflict("leased", f"a worker has received message {situation.id}")
            await hold.keep(situation)
            if is_new:
                handled.add((delivery.id, delivery.deliveries))
                await self._workers.announce_cancelled([(entry.name, delivery)])
            # A task that its worker cannot interrupt stops only if it notices the cancellation.
            is_stuck = situation.attempt is not None and bool(situation.attempt.uninterruptible)
            wait_s = min(wait_ms / 1_000, REPORT_S) if is_stuck else wait_ms / 1_000
            if not is_new and clock() >= began_s + wait_s:
                break
            await asyncio.sleep(min(POLL_S, wait_ms / 1_000))
            situation = await self._refreshed(entry, situation, hold)
        return situation

    async def _cancel_message(self, queue: str, item: PeekedItem, leased: bool) -> Withdrawn:
        command = Cancel(queue, item.sequence, leased)
        status, body = await self._partitions.submit(item.partition, command)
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

    async def _refreshed(self, entry: QueueEntry, before: Situation, hold: _Hold) -> Situation:
        """Look up a task again. Follow it to its next message if its worker has retried it."""
        after = await self._situations.of_message(entry.name, before.id, before.task_id)
        if after.outcome == CANCELLED and before.item is not None:
            after = self._cancelled(entry.name, after, before.item)
        return await self._with_retry(entry, before, after, hold)

    async def _with_retry(
        self, entry: QueueEntry, before: Situation, after: Situation, hold: _Hold
    ) -> Situation:
        """Return the situation of a message's retry, or `after` if the message has none.

        Args:
            before: an earlier situation of the message, which the queue may have deleted since.
        """
        if after.state not in _MAY_HAVE_RETRY or not _retries_by_sending(before):
            return after
        await hold.renew(before)
        newer = await self._situations.of_newer_message(entry, before)
        if newer is not None and newer.item and RERUN_HEADER in (newer.item.headers or {}):
            return after  # Another request has ended the task, and a user has run it again.
        if newer is not None and (before.item is not None or newer.state in UNFINISHED):
            if newer.state in UNFINISHED:
                return newer
            return await self._with_retry(entry, newer, newer, hold)
        return await self._newest(entry, after) if after.state in ("retried", "unknown") else after

    async def _newest(self, entry: QueueEntry, earlier: Situation) -> Situation:
        """Return the situation of a task's newest message, or `earlier` if none is known."""
        clock = asyncio.get_running_loop().time
        deadline_s = clock() + REPORT_S
        while True:
            newest = await self._situations.of(entry, earlier.task_id, "task")
            # A retry that was acknowledged early is visible only after its worker's heartbeat.
            if newest.state != "retried" or clock() >= deadline_s:
                return earlier if newest.state == "unknown" else newest
            await asyncio.sleep(POLL_S)

    async def _to_rerun(self, entry: QueueEntry, situation: Situation) -> Situation:
        """Return the situation that decides whether a message's task can run again."""
        if situation.state in UNFINISHED or not _retries_by_sending(situation):
            return situation
        if situation.state in _SUPERSEDED:
            newest = await self._newest(entry, situation)
            return newest if newest.item or newest.state in UNFINISHED else situation
        newer = await self._situations.of_newer_message(entry, situation)
        return newer if newer is not None and newer.state in UNFINISHED else situation

    async def rerun(self, entry: QueueEntry, situation: Situation, dedup_id: str | None) -> str:
        """Redrive a dead letter, or send a copy of an entry of the history. Return the new id."""
        situation = await self._to_rerun(entry, situation)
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
