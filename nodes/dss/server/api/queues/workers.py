"""The routes that list workers and their running and finished tasks, for one queue or for all."""

from heapq import nlargest
from typing import Final

import msgspec
from aiohttp import web

from dss.base.heartbeats import RunningAttempt
from dss.base.limits import LIST_ITEMS_MAX
from dss.server.api.common.callers import caller_of
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import check_name, read_query
from dss.server.api.common.routes import Route
from dss.server.api.queues.execution import READ_ERRORS, on_queue
from dss.server.config.scopes import QUEUE_DESCRIBE, QUEUE_PEEK
from dss.server.services.queues.admin.finished import FinishedTasks
from dss.server.services.queues.receive.workers import WorkerRecord
from dss.server.services.queues.service import QueueService


class QueueFilter(msgspec.Struct, forbid_unknown_fields=True):
    queue: str | None = None


class WorkerView(msgspec.Struct):
    """A process that runs tasks, or a `consume()` loop."""

    id: str
    """An id that stays the same while the worker runs."""
    name: str | None
    """The name of the worker's client, or null."""
    process: str
    """The worker's `host:pid`, or its address if it has not sent that."""
    queues: list[str]
    """The worker's queues, among those that the request covers."""
    state: str
    """`running`, `stopping`, `blocked` (its event loop is), `unresponsive` (its heartbeat is
    overdue), or `unknown` if it sends no heartbeats.
    """
    silent_ms: int
    """The time since the worker's last heartbeat, or else since its last request, in ms."""
    framework: str | None = None
    """`worker`, `django`, `celery`, `dramatiq` or `consume`. Null if the state is `unknown`."""
    slots: int | None = None
    """How many tasks the worker can run at once. Null if the state is `unknown`."""
    used: int | None = None
    """How many slots are in use, by any queue. Null if the state is `unknown`."""
    free: int | None = None
    """How many more tasks the worker can start now. Null if the state is `unknown`."""


class WorkerList(msgspec.Struct):
    """The workers that are connected to any queue node."""

    items: list[WorkerView]
    """Up to 1,000 workers, sorted by process."""
    total: int
    """The number of workers, including those beyond the limit."""
    missing_nodes: list[str]
    """The queue nodes whose workers are unknown, because they do not respond."""


class RunningTask(RunningAttempt, frozen=True, kw_only=True, forbid_unknown_fields=False):
    """An attempt that was in progress at its worker's last heartbeat."""

    queue: str
    """The queue's name."""
    worker: str
    """The worker's id."""
    process: str
    """The `host:pid` of the process that runs the task, which may be a child of the worker."""


class RunningTasks(msgspec.Struct):
    """The tasks that workers are running."""

    items: list[RunningTask]
    """Up to 1,000 tasks, the longest-running first."""
    total: int
    """The number of reported tasks, including those beyond the limit."""
    missing_nodes: list[str]
    """The queue nodes whose workers are unknown, because they do not respond."""


def worker_view(one: WorkerRecord) -> WorkerView:
    view = WorkerView(one.id, one.name or None, one.process, [], one.state, one.silent_ms)
    if (heartbeat := one.heartbeat) is not None:
        view.framework, view.slots, view.used = heartbeat.framework, heartbeat.slots, heartbeat.used
        view.free = max(0, heartbeat.slots - heartbeat.used) if one.state == "running" else 0
    return view


def running_task(worker: WorkerRecord, attempt: RunningAttempt) -> RunningTask:
    fields = msgspec.structs.asdict(attempt)
    fields["running_ms"] += worker.silent_ms
    process = worker.process_of(attempt)
    return RunningTask(**fields, queue=worker.queue, worker=worker.id, process=process)


async def _workers(service: QueueService, route: Route, request: web.Request) -> web.Response:
    records, missing = await service.workers.collect(await _queues(service, route, request))
    views: dict[str, WorkerView] = {}
    for record in records:
        views.setdefault(record.id, worker_view(record)).queues.append(record.queue)
    items = sorted(views.values(), key=lambda view: (view.process, view.id))[:LIST_ITEMS_MAX]
    for view in items:
        view.queues.sort()
    return result_response(200, WorkerList(items, len(views), missing))


async def _running(service: QueueService, route: Route, request: web.Request) -> web.Response:
    records, missing = await service.workers.collect(await _queues(service, route, request))
    pairs = [(worker, attempt) for worker in records for attempt in worker.running]
    oldest = [running_task(*pair) for pair in nlargest(LIST_ITEMS_MAX, pairs, _running_ms)]
    return result_response(200, RunningTasks(oldest, len(pairs), missing))


def _running_ms(pair: tuple[WorkerRecord, RunningAttempt]) -> int:
    worker, attempt = pair
    return worker.silent_ms + attempt.running_ms


async def _finished(service: QueueService, route: Route, request: web.Request) -> web.Response:
    queues = await _queues(service, route, request)
    return result_response(200, await service.finished.collect(queues))


async def _queues(service: QueueService, route: Route, request: web.Request) -> list[str]:
    """Return the queue that the request names, or else all that the caller may read."""
    queue = read_query(request, QueueFilter).queue
    caller = caller_of(request)
    if queue is None:
        assert route.permission.action is not None
        prefixes = caller.prefixes(route.permission.action)
        return [name for name in service.queue_names() if name.startswith(prefixes)]
    check_name(queue)
    caller.authorize(route, {"queue": queue})
    return [(await service.get(queue)).name]


_QUERY: Final = {"queue": "Only this queue; by default all that the token may read"}

ROUTES: Final = (
    Route(
        id="list_workers", method="GET", path="/v1/queues:workers",
        handler=_workers, permission=on_queue(QUEUE_DESCRIBE),
        query=_QUERY, query_types=QueueFilter, response=WorkerList, errors=READ_ERRORS,
        summary="List the workers with their queues and slots",
    ),
    Route(
        id="list_running_tasks", method="GET", path="/v1/queues:running",
        handler=_running, permission=on_queue(QUEUE_PEEK),
        query=_QUERY, query_types=QueueFilter, response=RunningTasks, errors=READ_ERRORS,
        summary="List the running tasks with their processes",
    ),
    Route(
        id="list_finished_tasks", method="GET", path="/v1/queues:finished",
        handler=_finished, permission=on_queue(QUEUE_PEEK),
        query=_QUERY, query_types=QueueFilter, response=FinishedTasks, errors=READ_ERRORS,
        summary="Get the counts and durations of finished tasks, and the latest ones",
    ),
)  # fmt: skip
