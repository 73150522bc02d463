"""Cancels one task, whether it waits or runs, and notifies its callers."""

import asyncio
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from msgspec.structs import replace

from dss.base.errors import Conflict
from dss.base.heartbeats import DeliveryId
from dss.base.task_formats import RERUN_HEADER, Notifications
from dss.base.task_ids import task_key
from dss.base.task_states import UNFINISHED, TaskState
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import Cancel, Cancelled, CancelTasks, SetTombstones, Withdrawn
from dss.server.core.queues.endings import CANCELLED, STARTED
from dss.server.core.queues.receipts import message_id
from dss.server.services.queues.admin.finished import Finished
from dss.server.services.queues.admin.items import PeekedItem
from dss.server.services.queues.receive.workers import Workers
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.tasks.attempts import REPORT_S, Attempts
from dss.server.services.queues.tasks.notifier import Notifier, Rights
from dss.server.services.queues.tasks.situations import RETRY_BY_SENDING, Situation, Situations

HEARTBEAT_POLL_S: Final = 0.1
"""How often a cancellation reads the heartbeats of a task that runs without a lease."""
START_REPORT_S: Final = 1.0
"""A worker may report a start only after 0.1 s, and a busy one later."""
FOLLOWED_MAX: Final = 100
"""To how many retries a cancellation follows a task without a task id, which has no tombstone."""
MAY_HAVE_RETRY: Final = (TaskState.RETRIED, TaskState.ACKNOWLEDGED)


class Cancellation(NamedTuple):
    """The result of a cancellation."""

    situation: Situation
    notifications: Notifications | None = None
    not_notified: str | None = None
    """Why one of `notifications` has failed."""


