"""The operations that look up a task by its id, cancel it, run it again, and search the history."""

from typing import Final

import msgspec

from dss.base.errors import Invalid
from dss.server.api.common.audit import TASK_CANCELLED
from dss.server.api.common.callers import Caller
from dss.server.api.common.routes import Route
from dss.server.api.queues.browsing import (
    SEARCH_QUERY,
    parse_positions,
    render_positions,
)
from dss.server.api.queues.execution import (
    QUEUE_PATH,
    READ_ERRORS,
    WRITE_ERRORS,
    BodyRenderer,
    on_queue,
    serve,
)
from dss.server.api.queues.task_schemas import (
    CancelTaskRequest,
    HistoryEntry,
    HistoryPage,
    HistoryRequest,
    Rerun,
    RerunTaskRequest,
    StatusRequest,
)
from dss.server.api.queues.task_status import (
    TaskStatus,
    describe,
    describe_known,
    notifications_for,
    outdated_result_key,
    without_contents,
)
from dss.server.config.scopes import QUEUE_DESCRIBE, QUEUE_MANAGE, QUEUE_PEEK
from dss.server.core.machine import Result
from dss.server.core.queues.endings import CANCELLED
from dss.server.core.queues.records import key_hash
from dss.server.core.queues.search import Filter
from dss.server.core.queues.whereabouts import TaskFilter
from dss.server.services.queues.admin.items import PeekedItem
from dss.server.services.queues.admin.peek import PeekRequest
from dss.server.services.queues.service import QueueService
from dss.server.services.queues.tasks.lookups import Stored
from dss.server.services.queues.tasks.situations import Situation, stored_state

_BODY_PREVIEW_BYTES: Final = 200


async def _status(
    service: QueueService, queue: str, args: StatusRequest, _: BodyRenderer
) -> Result:
    look_up = service.situations.of if args.heartbeats else service.situations.of_stored
    situation = await look_up(await service.get(queue), args.id, args.by)
    status = await describe(service, queue, situation)
    if args.notifications:
        status.notifications = notifications_for(service, queue, situation.item)
        status.result_key = outdated_result_key(queue, situation.item)
    return 200, status


def _may_peek(status: TaskStatus, caller: Caller, queue: str) -> bool:
    """Check both queues, because a message that has moved to a dead-letter queue belongs to it."""
    prefixes = caller.prefixes(QUEUE_PEEK)
    return queue.startswith(prefixes) and (status.location or queue).startswith(prefixes)


def _visible_status(status: TaskStatus, caller: Caller, queue: str) -> TaskStatus:
    return status if _may_peek(status, caller, queue) else without_contents(status)


def _visible_history(page: HistoryPage, caller: Caller, queue: str) -> HistoryPage:
    """Omit whole entries, because even one without contents shows that it matches a search."""
    items = [entry for entry in page.items if _may_peek(entry, caller, queue)]
    return HistoryPage(items, page.next)


async def _cancel(
    service: QueueService, queue: str, args: CancelTaskRequest, _: BodyRenderer
) -> Result:
    entry = await service.get(queue)
    found = await service.situations.of(entry, args.id, args.by)
    situation = await service.task_actions.cancel(entry, found, args.wait_ms, leased=args.leased)
    status = await describe(service, queue, situation)
    may_be_rerun = found.outcome == CANCELLED and found.task_id and found.item is not None
    if may_be_rerun and await service.situations.of_newer_message(entry, found) is not None:
        return 200, status  # The rerun has the same task id, so notifications would fail it.
    if situation.outcome == CANCELLED:  # A worker notifies the callers of a task that it stops.
        status.notifications = notifications_for(service, queue, situation.item)
    return 200, status


async def _rerun(
    service: QueueService, queue: str, args: RerunTaskRequest, _: BodyRenderer
) -> Result:
    entry = await service.get(queue)
    situation = await service.situations.of(entry, args.id, args.by)
    return 200, Rerun(await service.task_actions.rerun(entry, situation, args.dedup_id))


