"""Tells a caller who waits for a Celery or Dramatiq result that its task has ended without one.

Nothing stores a result for a task that was purged, so the waiter also follows the task's message.
A sender remembers its messages' ids, whose lookups are cheap. Another process searches the queue
for the task's id, and remembers the message that it finds.

Only a message's positive end counts. An id that is unknown may belong to a step that is not sent
yet, or to a task that was acknowledged early. One search confirms the end, because a retry or a
rerun has the same task id in a newer message. Lookups run in the background, so that slow or
unavailable queue nodes never delay a result.

The exceptions are a stored failure and a confirmed end, which a redrive or a rerun outdates. A
waiter checks that once before it reports them, with a short timeout.
"""

import asyncio
import math
from collections import OrderedDict
from collections.abc import Collection, Coroutine, Iterable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from heapq import nsmallest
from itertools import islice
from time import monotonic
from typing import Any, Final

from dss.base.backoff import Backoff
from dss.base.errors import DssError
from dss.base.tasks import TaskSet

TASKS_MAX: Final = 10_000
"""How many tasks a tracker remembers, which takes about 3 MB."""
WATCHED_MAX: Final = 1_000
"""How many of a group's unfinished tasks a waiter follows at a time."""
LOOKUPS_MAX: Final = 20
"""How many lookups one check starts."""
SEARCHED_QUEUES_MAX: Final = 16
LOOKUP_BACKOFF: Final = Backoff(0.5, 5.0, factor=1.5, jitter=True)
SEARCH_BACKOFF: Final = Backoff(1.0, 60.0, factor=2.0, jitter=True)
REDRIVEN_BACKOFF: Final = Backoff(0.02, 1.0, factor=1.5)
"""The intervals at which a waiter polls while the stored failure of its task is outdated."""
LOOKUP_S: Final = 30.0
"""The timeout of a lookup in the background."""
BLOCKING_LOOKUP_S: Final = 1.0
"""The timeout of a lookup that delays a result."""
BLOCKING_SEARCH_SHARE: Final = 0.1
"""The share of `LOOKUP_S` for which searches may delay results. A group can have many failures."""
GRACE_S: Final = 1.0
"""How long a worker or a canceller has to store a result after the end of a message. A worker has
as long to settle a message after it has stored a failure, or to delete a failure after a start.
"""
FRESH_S: Final = 3.0
"""How long a confirmed end is valid. The task can be run again at any time."""

ENDS_WITHOUT_RESULT: Final = ("cancelled", "expired", "deleted")
_MAY_CONTINUE: Final = ("retried", "acknowledged", "unknown", "succeeded", "failed")
"""The states of a message whose task may have a newer one. A rerun deletes the earlier result."""

Status = Any
"""A `TaskStatus` of the SDK, which is in a higher layer."""


@dataclass(slots=True)
class _Task:
    queue: str = ""
    message_id: str = ""
    """Empty if the task's current message must be searched for."""
    due_s: float = 0.0
    lookups: int = 0
    end: Status | None = None
    confirmed_s: float = -math.inf
    is_pending: bool = False
    """True if the task was waiting or running at its send or its last lookup."""
    has_succeeded: bool = False
    running_since_s: float = math.inf
    """When a waiter first found the task running although it has a stored failure."""
    previous: tuple[str, str] | None = None
    """The task id and queue of the preceding step of a pipeline."""


