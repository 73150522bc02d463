"""The operations on stored schedules."""

from typing import Annotated, Final

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from dss.base.errors import Conflict, Invalid, RemoteError, TooLarge
from dss.base.limits import NAME_BYTES_MAX, SCHEDULE_BYTES_MAX, SCHEDULES_PAGE_MAX
from dss.base.names import size_if_too_long
from dss.base.task_formats import OUTBOX_HEADER, OUTBOX_HOLD_HEADER
from dss.base.task_ids import ID_HEADER, KIND_HEADER, RETRY_HEADER, parse_kind
from dss.server.api.common.audit import SCHEDULE_CHANGED, SCHEDULE_DELETED
from dss.server.api.common.callers import Caller, caller_of
from dss.server.api.common.permissions import Permission, Requirement
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import read_query
from dss.server.api.common.routes import Route
from dss.server.api.queues.execution import QUEUE_PATH, READ_ERRORS, WRITE_ERRORS, on_queue, serve
from dss.server.api.queues.schemas import MessageFields, with_options
from dss.server.config.scopes import QUEUE_DESCRIBE, QUEUE_PEEK, QUEUE_SEND
from dss.server.core.machine import DECODE_ERRORS, Result
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import (
    DedupId,
    Key,
    LongDelayMs,
    Message,
    MessageWithOptions,
    Name,
    Priority,
    StoredHeaders,
    TtlMs,
)
from dss.server.core.queues.receipts import message_id
from dss.server.core.queues.schedule_commands import CronText, Schedule, Timing, ZoneName
from dss.server.core.queues.sizes import payload_bytes
from dss.server.services.queues.schedules.runner import run_message
from dss.server.services.queues.service import QueueService

_HEADERS_OF_ONE_TASK: Final = (ID_HEADER, RETRY_HEADER, OUTBOX_HEADER, OUTBOX_HOLD_HEADER)
_LOCAL_ZONES: Final = ("localtime", "posixrules")
"""The names in a time zone database whose meaning depends on the machine."""


class ScheduleRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Names one stored schedule of a queue."""

    name: Name
    """The schedule's name."""


class SetScheduleRequest(ScheduleRequest, forbid_unknown_fields=True):
    """The definition of a stored schedule."""

    cron: CronText
    """A cron expression, such as `30 8 * * mon-fri`. With six fields, the first is the second."""
    body_text: str
    """The body of each run's message, as JSON text."""
    timezone: ZoneName = "UTC"
    """The time zone of `cron`, such as `Europe/Berlin`."""
    catch_up_ms: LongDelayMs | None = None
    """How late a missed run is still sent, in ms, or null for no limit. A run that is less than a
    minute late is always sent.
    """
    paused: bool | None = None
    """Whether the schedule is paused. If null, an existing one stays as it is, and a new one runs.
    """
    headers: StoredHeaders | None = None
    """The headers of each message. With `dss-task`, each run gets a new `dss-task-id`."""
    key: Key | None = None
    """The key of each message, or null for none."""
    ttl_ms: TtlMs | None = None
    """Each message expires if it is not delivered within this many ms. If null, it never does."""
    priority: Priority = 0
    """The priority of each message."""
    unique_id: DedupId | None = None
    """While a message with this id waits for its first delivery, a run adds no further one."""


class RunScheduleRequest(ScheduleRequest, forbid_unknown_fields=True):
    """Requests an extra run of a stored schedule."""

    request_id: DedupId | None = None
    """The message's `dedup_id`, which makes a retry safe. If null, every request sends a run."""
    if_body_text: Annotated[str, msgspec.Meta(max_length=SCHEDULE_BYTES_MAX)] | None = None
    """The schedule's `body_text` as the caller has read it. If it has changed, nothing is sent.
    Null sends any body.
    """


class SchedulesRequest(msgspec.Struct, forbid_unknown_fields=True):
    prefix: Annotated[str, msgspec.Meta(max_length=NAME_BYTES_MAX)] = ""
    limit: Annotated[int, msgspec.Meta(ge=1, le=SCHEDULES_PAGE_MAX)] = 100
    cursor: Annotated[str, msgspec.Meta(max_length=4 * NAME_BYTES_MAX + 1)] = ""


class AllSchedulesRequest(SchedulesRequest, forbid_unknown_fields=True):
    queue_prefix: Annotated[str, msgspec.Meta(max_length=NAME_BYTES_MAX)] = ""
    due_by_ms: Annotated[int, msgspec.Meta(ge=0, le=2**53)] | None = None


