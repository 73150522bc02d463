"""The requests about single tasks: their status and its changes, cancellation, and the history."""

import asyncio
import logging
import math
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Final, Literal

from dss.base.backoff import Backoff
from dss.base.errors import Conflict, Invalid, NotFound
from dss.base.limits import WAIT_MS_MAX
from dss.base.task_ids import is_own_id
from dss.base.task_states import UNFINISHED, TaskState
from dss.client.checks import Duration, check_seconds, check_wait, seconds_of
from dss.client.clock import clock_s
from dss.client.keywords import CancelKeywords, HistoryKeywords
from dss.client.queues.batches import slices
from dss.client.queues.leases import retry_during_outage
from dss.client.queues.requests import QueueRequests, given
from dss.client.queues.task_logs import TaskLabel, log_task
from dss.client.queues.task_status import Cancellations, TaskStatus, status_of
from dss.client.queues.task_waiting import request

CANCEL_WAIT_S: Final = 10.0
"""Two heartbeats, and the five seconds in which a task's subprocesses are stopped."""
WATCH_BACKOFF: Final = Backoff(0.1, 1.0, factor=1.3)
"""The intervals at which a watcher polls for progress. Each change starts them again."""

IdKind = Literal["message", "task"] | None
"""With "message", a node does not search the queue for an id that no message can have."""

_log = logging.getLogger("dss.client")


def checked_id(task_id: str) -> str:
    if not isinstance(task_id, str) or not task_id:
        raise Invalid(f"a task's id is the string that its send returned, not {task_id!r:.60}")
    return task_id


async def status(queue: QueueRequests, task_id: str) -> TaskStatus:
    return status_of(await _call(queue, "task.status", {"id": checked_id(task_id)}))


async def stored_status(queue: QueueRequests, task_id: str, *, by: IdKind = None) -> TaskStatus:
    """Return what the partition alone shows. This never waits for a worker's heartbeat."""
    return status_of(await _call(queue, "task.status", given(id=task_id, by=by, heartbeats=False)))


async def _call(queue: QueueRequests, op: str, args: Mapping[str, Any]) -> dict[str, Any]:
    return await request(queue.channel, op, {"queue": queue.name, **args})


async def message_ids(queue: QueueRequests, ids: Sequence[str]) -> list[str]:
    """Replace the ids that `Task.send` has returned with those of their messages, if known."""

    async def message_id(task_id: str) -> str:
        return (await stored_status(queue, task_id, by="task")).id or task_id

    found: dict[str, str] = {}
    for part in slices([given_id for given_id in ids if is_own_id(given_id)]):
        found.update(zip(part, await asyncio.gather(*map(message_id, part)), strict=True))
    return [found.get(given_id, given_id) for given_id in ids]


async def watch(
    queue: str, lookup: Callable[[], Awaitable[TaskStatus]], keepalive: Duration | None
) -> AsyncIterator[TaskStatus]:
    """Yield a task's status, and each change up to its end. Repeat it after `keepalive`."""
    shown, polls = None, 0
    keepalive_s = math.inf if keepalive is None else seconds_of("keepalive", keepalive)
    if not keepalive_s > 0:
        raise Invalid(f"keepalive is a positive number of seconds, or None, not {keepalive!r:.60}")
    repeat_at_s = math.inf
    while True:
        current = await retry_during_outage(queue, lookup)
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
        status.cancelling, status.uninterruptible, status.worker, status.earlier_steps,
        status.parent, [(step.name, step.state, step.children) for step in status.steps],
    )  # fmt: skip


async def cancel(
    queue: QueueRequests, task: Mapping[str, str], wait: Duration | None
) -> dict[str, Any]:
    """Cancel a task, and return the node's response at its end, or after `wait`.

    Args:
        task: the arguments that name the task: `id`, and possibly `by` and `name`.
    """
    deadline_s = clock_s() + check_wait(wait)
    while True:
        wait_ms = round(1_000 * max(0.0, min(deadline_s - clock_s(), WAIT_MS_MAX / 1_000)))
        response = await _call(queue, "task.cancel", {**task, "wait_ms": wait_ms})
        if response["state"] not in UNFINISHED or clock_s() >= deadline_s:
            break
    if reason := response.get("not_notified"):
        label = TaskLabel(response.get("name"), task["id"], queue.name, response.get("id"))
        text = "%s was cancelled, but its result was not stored: %s"
        log_task(_log, logging.WARNING, label, text, reason)
    return response


