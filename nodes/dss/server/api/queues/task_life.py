"""The operations that look up a task by its id, cancel it, run it again, and search the history."""

from functools import partial
from typing import Final

import msgspec

from dss.base.errors import Invalid
from dss.base.task_ids import fitting_name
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
    LOOKUP_QUERY,
    CancelledTasks,
    CancelManyRequest,
    CancelTaskRequest,
    HistoryEntry,
    HistoryPage,
    HistoryRequest,
    Rerun,
    RerunTaskRequest,
    StatusRequest,
    TaskId,
)
from dss.server.api.queues.task_status import (
    TaskStatus,
    describe,
    describe_known,
    without_contents,
)
from dss.server.config.scopes import (
    CACHE_WRITE,
    QUEUE_DESCRIBE,
    QUEUE_MANAGE,
    QUEUE_PEEK,
    QUEUE_SEND,
)
from dss.server.core.machine import Result
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.records import key_hash
from dss.server.core.queues.search import Filter
from dss.server.core.queues.whereabouts import TaskFilter
from dss.server.services.queues.admin.items import PeekedItem
from dss.server.services.queues.admin.peek import PeekRequest
from dss.server.services.queues.service import QueueService
from dss.server.services.queues.tasks.bulk_cancellations import Conditions
from dss.server.services.queues.tasks.lookups import Stored
from dss.server.services.queues.tasks.notifier import Rights, outdated_result_key
from dss.server.services.queues.tasks.situations import Situation, situation_of

_BODY_PREVIEW_BYTES: Final = 200


async def _status(
    service: QueueService, queue: str, args: StatusRequest, _: BodyRenderer
) -> Result:
    situation = await service.situations.wait(queue, args.id, args.by, args.name, args.wait_ms)
    if args.heartbeats:
        await _add_attempts(service, queue, situation, args)
    status = await describe(service, queue, situation)
    if args.notifications:
        status.notifications = service.notifier.notifications_for(queue, situation.item)
        status.result_key = outdated_result_key(queue, situation.item)
    return 200, status


async def _add_attempts(
    service: QueueService, queue: str, situation: Situation, args: TaskId
) -> None:
    may_be_forgotten = args.name is None and service.situations.may_be_task_id(args.id, args.by)
    await service.attempts.add_to(queue, situation, args.id if may_be_forgotten else "")


async def _look_up(service: QueueService, entry: QueueEntry, args: TaskId) -> Situation:
    """Find the task that a request is to change."""
    situation = await service.situations.of(entry, args.id, args.by, args.name)
    if args.by is None and situation.id == args.id:
        await service.situations.check_unambiguous(entry, situation)
    await _add_attempts(service, entry.name, situation, args)
    return situation


def _rights(caller: Caller) -> Rights:
    return Rights(partial(caller.may, CACHE_WRITE), partial(caller.may, QUEUE_SEND))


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
    service: QueueService, queue: str, args: CancelTaskRequest, caller: Caller
) -> Result:
    entry = await service.get(queue)
    found = await _look_up(service, entry, args)
    situation, notifications, not_notified = await service.cancellations.cancel(
        entry, found, args.wait_ms, _rights(caller), leased=args.leased, state=args.state
    )
    status = await describe(service, queue, situation)
    if notifications is not None:
        status.ends_workflow = notifications.ends_workflow
    if not_notified:
        # A client of 0.4.0 executes them itself, which also works with cache nodes of 0.4.0.
        status.not_notified, status.notifications = not_notified, notifications
    return 200, status


async def _cancel_many(
    service: QueueService, queue: str, args: CancelManyRequest, caller: Caller
) -> Result:
    search = (args.search or "").strip()
    has_condition = bool(args.name or args.key is not None or args.state or search)
    if args.search is not None and not search:
        raise Invalid("field 'search' is empty: leave it out", field="search")
    if has_condition + args.all + (args.ids is not None) != 1:
        raise Invalid(
            "give either conditions ('name', 'key', 'state', 'search'), 'ids' or 'all': true",
            field="all",
        )
    conditions = Conditions(args.name, args.key, args.state, search, not args.substring, args.ids)
    tally = await service.cancel_many(queue, conditions, args.wait_ms, _rights(caller))
    return 200, CancelledTasks(**msgspec.structs.asdict(tally))


