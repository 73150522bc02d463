"""The requests about single tasks: their status and its changes, cancellation, and the history."""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Any, Final

import msgspec

from dss.base.backoff import Backoff
from dss.base.errors import Invalid, NotFound
from dss.base.limits import WAIT_MS_MAX
from dss.base.task_formats import Notifications
from dss.client.checks import Duration, check_wait
from dss.client.clock import clock_s
from dss.client.keywords import HistoryKeywords
from dss.client.queues.leases import retry_during_outage
from dss.client.queues.requests import QueueRequests
from dss.client.queues.task_status import TaskStatus, status_of

CANCEL_WAIT_S: Final = 10.0
"""Two heartbeats, and the five seconds in which a task's subprocesses are stopped."""
WATCH_BACKOFF: Final = Backoff(0.1, 1.0, factor=1.3)
"""The intervals at which a watcher polls. Each change starts them again."""
_MAY_CONTINUE: Final = ("retried", "acknowledged", "unknown")
"""The states of a message whose Celery or Dramatiq task may have a later message."""

Notify = Callable[[Notifications], Awaitable[None]]
"""Executes the notifications of a cancelled task, which need the cache."""


async def status(queue: QueueRequests, task_id: str) -> TaskStatus:
    return status_of(await _call(queue, "task.status", {"id": _checked(task_id)}))


async def _call(queue: QueueRequests, op: str, args: dict[str, Any]) -> dict[str, Any]:
    """Send a request that returns a status. No task is known in a queue that does not exist."""
    try:
        return dict(await queue.call(op, args))
    except NotFound as error:
        if error.code != "unknown_queue":
            raise
        return {"state": "unknown"}


def _checked(task_id: str) -> str:
    if not isinstance(task_id, str) or not task_id:
        raise Invalid(f"a task's id is the string that its send returned, not {task_id!r:.60}")
    return task_id


async def watch(
    queue: QueueRequests, task_id: str, lookup: Callable[[str], Awaitable[TaskStatus]]
) -> AsyncIterator[TaskStatus]:
    """Yield a task's status, and each change up to its end.

    Args:
        lookup: returns the status for an id. Only the first lookup needs to search for a task id.
    """

    async def read(message_id: str) -> TaskStatus:
        found = await lookup(message_id)
        if found.state in _MAY_CONTINUE and message_id != task_id:
            return await lookup(task_id)
        return found

    message_id, shown, polls = _checked(task_id), None, 0
    while True:
        current = await retry_during_outage(queue.name, partial(read, message_id))
        message_id = current.id or message_id
        if (essence := _essence(current)) != shown:
            shown, polls = essence, 0
            yield current
        if current.is_final:
            return
        await asyncio.sleep(WATCH_BACKOFF.delay_s(polls))
        polls += 1


def _essence(status: TaskStatus) -> tuple[object, ...]:
    """Return the fields whose changes a watcher sees. The times are estimates, which vary."""
    return (
        status.state, status.id, status.reason, status.attempts, status.progress, status.error,
        status.cancelling,
    )  # fmt: skip


async def cancel(
    queue: QueueRequests, task_id: str, wait: Duration | None, notify: Notify
) -> TaskStatus:
    """Cancel a task, and notify its callers. Return its status at its end, or after `wait`."""
    deadline_s = clock_s() + check_wait(wait)
    # If the response to the cancellation is lost, its retry may no longer find the task's message.
    before = await _call(queue, "task.status", {"id": _checked(task_id), "notifications": True})
    if status_of(before).is_final and before["state"] != "cancelled":
        return status_of(before)
    request = {"id": before.get("id", task_id)}
    while True:
        wait_ms = round(1_000 * max(0.0, min(deadline_s - clock_s(), WAIT_MS_MAX / 1_000)))
        body = await _call(queue, "task.cancel", request | {"wait_ms": wait_ms})
        after = status_of(body)
        if after.state in _MAY_CONTINUE and request["id"] != task_id:
            request = {"id": task_id}
        elif after.is_final or after.uninterruptible or clock_s() >= deadline_s:
            break
    if after.state == "cancelled":
        has_lost_response = "task" not in body and before["state"] == "waiting"
        found = body.get("notifications") or (has_lost_response and before.get("notifications"))
        if found:
            await notify(msgspec.convert(found, Notifications))
    return after


async def rerun(queue: QueueRequests, task_id: str) -> str:
    args = {"id": _checked(task_id), "dedup_id": secrets.token_urlsafe(12)}
    return str((await queue.call("task.rerun", args))["id"])


async def history(queue: QueueRequests, match: HistoryKeywords) -> AsyncIterator[TaskStatus]:
    args: dict[str, Any] = {name: value for name, value in match.items() if value is not None}
    for name in ("since", "until"):
        with suppress(KeyError):
            args[f"{name}_ms"] = _unix_ms(name, args.pop(name))
    while True:
        page = await queue.call("task.history", args)
        for item in page["items"]:
            yield status_of(item)
        if page.get("next") is None:
            return
        args["cursor"] = page["next"]


def _unix_ms(option: str, moment: datetime | float) -> int:
    if isinstance(moment, datetime):
        return max(0, round(1_000 * moment.timestamp()))
    if isinstance(moment, bool) or not isinstance(moment, int | float) or not 0 <= moment < 2**40:
        raise Invalid(f"{option} is a datetime or Unix seconds, not {moment!r:.60}")
    return round(1_000 * moment)