class ScheduleView(msgspec.Struct):
    """A stored schedule. The fields from `task` on need `queue.peek`, and are absent without it."""

    queue: str
    """The queue that has the schedule, and gets its runs."""
    name: str
    """The schedule's name."""
    cron: str
    """The cron expression."""
    timezone: str
    """The time zone of `cron`."""
    catch_up_ms: int | None
    """How late a missed run is still sent, in ms, or null for no limit."""
    paused: bool
    """True if the schedule sends no runs."""
    next_run_ms: int | None
    """The Unix time of the next run in ms, or null if the schedule is paused. A time in the past
    means that the run could not be sent yet.
    """
    last_run_ms: int | None
    """The Unix time of the last run that was sent, in ms, or null if there was none."""
    last_task_id: str | None
    """The task id of that run, or its message id if it is no task. Null if there was no run."""
    task: str | UnsetType | None = UNSET
    """The task's name, or null if the message is no task."""
    body_text: str | UnsetType = UNSET
    """The body of each message, as JSON text."""
    headers: dict[str, str] | UnsetType | None = UNSET
    """The headers of each message, or null for none."""
    key: str | UnsetType | None = UNSET
    """The key of each message, or null for none."""
    ttl_ms: int | UnsetType | None = UNSET
    """The TTL of each message in ms, or null for none."""
    priority: int | UnsetType = UNSET
    """The priority of each message."""
    unique_id: str | UnsetType | None = UNSET
    """The `unique_id` of each message, or null for none."""


class SchedulePage(msgspec.Struct):
    """One page of stored schedules."""

    items: list[ScheduleView]
    """The schedules, ordered by queue and name."""
    next: str | None
    """The `cursor` for the next page, or null if this is the last page."""


class ExtraRun(msgspec.Struct):
    """Confirms that an extra run is stored durably."""

    id: str
    """The run's task id, or its message id if it is no task."""
    duplicate: bool
    """True if no message was added, because of the `request_id` or the schedule's `unique_id`.
    `id` then leads to the earlier message.
    """


def _view(queue: str, schedule: Schedule, caller: Caller) -> ScheduleView:
    last, template = schedule.last_run, schedule.template
    view = ScheduleView(
        queue,
        schedule.name,
        schedule.timing.cron,
        schedule.timing.timezone,
        schedule.catch_up_ms,
        schedule.paused,
        next_run_ms=None if schedule.paused else schedule.position.next_ms or None,
        last_run_ms=last.run_ms if last else None,
        last_task_id=last.task_id if last else None,
    )
    if not caller.may(QUEUE_PEEK, queue):
        return view
    message = template.message
    kind = parse_kind((message.headers or {}).get(KIND_HEADER, ""))
    return replace(
        view,
        task=kind.name if kind else None,
        body_text=message.body.decode(errors="replace"),
        headers=message.headers,
        key=message.key,
        ttl_ms=template.ttl_ms,
        priority=template.priority,
        unique_id=template.unique_id,
    )


def _template(args: SetScheduleRequest) -> MessageWithOptions:
    """Validate the message of a schedule's runs."""
    if header := next(filter((args.headers or {}).__contains__, _HEADERS_OF_ONE_TASK), None):
        text = f"{header} belongs to a single task, so a schedule cannot have it"
        raise Invalid(f"field 'headers': {text}", field="headers")
    message = Message(args.body_text.encode(), headers=args.headers or None, key=args.key)
    if (size := payload_bytes(message)) > SCHEDULE_BYTES_MAX:
        raise TooLarge(
            f"the message of schedule {args.name!r} has {size:,} bytes, and may have at most "
            f"{SCHEDULE_BYTES_MAX:,}. Store the data elsewhere, and pass a reference",
            limit=SCHEDULE_BYTES_MAX,
        )
    try:
        msgspec.json.decode(message.body, type=msgspec.Raw)
    except DECODE_ERRORS as error:
        raise Invalid(f"field 'body_text' is not JSON: {error}", field="body_text") from error
    checked = with_options(message, MessageFields(), "", lambda: 0)  # It validates the headers.
    assert isinstance(checked, Message)
    return MessageWithOptions(checked, 0, args.ttl_ms, args.priority, unique_id=args.unique_id)