async def _rerun(
    service: QueueService, queue: str, args: RerunTaskRequest, caller: Caller
) -> Result:
    entry = await service.get(queue)
    situation = await _look_up(service, entry, args)
    message_id, failure = await service.reruns.rerun(
        entry, situation, args.dedup_id, _rights(caller)
    )
    return 200, Rerun(message_id, situation.task_id or None, failure)


async def _history(
    service: QueueService, queue: str, args: HistoryRequest, _: BodyRenderer
) -> Result:
    if args.since_ms is not None and args.until_ms is not None and args.since_ms > args.until_ms:
        raise Invalid("field 'since_ms' is later than 'until_ms': swap them", field="since_ms")
    numbers = service.situations.issued_numbers(args.id or "")
    partition, sequence = numbers or (None, None)
    task_id = None if numbers else args.id
    wanted = Filter(sequence, key=key_hash(args.key) or None)
    if task_id is not None:
        indexed_key = await service.situations.indexed_key(await service.get(queue), task_id)
        if indexed_key is not None:
            wanted, task_id = msgspec.structs.replace(wanted, task_key=indexed_key), None
    if args.name is not None:
        wanted = msgspec.structs.replace(wanted, task_name=fitting_name(args.name))
    request = PeekRequest(
        queue,
        args.limit,
        newest=True,
        positions=parse_positions(args.cursor) if args.cursor else {},
        wanted=wanted,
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
    stored = Stored(item, holder, partition=item.partition, sequence=item.sequence)
    situation = situation_of(queue, stored)
    fields = msgspec.structs.asdict(describe_known(queue, situation, service.unix_ms()))
    preview = None if item.task else item.body.decode(errors="replace")
    return HistoryEntry(**fields, body_preview=preview)


_STATUS_QUERY: Final = {
    **LOOKUP_QUERY,
    "notifications": "For clients of 0.4.0, which complete a cancellation or a rerun themselves",
    "heartbeats": "`false` to omit what only workers report, such as the progress",
}
_HISTORY_QUERY: Final = {
    "limit": "The page size, 1 to 1,000; default 100",
    "cursor": "The `next` cursor of the previous page",
    "id": LOOKUP_QUERY["id"],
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
        waits=True, redact=_visible_status,
        query=_STATUS_QUERY, query_types=StatusRequest, response=TaskStatus, errors=READ_ERRORS,
        summary="Get the state of a task by its id",
    ),
    Route(
        name="task.cancel", id="cancel_task", method="POST", path=f"{QUEUE_PATH}/tasks/cancel",
        handler=serve, execute=_cancel, permission=on_queue(QUEUE_MANAGE), waits=True,
        takes_caller=True, audit_event=TASK_CANCELLED, redact=_visible_status,
        request=CancelTaskRequest, response=TaskStatus, errors=WRITE_ERRORS,
        summary="Cancel a task, whether it waits or runs",
    ),
    Route(
        name="task.cancel_many", id="cancel_tasks",
        method="POST", path=f"{QUEUE_PATH}/tasks/cancel-many",
        handler=serve, execute=_cancel_many, permission=on_queue(QUEUE_MANAGE), waits=True,
        takes_caller=True, audit_event="tasks_cancelled",
        request=CancelManyRequest, response=CancelledTasks, errors=WRITE_ERRORS,
        summary="Cancel all unfinished tasks that meet some conditions",
    ),
    Route(
        name="task.rerun", id="rerun_task", method="POST", path=f"{QUEUE_PATH}/tasks/rerun",
        handler=serve, execute=_rerun, permission=on_queue(QUEUE_MANAGE), takes_caller=True,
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
