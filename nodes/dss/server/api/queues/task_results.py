"""The operation that reads a task's result, and its access rule.

Results used to be cache values, and exactly the tokens that could read those can read them here.
Anything that the cache did not have needs the same action on the queue as in a task's status.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any, Final

import msgspec
from aiohttp import web

from dss.base.error_text import TIMEOUT_REASON_START
from dss.base.names import fitting_key
from dss.base.task_formats import DJANGO_PREFIX, RESULTS_PREFIX
from dss.base.task_ids import KIND_HEADER, is_own_id, parse_kind
from dss.base.task_states import UNFINISHED, TaskState
from dss.server.api.common.callers import Caller, caller_of
from dss.server.api.common.permissions import Permission, Requirement, Requirements
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import path_name, read_query
from dss.server.api.common.routes import Operation, Route
from dss.server.api.queues.execution import QUEUE_PATH, READ_ERRORS
from dss.server.api.queues.task_schemas import (
    LOOKUP_QUERY,
    ResultArgs,
    ResultRequest,
    StreamTaskResult,
    TaskResult,
)
from dss.server.api.queues.task_status import (
    Retry,
    TaskError,
    TaskStatus,
    describe_known,
    describe_retry,
    without_contents,
)
from dss.server.config.scopes import CACHE_READ, QUEUE_DESCRIBE, QUEUE_PEEK
from dss.server.core.queues.retries import retries_of
from dss.server.core.queues.task_records import TaskRecord
from dss.server.services.queues.service import QueueService
from dss.server.services.queues.tasks.situations import Situation


def _to_read(prefix: str, queue: str) -> Iterable[Requirement]:
    return (Requirement(CACHE_READ, fitting_key(f"{prefix}{queue}/")),)


def to_read_results(queue: str) -> Iterable[Requirement]:
    return _to_read(RESULTS_PREFIX, queue)


class _OnResults(Permission, frozen=True):
    def for_path(self) -> Requirements:
        def requirements(path: Mapping[str, str]) -> Iterable[Requirement]:
            return to_read_results(path["name"])

        return requirements


_READ_DJANGO_RESULT: Final = Operation(
    permission=Permission(CACHE_READ, lambda queue: _to_read(DJANGO_PREFIX, queue))
)
"""The result of a Django task includes its arguments."""


async def read_result(
    service: QueueService, queue: str, args: ResultRequest, wait_ms: int, caller: Caller
) -> StreamTaskResult:
    """Wait for a task's end, and describe it. Raise Forbidden for a Django task that is hidden."""
    service.partitions.require_task_records()
    may_describe = caller.may(QUEUE_DESCRIBE, queue)
    is_visible = None if may_describe else partial(_is_visible, args.id, service.unix_ms)
    situation = await service.situations.wait(
        queue, args.id, args.by, args.name, wait_ms, is_visible
    )
    now_ms = service.unix_ms()
    status = describe_known(queue, situation, now_ms)
    if situation.state == TaskState.UNKNOWN:
        return StreamTaskResult(status.state)
    is_django = situation.framework == "django"
    if is_django:
        caller.authorize(_READ_DJANGO_RESULT, queue)
    may_peek = caller.may(QUEUE_PEEK, queue) and caller.may(QUEUE_PEEK, status.location or queue)
    is_kept = _is_within_ttl(situation, now_ms)
    if is_django and may_describe and situation.stored.task_key is None:
        is_kept = True  # The message of a 0.4.0 site has no TTL, and such sites cache by default.
    # The cache had the whole life of a Django task, but only the outcome of any other.
    if may_peek or (is_django and is_kept):
        response = _with_contents(status, situation)
    else:
        response = _described(without_contents(status)) if may_describe else _bare(status, caller)
        if is_kept and status.error is not None and situation.state == TaskState.FAILED:
            response.error = with_reason(TaskError(status.error.message, status.error.type))
    if situation.state not in UNFINISHED:
        add_result(response, situation.stored.record, now_ms)
    if response.result_json is not None:
        response.message = None
    return response


def _described(status: TaskStatus) -> StreamTaskResult:
    return StreamTaskResult(
        status.state, status.id, status.task_id, status.attempts, status.sent_at_ms,
        status.started_at_ms, status.ended_at_ms, status.worker, None, status.location,
    )  # fmt: skip


