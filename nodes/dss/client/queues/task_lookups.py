"""The requests about single tasks: their status and its changes, cancellation, and the history."""

import asyncio
import logging
import math
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext, suppress
from datetime import datetime
from functools import partial
from typing import Any, Final, Literal, NamedTuple

import msgspec

from dss.base.backoff import Backoff
from dss.base.errors import DssError, Forbidden, Invalid, NotFound
from dss.base.limits import WAIT_MS_MAX
from dss.base.task_formats import Notifications
from dss.client.checks import Duration, check_wait, seconds_of
from dss.client.clock import clock_s
from dss.client.keywords import HistoryKeywords
from dss.client.queues.leases import retry_during_outage
from dss.client.queues.requests import QueueRequests, given
from dss.client.queues.task_logs import TaskLabel, log_task
from dss.client.queues.task_status import TaskStatus, status_of

CANCEL_WAIT_S: Final = 10.0
"""Two heartbeats, and the five seconds in which a task's subprocesses are stopped."""
WATCH_BACKOFF: Final = Backoff(0.1, 1.0, factor=1.3)
"""The intervals at which a watcher polls. Each change starts them again."""
_MAY_CONTINUE: Final = ("retried", "acknowledged", "unknown")
"""The states of a message whose Celery or Dramatiq task may have a later message."""

Notify = Callable[[Notifications], Awaitable[DssError | None]]
"""Executes the notifications of a cancelled task, which need the cache. Returns an error, if any.
"""
Outdating = Callable[[str, TaskLabel], AbstractAsyncContextManager[None]]
"""Encloses a rerun, and deletes the earlier result under a cache key."""
IdKind = Literal["message"] | None
"""With "message", a node does not search the queue for an id that no message can have."""

_log = logging.getLogger("dss.client")


class Results(NamedTuple):
    """What a queue does to the stored results of its tasks, which are in the cache."""

    notify: Notify
    outdating: Outdating


async def status(queue: QueueRequests, task_id: str, *, by: IdKind = None) -> TaskStatus:
    return status_of(await _call(queue, "task.status", given(id=_checked(task_id), by=by)))


async def stored_status(queue: QueueRequests, task_id: str) -> TaskStatus:
    """Return what a task's message alone shows. This never waits for a worker's heartbeat."""
    return status_of(await _call(queue, "task.status", {"id": task_id, "heartbeats": False}))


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
    return str(task_id)  # In a `def` task, `send` returns a subclass, which cannot be encoded.


async def watch(
    queue: QueueRequests,
    task_id: str,
    lookup: Callable[[str], Awaitable[TaskStatus]],
    keepalive: Duration | None,
) -> AsyncIterator[TaskStatus]:
    """Yield a task's status, and each change up to its end. Repeat it after `keepalive`.

    Args:
        lookup: returns the status for an id. Only the first lookup needs to search for a task id.
    """

    async def read(message_id: str) -> TaskStatus:
        found = await lookup(message_id)
        if found.state in _MAY_CONTINUE and message_id != task_id:
            return await lookup(task_id)
        return found

    message_id, shown, polls = _checked(task_id), None, 0
    keepalive_s = math.inf if keepalive is None else seconds_of("keepalive", keepalive)
    if not keepalive_s > 0:
        raise Invalid(f"keepalive is a positive number of seconds, or None, not {keepalive!r:.60}")
    repeat_at_s = math.inf
    while True:
        current = await retry_during_outage(queue.name, partial(read, message_id))
        message_id = current.id or message_id
        has_changed = _essence(current) != shown
        if has_changed:
            shown, polls = _essence(current), 0
        if has_changed or clock_s() >= repeat_at_s:
            yield current
            repeat_at_s = clock_s() + keepalive_s
        if current.is_final:
            return
        await asyncio.sleep(WATCH_BACKOFF.delay_s(polls))
        polls += 1


def _essence(status: TaskStatus) -> tuple[object, ...]:
    """Return the fields whose changes a watcher sees. The times are estimates, which vary."""
    return (
        status.state, status.id, status.reason, status.attempts, status.progress, status.error,
        status.cancelling, status.uninterruptible, status.worker,
    )  # fmt: skip


async def cancel(
    queue: QueueRequests,
    task_id: str,
    wait: Duration | None,
    notify: Notify | None,
    *,
    by: IdKind = None,
) -> TaskStatus:
    """Cancel a task, and notify its callers. Return its status at its end, or after `wait`."""
    deadline_s = clock_s() + check_wait(wait)
    by_task_id = given(id=_checked(task_id), by=by)
    # If the response to the cancellation is lost, its retry may no longer find the task's message.
    body = await _call(queue, "task.status", by_task_id | {"notifications": True})
    before, prepared = status_of(body), body.get("notifications")
    # The node follows a message that was retried or acknowledged to its task's newest message.
    if before.is_final and before.state not in ("cancelled", "retried", "acknowledged"):
        return before
    request = by_task_id | given(id=before.id)
    while True:
        wait_ms = round(1_000 * max(0.0, min(deadline_s - clock_s(), WAIT_MS_MAX / 1_000)))
        body = await _call(queue, "task.cancel", request | {"wait_ms": wait_ms})
        after = status_of(body)
        if after.state in _MAY_CONTINUE and request != by_task_id:
            request = by_task_id
        elif after.is_final or clock_s() >= deadline_s:
            break
    if after.state != "cancelled" or notify is None:
        return after
    steps = body.get("notifications")
    if steps is None and "task" not in body and before.state == "waiting":
        steps = prepared
    if steps and (error := await notify(msgspec.convert(steps, Notifications))):
        label = TaskLabel(before.name, before.task_id or task_id, queue.name, after.id)
        text = "%s was cancelled, but its result was not stored: %s"
        log_task(_log, logging.WARNING, label, text, error)
    return after


async def check_may_cancel(queue: QueueRequests, absent_id: str) -> None:
    """Raise as `cancel` would if the token or the nodes do not allow it. No message has the id."""
    await _call(queue, "task.cancel", {"id": absent_id, "by": "message", "wait_ms": 0})


async def rerun(queue: QueueRequests, task_id: str, outdating: Outdating) -> str:
    """Run an ended task again, and delete its earlier result. Return the id of its message."""
    args = {"id": _checked(task_id)}
    body: dict[str, Any] = {"state": "unknown"}
    with suppress(Forbidden):  # The rerun itself needs only `queue.manage`.
        body = await _call(queue, "task.status", args | {"notifications": True})
    before, key = status_of(body), body.get("result_key")
    if before.is_final and before.id:  # This avoids a second search.
        args = {"id": before.id, "by": "message"}
    args["dedup_id"] = secrets.token_urlsafe(12)
    label = TaskLabel(before.name, before.task_id or task_id, queue.name, before.id)
    async with outdating(key, label) if key else nullcontext():
        return str((await queue.call("task.rerun", args))["id"])


async def history(queue: QueueRequests, match: HistoryKeywords) -> AsyncIterator[TaskStatus]:
    known = HistoryKeywords.__annotations__
    if unknown := match.keys() - known:
        raise TypeError(f"history has no condition {min(unknown)!r}; it has: {', '.join(known)}")
    args = given(**match)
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
