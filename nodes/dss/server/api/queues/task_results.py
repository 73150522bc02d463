"""The operation that reads a task's result, and its access rule.

Results used to be cache values, and exactly the tokens that could read those can read them here.
"""

from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec
from aiohttp import web

from dss.base.error_text import TIMEOUT_REASON_START
from dss.base.names import fitting_key
from dss.base.task_formats import DJANGO_PREFIX, RESULTS_PREFIX
from dss.base.task_ids import KIND_HEADER, parse_kind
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
from dss.server.api.queues.task_status import Retry, TaskError, describe_known, describe_retry
from dss.server.config.scopes import CACHE_READ, QUEUE_PEEK
from dss.server.core.queues.retries import retries_of
from dss.server.core.queues.task_records import TaskRecord
from dss.server.services.queues.service import QueueService
from dss.server.services.queues.tasks.situations import Situation


def _to_read(prefix: str, queue: str) -> Iterable[Requirement]:
    return (Requirement(CACHE_READ, fitting_key(f"{prefix}{queue}/")),)


class _OnResults(Permission, frozen=True):
    def for_path(self) -> Requirements:
        def requirements(path: Mapping[str, str]) -> Iterable[Requirement]:
            return _to_read(RESULTS_PREFIX, path["name"])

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
    situation = await service.situations.wait(queue, args.id, args.by, args.name, wait_ms)
    now_ms = service.unix_ms()
    status = describe_known(queue, situation, now_ms)
    response = StreamTaskResult(
        status.state, status.id, status.task_id, status.attempts, status.sent_at_ms,
        status.started_at_ms, status.ended_at_ms, status.worker, None, status.location,
    )  # fmt: skip
    if situation.state == TaskState.UNKNOWN:
        return response
    is_django = situation.framework == "django"
    if is_django:
        caller.authorize(_READ_DJANGO_RESULT, queue)
    may_peek = caller.may(QUEUE_PEEK, queue) and caller.may(QUEUE_PEEK, status.location or queue)
    if status.error is not None and (may_peek or is_django or _stores_result(situation)):
        response.error = with_reason(status.error)
    if is_django:
        response.retries = _retries(situation) or None
    if situation.state not in UNFINISHED:
        add_result(response, situation.stored.record, now_ms)
    if is_django and response.result_json is None and (message := situation.message) is not None:
        response.message = {"body_json": message.body, "headers": message.headers or {}}
        if message.base64:  # No replica has an intact payload.
            response.message = None
    return response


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


def _stores_result(situation: Situation) -> bool:
    """Return True if the task's error would have been in its stored outcome."""
    record, item = situation.stored.record, situation.item
    if record is not None and record.result_ttl_ms:
        return True
    if item is None:
        # A record lacks the kind's TTL, and the tasks of a `Worker` usually have one.
        return record is not None and record.framework == "worker"
    kind = parse_kind((item.headers or {}).get(KIND_HEADER, ""))
    return kind is not None and kind.result_ttl_ms > 0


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
    permission=_OnResults(CACHE_READ, lambda args: _to_read(RESULTS_PREFIX, args.queue)),
    args=ResultArgs, query=LOOKUP_QUERY, query_types=ResultRequest, response=TaskResult,
    errors=(*READ_ERRORS, 409, 429),
    summary="Get the result of a task, and wait for it",
)  # fmt: skip