def _with_contents(status: TaskStatus, situation: Situation) -> StreamTaskResult:
    response = _described(status)
    response.error = status.error and with_reason(status.error)
    if situation.framework == "django":
        response.retries = _retries(situation) or None
        message = situation.message
        # With `base64`, no replica has an intact payload.
        if message is not None and not message.base64:
            response.message = {"body_json": message.body, "headers": message.headers or {}}
    return response


def _bare(status: TaskStatus, caller: Caller) -> StreamTaskResult:
    """Return what a token needs to wait for a result, if it may not describe the queue."""
    response = StreamTaskResult(status.state, status.id, ended_at_ms=status.ended_at_ms)
    if status.state == TaskState.MOVED and status.location is not None:
        may_follow = caller.may(CACHE_READ, fitting_key(f"{RESULTS_PREFIX}{status.location}/"))
        response.location = status.location if may_follow else None
    return response


def _is_visible(asked_id: str, unix_ms: Callable[[], int], situation: Situation) -> bool:
    """Return True if a token that may not describe the queue may know of a task."""
    record = situation.stored.record
    is_kept = _is_within_ttl(situation, unix_ms())
    if is_kept and record is not None and record.result_ttl_ms:
        return True
    if situation.framework not in ("worker", "django"):
        return False
    if situation.stored.task_key is None:
        return situation.state in UNFINISHED  # Its caller has no other id to wait for.
    # A message id can be guessed, so it shows only an outcome that the cache would have had.
    has_outcome = is_kept and situation.state in (TaskState.FAILED, TaskState.CANCELLED)
    return has_outcome or is_own_id(asked_id[:32])


def add_result(response: StreamTaskResult, record: TaskRecord | None, now_ms: int) -> None:
    """Add the result of an ended task, or else the reason why it has none."""
    if record is None or not record.result_ttl_ms:
        response.result_missing = "not_stored"
    elif record.result is None:
        response.result_missing = "results_full"
    elif record.is_result_expired(now_ms):
        response.result_missing = "expired"
    else:
        response.result_json = record.result


def with_reason(error: TaskError) -> TaskError:
    is_typed = error.type is not None and not error.message.startswith(TIMEOUT_REASON_START)
    parts = (error.type, error.message) if is_typed else (error.message,)
    return msgspec.structs.replace(error, reason=": ".join(filter(None, parts)))


def _retries(situation: Situation) -> list[Retry]:
    source = situation.stored.record or situation.item
    described = map(describe_retry, retries_of(source.report if source else None))
    return [msgspec.structs.replace(retry, error=with_reason(retry.error)) for retry in described]


def _is_within_ttl(situation: Situation, now_ms: int) -> bool:
    """Return True if a task stores results, and is unfinished or has ended within their TTL."""
    record, item = situation.stored.record, situation.item
    if record is not None:
        return now_ms < record.ended_at_ms + (record.result_ttl_ms or record.ttl_ms)
    kind = parse_kind((item.headers or {}).get(KIND_HEADER, "")) if item else None
    if kind is None or not kind.result_ttl_ms:
        return False
    ended_at_ms = situation.stored.ended_at_ms
    return situation.state in UNFINISHED or now_ms < ended_at_ms + kind.result_ttl_ms


async def _serve(service: QueueService, route: Route, request: web.Request) -> web.Response:
    args = read_query(request, ResultRequest)
    found = await read_result(service, path_name(request), args, args.wait_ms, caller_of(request))
    fields: dict[str, Any] = msgspec.structs.asdict(found)
    if (result := fields.pop("result_json")) is not None:
        fields["result"] = msgspec.Raw(result)
    if (message := found.message) is not None:
        fields["message"] = {
            "body": msgspec.Raw(message["body_json"]),
            "headers": message["headers"],
        }
    return result_response(200, TaskResult(**fields))


ROUTE: Final = Route(
    name="task.result", id="get_task_result", method="GET", path=f"{QUEUE_PATH}/tasks/result",
    handler=_serve, waits=True,
    permission=_OnResults(CACHE_READ, lambda args: to_read_results(args.queue)),
    args=ResultArgs, query=LOOKUP_QUERY, query_types=ResultRequest, response=TaskResult,
    errors=(*READ_ERRORS, 409, 429),
    summary="Get the result of a task, and wait for it",
)  # fmt: skip