class Cancellations:
    def __init__(
        self,
        partitions: Partitions,
        situations: Situations,
        attempts: Attempts,
        workers: Workers,
        finished: Finished,
        notifier: Notifier,
    ) -> None:
        self._partitions = partitions
        self._situations = situations
        self._attempts = attempts
        self._workers = workers
        self._finished = finished
        self._notifier = notifier

    async def cancel(
        self,
        entry: QueueEntry,
        situation: Situation,
        wait_ms: int,
        rights: Rights,
        *,
        leased: bool = True,
        state: str | None = None,
    ) -> Cancellation:
        """Cancel a task with its retries, and wait up to `wait_ms` for its end.

        Args:
            leased: if False, raise Conflict instead of cancelling a task that a worker has.
            state: raise Conflict instead of cancelling an unfinished task in another state.

        Raises:
            Conflict: also if the task's retry has gone to another queue.
        """
        situation = await self._follow_retry(entry, situation)
        if state == TaskState.WAITING:
            situation = await self._await_start_report(entry, situation)
        if situation.state in UNFINISHED and state not in (None, situation.state):
            code = "started" if situation.state == TaskState.RUNNING else "not_running"
            raise Conflict(code, f"the task is {situation.state}, so it was not cancelled")
        before = situation
        if situation.state in UNFINISHED or situation.state == TaskState.RETRIED:
            situation = await self._cancel(entry, situation, wait_ms, leased)
        if situation.state == TaskState.RETRIED:
            raise Conflict(
                "retry_escaped",
                f"the task was not cancelled: it has sent a retry, which queue {entry.name!r} does "
                "not have. Cancel the same id in the queue to which the task retries",
            )
        # A worker notifies the callers of a task that it stops.
        if situation.outcome != CANCELLED or await self._situations.runs_again(entry, situation):
            return Cancellation(situation)
        steps = self._notifier.notifications_for(entry.name, situation.message or before.message)
        if steps is None:
            return Cancellation(situation)
        failure = await self._notifier.notify(situation.id, steps, rights)
        return Cancellation(situation, steps, failure)

    async def _await_start_report(self, entry: QueueEntry, situation: Situation) -> Situation:
        """Look up a prefetched task again, because it may have started a moment ago."""
        clock = asyncio.get_running_loop().time
        until_s = clock() + START_REPORT_S
        while situation.state == TaskState.WAITING and clock() < until_s:
            if situation.item is None or situation.item.state != "leased":
                break
            await asyncio.sleep(HEARTBEAT_POLL_S)
            situation = await self._refreshed(entry, situation)
        return situation

    async def _cancel(
        self, entry: QueueEntry, situation: Situation, wait_ms: int, leased: bool
    ) -> Situation:
        clock = asyncio.get_running_loop().time
        until_s = clock() + wait_ms / 1_000
        # A task that its worker cannot interrupt stops only if it notices the cancellation.
        if situation.attempt is not None and situation.attempt.uninterruptible:
            until_s = min(until_s, clock() + REPORT_S)
        handled: set[str] = set()
        while True:
            if situation.id not in handled and len(handled) < FOLLOWED_MAX:
                handled.add(situation.id)
                await self._submit(entry, situation, leased)
            elif clock() >= until_s:
                return situation
            elif situation.item is None or situation.item.state == "ended":
                await asyncio.sleep(HEARTBEAT_POLL_S)
            else:
                await self._situations.await_change(entry, situation, until_s)
            situation = await self._refreshed(entry, situation)
            if situation.state not in UNFINISHED:
                return situation

    async def _submit(self, entry: QueueEntry, situation: Situation, leased: bool) -> None:
        """End or mark the task's messages, and notify the workers that have them."""
        stored, item = situation.stored, situation.item
        key = stored.task_key
        may_retry = situation.framework in RETRY_BY_SENDING and bool(situation.task_id)
        if key is None and may_retry and self._partitions.has_task_records:
            key = task_key(situation.task_id)  # A newer worker sends the retry with a task id.
        if key is not None and leased:
            await self._cancel_key(entry, stored.partition, key, has_run=_has_run(situation))
        is_done = stored.task_key is not None and leased
        if not is_done and item is not None and item.state not in ("ended", "dead"):
            command = Cancel(entry.name, item.sequence, leased)
            result = await self._partitions.execute(item.partition, command, Withdrawn)
            if result.leased and not leased:
                raise Conflict("leased", f"a worker has received message {item.id}")
            if result.leased:
                await self._announce(entry.name, [DeliveryId(item.id, 0)])
        if situation.state == TaskState.RUNNING and (item is None or item.state == "ended"):
            if not leased:
                raise Conflict("leased", f"a worker has received message {situation.id}")
            await self._announce(entry.name, [DeliveryId(situation.id, 0)])

    async def _cancel_key(self, entry: QueueEntry, home: int, key: bytes, *, has_run: bool) -> None:
        """Cancel a task in the partition of its known message, and in all where a retry may go."""
        partitions = [home, *set(self._partitions.layout(entry)) - {home}]
        results = await asyncio.gather(
            *(self.submit(entry.name, each, keys=[key]) for each in partitions)
        )
        # The worker of an earlier delivery may have stalled, and may still send a retry.
        may_retry = has_run or any(result.leased for result in results)
        if any(result.ended for result in results) and not may_retry:
            # A tombstone could only hit the retry of a task that reuses the id.
            lift = SetTombstones(entry.name, (key,), remove=True)
            await asyncio.gather(*(self._partitions.submit(each, lift) for each in partitions))

    async def submit(
        self, queue: str, partition: int, sequences: Sequence[int] = (), keys: Sequence[bytes] = ()
    ) -> Cancelled:
        """Cancel messages in one partition, and notify the workers that have any of them."""
        command = CancelTasks(queue, tuple(sequences), tuple(keys))
        ended: list[int] = []
        leased: dict[int, int] = {}
        while True:
            result = await self._partitions.execute(partition, command, Cancelled)
            ended += result.ended
            leased.update(result.leased)
            if not result.more:
                break
        if leased:
            ids = [DeliveryId(message_id(partition, each), count) for each, count in leased.items()]
            await self._announce(queue, ids)
        return Cancelled(tuple(ended), tuple(leased.items()))

    async def _announce(self, queue: str, deliveries: Iterable[DeliveryId]) -> None:
        await self._workers.announce_cancelled([(queue, delivery) for delivery in deliveries])

    async def _refreshed(self, entry: QueueEntry, before: Situation) -> Situation:
        """Look up a task again, and follow it to its retry."""
        stored = before.stored
        if stored.task_key is not None or not stored.is_known:
            after = await self._situations.of_task(entry, before.lookup_id)
        else:
            after = await self._situations.of_message(entry.name, stored.partition, stored.sequence)
        after.task_id = before.task_id
        await self._attempts.add_to(entry.name, after, before.task_id)
        if after.outcome == CANCELLED and before.item is not None and after.id == before.id:
            self.record_cancelled(entry.name, before.item)
            if after.message is None:  # The response still describes the task.
                after.stored = replace(after.stored, kept=before.item)
        if after.framework == "" and before.framework in RETRY_BY_SENDING:
            after.stored = replace(after.stored, framework=before.framework)
        if after.state == TaskState.CANCELLED and stored.task_key is None:
            # Without a tombstone, a worker can send a retry just before it is interrupted.
            newest = await self._newest(entry, after) if _has_run(before) else after
            headers = (newest.item.headers if newest.item else None) or {}
            is_retry = newest.state in UNFINISHED and RERUN_HEADER not in headers
            return newest if is_retry else after
        return await self._follow_retry(entry, after)

    async def _follow_retry(self, entry: QueueEntry, situation: Situation) -> Situation:
        """Return the situation of a later message if a task's worker has sent the task again."""
        may_have_retry = situation.state in MAY_HAVE_RETRY or situation.outcome == STARTED
        return await self._newest(entry, situation) if may_have_retry else situation

    async def _newest(self, entry: QueueEntry, situation: Situation) -> Situation:
        if not situation.lookup_id:
            return situation
        newest = await self._situations.of_task(entry, situation.lookup_id)
        if not newest.stored.is_known or newest.id == situation.id:
            return situation
        newest.task_id = situation.task_id or newest.task_id
        await self._attempts.add_to(entry.name, newest)
        return newest

    def record_cancelled(self, queue: str, item: PeekedItem) -> None:
        """List among the finished tasks a message that no worker has settled."""
        task = item.task
        self._finished.record_cancelled(
            queue, task.name if task else "", (task.id if task else None) or item.id
        )


def _has_run(situation: Situation) -> bool:
    """Return True if a task that retries by sending itself again may have done so."""
    was_delivered = situation.item is None or situation.item.deliveries > 0
    return was_delivered and situation.framework in (*RETRY_BY_SENDING, "")
