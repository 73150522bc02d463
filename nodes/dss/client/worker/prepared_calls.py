"""Calls of tasks that are encoded now and sent later, and sending many of them in batches."""

import asyncio
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from dss.base.errors import DssError, Indeterminate, Invalid, NotFound, TooLarge
from dss.base.limits import BODY_BYTES_MAX
from dss.base.task_ids import ID_HEADER
from dss.client.checks import check_priority, seconds_of
from dss.client.client import Client
from dss.client.errors import Closed
from dss.client.json_text import json_text
from dss.client.keywords import TaskSendKeywords
from dss.client.queues import task_lookups
from dss.client.queues.batches import Result, in_order, slices
from dss.client.queues.new_messages import NewMessage, in_batches, message_arguments
from dss.client.queues.queue import Queue, requests_of
from dss.client.queues.requests import QueueRequests
from dss.client.queues.settings import create_queue
from dss.client.queues.task_headers import task_headers
from dss.client.worker.task_owner import OwnedTask

SURVIVOR_LOOKUP_S: Final = 5.0
"""How long a merged send waits to learn the id of the surviving task."""

_OPTIONS: Final = frozenset(TaskSendKeywords.__annotations__)
_ENCODED_OPTIONS: Final = frozenset(NewMessage.__struct_fields__) - {"body"}
"""The options that `message_arguments` takes. The others already have the HTTP API's form."""


class PreparedCall[R = Any](msgspec.Struct, frozen=True):
    """A validated and encoded call of a task, from `Task.prepare`. Each send of it is a new task.

    Its type parameter is the task's result, which `Run.gather` returns.

    Example:
        worker = Worker(client)

        @worker.task("mail")
        async def mail(user: int) -> None:
            print("mailing", user)

        print(await worker.send_many(mail.prepare(user) for user in range(1_000)))
    """

    task: OwnedTask
    """The task, with the options of its `with_options`."""
    body: bytes
    """The message's body as JSON text. Later changes to the arguments do not affect it."""

    def __repr__(self) -> str:
        return f"<prepared call of task {self.task.name!r}>"  # arguments may be confidential


def prepare_call(task: OwnedTask, body: dict[str, Any]) -> PreparedCall:
    """Encode a message body. Raise now for a bad option, or for a body that is too large."""
    if unknown := task._options.keys() - _OPTIONS:
        raise Invalid(
            f"task {task.name!r}: a send has no option {min(unknown)!r}; it has: "
            f"{', '.join(sorted(_OPTIONS))}"
        )
    check_priority(task._options.get("priority") or 0)
    text = json_text(body)
    if len(text) > BODY_BYTES_MAX:
        raise TooLarge(
            f"task {task.name!r}: its arguments have {len(text):,} bytes, and a message has at "
            f"most {BODY_BYTES_MAX:,}. Store them elsewhere, and pass a reference",
            limit=BODY_BYTES_MAX,
        )
    call = PreparedCall(task, text)
    if task._send_options:
        _wire_options(task._send_options)  # validates the durations
    return call


