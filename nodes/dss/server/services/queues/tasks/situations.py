"""Resolves an id to the one state that the partitions have for its task, and waits for its end."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import Final, Literal

import msgspec

from dss.base.errors import Conflict, Unavailable
from dss.base.heartbeats import RunningAttempt
from dss.base.task_ids import fitting_name, task_key
from dss.base.task_states import UNFINISHED, TaskState
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.endings import CANCELLED, STATE_OF_OUTCOME
from dss.server.core.queues.receipts import message_id
from dss.server.services.queues.admin.finished import FinishedTask
from dss.server.services.queues.admin.items import PeekedItem
from dss.server.services.queues.receive.workers import WorkerRecord
from dss.server.services.queues.replicas.leader_reads import LEADER_BACKOFF_S
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.tasks.lookups import Lookups, Stored

IdKind = Literal["message", "task"]

RETRY_BY_SENDING: Final = ("celery", "dramatiq")
"""The frameworks that retry a task in a new message."""
_MESSAGE_ID: Final = re.compile(r"([0-9]{1,4})-([0-9]{1,18})")
_CLOCK_SEQUENCE_MIN: Final = 2**40
"""Sequence numbers follow the clock, so an id with a smaller one may be an application's own."""


class Situation(msgspec.Struct):
    """All that is known about a task at one moment."""

    state: TaskState
    stored: Stored = Stored()
    task_id: str = ""
    """The id that the task's sender has chosen, or "" if it has none or that is unknown."""
    worker: WorkerRecord | None = None
    """The worker that holds the message, or that runs the task."""
    attempt: RunningAttempt | None = None
    last: FinishedTask | None = None
    """The last attempt that a worker has reported as finished, if the state depends on it."""

    @property
    def id(self) -> str:
        """The id of the task's message, or "" if that is unknown."""
        stored = self.stored
        if stored.is_known:
            return message_id(stored.partition, stored.sequence)
        return self.attempt.id if self.attempt else ""

    @property
    def item(self) -> PeekedItem | None:
        return self.stored.item

    @property
    def message(self) -> PeekedItem | None:
        """The task's message, even if only its record keeps it."""
        return self.stored.item or self.stored.kept

    @property
    def outcome(self) -> int | None:
        """The code of the message's end, or None if it has none or that is unknown."""
        if self.item is None:
            return self.stored.outcome
        return self.item.life.outcome if self.item.state == "ended" else None

    @property
    def framework(self) -> str:
        task = self.item.task if self.item else None
        return self.stored.framework or (task.framework if task else "")

    @property
    def name(self) -> str:
        task = self.item.task if self.item else None
        return task.name if task else self.stored.name

    @property
    def lookup_id(self) -> str:
        """A text that finds the task's latest message, or "" if only its message id does."""
        return self.task_id or (self.stored.task_key or b"").hex()


