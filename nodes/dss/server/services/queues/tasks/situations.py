"""Derives the one state of a task from its message and from the workers' heartbeats.

The message decides, with two exceptions. A lease counts as running once its start is recorded or a
heartbeat lists it. And where the message has ended without an outcome, as when Celery acknowledges
a task before running it, only the heartbeats know more.
"""

import asyncio
import re
from collections.abc import Callable
from typing import Final, Literal

import msgspec

from dss.base.heartbeats import RunningAttempt
from dss.base.task_formats import rerun_time_s
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.endings import ACKNOWLEDGED, STARTED, STATE_OF_OUTCOME
from dss.server.core.queues.receipts import parse_id
from dss.server.services.queues.admin.finished import FinishedTask
from dss.server.services.queues.admin.items import PeekedItem
from dss.server.services.queues.receive.workers import WorkerRecord
from dss.server.services.queues.tasks.lookups import Attempts, Lookups, Stored, recency

REPORT_S: Final = 2.0
"""How long a worker needs to report the start or the end of an attempt: two heartbeats."""
POLL_S: Final = 0.1
UNFINISHED: Final = ("waiting", "running")

IdKind = Literal["message", "task"]

_MESSAGE_ID: Final = re.compile(r"([0-9]{1,4})-([0-9]{1,18})")
_CLOCK_SEQUENCE_MIN: Final = 2**40
"""Sequence numbers follow the clock, so an id with a smaller one may be an application's own."""
_ACK_DELAY_MS: Final = 500
_USES_MESSAGE_IDS: Final = ("worker", "consume")


class Situation(msgspec.Struct):
    """All that is known about a task at one moment."""

    state: str
    id: str = ""
    """The id of its message, or "" if that is unknown."""
    stored: Stored = Stored()
    worker: WorkerRecord | None = None
    """The worker that holds the message, or that runs the task."""
    attempt: RunningAttempt | None = None
    last: FinishedTask | None = None
    """The last attempt that a worker has reported as finished, if the state depends on it."""
    task_id: str = ""
    """The id that Celery, Dramatiq or Django has given to the task, or ""."""

    @property
    def item(self) -> PeekedItem | None:
        return self.stored.item

    @property
    def outcome(self) -> int | None:
        """The code of the message's end, or None if it has none or that is unknown."""
        if self.item is None:
            return self.stored.outcome
        return self.item.life.outcome if self.item.state == "ended" else None

    def set_running(self, worker: WorkerRecord, attempt: RunningAttempt) -> None:
        self.state = "running"
        self.worker = worker
        self.attempt = attempt
        self.task_id = self.task_id or attempt.task_id