class TaskTracker:
    """Follows tasks by the ids that their framework has chosen. It is thread-safe.

    Args:
        client: a blocking client of the cluster that has the queues.
        ends: the states that `find_end` reports.
    """

    def __init__(self, client: Any, ends: Collection[str] = ENDS_WITHOUT_RESULT) -> None:
        self._client = client
        self._ends = ends
        self._tasks = OrderedDict[str, _Task]()
        self._lookups = TaskSet()
        self._search_at_s = 0.0
        """One search for an unknown message runs at a time, however many callers wait."""
        self._may_block_at_s = 0.0
        self._may_block_for_search_at_s = -math.inf

    def __contains__(self, task_id: str) -> bool:
        return task_id in self._tasks

    def record(self, task_id: str, queue: str, message_id: str) -> None:
        """Remember the message that a send has returned."""
        self._add(task_id, _Task(queue, message_id, is_pending=True))

    def record_step(self, task_id: str, previous_id: str, previous_queue: str) -> None:
        """Remember that a task is sent only after another one has succeeded."""
        self._add(task_id, _Task(previous=(previous_id, previous_queue)))

    def earlier_steps(self, task_id: str) -> list[tuple[str, str]]:
        """Return the id and queue of the unfinished steps before a task, the earliest first."""
        steps: dict[str, str] = {}
        while (
            (task := self._tasks.get(task_id)) and task.previous and task.previous[0] not in steps
        ):
            task_id, queue = task.previous
            if (step := self._tasks.get(task_id)) is not None and step.has_succeeded:
                break
            steps[task_id] = queue
        return list(reversed(steps.items()))

    def is_pending(self, task_id: str) -> bool:
        """Return True if the task was last known to wait or run."""
        task = self._tasks.get(task_id)
        return task is not None and task.is_pending

    def _add(self, task_id: str, task: _Task) -> _Task:
        self._tasks[task_id] = task
        if len(self._tasks) > TASKS_MAX:
            with suppress(KeyError):
                self._tasks.popitem(last=False)
        return task

    def find_end(self, task_ids: Iterable[str], queues: Sequence[str]) -> tuple[str, Status] | None:
        """Return the id and status of a task that has ended, or start the lookups that are due.

        Call this about once a second. After an end, read the result again: it may have arrived.

        Args:
            queues: the queues that may have the tasks.
        """
        now_s = monotonic()
        tasks = {
            task_id: self._tasks.get(task_id) or self._add(task_id, _Task())
            for task_id in islice(task_ids, WATCHED_MAX)
        }
        for task_id, task in tasks.items():
            if task.end is not None and now_s < task.confirmed_s + FRESH_S:
                end = task.end
                # The task may have been run again since its end was confirmed.
                if not self.is_redriven(task_id, queues):
                    return task_id, end
                task.end = None
        due = [(task_id, task) for task_id, task in tasks.items() if task.due_s <= now_s]
        located = [pair for pair in due if pair[1].message_id and pair[1].end is None]
        chosen = nsmallest(LOOKUPS_MAX, located, key=lambda pair: pair[1].due_s)
        if unconfirmed := [pair for pair in due if pair[1].end is not None]:
            chosen.append(unconfirmed[0])
        elif now_s >= self._search_at_s and (lost := [one for one in due if not one[1].message_id]):
            chosen.append(min(lost, key=lambda pair: pair[1].due_s))
            self._search_at_s = now_s + LOOKUP_S
        for _, task in chosen:
            task.due_s = now_s + LOOKUP_S

        async def start(client: Any) -> None:
            for task_id, task in chosen:
                self._lookups.spawn(self._update(client, task_id, task, queues), "dss-task-lookup")

        if chosen:
            with suppress(DssError):
                self._client.run(start)
        return None

    async def _update(self, client: Any, task_id: str, task: _Task, queues: Sequence[str]) -> None:
        is_search = not task.message_id and task.end is None
        backoff = SEARCH_BACKOFF if is_search else LOOKUP_BACKOFF
        delay_s = backoff.delay_s(task.lookups)
        task.lookups += 1
        try:
            async with asyncio.timeout(LOOKUP_S):
                if task.end is not None:
                    await self._confirm(client, task_id, task, queues)
                    return
                if is_search:
                    queue, status = await _search(client, task_id, [task.queue, *queues])
                else:
                    queue = task.queue
                    status = await client.queue(queue).status(task.message_id)
                self._follow(task, queue, status)
                if task.end is not None:
                    delay_s = GRACE_S
                elif is_search != (not task.message_id):
                    delay_s, task.lookups = 0.0, 0
        except DssError, TimeoutError:  # The nodes are down or old, or the token is too narrow.
            delay_s = SEARCH_BACKOFF.delay_s(task.lookups)
        finally:
            task.due_s = monotonic() + delay_s
            if is_search:
                self._search_at_s = monotonic()

    def _follow(self, task: _Task, queue: str, status: Status) -> None:
        task.end = status if status.state in self._ends else None
        task.confirmed_s = -math.inf
        task.is_pending = not status.is_final
        task.queue = status.location if status.state == "moved" and status.location else queue
        task.has_succeeded = status.state == "succeeded"
        may_continue = task.end is None and status.state in _MAY_CONTINUE
        task.message_id = "" if may_continue else status.id or ""

    async def _confirm(self, client: Any, task_id: str, task: _Task, queues: Sequence[str]) -> None:
        queue, status = await _search(client, task_id, [task.queue, *queues])
        if (end := task.end) is None:
            return
        # Without a history, the nodes know at most the attempt before the message that has ended.
        has_no_message = status.id is None and status.state in ("unknown", "retried")
        if has_no_message or (status.state == end.state and status.id in (None, end.id)):
            task.confirmed_s = monotonic()
        else:
            self._follow(task, queue, status)

    def is_redriven(self, task_id: str, queues: Sequence[str]) -> bool:
        """Return True if a task's message is in its queue again, so that its failure is outdated.

        After False, read the failure again: the new run may have replaced it during the lookup.

        Args:
            queues: the queues that may have the task.
        """
        if monotonic() < self._may_block_at_s:
            return False
        task = self._tasks.get(task_id) or self._add(task_id, _Task())

        def look_up(client: Any) -> Coroutine[Any, Any, str]:
            return self._current_state(client, task_id, task, queues)

        try:
            state = self._client.run(look_up)
        except DssError, TimeoutError:
            self._may_block_at_s = monotonic() + LOOKUP_S
            return False
        if state != "running":
            task.running_since_s = math.inf
            return state in ("waiting", "moved")
        # The new run is about to delete the failure, or the failed run is about to end. The wait is
        # bounded, because the waiter may be an error handler that the failed run has called.
        task.running_since_s = min(task.running_since_s, monotonic())
        return monotonic() < task.running_since_s + GRACE_S

    async def _current_state(
        self, client: Any, task_id: str, task: _Task, queues: Sequence[str]
    ) -> str:
        """Return the state of a task's newest message, or "unknown" if a search takes too long."""
        deadline_s = asyncio.get_running_loop().time() + BLOCKING_LOOKUP_S
        if task.message_id:
            async with asyncio.timeout_at(deadline_s):
                status = await _stored_status(client.queue(task.queue), task.message_id)
            may_be_rerun = task.end is not None and status.state in self._ends
            if status.state not in ("retried", "unknown") and not may_be_rerun:
                return _locate(task, task.queue, status)
        began_s = monotonic()
        if began_s < self._may_block_for_search_at_s or not (task.queue or queues):
            return "unknown"
        try:
            async with asyncio.timeout_at(deadline_s):
                queue, status = await _search(client, task_id, [task.queue, *queues], stored=True)
        except DssError, TimeoutError:  # Lookups by message id may still work.
            self._may_block_for_search_at_s = monotonic() + LOOKUP_S
            return "unknown"
        # This is a token bucket, which is full after `LOOKUP_S` without a search.
        since_s = max(self._may_block_for_search_at_s, began_s - LOOKUP_S)
        self._may_block_for_search_at_s = since_s + (monotonic() - began_s) / BLOCKING_SEARCH_SHARE
        return _locate(task, queue, status) if status.id else "unknown"