async def _set(
    service: QueueService, queue: str, args: SetScheduleRequest, caller: Caller
) -> Result:
    if size := size_if_too_long(args.name):
        text = f"a schedule's name has at most {NAME_BYTES_MAX} bytes of UTF-8, not {size}"
        raise Invalid(f"field 'name': {text}", field="name")
    if args.timezone.lower() in _LOCAL_ZONES:
        text = 'it differs between machines: use a name such as "Europe/Berlin"'
        raise Invalid(f"field 'timezone': {text}", field="timezone")
    template = _template(args)
    timing = Timing(" ".join(args.cron.split()) or args.cron, args.timezone)
    position = await service.schedules.run_times.first_position(timing, service.unix_ms())
    schedule = Schedule(args.name, timing, position, template, args.catch_up_ms, bool(args.paused))
    entry = await service.get(queue)
    service.schedules.check_options(entry, schedule)
    stored = await service.schedules.put(entry, schedule, keeps_paused=args.paused is None)
    # The operation's own audit line would have the task's arguments.
    caller.audit(SCHEDULE_CHANGED, queue=queue, name=args.name, cron=timing.cron)
    return 200, _view(queue, stored.schedule, caller)


async def _get(service: QueueService, queue: str, args: ScheduleRequest, caller: Caller) -> Result:
    schedule = await service.schedules.get(await service.get(queue), args.name)
    return 200, _view(queue, schedule, caller)


async def _pause(
    service: QueueService, queue: str, args: ScheduleRequest, caller: Caller
) -> Result:
    schedule = await service.schedules.pause(await service.get(queue), args.name)
    caller.audit(SCHEDULE_CHANGED, queue=queue, name=args.name, paused=True)
    return 200, _view(queue, schedule, caller)


async def _resume(
    service: QueueService, queue: str, args: ScheduleRequest, caller: Caller
) -> Result:
    schedule = await service.schedules.resume(await service.get(queue), args.name)
    caller.audit(SCHEDULE_CHANGED, queue=queue, name=args.name, paused=False)
    return 200, _view(queue, schedule, caller)


async def _delete(service: QueueService, queue: str, args: ScheduleRequest, _: object) -> Result:
    await service.schedules.delete(await service.get(queue), args.name)
    return 204, None


async def _run(service: QueueService, queue: str, args: RunScheduleRequest, _: object) -> Result:
    schedule = await service.schedules.get(await service.get(queue), args.name)
    if args.if_body_text not in (None, schedule.template.message.body.decode(errors="replace")):
        text = f"schedule {args.name!r} now has other arguments. Read it again, and check them"
        raise Conflict("schedule_changed", text)
    item = replace(run_message(queue, schedule.template), dedup_id=args.request_id)
    [outcome] = await service.send(queue, [item])
    if outcome.status >= 400:
        raise RemoteError(outcome.status, outcome.body)
    task_id = (item.message.headers or {}).get(ID_HEADER)
    return 200, ExtraRun(task_id or message_id(*outcome.body), outcome.duplicate)


async def _page(
    service: QueueService, entries: list[QueueEntry], args: SchedulesRequest, caller: Caller
) -> SchedulePage:
    after = _parse_cursor(args.cursor)
    found = await service.schedules.reader.page(entries, args.prefix, after, args.limit + 1)
    items = [_view(queue, schedule, caller) for queue, schedule in found[: args.limit]]
    if len(found) <= args.limit:
        return SchedulePage(items, None)
    return SchedulePage(items, f"{items[-1].queue.encode().hex()}.{items[-1].name.encode().hex()}")


def _parse_cursor(cursor: str) -> tuple[str, str]:
    try:
        queue, name = (cursor or ".").split(".")
        return bytes.fromhex(queue).decode(), bytes.fromhex(name).decode()
    except ValueError:
        text = f"{cursor[:40]!r} is not a cursor. Pass the `next` of the previous page"
        raise Invalid(f"field 'cursor': {text}", field="cursor") from None


async def _list(
    service: QueueService, queue: str, args: SchedulesRequest, caller: Caller
) -> Result:
    return 200, await _page(service, [await service.get(queue)], args, caller)