def task_message(
    body: bytes, task_id: str, kind: str, options: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a call as the arguments of a send request.

    Args:
        kind: the `header` of the task's `TaskKind`.
        options: the options of `Queue.send`.
    """
    # With a `dedup_id`, the client retries a send after an unknown outcome.
    message: dict[str, Any] = {"body_json": body, "dedup_id": task_id[12:]}
    headers = None
    if options:
        message |= _wire_options(options)
        headers = message.get("headers")
    message["headers"] = task_headers(task_id, kind, headers)
    return message


def _wire_options(options: Mapping[str, Any]) -> dict[str, Any]:
    others = dict(options)
    encoded = {name: others.pop(name) for name in others.keys() & _ENCODED_OPTIONS}
    if encoded.get("delay"):
        encoded["delay"] = max(seconds_of("delay", encoded["delay"]), 0)  # the past means now
    if not isinstance(encoded.get("headers"), Mapping | None):
        raise Invalid(f"headers is a dict of strings, not {type(encoded['headers']).__name__}")
    fields = message_arguments(None, **encoded) | others
    del fields["body_json"]
    return fields


def may_merge(options: Mapping[str, Any]) -> bool:
    """Return False if a send with these options can duplicate only its own first attempt."""
    return options.get("dedup_id") is not None or options.get("unique_id") is not None


async def surviving_id(queue: QueueRequests, message_id: str, task_id: str) -> str:
    """Return the id of the task into whose message the send of `task_id` was merged.

    The send has succeeded, so a failed lookup returns `task_id`, which leads to the same task.
    """
    with suppress(DssError, TimeoutError):
        async with asyncio.timeout(SURVIVOR_LOOKUP_S):
            status = await task_lookups.stored_status(queue, message_id, by="message")
        return status.task_id or status.id or task_id
    return task_id


def listed_calls(calls: Iterable[PreparedCall]) -> list[PreparedCall]:
    """Return the calls as a list. Raise Invalid for other items, or if one would drop another."""
    advice = "send_many takes a list of calls, such as [task.prepare(1), task.prepare(2)]"
    if not isinstance(calls, Iterable):
        raise Invalid(f"{advice}, not {type(calls).__name__}")
    result = list(calls)
    for index, call in enumerate(result):
        if not isinstance(call, PreparedCall):
            raise Invalid(f"{advice}, but calls[{index}] is of type {type(call).__name__}")
    _check_dedup_ids(result)
    return result


def _check_dedup_ids(calls: Sequence[PreparedCall]) -> None:
    """Refuse different calls of one task that share a `dedup_id`, because only one would run."""
    first_indexes: dict[tuple[str, str], int] = {}
    for index, call in enumerate(calls):
        if "dedup_id" not in call.task._send_options:
            continue
        dedup_id = call.task._send_options["dedup_id"]
        if not isinstance(dedup_id, str):
            continue
        first = first_indexes.setdefault((call.task.queue, dedup_id), index)
        if calls[first].body != call.body:
            raise Invalid(
                f"task {call.task.name!r}: calls[{first}] and calls[{index}] have the same "
                "dedup_id but different arguments, so only the first would run. Give each call its "
                "own dedup_id, or omit the later call"
            )


async def send_calls(calls: Sequence[PreparedCall], client: Client) -> list[str]:
    """Send the calls queue by queue, and return their ids. Stop after a batch with a failure."""
    indexes_by_queue: dict[str, list[int]] = defaultdict(list)
    for index, call in enumerate(calls):
        indexes_by_queue[call.task.queue].append(index)

    ids: dict[int, str] = {}
    for queue, indexes in indexes_by_queue.items():
        for part in slices(indexes):
            batch = [calls[index] for index in part]
            messages = [
                task_message(
                    call.body, call.task._new_id(), call.task._kind, call.task._send_options
                )
                for call in batch
            ]
            results = await send_batch(client.queue(queue), batch, messages)
            merged: dict[int, str] = {}
            errors: dict[int, DssError] = {}
            for index, message, result in zip(part, messages, results, strict=True):
                if result.error is not None:
                    errors[index] = result.error
                    continue
                ids[index] = message["headers"][ID_HEADER]
                if result.duplicate and may_merge(calls[index].task._send_options):
                    merged[index] = str(result.id)
            if merged:
                requests = requests_of(client.queue(queue))
                lookups = [surviving_id(requests, merged[index], ids[index]) for index in merged]
                ids.update(zip(merged, await asyncio.gather(*lookups), strict=True))
            if errors:
                raise _partial_failure(len(calls), ids, errors)
    return [ids[index] for index in range(len(calls))]


async def send_batch(
    queue: Queue, calls: Sequence[PreparedCall], messages: Sequence[dict[str, Any]]
) -> list[Result]:
    """Send the `task_message`s of calls to one queue, which is created if it is missing.

    Return a result for each call, also if the request has failed.
    """
    results = await _send_messages(queue, calls, messages)
    if not any(isinstance(result.error, NotFound) for result in results):
        return results
    try:
        await create_queue(queue, calls[0].task._default._options.settings_of(queue.name))
    except DssError as error:
        return [
            Result(result.item, error) if isinstance(result.error, NotFound) else result
            for result in results
        ]
    calls[0].task._default._on_queue_created(queue.name)
    # Messages that were stored before NotFound were deleted with their queue, so resend all.
    return await _send_messages(queue, calls, messages)


async def _send_messages(
    queue: Queue, calls: Sequence[PreparedCall], messages: Sequence[dict[str, Any]]
) -> list[Result]:
    return await in_order(requests_of(queue).call, "send", "messages", calls, in_batches(messages))


def _partial_failure(count: int, ids: dict[int, str], errors: dict[int, DssError]) -> DssError:
    """Return the first error, with what has happened to each of the `count` calls."""
    first = min(errors)
    error = errors[first]
    unknown = [index for index in errors if isinstance(errors[index], Indeterminate | Closed)]
    error.extra["ids"] = [ids.get(index) for index in range(count)]
    error.extra["failed"] = [index for index in range(count) if index not in ids]
    error.extra["unknown"] = unknown
    error.add_note(
        f"send_many failed at calls[{first}]. Of {count:,} calls, {len(ids):,} were sent, and "
        f'{len(unknown):,} more may have been: see the error\'s extra["ids"] and extra["unknown"]'
    )
    return error