class Situations:
    """Looks up tasks by the id of their message, or by the id that their framework has chosen."""

    def __init__(
        self, lookups: Lookups, partition_count: Callable[[], int], unix_ms: Callable[[], int]
    ) -> None:
        self._lookups = lookups
        self._partition_count = partition_count
        self.unix_ms = unix_ms

    async def of(self, entry: QueueEntry, text: str, by: IdKind | None = None) -> Situation:
        """Return the situation of the task with an id. By default, the id's form gives its kind."""
        numbers = None if by == "task" else self._parse(text)
        if numbers is not None:
            situation = await self._of_message(entry.name, *numbers)
            if situation.state != "unknown" or by or self.issued_numbers(text):
                return situation
        return Situation("unknown") if by == "message" else await self._of_task(entry, text)

    async def of_stored(self, entry: QueueEntry, text: str, by: IdKind | None = None) -> Situation:
        """Return what a task's message alone shows, without waiting for any heartbeat."""
        parse = self._parse if by == "message" else self.issued_numbers
        numbers = None if by == "task" else parse(text)
        if numbers is None and by != "message" and (item := await self._lookups.task(entry, text)):
            numbers = item.partition, item.sequence
        if numbers is None:
            return Situation("unknown")
        stored = await self._lookups.message(entry.name, *numbers)
        return Situation(stored_state(entry.name, stored), f"{numbers[0]}-{numbers[1]}", stored)

    async def of_message(self, queue: str, message_id: str, task_id: str) -> Situation:
        """Look up a task again, with the ids of an earlier situation."""
        return await self._of_message(queue, *parse_id(message_id), task_id)

    async def of_newer_message(self, entry: QueueEntry, earlier: Situation) -> Situation | None:
        """Look for a later message of a task among the newest messages of its queue."""
        newer = await self._lookups.task(entry, earlier.task_id, newest_only=True)
        if newer is None or newer.id == earlier.id:
            return None
        # Without a history, an older message that is not settled yet can be the only match.
        if earlier.item is not None and recency(newer) < recency(earlier.item):
            return None
        return await self._of_item(entry.name, newer, earlier.task_id)

    def issued_numbers(self, text: str) -> tuple[int, int] | None:
        """Return (partition, sequence number) if an id is certainly not an application's own."""
        numbers = self._parse(text)
        return numbers if numbers and numbers[1] >= _CLOCK_SEQUENCE_MIN else None

    def _parse(self, text: str) -> tuple[int, int] | None:
        found = _MESSAGE_ID.fullmatch(text)
        if found is None or int(found[1]) >= self._partition_count():
            return None
        return int(found[1]), int(found[2])

    async def _of_message(
        self, queue: str, partition: int, sequence: int, task_id: str = ""
    ) -> Situation:
        stored = await self._lookups.message(queue, partition, sequence)
        situation = Situation(stored_state(queue, stored), f"{partition}-{sequence}", stored)
        item = stored.item
        task = item.task if item else None
        situation.task_id = (task.id or "") if task and task.framework != "worker" else task_id
        is_leased = situation.state in UNFINISHED and item is not None and item.state == "leased"
        is_retry = situation.state in UNFINISHED and task and task.retries
        if is_leased or is_retry:
            attempts = await self._lookups.attempts(queue, situation.id, situation.task_id)
            _add_lease(situation, attempts)
        elif situation.state in ("acknowledged", "unknown"):
            await self._add_reports(queue, situation)
        return situation

    async def _add_reports(self, queue: str, situation: Situation) -> None:
        """Refine an end without an outcome. After an early ack, the task may still be running."""
        clock, deadline_s = asyncio.get_running_loop().time, 0.0
        while True:
            attempts = await self._lookups.attempts(queue, situation.id, situation.task_id)
            self._add_attempts(situation, _without_earlier_failure(situation, attempts))
            deadline_s = deadline_s or self._lookups.reconnection_ends_s()
            may_be_running = situation.state == "acknowledged" and situation.outcome == STARTED
            if not may_be_running or clock() >= deadline_s:
                return
            await asyncio.sleep(POLL_S)

    async def _of_task(self, entry: QueueEntry, task_id: str) -> Situation:
        item = await self._lookups.task(entry, task_id)
        situation = await self._of_item(entry.name, item, task_id)
        if situation.state == "unknown":
            situation = await self._of_reported(entry.name, task_id)
        while situation.state in ("unknown", "retried"):
            # The worker may have sent the retry while the search was reading older messages.
            situation.task_id = task_id
            newer = await self.of_newer_message(entry, situation)
            if newer is None:
                return self._without_reported_retry(situation)
            if newer.state != "retried":
                return newer
            situation = newer
        return situation

    def _without_reported_retry(self, newest: Situation) -> Situation:
        """Ignore a heartbeat's report of a retry if the task has no later message.

        Reports name no message, so a late one can be about the attempt that has sent this one.
        """
        if newest.state == "retried" and newest.outcome == STARTED:
            newest.state, newest.last = "acknowledged", None
            self._add_attempts(newest, Attempts())
        return newest

    async def _of_item(self, queue: str, item: PeekedItem | None, task_id: str) -> Situation:
        if item is None:
            return Situation("unknown")
        return await self._of_message(queue, item.partition, item.sequence, task_id)

    async def _of_reported(self, queue: str, task_id: str) -> Situation:
        """Look for a task that has no message. Wait for the heartbeats that may be about it."""
        clock = asyncio.get_running_loop().time
        reported_s, reconnected_s = clock() + REPORT_S, 0.0
        while True:
            attempts = await self._lookups.attempts(queue, "", task_id)
            reconnected_s = reconnected_s or self._lookups.reconnection_ends_s()
            running = [attempt for worker in attempts.workers for attempt in worker.running]
            if running and (numbers := self._parse(running[-1].id)):
                situation = await self._of_message(queue, *numbers, task_id)
            else:
                situation = Situation("unknown", task_id=task_id)
                self._add_attempts(situation, attempts)
            frameworks = (one.heartbeat.framework for one in attempts.workers if one.heartbeat)
            may_be_reported = any(name not in _USES_MESSAGE_IDS for name in frameworks)
            is_over = clock() >= max(reconnected_s, reported_s if may_be_reported else 0.0)
            if situation.state not in ("unknown", "retried") or is_over:
                return situation
            await asyncio.sleep(POLL_S)

    def _add_attempts(self, situation: Situation, attempts: Attempts) -> None:
        """Refine the state of a message that has left its queue without an outcome."""
        for worker in attempts.workers:
            # Releases before 0.4.0 did not mark an early ack.
            acks_early = worker.heartbeat is not None and worker.heartbeat.framework == "celery"
            for attempt in worker.running:
                if attempt.id == situation.id and (acks_early or situation.outcome != ACKNOWLEDGED):
                    situation.set_running(worker, attempt)
                    return
        item, last = situation.item, attempts.last
        rerun_s = rerun_time_s(item.headers or {}) if item else None
        if last is not None and rerun_s and self.unix_ms() - last.ago_ms <= 1_000 * rerun_s:
            last = None  # It belongs to the earlier run.
        ended_at_ms = item.life.ended_at_ms if item else situation.stored.ended_at_ms
        ended_ago_ms = self.unix_ms() - ended_at_ms
        is_sent_again = last is not None and last.outcome in ("retried", "snoozed")
        if last is not None and situation.outcome == STARTED:
            # An attempt that has ended before an early ack belongs to an earlier message of the
            # task. But a short final attempt can end before its ack is committed.
            slack_ms = 0 if is_sent_again else _ACK_DELAY_MS
            last = last if last.ago_ms <= ended_ago_ms + slack_ms else None
        if last is not None:
            if not is_sent_again:
                situation.state, situation.last = last.outcome, last
            elif situation.outcome is not None or not situation.id:
                situation.state, situation.last = "retried", last
        elif situation.outcome == STARTED and ended_ago_ms < 1_000 * REPORT_S:
            situation.state = "running"