async def _list_all(service: QueueService, route: Route, request: web.Request) -> web.Response:
    args = read_query(request, AllSchedulesRequest)
    caller = caller_of(request)
    caller.authorize(route, args)
    prefixes = caller.prefixes(QUEUE_DESCRIBE, args.queue_prefix)
    entries = [entry for entry in await service.list_queues() if entry.name.startswith(prefixes)]
    if args.due_by_ms is None:
        return result_response(200, await _page(service, entries, args, caller))
    if args.prefix or args.cursor:
        text = "field 'due_by_ms': it cannot be combined with prefix or cursor"
        raise Invalid(text, field="due_by_ms")
    due = await service.schedules.reader.page(entries, "", ("", ""), args.limit, args.due_by_ms)
    items = [_view(queue, schedule, caller) for queue, schedule in due]
    return result_response(200, SchedulePage(items, None))


_PATH: Final = f"{QUEUE_PATH}/schedule"
_ON_QUEUE_PREFIX: Final = Permission(
    QUEUE_DESCRIBE, lambda args: (Requirement(QUEUE_DESCRIBE, args.queue_prefix, partial=True),)
)
_PAGE_QUERY: Final = {
    "prefix": "List only the schedules whose names start with this text",
    "limit": f"The page size, 1 to {SCHEDULES_PAGE_MAX}; default 100",
    "cursor": "The `next` cursor of the previous page",
}

ROUTES: Final = (
    Route(
        name="schedule.set", id="set_schedule", method="PUT", path=_PATH,
        handler=serve, execute=_set, permission=on_queue(QUEUE_SEND), takes_caller=True,
        request=SetScheduleRequest, response=ScheduleView, errors=WRITE_ERRORS,
        summary="Create a stored schedule, or replace its definition",
    ),
    Route(
        name="schedule.get", id="get_schedule", method="GET", path=_PATH,
        handler=serve, execute=_get, permission=on_queue(QUEUE_DESCRIBE), takes_caller=True,
        query={"name": "The schedule's name"}, query_types=ScheduleRequest,
        response=ScheduleView, errors=READ_ERRORS,
        summary="Get a stored schedule, with its last and next run",
    ),
    Route(
        name="schedule.pause", id="pause_schedule", method="POST", path=f"{_PATH}/pause",
        handler=serve, execute=_pause, permission=on_queue(QUEUE_SEND), takes_caller=True,
        request=ScheduleRequest, response=ScheduleView, errors=WRITE_ERRORS,
        summary="Pause a stored schedule",
    ),
    Route(
        name="schedule.resume", id="resume_schedule", method="POST", path=f"{_PATH}/resume",
        handler=serve, execute=_resume, permission=on_queue(QUEUE_SEND), takes_caller=True,
        request=ScheduleRequest, response=ScheduleView, errors=WRITE_ERRORS,
        summary="Resume a stored schedule with its next run",
    ),
    Route(
        name="schedule.run", id="run_schedule", method="POST", path=f"{_PATH}/run",
        handler=serve, execute=_run, permission=on_queue(QUEUE_SEND),
        request=RunScheduleRequest, response=ExtraRun, errors=WRITE_ERRORS,
        summary="Send an extra run of a stored schedule now",
    ),
    Route(
        name="schedule.delete", id="delete_schedule", method="POST", path=f"{_PATH}/delete",
        handler=serve, execute=_delete, permission=on_queue(QUEUE_SEND),
        audit_event=SCHEDULE_DELETED,
        request=ScheduleRequest, status=204, errors=WRITE_ERRORS,
        summary="Delete a stored schedule",
    ),
    Route(
        name="schedule.list", id="list_schedules", method="GET", path=f"{QUEUE_PATH}/schedules",
        handler=serve, execute=_list, permission=on_queue(QUEUE_DESCRIBE), takes_caller=True,
        bulk_read=True,
        query=_PAGE_QUERY, query_types=SchedulesRequest, response=SchedulePage, errors=READ_ERRORS,
        summary="List the stored schedules of a queue",
    ),
    Route(
        id="list_all_schedules", method="GET", path="/v1/queues:schedules",
        handler=_list_all, permission=_ON_QUEUE_PREFIX, bulk_read=True,
        query={"queue_prefix": "Only the queues whose names start with this text", **_PAGE_QUERY,
               "due_by_ms": "Only up to `limit` schedules whose next run is due by this Unix time "
                            "in ms. There is no next page. Excludes `prefix` and `cursor`"},
        query_types=AllSchedulesRequest, response=SchedulePage, errors=(503,),
        summary="List the stored schedules of all queues that the token may describe",
    ),
)  # fmt: skip