async def _history(
    service: QueueService, queue: str, args: HistoryRequest, _: BodyRenderer
) -> Result:
    if args.since_ms is not None and args.until_ms is not None and args.since_ms > args.until_ms:
        raise Invalid("field 'since_ms' is later than 'until_ms': swap them", field="since_ms")
    numbers = service.situations.issued_numbers(args.id or "")
    partition, sequence = numbers or (None, None)
    task_id = None if numbers else args.id
    request = PeekRequest(
        queue,
        args.limit,
        newest=True,
        positions=parse_positions(args.cursor) if args.cursor else {},
        wanted=Filter(sequence, key=key_hash(args.key) or None),
        only=partition,
        body_bytes_max=_BODY_PREVIEW_BYTES,
        text=args.search or "",
        by_words=not args.substring,
        tasks=TaskFilter(args.state, args.since_ms, args.until_ms, args.name, task_id),
    )
    items, positions = await service.peek(request)
    entries = [_history_entry(service, queue, item) for item in reversed(items)]
    return 200, HistoryPage(entries, render_positions(positions))


def _history_entry(service: QueueService, queue: str, item: PeekedItem) -> HistoryEntry:
    holder, entry = queue, service.known(queue)
    if item.state not in ("ended", "dead") and entry is not None:
        holder = entry.settings.dead_letter_queue or ""
    stored = Stored(item, holder)
    situation = Situation(stored_state(queue, stored), item.id, stored)
    fields = msgspec.structs.asdict(describe_known(queue, situation, service.unix_ms()))
    preview = None if item.task else item.body.decode(errors="replace")
    return HistoryEntry(**fields, body_preview=preview)


_ID_QUERY: Final = (
    "The message's id, or the id that Celery, Dramatiq or Django has given to its task"
)
_STATUS_QUERY: Final = {
    "id": _ID_QUERY,
    "by": "`message` or `task`, if the id's form could be of either kind",
    "name": "The task's name. A task with another name is `unknown`",
    "wait_ms": "How long to wait for the task's end, up to 30,000; default 0",
    "notifications": "`true` to get the notifications that a cancellation would return, and "
    "the `result_key` for a rerun",
    "heartbeats": "`false` to read only the task's message, and never wait for a worker's report",
}
_HISTORY_QUERY: Final = {
    "limit": "The page size, 1 to 1,000; default 100",
    "cursor": "The `next` cursor of the previous page",
    "id": _ID_QUERY,
    "name": "Only the tasks with exactly this name",
    **SEARCH_QUERY,
    "key": "Only the messages with this key",
    "state": "Only the tasks that have ended in this state",
    "since_ms": "Only the tasks that have ended at or after this Unix time",
    "until_ms": "Only the tasks that have ended at or before this Unix time",
}

ROUTES: Final = (
    Route(
        name="task.status", id="get_task_status", method="GET", path=f"{QUEUE_PATH}/tasks/status",
        handler=serve, execute=_status, permission=on_queue(QUEUE_DESCRIBE),
        redact=_visible_status,
        query=_STATUS_QUERY, query_types=StatusRequest, response=TaskStatus, errors=READ_ERRORS,
        summary="Get the state of a task by its id",
    ),
    Route(
        name="task.cancel", id="cancel_task", method="POST", path=f"{QUEUE_PATH}/tasks/cancel",
        handler=serve, execute=_cancel, permission=on_queue(QUEUE_MANAGE), waits=True,
        audit_event=TASK_CANCELLED, redact=_visible_status,
        request=CancelTaskRequest, response=TaskStatus, errors=WRITE_ERRORS,
        summary="Cancel a task, whether it waits or runs",
    ),
    Route(
        name="task.rerun", id="rerun_task", method="POST", path=f"{QUEUE_PATH}/tasks/rerun",
        handler=serve, execute=_rerun, permission=on_queue(QUEUE_MANAGE),
        request=RerunTaskRequest, response=Rerun, errors=WRITE_ERRORS,
        summary="Run an ended task again",
    ),
    Route(
        name="task.history", id="list_ended_tasks",
        method="GET", path=f"{QUEUE_PATH}/tasks/history",
        handler=serve, execute=_history, permission=on_queue(QUEUE_PEEK), bulk_read=True,
        redact=_visible_history,
        query=_HISTORY_QUERY, query_types=HistoryRequest, response=HistoryPage, errors=READ_ERRORS,
        summary="Search the tasks that have ended",
    ),
)  # fmt: skip
