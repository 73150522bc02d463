"""Ends the wait for a result that its task has not stored (client/sync/task_tracker.py)."""

import math
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from functools import cache, cached_property
from itertools import chain
from typing import Any, Final

from celery import states
from celery.exceptions import TaskRevokedError, WorkerLostError
from celery.exceptions import TimeoutError as ResultTimeout
from celery.result import ResultSet

from dss.base.task_states import TaskState
from dss.celery import own_results
from dss.celery.settings import DRIVER, OUTAGE, Cluster, broker_cluster
from dss.client import sync
from dss.client.clock import clock_s
from dss.client.queues.task_status import TaskStatus
from dss.client.sync.task_tracker import ENDS_WITHOUT_RESULT, TaskTracker

MOVED_KEY: Final = "moved-to-redis"
"""The cache key that shows that `dss move-tasks` has withdrawn tasks, which now run elsewhere."""
MOVED_S: Final = 7 * 86_400.0


class TaskGone(ResultTimeout, TaskRevokedError):  # type: ignore[misc]
    """`get()` raises this for a task that was deleted, cancelled or expired, and has no result.

    It is both Celery's `TimeoutError` and its `TaskRevokedError`.

    Attributes:
        status: the `TaskStatus` of that task, which may be an earlier step of the workflow.
    """

    __module__ = "dss.celery"
    status: TaskStatus


def tracker_of(broker: Cluster) -> TaskTracker:
    """Return the tracker that this process's senders and waiters share in one namespace."""
    return _tracker(broker.client(), broker.prefix)


@cache
def _tracker(client: sync.Client, _prefix: str) -> TaskTracker:
    return TaskTracker(client, _ends_wait)  # Two applications may choose the same task id.


def _ends_wait(status: TaskStatus) -> bool:
    return status.state in ENDS_WITHOUT_RESULT or _is_lost(status)


def _is_lost(status: TaskStatus) -> bool:
    """Return True if a task's worker was lost. Nothing stores that, so a late result counts."""
    return status.state == TaskState.FAILED and status.error_type == WorkerLostError.__name__


class Waiters:
    """The lookups of one result backend's callers. They do nothing unless the broker is DSS."""

    def __init__(self, backend: Any) -> None:
        self._backend = backend

    @cached_property
    def _broker(self) -> Cluster | None:
        # A process that only reads results need not have a usable broker.
        with suppress(Exception), self._backend.app.connection_for_write() as connection:
            if connection.transport.driver_type == DRIVER:
                return broker_cluster(connection)
        return None

    def is_redriven(self, task_id: str) -> bool:
        broker = self._broker
        return broker is not None and tracker_of(broker).is_redriven(task_id, self._queues(broker))

    def is_superseded(self, task_id: str, meta: dict[str, Any]) -> bool:
        """Return True if DSS has stored a result, and its id has been sent again since."""
        if not own_results.is_own(meta) or (broker := self._broker) is None:
            return False
        status = tracker_of(broker).current_status(task_id, self._queues(broker))
        return status is not None and own_results.is_later_run(status, task_id, meta)

    def _queues(self, broker: Cluster) -> list[str]:
        return [broker.prefix + name for name in list(self._backend.app.amqp.queues)]

    def checker(
        self,
        result: Any,
        on_interval: Callable[[], object] | None,
        finished: set[str],
        timeout: float | None,
    ) -> Callable[[], None]:
        """Return an `on_interval` that also raises if a task or an earlier step has no result.

        The error is Celery's WorkerLostError, or else TaskGone.

        Args:
            finished: the ids of the tasks that need no lookup. The caller may add to it.
            timeout: that of the wait, which starts next.
        """
        deadline_s = math.inf if timeout is None else clock_s() + timeout

        def check() -> None:
            if on_interval is not None:
                on_interval()
            if self._broker is not None:
                self._check(self._broker, result, finished, clock_s() >= deadline_s)

        return check

    def _check(self, broker: Cluster, result: Any, finished: set[str], is_last: bool) -> None:
        backend, client = self._backend, broker.client()
        queues = self._queues(broker)
        tracker = tracker_of(broker)
        awaited = _awaited_ids(result, tracker, finished, set())
        found = tracker.find_end(awaited, queues, is_last=is_last) if queues else None
        if found is None:
            return
        task_id, status = found
        try:
            if status.state == TaskState.DELETED and client.cache.get(broker.prefix + MOVED_KEY):
                finished.add(task_id)
                return
            key = backend.cache_key(backend.get_key_for_task(task_id))
            stored = backend._unpack(key, backend.cache.get(key))
        except OUTAGE:
            return
        meta = None if stored is None else backend.decode_result(stored)
        if meta and meta["status"] in states.READY_STATES and not self.is_superseded(task_id, meta):
            finished.add(task_id)
            return
        if _is_lost(status):
            raise WorkerLostError(f"task {task_id} has ended without a result: {status.error}")
        error = TaskGone(f"task {task_id} has ended without a result: its state is {status.state}")
        error.status = status
        raise error


def _awaited_ids(
    result: Any, tracker: TaskTracker, finished: set[str], seen: set[int]
) -> Iterator[str]:
    """Yield the ids of the unfinished tasks that a result depends on, the earliest step first.

    Stop after a step that waits or runs. The later ones are not sent yet, so their lookups would
    be in vain.
    """
    steps = []
    while result is not None and id(result) not in seen and not _is_ready(result):
        seen.add(id(result))
        steps.append(result)
        result = getattr(result, "parent", None)
    for step in reversed(steps):
        task_ids: Iterable[str]
        if isinstance(step, ResultSet):
            members = (_awaited_ids(member, tracker, finished, seen) for member in step.results)
            task_ids = chain.from_iterable(members)
        else:
            task_ids = () if step.id in finished else (step.id,)
        is_pending = False
        for task_id in task_ids:
            is_pending |= tracker.is_pending(task_id)
            yield task_id
        if is_pending:
            return


def _is_ready(result: Any) -> bool:
    """Return True if this process has already read a single task's final state."""
    if isinstance(result, ResultSet):
        return False
    return bool(result._cache) or result.id in getattr(result.backend, "_cache", ())
