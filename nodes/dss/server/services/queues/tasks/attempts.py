"""Adds to a task's situation what only the workers' heartbeats know.

That is the progress and the process of a running task. A Celery worker of 0.4.0 also acknowledges a
task before it runs, and then only its heartbeats show the task's state.
"""

from collections import OrderedDict
from collections.abc import Callable
from math import inf
from typing import Final

import msgspec

from dss.base.task_formats import rerun_time_s
from dss.base.task_states import UNFINISHED, TaskState
from dss.server.core.queues.endings import STARTED
from dss.server.services.metadata.view import MetadataView
from dss.server.services.queues.admin.finished import Finished, FinishedTask, staleness_ms
from dss.server.services.queues.receive.workers import WATCHED_MAX, WorkerRecord, Workers, current
from dss.server.services.queues.tasks.situations import Situation
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

REPORT_S: Final = 2.0
"""How long a worker needs to report the start or the end of an attempt: two heartbeats."""
_ACK_DELAY_MS: Final = 500
"""A short attempt can end before its early ack is committed."""
_SENT_AGAIN: Final = ("retried", "snoozed")


class Reports(msgspec.Struct, frozen=True, array_like=True):
    """What workers have reported about one task."""

    workers: list[WorkerRecord] = []
    """See `Holders.records`. A node of 0.4.0 also lists the queue's other workers."""
    last: FinishedTask | None = None
    other_workers: dict[str, int] = {}
    """See `Holders.others`."""


ATTEMPTS: Final = Method[tuple[str, str, str], Reports]("queue.attempts", 400)
"""Takes (queue, message id, task id). The short timeout keeps a frozen node from delaying it."""
WORKER_ATTEMPTS: Final = Method[tuple[str, str, str, str], Reports]("queue.worker_attempts", 400)
"""Also takes a worker's id, and examines only that worker."""


class Attempts:
    """Reads the heartbeats of all nodes, and serves those reads for peers."""

    def __init__(
        self,
        transport: Transport,
        view: MetadataView,
        workers: Workers,
        finished: Finished,
        unix_ms: Callable[[], int],
    ) -> None:
        self._transport = transport
        self._view = view
        self._workers = workers
        self._finished = finished
        self._unix_ms = unix_ms
        self._runners = OrderedDict[str, str]()
        """The worker that was last found running each message. A watcher polls a task's status, and
        without this hint each poll would examine all workers.
        """

    def start(self) -> None:
        ATTEMPTS.serve(self._transport, lambda _, request: self._local(*request))
        WORKER_ATTEMPTS.serve(self._transport, lambda _, request: self._local(*request))

    async def add_to(self, queue: str, situation: Situation, asked_id: str = "") -> None:
        """Refine a situation.

        Args:
            asked_id: the task id that was looked up, if the partitions may not know it.
        """
        item = situation.item
        if situation.state in UNFINISHED and item is not None:
            is_retry = item.task is not None and item.task.retries > 0
            if item.state == "leased" or is_retry:
                await self._find_lease(queue, situation)
        elif situation.outcome == STARTED or (situation.state == TaskState.UNKNOWN and asked_id):
            task_id = situation.task_id or asked_id
            self._add_unleased(situation, await self._collect(queue, situation.id, task_id))
            if situation.state != TaskState.UNKNOWN:
                situation.task_id = situation.task_id or task_id

    async def _find_lease(self, queue: str, situation: Situation) -> None:
        request = queue, situation.id, situation.task_id
        if runner := self._runners.pop(situation.id, ""):
            _add_lease(situation, await self._collect(*request, runner))
        if situation.attempt is None:
            _add_lease(situation, await self._collect(*request))
        if situation.attempt is not None and situation.worker is not None:
            self._runners[situation.id] = situation.worker.id
            if len(self._runners) > WATCHED_MAX:
                self._runners.popitem(last=False)

    async def _collect(self, queue: str, message_id: str, task_id: str, only: str = "") -> Reports:
        request, nodes = (queue, message_id, task_id), self._view.queue_nodes
        if only:
            responses, _ = await WORKER_ATTEMPTS.call_each(self._transport, nodes, (*request, only))
        else:
            responses, _ = await ATTEMPTS.call_each(self._transport, nodes, request)
        parts = [self._local(*request, only), *responses.values()]
        finished = [part.last for part in parts if part.last is not None]
        workers = [
            worker
            for worker in current(worker for part in parts for worker in part.workers)
            if all(worker.silent_ms <= part.other_workers.get(worker.id, inf) for part in parts)
        ]
        return Reports(workers, min(finished, key=staleness_ms, default=None))

    def _local(self, queue: str, message_id: str, task_id: str, only: str = "") -> Reports:
        holders = self._workers.holders(queue, message_id, task_id, only)
        last = self._finished.last_attempt(queue, task_id or message_id)
        return Reports(holders.records, last, holders.others)

    def _add_unleased(self, situation: Situation, reports: Reports) -> None:
        """Refine the state of a task whose message was acknowledged early, or is forgotten."""
        for worker in reports.workers:
            is_celery = worker.heartbeat is not None and worker.heartbeat.framework == "celery"
            for attempt in worker.running if is_celery else ():
                if situation.id in ("", attempt.id):
                    situation.state = TaskState.RUNNING
                    situation.worker, situation.attempt = worker, attempt
                    situation.task_id = situation.task_id or attempt.task_id
                    return
        item, last, now_ms = situation.item, reports.last, self._unix_ms()
        acked_ago_ms = now_ms - (item.life.ended_at_ms if item else situation.stored.ended_at_ms)
        rerun_s = rerun_time_s(item.headers or {}) if item else None
        if last is not None and rerun_s and now_ms - last.ago_ms <= 1_000 * rerun_s:
            last = None  # It belongs to the earlier run.
        if last is not None and situation.outcome == STARTED:
            # An attempt that has ended before the ack belongs to an earlier message of the task.
            slack_ms = 0 if last.outcome in _SENT_AGAIN else _ACK_DELAY_MS
            last = last if last.ago_ms <= acked_ago_ms + slack_ms else None
        if last is not None:
            is_sent_again = last.outcome in _SENT_AGAIN
            situation.state = TaskState.RETRIED if is_sent_again else TaskState(last.outcome)
            situation.last = last
        elif situation.outcome == STARTED and acked_ago_ms < 1_000 * REPORT_S:
            situation.state = TaskState.RUNNING


def _add_lease(situation: Situation, reports: Reports) -> None:
    """Add the worker that holds a message, and the failure that has caused a retry."""
    item = situation.item
    assert item is not None
    if reports.last is not None and reports.last.outcome == "retried":
        situation.last = reports.last
    for worker in reports.workers if item.state == "leased" else ():
        prefetched = worker.heartbeat.prefetched if worker.heartbeat else []
        numbers = [one.deliveries for one in prefetched] + [one[2] for one in worker.received]
        if item.deliveries in numbers:
            situation.worker = worker
        for attempt in worker.running:
            if (attempt.id, attempt.deliveries) == (situation.id, item.deliveries):
                situation.state = TaskState.RUNNING
                situation.worker, situation.attempt = worker, attempt
                return