def stored_state(queue: str, stored: Stored) -> str:
    """Return a task's state as far as its message shows it."""
    item = stored.item
    if item is None:
        return "unknown" if stored.outcome is None else STATE_OF_OUTCOME[stored.outcome]
    if item.state == "dead" or stored.holder != queue:
        return "failed"
    if item.state == "ended":
        return STATE_OF_OUTCOME[item.life.outcome]
    return "running" if item.state == "leased" and not item.life.is_provisional else "waiting"


def _without_earlier_failure(situation: Situation, attempts: Attempts) -> Attempts:
    """Ignore a failed attempt that cannot have led to a message's ack.

    Only Celery and Dramatiq acknowledge a failure. Any other task has been retried or redriven.
    """
    task = situation.item.task if situation.item else None
    may_ack_failures = situation.task_id and not (task and task.framework == "django")
    if situation.outcome != ACKNOWLEDGED or may_ack_failures or attempts.last is None:
        return attempts
    is_last = attempts.last.outcome in ("succeeded", "cancelled")
    return attempts if is_last else Attempts(attempts.workers)


def _add_lease(situation: Situation, attempts: Attempts) -> None:
    """Add the worker that holds a message, and the failure that has caused a retry."""
    item = situation.item
    assert item is not None
    if attempts.last is not None and attempts.last.outcome == "retried":
        situation.last = attempts.last
    for worker in attempts.workers if item.state == "leased" else ():
        prefetched = worker.heartbeat.prefetched if worker.heartbeat else []
        numbers = [one.deliveries for one in prefetched] + [one[2] for one in worker.received]
        if item.deliveries in numbers:
            situation.worker = worker
        for attempt in worker.running:
            if (attempt.id, attempt.deliveries) == (situation.id, item.deliveries):
                situation.set_running(worker, attempt)
                return
