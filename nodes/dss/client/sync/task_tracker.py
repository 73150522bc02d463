"""Notifies a caller who waits for a Celery or Dramatiq result that its task has ended without one.

Their results are in a backend, where nothing is stored for a task that was purged. The caller
therefore also follows the task in its queue (queues/task_waiting.py). That runs in the background,
so that slow or unavailable queue nodes never delay a result. Only a caller that is about to time
out waits briefly for the lookups, because it could otherwise miss an end that happened long ago.

Only a positive end counts. An unknown id may belong to a workflow's step that is not sent yet.

A redrive or a rerun outdates a stored failure, and an end that the tracker has seen. A caller
checks that once before it reports either, with a short timeout.
"""

import asyncio
import math
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from heapq import nsmallest
from itertools import islice
from time import monotonic
from typing import Final

from dss.base.backoff import Backoff
from dss.base.errors import DssError
from dss.base.task_ids import fitting_id
from dss.base.task_states import TaskState
from dss.base.tasks import TaskSet
from dss.client.client import Client
from dss.client.queues.queue import requests_of
from dss.client.queues.task_status import TaskStatus, status_of
from dss.client.queues.task_waiting import UNDECIDED, request, wait_for_end
from dss.client.sync.worker import BlockingClient

TASKS_MAX: Final = 10_000
"""How many tasks a tracker remembers, which takes about 3 MB."""
WATCHED_MAX: Final = 1_000
"""How many of a group's unfinished tasks a caller follows at a time."""
STARTS_MAX: Final = 20
"""How many tasks one check starts to follow."""
FOLLOW_S: Final = 25.0
"""How long a task is followed, unless a caller still waits for it afterwards."""
QUEUES_MAX: Final = 16
"""In how many queues a task is looked up."""
LOOKUP_BACKOFF: Final = Backoff(0.5, 30.0, factor=1.5, jitter=True)
"""The intervals at which a task is looked up that is unknown, or has ended in another way."""
REDRIVEN_BACKOFF: Final = Backoff(0.02, 1.0, factor=1.5)
"""The intervals at which a caller polls its backend while the stored failure is outdated."""
BLOCKING_LOOKUP_S: Final = 1.0
"""The timeout of a lookup that delays a result."""
OUTAGE_S: Final = 30.0
"""For how long no lookup delays a result after one has failed."""
GRACE_S: Final = 1.0
"""How long a worker or a node has to store a result after the end of a message. A worker has as
long to settle a message after it has stored a failure, or to delete a failure after a start.
"""

ENDS_WITHOUT_RESULT: Final = (TaskState.CANCELLED, TaskState.EXPIRED, TaskState.DELETED)


@dataclass(slots=True)
class _Task:
    queue: str = ""
    due_s: float = 0.0
    """When to follow the task again, or to report its `end`."""
    lookups: int = 0
    end: TaskStatus | None = None
    located: asyncio.Event | None = None
    """Is set once the latest follower has the task's current status."""
    is_pending: bool = False
    """True if the task was waiting or running at its send or its last lookup."""
    has_succeeded: bool = False
    running_since_s: float = math.inf
    """When a caller first found the task running although it has a stored failure."""
    previous: tuple[str, str] | None = None
    """The task id and queue of the preceding step of a pipeline."""


