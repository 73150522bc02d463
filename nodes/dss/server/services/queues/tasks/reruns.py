"""Runs an ended task again, with the same id."""

from functools import partial
from typing import Final

from dss.base.errors import Conflict, RemoteError
from dss.base.heartbeats import SNOOZED_HEADER
from dss.base.limits import DELAY_MS_MAX
from dss.base.task_formats import AGE_LIMIT_REASON, LARGE_VALUE_START, RERUN_HEADER
from dss.base.task_ids import KIND_HEADER, RETRY_HEADER, parse_kind
from dss.base.task_states import UNFINISHED, TaskState
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import Message, MessageWithOptions, SetTombstones
from dss.server.core.queues.receipts import message_id
from dss.server.core.queues.records import DEAD_HEADERS
from dss.server.core.queues.task_records import TaskRecord
from dss.server.core.queues.task_rows import task_of
from dss.server.services.queues.admin.items import UNREADABLE, PeekedItem
from dss.server.services.queues.admin.management import Management
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.tasks.attempts import Attempts
from dss.server.services.queues.tasks.notifier import Notifier, Rights, Send, outdated_result_key
from dss.server.services.queues.tasks.situations import RETRY_BY_SENDING, Situation, Situations

_DROPPED_HEADERS: Final = (*DEAD_HEADERS, SNOOZED_HEADER, RETRY_HEADER)
_SUPERSEDED: Final = (TaskState.RETRIED, TaskState.ACKNOWLEDGED)
"""The states of an ended message that do not show how its task has ended."""


class Reruns:
    def __init__(
        self,
        partitions: Partitions,
        situations: Situations,
        attempts: Attempts,
        management: Management,
        notifier: Notifier,
        send: Send,
    ) -> None:
        self._partitions = partitions
        self._situations = situations
        self._attempts = attempts
        self._management = management
        self._notifier = notifier
        self._send = send

    async def rerun(
        self, entry: QueueEntry, situation: Situation, dedup_id: str | None, rights: Rights
    ) -> tuple[str, str | None]:
        """Redrive a dead letter, or send a copy of an entry of the history.

        Return the id of the message, and why the task's earlier result was not deleted.
        """
        newest = await self._newest(entry, situation)
        if newest.state in UNFINISHED or (situation.state in _SUPERSEDED and newest.item):
            situation = newest
        if situation.state in UNFINISHED:
            machine = self._partitions.machines.get(situation.stored.partition)
            if dedup_id and machine is not None and machine.remembers(entry.name, dedup_id):
                return situation.id, None  # The response to this request was lost.
            raise Conflict("not_ended", f"the task is still {situation.state}")
        item = _message_to_rerun(entry, situation)
        if (key := situation.stored.task_key) is not None and len(entry.layout) != 1:
            # The copy lifts the tombstone of its own partition, but its retries may go to any.
            await self._partitions.execute_for(entry, SetTombstones(entry.name, (key,), True))
        start = partial(self._start, entry.name, item, dedup_id, newest.stored.record)
        return await self._notifier.outdating(outdated_result_key(entry.name, item), rights, start)

    async def _newest(self, entry: QueueEntry, situation: Situation) -> Situation:
        """Return the situation of the latest message of a message's task."""
        if situation.state in UNFINISHED or not situation.lookup_id:
            return situation
        newest = await self._situations.of_task(entry, situation.lookup_id)
        await self._attempts.add_to(entry.name, newest, situation.task_id)
        return newest

    async def _start(
        self, queue: str, item: PeekedItem, dedup_id: str | None, outdated: TaskRecord | None
    ) -> tuple[str, bool]:
        """Return the id of the message that runs, and False if an earlier request has sent it."""
        if _is_redriven(item):
            if not await self._management.redrive(queue, [item.id], None):
                raise Conflict("not_ended", "the dead letter has just been redriven or dropped")
            return item.id, True
        headers = {
            name: text
            for name, text in (item.headers or {}).items()
            if name not in _DROPPED_HEADERS
        }
        if item.task is not None and item.task.framework in RETRY_BY_SENDING:
            headers[RERUN_HEADER] = str(self._partitions.unix_ms())
        kind = parse_kind(headers.get(KIND_HEADER, ""))
        if kind is not None and outdated is not None and outdated.ttl_ms > kind.result_ttl_ms:
            # The copy may go to another partition. Its record must still outlast the outdated one.
            ttl_ms = min(outdated.ttl_ms, DELAY_MS_MAX)
            headers[KIND_HEADER] = kind._replace(result_ttl_ms=ttl_ms).header
        message = Message(item.body, item.base64, headers or None, item.key)
        is_rerun = task_of(message) is not None
        copy = MessageWithOptions(
            message, priority=item.priority, dedup_id=dedup_id, is_rerun=is_rerun
        )
        [outcome] = await self._send(queue, [copy])
        if outcome.status >= 400:
            raise RemoteError(outcome.status, outcome.body)
        if item.state == "dead":
            await self._management.drop_dead(queue, [item.id])
        return message_id(*outcome.body), not outcome.duplicate


def _is_redriven(item: PeekedItem) -> bool:
    # A redrive would not reset the age of a Dramatiq message, so it would be skipped again.
    return item.state == "dead" and item.reason != AGE_LIMIT_REASON


def _message_to_rerun(entry: QueueEntry, situation: Situation) -> PeekedItem:
    """Return the message of an ended task. Raise Conflict if it cannot run again."""
    queue = entry.name
    item = situation.item
    advice = "To run ended tasks again, give the queue a history"
    if entry.settings.history_ms is not None:
        advice = "Its history has only the tasks that are within its age and size limits"
    if situation.state == TaskState.UNKNOWN:
        raise Conflict(
            "not_stored",
            f"queue {queue!r} has never had this task, or no longer has its message. Check the id. "
            f"{advice}",
        )
    if item is None or item.headers == UNREADABLE.headers:
        raise Conflict("not_stored", f"queue {queue!r} no longer has the task's message. {advice}")
    if situation.stored.holder != queue:
        raise Conflict(
            "moved", f"the task has moved to queue {situation.stored.holder!r}: redrive it there"
        )
    if not _is_redriven(item) and item.base64 and item.body.startswith(LARGE_VALUE_START):
        raise Conflict(
            "not_stored", "the history does not keep the arguments of a large Celery message"
        )
    return item