def _locate(task: _Task, queue: str, status: Status) -> str:
    """Remember where a task's message is, and return its state."""
    task.queue, task.message_id = queue, status.id or task.message_id
    if status.state != "moved":
        return str(status.state)
    task.queue = status.location or queue
    return "moved" if task.queue != queue else "unknown"


async def _search(
    client: Any, task_id: str, queues: Sequence[str], *, stored: bool = False
) -> tuple[str, Status]:
    """Return the queue and the status that give a task the best chance of a result.

    Args:
        stored: read only messages. A node otherwise waits for heartbeats about an unknown task.
    """
    names = [name for name in dict.fromkeys(queues) if name][:SEARCHED_QUEUES_MAX]
    lookups = [
        _stored_status(queue, task_id) if stored else queue.status(task_id)
        for queue in map(client.queue, names)
    ]
    statuses = await asyncio.gather(*lookups, return_exceptions=True)
    for status in statuses:
        if isinstance(status, BaseException):
            raise status
    return max(zip(names, statuses, strict=True), key=lambda pair: _rank(pair[1]))


async def _stored_status(queue: Any, task_id: str) -> Status:
    return await queue._stored_status(task_id)  # noqa: SLF001


def _rank(status: Status) -> tuple[bool, bool, bool]:
    is_known = status.state not in ("unknown", "retried")
    return not status.is_final, is_known, status.state not in ENDS_WITHOUT_RESULT