async def cancel_many(
    queue: QueueRequests,
    match: CancelKeywords,
    wait: Duration,
    *,
    name: str | None = None,
    everything: bool = False,
) -> Cancellations:
    """Cancel the tasks that meet all conditions, in one request."""
    known = CancelKeywords.__annotations__
    if unknown := match.keys() - known:
        raise TypeError(f"there is no condition {min(unknown)!r}; there are: {', '.join(known)}")
    # Ignoring a condition that is None by mistake would cancel more tasks than intended.
    if absent := [condition for condition, value in match.items() if value is None]:
        raise Invalid(f"the condition {absent[0]!r} is None: give it a value, or omit it")
    wait_ms = check_seconds("wait", wait)
    if wait_ms > WAIT_MS_MAX:
        raise Invalid(f"wait is at most {WAIT_MS_MAX // 1_000} s for many tasks, not {wait!r}")
    args = given(**match, name=name, all=everything or None, wait_ms=wait_ms)
    response = await _call(queue, "task.cancel_many", args)
    if count := response.get("not_notified"):
        _log.warning(
            "queue %r: %d tasks were cancelled, but their results were not stored: %s",
            queue.name, count, response.get("not_notified_reason"),
        )  # fmt: skip
    counts = {field: response.get(field, 0) for field in ("cancelled", "cancelling", "finished")}
    if escaped := response.get("escaped", 0):
        raise Conflict(
            "retry_escaped",
            f"{escaped} of the tasks in queue {queue.name!r} were not cancelled, because their "
            "retries are in another queue: repeat the cancellation there",
            **counts,
            escaped=escaped,
        )
    return Cancellations(**counts)


async def check_may_cancel(queue: QueueRequests, absent_id: str) -> None:
    """Raise as `cancel` would if the token or the nodes do not allow it. No message has the id."""
    await _call(queue, "task.cancel", {"id": absent_id, "by": "message", "name": "-", "wait_ms": 0})


async def run_now(queue: QueueRequests, task_id: str) -> bool:
    """End a task's delay. Return False if it has none."""
    found = await stored_status(queue, checked_id(task_id))
    if found.state == TaskState.UNKNOWN:
        raise NotFound(f"queue {queue.name!r} has no task or message {task_id!r:.60}")
    if found.state != TaskState.WAITING:
        return False
    return bool((await queue.call("promote", {"ids": [found.id]}))["count"])


async def rerun(queue: QueueRequests, task_id: str) -> str:
    """Run an ended task again. Return its task id, or that of its new message if it has none."""
    args = {"id": checked_id(task_id), "dedup_id": secrets.token_urlsafe(12)}
    response = await queue.call("task.rerun", args)
    if reason := response.get("not_deleted"):
        label = TaskLabel(None, response.get("task_id") or task_id, queue.name, response["id"])
        text = "%s runs again, but callers get its earlier result until it starts: %s"
        log_task(_log, logging.WARNING, label, text, reason)
    return str(response.get("task_id") or response["id"])


def search_arguments(search: str | None, substring: bool) -> dict[str, Any]:
    """Return the arguments of a search. `substring` makes a node of 0.4.0 refuse it."""
    return {} if search is None else {"search": search, "substring": bool(substring)}


async def history(queue: QueueRequests, match: HistoryKeywords) -> AsyncIterator[list[TaskStatus]]:
    """Yield the pages of the ended tasks that meet all conditions."""
    known = HistoryKeywords.__annotations__
    if unknown := match.keys() - known:
        raise TypeError(f"history has no condition {min(unknown)!r}; it has: {', '.join(known)}")
    args = given(**match)
    args |= search_arguments(args.pop("search", None), args.pop("substring", False))
    for name in ("since", "until"):
        with suppress(KeyError):
            args[f"{name}_ms"] = _unix_ms(name, args.pop(name))
    async for items in queue.pages("task.history", args):
        yield list(map(status_of, items))


def _unix_ms(option: str, moment: datetime | float) -> int:
    if isinstance(moment, datetime):
        return max(0, round(1_000 * moment.timestamp()))
    if isinstance(moment, bool) or not isinstance(moment, int | float) or not 0 <= moment < 2**40:
        raise Invalid(f"{option} is a datetime or Unix seconds, not {moment!r:.60}")
    return round(1_000 * moment)
