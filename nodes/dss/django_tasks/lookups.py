"""Finds a Django task by its result id, which ends with the `queue_tag` of its queue."""

import re
from collections.abc import Collection, Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec
from django.tasks.base import DEFAULT_TASK_QUEUE_NAME
from django.tasks.exceptions import TaskResultDoesNotExist

from dss.base.errors import DssError
from dss.base.limits import BODY_BYTES_MAX, LIST_ITEMS_MAX, QUEUES_MAX
from dss.base.task_ids import queue_tag
from dss.base.task_states import TaskState
from dss.client.client import Client
from dss.client.queues.queue import requests_of
from dss.client.queues.task_waiting import Found, wait_for_end
from dss.client.worker.cached_results import may_be_cached, with_cached_outcome
from dss.client.worker.lookups import gone_reason
from dss.client.worker.outbox.lookups import describe_row
from dss.client.worker.outbox.rows import Row, decode_message
from dss.client.worker.results import stored_value
from dss.django_tasks.cached_records import cached_record
from dss.django_tasks.records import TASK_FAILED, Call, Record, call_in

ROW_ID_CHARS: Final = 32
"""A result id starts with an id of this length, which is that of its row in an outbox."""
_RESULT_ID: Final = re.compile("[0-9a-f]{32}([0-9a-f]{8})?")

_queues_by_tag: Final[dict[str, str]] = {}
"""The queues in which tasks were found, for a backend that has no QUEUES."""


def is_result_id(text: object) -> bool:
    return isinstance(text, str) and _RESULT_ID.fullmatch(text) is not None


def record_of_row(row: Row) -> Record | None:
    """Return the record of a task that has no message, or None if the row is no Django task."""
    if (call := _call_in_row(row)) is None:
        return None
    record = Record.of(call, row.queue)
    record.apply(describe_row(row))
    return record


def _call_in_row(row: Row) -> Call | None:
    if not row.message:
        return None
    message = decode_message(row.message)
    call = call_in(msgspec.json.decode(message.body), message.headers, "")
    return call if call and call.submission.id else None


async def find(
    client: Client, result_id: str, queues: Collection[str], row: Row | None
) -> Record | None:
    """Return the state of a task, or None if its id is unknown.

    Args:
        queues: the backend's QUEUES.
        row: the task's row in the backend's outbox, if it still has one.

    Raises:
        TaskResultDoesNotExist: the task has succeeded, but its result is not stored.
    """
    tag = result_id[ROW_ID_CHARS:]
    for queue in [row.queue] if row else await _queues_with_tag(client, tag, queues):
        found = await _look_up(client, queue, result_id, "task")
        if found.body["state"] != TaskState.UNKNOWN:
            if tag and not queues and len(_queues_by_tag) < QUEUES_MAX:
                _queues_by_tag[tag] = queue
            call = _call_in_response(found.body, result_id)
            if (
                call is None
                and not tag
                and (old := await _find_old(client, result_id, queues, row))
            ):
                return old
            return await _record(client, result_id, queue, found, call)
    return None if tag else await _find_old(client, result_id, queues, row)


async def _find_old(
    client: Client, result_id: str, queues: Collection[str], row: Row | None
) -> Record | None:
    """Find a task that 0.4.0 has enqueued. Its cached record or its row leads to its message."""
    call = _call_in_row(row) if row else None
    if row is not None and row.message_id is None:
        return None
    cached = await cached_record(client, result_id, [row.queue] if row else sorted(queues))
    if cached is not None:
        queue, message_id = cached.queue, cached.message_id
        call = Call(cached.submission, cached.path, cached.args, cached.kwargs)
    elif row is not None and row.message_id is not None and call is not None:
        queue, message_id = row.queue, row.message_id
    else:
        return None
    found = await _look_up(client, queue, result_id, "task")  # A rerun has a newer message.
    if found.body["state"] == TaskState.UNKNOWN:
        found = await _look_up(client, queue, message_id, "message")
    found = found._replace(body={"id": message_id, **found.body})
    return await _record(client, result_id, queue, found, call)


async def _look_up(client: Client, queue: str, known_id: str, by: str) -> Found:
    requests = requests_of(client.queue(queue))
    return await wait_for_end(requests, {"id": known_id, "by": by}, 0, "task.result")


async def _queues_with_tag(client: Client, tag: str, queues: Collection[str]) -> list[str]:
    if not queues:
        if not tag:
            return [DEFAULT_TASK_QUEUE_NAME]
        if tag in _queues_by_tag:
            return [_queues_by_tag[tag]]
        queues = await _all_queues(client)
    return [queue for queue in queues if queue_tag(queue) == tag]


async def _all_queues(client: Client) -> list[str]:
    """Return the names of the queues that the bearer token may describe."""
    names: list[str] = []
    args: dict[str, Any] = {"limit": LIST_ITEMS_MAX}
    requests = requests_of(client.queue(DEFAULT_TASK_QUEUE_NAME))
    while True:
        page = await requests.call("queue.list", args)
        names += [item["name"] for item in page["items"]]
        if page.get("next") is None:
            return names
        args["cursor"] = page["next"]


def _call_in_response(response: Mapping[str, Any], result_id: str) -> Call | None:
    if message := response.get("message"):
        text = message.get("body_json")
        body = message.get("body") if text is None else msgspec.json.decode(text)
        return call_in(body, message.get("headers") or {}, result_id)
    with suppress(msgspec.ValidationError):  # It is the result of another kind of task.
        if (stored := stored_value(response)) is not None and stored.call is not None:
            return msgspec.convert(stored.call, Call)
    return None


async def _record(
    client: Client, result_id: str, queue: str, found: Found, call: Call | None
) -> Record | None:
    """Combine a task's call with a node's response, and with what 0.4.0 has cached about it."""
    response = found.body
    if call is None:
        if stored_value(response) is None:
            return None
        raise TaskResultDoesNotExist(
            f"{result_id} is no Django task, or its arguments and its return value together have "
            f"more than {BODY_BYTES_MAX:,} bytes"
        )
    if may_be_cached(response) and (message_id := response.get("id")):
        response = await with_cached_outcome(client, found.queue, message_id, response)
    stored = stored_value(response)
    state = response["state"]
    if stored is None and state in (TaskState.SUCCEEDED, TaskState.ACKNOWLEDGED, TaskState.UNKNOWN):
        raise TaskResultDoesNotExist(f"{result_id} has no result: {gone_reason(response)}")
    own_id = call.submission.id
    record = Record.of(call, queue)
    record.apply(response)
    record.value = None if stored is None else stored.value
    record.submission = msgspec.structs.replace(record.submission, id=result_id)  # if merged
    error = response.get("error") or {}
    # Unlike this release, a worker of 0.4.0 stores no result, and reports no exception's class.
    if response is not found.body or (error.get("traceback") and not error.get("exception")):
        with suppress(DssError):
            _add_attempts(record, await cached_record(client, own_id, [queue]))
    return record


def _add_attempts(record: Record, cached: Record | None) -> None:
    """Take the attempts from the record that a worker of 0.4.0 has cached."""
    if cached is None or not cached.worker_ids or cached.message_id != record.message_id:
        return
    has_raised = cached.status == "FAILED" or record.status != "FAILED"
    ending = (
        [] if has_raised else [error for error in record.errors[-1:] if error[0] == TASK_FAILED]
    )
    record.errors = [*cached.errors, *ending] or record.errors
    record.worker_ids = cached.worker_ids
    record.started_s = cached.started_s
    record.last_attempted_s = cached.last_attempted_s