class TaskTracker:
    """Follows tasks by the ids that their framework has chosen. It is thread-safe.

    Args:
        client: a blocking client of the cluster that has the queues.
        ends: the states that `find_end` reports, or a function that selects such statuses.
    """

    def __init__(
        self,
        client: BlockingClient,
        ends: Collection[str] | Callable[[TaskStatus], bool] = ENDS_WITHOUT_RESULT,
    ) -> None:
        self._client = client
        self._is_end = ends if callable(ends) else lambda status: status.state in ends
        self._tasks = OrderedDict[str, _Task]()
        self._followers = TaskSet()
        self._may_block_at_s = 0.0
        self._may_delay_timeout_at_s = 0.0

    def __contains__(self, task_id: str) -> bool:
        return task_id in self._tasks

    def record(self, task_id: str, queue: str) -> None:
        """Remember the queue to which a task was sent."""
        self._add(task_id, _Task(queue, is_pending=True))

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

    def find_end(
        self, task_ids: Iterable[str], queues: Sequence[str], *, is_last: bool = False
    ) -> tuple[str, TaskStatus] | None:
        """Return the id and status of a task that has ended, or start to follow the tasks.

        Call this about once a second. After an end, read the result again: it may have arrived.

        Args:
            queues: the queues that may have the tasks.
            is_last: the caller times out next, so wait for the lookups, and skip `GRACE_S`.
        """
        tasks = {task_id: self._task(task_id) for task_id in islice(task_ids, WATCHED_MAX)}
        now_s = monotonic()
        due = {task_id: task for task_id, task in tasks.items() if task.due_s <= now_s}
        if (found := self._confirmed_end(due, queues)) is not None:
            return found
        self._start_followers(due, queues)
        if not is_last:
            return None
        self._await_lookups(tasks.values())
        return self._confirmed_end(tasks, queues)

    def _task(self, task_id: str) -> _Task:
        return self._tasks.get(task_id) or self._add(task_id, _Task())

    def _confirmed_end(
        self, tasks: Mapping[str, _Task], queues: Sequence[str]
    ) -> tuple[str, TaskStatus] | None:
        """Return the first end that a follower has seen, unless the task has been run again."""
        for task_id, task in tasks.items():
            if (end := task.end) is not None:
                latest = self.current_status(task_id, queues)
                if latest is None or latest.state == TaskState.UNKNOWN or self._is_end(latest):
                    return task_id, end
                task.end = None
        return None

    def _start_followers(self, due: Mapping[str, _Task], queues: Sequence[str]) -> None:
        chosen = nsmallest(STARTS_MAX, due.items(), key=lambda pair: pair[1].due_s)
        for _, task in chosen:
            task.due_s = monotonic() + 2 * FOLLOW_S

        async def start(client: Client) -> None:
            for task_id, task in chosen:
                task.located = asyncio.Event()
                follower = self._follow(client, task_id, task, queues, task.located)
                self._followers.spawn(follower, "dss-task-wait")

        if chosen:
            with suppress(DssError):
                self._client.run(start)

    def _await_lookups(self, tasks: Iterable[_Task]) -> None:
        """Wait briefly until the followers of some tasks have their current statuses."""
        events = [task.located for task in tasks if task.located and not task.located.is_set()]
        if not events or monotonic() < self._may_delay_timeout_at_s:
            return

        async def wait(_: Client) -> None:
            async with asyncio.timeout(BLOCKING_LOOKUP_S):
                for event in events:
                    await event.wait()

        try:
            self._client.run(wait)
        except DssError, TimeoutError:
            self._may_delay_timeout_at_s = monotonic() + OUTAGE_S

    async def _follow(
        self,
        client: Client,
        task_id: str,
        task: _Task,
        queues: Sequence[str],
        located: asyncio.Event,
    ) -> None:
        delay_s = LOOKUP_BACKOFF.delay_s(task.lookups)
        task.lookups += 1
        try:
            status = await _locate(client, task_id, task, queues)
            if status.state in UNDECIDED or status.state == TaskState.MOVED:
                task.is_pending = True
                located.set()
                queue = requests_of(client.queue(task.queue))
                found = await wait_for_end(queue, _named(task_id), FOLLOW_S)
                task.queue, status = found.queue, status_of(found.body)
                task.lookups = 0
                delay_s = 0.0
            task.is_pending = status.state in UNDECIDED
            task.has_succeeded = status.state == TaskState.SUCCEEDED
            if self._is_end(status):
                delay_s = GRACE_S
                task.due_s = monotonic() + delay_s
                task.end = status
        except DssError:  # The nodes are down, or the token is too narrow.
            pass
        finally:
            task.due_s = monotonic() + delay_s
            located.set()

    def is_redriven(self, task_id: str, queues: Sequence[str]) -> bool:
        """Return True if a task's message is in its queue again, so that its failure is outdated.

        After False, read the failure again: the new run may have replaced it during the lookup.

        Args:
            queues: the queues that may have the task.
        """
        task = self._task(task_id)
        if (status := self.current_status(task_id, queues)) is None:
            return False
        if status.state != TaskState.RUNNING:
            task.running_since_s = math.inf
            return status.state == TaskState.WAITING
        # The new run is about to delete the failure, or the failed run is about to end. The wait is
        # bounded, because the caller may be an error handler that the failed run has called.
        task.running_since_s = min(task.running_since_s, monotonic())
        return monotonic() < task.running_since_s + GRACE_S

    def current_status(self, task_id: str, queues: Sequence[str]) -> TaskStatus | None:
        """Look a task up while the caller waits. Return None if the nodes do not respond soon."""
        task = self._task(task_id)

        async def look_up(client: Client) -> TaskStatus:
            async with asyncio.timeout(BLOCKING_LOOKUP_S):
                status = await _locate(client, task_id, task, queues)
                if status.state != TaskState.MOVED:
                    return status
                found = await wait_for_end(
                    requests_of(client.queue(task.queue)), _named(task_id), 0
                )
                task.queue = found.queue
                return status_of(found.body)

        if monotonic() < self._may_block_at_s:
            return None
        try:
            return self._client.run(look_up)
        except DssError, TimeoutError:
            self._may_block_at_s = monotonic() + OUTAGE_S
            return None


def _named(task_id: str) -> dict[str, str]:
    return {"id": fitting_id(task_id), "by": "task"}


async def _locate(client: Client, task_id: str, task: _Task, queues: Sequence[str]) -> TaskStatus:
    """Return the status that gives a task the best chance of a result, and remember its queue.

    A retry may go to another queue, and a process that has not sent the task knows none.
    """
    names = [name for name in dict.fromkeys([task.queue, *queues]) if name][:QUEUES_MAX]
    lookups = [
        request(client._queues, "task.status", {"queue": name, **_named(task_id)}) for name in names
    ]
    best = TaskStatus(state=TaskState.UNKNOWN)
    for name, body in zip(
        names, await asyncio.gather(*lookups, return_exceptions=True), strict=True
    ):
        if isinstance(body, BaseException):
            raise body
        status = status_of(body)
        if _rank(status) > _rank(best):
            task.queue, best = name, status
    return best


def _rank(status: TaskStatus) -> tuple[bool, ...]:
    state = status.state
    return (
        not status.is_final,
        state not in (TaskState.UNKNOWN, TaskState.RETRIED),
        state != TaskState.UNKNOWN,
        state not in ENDS_WITHOUT_RESULT,
    )