class Situations:
    """Looks up tasks by their own ids, or by those of their messages."""

    def __init__(
        self,
        lookups: Lookups,
        partitions: Partitions,
        get_queue: Callable[[str], Awaitable[QueueEntry]],
    ) -> None:
        self._lookups = lookups
        self._partitions = partitions
        self._get_queue = get_queue

    async def of(
        self, entry: QueueEntry, text: str, by: IdKind | None = None, name: str | None = None
    ) -> Situation:
        """Return the situation of the task with an id. By default, the id's form gives its kind.

        Args:
            name: treat as unknown a task with another name, and the message id of a task that has
                a task id. Message ids are consecutive, so they can be guessed or confused.
        """
        if name is not None:
            self._partitions.require_task_records()
        situation = Situation(TaskState.UNKNOWN)
        numbers = None if by == "task" else self._parse(text)
        if numbers is not None:
            situation = await self.of_message(entry.name, *numbers)
            if name is not None and situation.stored.task_key is not None:
                situation = Situation(TaskState.UNKNOWN)
        if situation.state == TaskState.UNKNOWN and self.may_be_task_id(text, by):
            situation = await self.of_task(entry, text)
        if name is not None and not _may_have_name(situation, name):
            return Situation(TaskState.UNKNOWN)
        return situation

    async def wait(
        self,
        queue: str,
        text: str,
        by: IdKind | None,
        name: str | None,
        wait_ms: int,
        is_visible: Callable[[Situation], bool] | None = None,
    ) -> Situation:
        """Do as `of`, but wait up to `wait_ms` for the task's end. `retried` is no end.

        Args:
            is_visible: returns False for a task that the caller may not know of. It is unknown at
                once, because a wait would show when it ends.
        """
        clock = asyncio.get_running_loop().time
        until_s = clock() + wait_ms / 1_000
        if wait_ms:
            self._partitions.require_task_records()
        while True:
            entry = await self._get_queue(queue)
            try:
                situation = await self.of(entry, text, by, name)
                if situation.state == TaskState.RETRIED and wait_ms and situation.lookup_id:
                    situation = await self.of_task(entry, situation.lookup_id)
            except Unavailable:
                if clock() >= until_s:
                    raise
                await asyncio.sleep(LEADER_BACKOFF_S)  # The partition is electing a leader.
                continue
            if is_visible is not None and not is_visible(situation):
                return Situation(TaskState.UNKNOWN)
            is_open = situation.state in UNFINISHED or situation.state == TaskState.RETRIED
            if not is_open or clock() >= until_s:
                return situation
            await self.await_change(entry, situation, until_s)

    async def await_change(self, entry: QueueEntry, situation: Situation, until_s: float) -> None:
        """Return when a task's message, or else its retry, may have ended, or at `until_s`."""
        stored = situation.stored
        if situation.state in UNFINISHED:
            await self._lookups.await_end(
                entry.name, stored.partition, stored.sequence, (), until_s
            )
        elif (key := stored.task_key) is None:
            await asyncio.sleep(until_s - asyncio.get_running_loop().time())
        else:
            layout = self._partitions.layout(entry)
            waits = [
                asyncio.ensure_future(
                    self._lookups.await_end(entry.name, partition, key, stored.rank, until_s)
                )
                for partition in layout
            ]
            try:
                done, _ = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
                await asyncio.gather(*done)
            finally:
                for wait in waits:
                    wait.cancel()

    async def indexed_key(self, entry: QueueEntry, task_id: str) -> bytes | None:
        """Return the key of a task's messages, or None if only their payloads may have its id."""
        key = task_key(task_id)
        stored = await self._lookups.by_key(entry, key)
        # A worker of 0.4.0 sends the retry of an indexed task without the headers.
        may_have_others = not stored.is_known or stored.framework in RETRY_BY_SENDING
        return None if stored.has_unindexed and may_have_others else stored.task_key or key

    async def check_unambiguous(self, entry: QueueEntry, situation: Situation) -> None:
        """Raise Conflict if a message's id is also the id that a sender has given another task."""
        other = await self._lookups.by_key(entry, task_key(situation.id))
        if other.is_known and other.task_key != situation.stored.task_key:
            raise Conflict(
                "ambiguous_id",
                f"{situation.id} is the id of a message, and also that of another task. Add `by`",
            )

    async def runs_again(self, entry: QueueEntry, cancelled: Situation) -> bool:
        """Return True if a cancelled Celery task has a rerun, which notifications would fail."""
        if cancelled.framework != "celery" or not cancelled.lookup_id:
            return False
        newest = await self.of_task(entry, cancelled.lookup_id)
        if newest.id in ("", cancelled.id) or newest.outcome == CANCELLED:
            return False
        # The attempt that has sent a cancelled retry may still have its lease, which is marked.
        return newest.item is None or newest.item.life.outcome != CANCELLED

    def may_be_task_id(self, text: str, by: IdKind | None) -> bool:
        return by == "task" or (by is None and not self.issued_numbers(text))

    def issued_numbers(self, text: str) -> tuple[int, int] | None:
        """Return (partition, sequence number) if an id is certainly not an application's own."""
        numbers = self._parse(text)
        return numbers if numbers and numbers[1] >= _CLOCK_SEQUENCE_MIN else None

    def _parse(self, text: str) -> tuple[int, int] | None:
        found = _MESSAGE_ID.fullmatch(text)
        if found is None or int(found[1]) >= self._partitions.count:
            return None
        return int(found[1]), int(found[2])

    async def of_message(self, queue: str, partition: int, sequence: int) -> Situation:
        return situation_of(queue, await self._lookups.find(queue, partition, sequence))

    async def of_task(self, entry: QueueEntry, task_id: str) -> Situation:
        """Return the situation of the message that determines a task's state."""
        key = task_key(task_id)
        situation = situation_of(entry.name, await self._lookups.by_key(entry, key), task_id)
        if situation.state == TaskState.RETRIED and len(entry.layout) != 1:
            # The retry's partition may have been read just before the retry arrived.
            situation = situation_of(entry.name, await self._lookups.by_key(entry, key), task_id)
        is_open = situation.state in (TaskState.UNKNOWN, TaskState.RETRIED)
        # A worker of 0.4.0 acknowledges a Celery task early, and retries it without the headers.
        is_open |= situation.state == TaskState.ACKNOWLEDGED and situation.framework == "celery"
        if is_open and situation.stored.has_unindexed:
            item = await self._lookups.search(entry, task_id)
            if item is not None and item.life.sent_at_ms >= _sent_at_ms(situation.stored):
                newest = await self.of_message(entry.name, item.partition, item.sequence)
                newest.task_id = task_id
                return newest if newest.stored.is_known else situation
        return situation


def situation_of(queue: str, stored: Stored, asked_id: str = "") -> Situation:
    """Describe what a partition has stored.

    Args:
        asked_id: the task id that was looked up. A record has only its digest.
    """
    message = stored.item or stored.kept
    task = message.task if message else None
    task_id = ""
    if asked_id and stored.task_key == task_key(asked_id):
        task_id = asked_id
    elif message is not None and task is not None and task.id and task.id != message.id:
        task_id = task.id
    elif stored.task_key is not None and stored.framework == "worker":
        task_id = stored.task_key.hex()  # Only these ids always spell their keys.
    return Situation(stored_state(queue, stored), stored, task_id)


def stored_state(queue: str, stored: Stored) -> TaskState:
    """Return a task's state as far as its partition shows it."""
    item = stored.item
    if item is None:
        if stored.outcome is None:
            return TaskState.UNKNOWN
        return TaskState(STATE_OF_OUTCOME[stored.outcome])
    if item.state == "dead" or stored.holder != queue:
        return TaskState.FAILED
    if item.state == "ended":
        return TaskState(STATE_OF_OUTCOME[item.life.outcome])
    is_running = item.state == "leased" and not item.life.is_provisional
    return TaskState.RUNNING if is_running else TaskState.WAITING


def _may_have_name(situation: Situation, name: str) -> bool:
    if situation.item is None and not situation.stored.name:
        return True  # The end of a message without a task id is remembered without its name.
    return fitting_name(name) == fitting_name(situation.stored.name or situation.name)


def _sent_at_ms(stored: Stored) -> int:
    if stored.item is not None:
        return stored.item.life.sent_at_ms
    return stored.record.sent_at_ms if stored.record else 0
