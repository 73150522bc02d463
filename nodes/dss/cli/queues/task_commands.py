"""The `dss task` commands for one task: show, watch, cancel and rerun it."""

import argparse
import math
import sys
import time
from collections.abc import Callable
from functools import partial
from typing import Final

from dss.base.backoff import Backoff
from dss.base.errors import EXIT_FAILED, EXIT_TRY_AGAIN
from dss.base.limits import WAIT_MS_MAX
from dss.cli.common.http import CliError, Problem
from dss.cli.common.json_bodies import dumps
from dss.cli.common.output import Output, escape_controls
from dss.cli.common.suggestions import command
from dss.cli.queues.nodes import QueueClient
from dss.cli.queues.notifications import notifications_in, notify_callers, outdating
from dss.cli.queues.states import UNFINISHED
from dss.cli.queues.task_status import (
    LOOKUP_WAIT_MS,
    Status,
    details,
    error_of,
    progress_of,
    read_status,
    state_of,
    subject,
)

WATCH_BACKOFF: Final = Backoff(0.1, 1.0, factor=1.3)
"""The intervals at which `watch` polls. Each change starts them again."""
OUTAGE_S: Final = 60.0
"""How long `watch` retries while the cluster is unavailable."""
RETRY_BACKOFF_S: Final = 0.5
_MAY_CONTINUE: Final = ("retried", "acknowledged", "unknown")
"""The states of a message whose Celery or Dramatiq task may have a later message."""


def status(args: argparse.Namespace) -> int:
    """Print the status of a task."""
    found = read_status(QueueClient(args), args.queue, args.id, args.by)
    Output(args.json).show(found, *details(found))
    if found["state"] == "unknown":
        raise _unknown(args)
    return 0


def watch(args: argparse.Namespace) -> int:
    """Print a task's status and each change, until the task ends."""
    deadline_s = time.monotonic() + (math.inf if args.wait is None else args.wait)
    read = partial(read_status, QueueClient(args), args.queue)
    current = read(args.id, args.by)
    shown, polls = None, 0
    while True:
        if (line := _summary(current)) != shown:
            shown, polls = line, 0
            text = escape_controls(f"{time.strftime('%H:%M:%S')}  {line}")
            print(dumps(current) if args.json else text, flush=True)
        if current["state"] not in UNFINISHED:
            break
        if (left_s := deadline_s - time.monotonic()) <= 0:
            message = f"{subject(args, current)} is still {current['state']}"
            raise CliError(message, EXIT_TRY_AGAIN, "not_ended")
        time.sleep(min(left_s, WATCH_BACKOFF.delay_s(polls)))
        polls += 1
        retry_until_s = min(deadline_s, time.monotonic() + OUTAGE_S)
        current = _retry(partial(_follow, args, current, read), retry_until_s)
    if current["state"] == "unknown":
        raise _unknown(args)
    if current["state"] != "succeeded":
        raise CliError(_ending(args, current), EXIT_FAILED, "not_succeeded")
    return 0


def _summary(found: Status) -> str:
    parts = {
        "attempt": found.get("attempts") or None,
        "worker": found.get("worker"),
        "progress": progress_of(found),
        "last failure": error_of(found),
    }
    known = (f"{name}: {value}" for name, value in parts.items() if value is not None)
    return "  ".join((state_of(found), *known))


def cancel(args: argparse.Namespace) -> int:
    """Cancel a task and notify its callers. Fail unless the task has ended as cancelled."""
    client = QueueClient(args)
    # If the response to the cancellation is lost, its retry may no longer find the task's message.
    before = read_status(client, args.queue, args.id, args.by, notifications=True)
    after = before
    if before["state"] in (*UNFINISHED, "cancelled"):
        after = _cancel(args, client, before)
    shown = {name: value for name, value in after.items() if name != "notifications"}
    if after["state"] != "cancelled":
        Output(args.json).show(shown)
        raise _not_cancelled(args, after)
    known = before | after
    already = "was already cancelled" if before["state"] == "cancelled" else "is cancelled"
    Output(args.json).show(shown, f"{subject(args, known)} {already}")
    has_lost_response = "task" not in after and before["state"] == "waiting"
    # There are none if a worker has stopped the task, because it notifies the callers itself.
    notify_callers(args, notifications_in(before if has_lost_response else after))
    return 0


def _cancel(args: argparse.Namespace, client: QueueClient, current: Status) -> Status:
    """Request the cancellation until the task has ended or --wait is over. Return its status."""
    deadline_s = time.monotonic() + args.wait

    def request(task_id: str, by: str | None) -> Status:
        wait_ms = round(min(max(0, 1_000 * (deadline_s - time.monotonic())), WAIT_MS_MAX))
        body = {"id": task_id, "by": by, "wait_ms": wait_ms}
        response = client.request(
            "POST", args.queue, "/tasks/cancel", body, wait_ms + LOOKUP_WAIT_MS
        )
        return dict(response.json(exact=True))

    while True:
        current = _retry(partial(_follow, args, current, request), deadline_s)
        has_ended = current["state"] not in UNFINISHED
        if has_ended or "uninterruptible" in current or time.monotonic() >= deadline_s:
            return current


def _not_cancelled(args: argparse.Namespace, found: Status) -> CliError:
    if found["state"] == "unknown":
        return _unknown(args)
    if found["state"] not in UNFINISHED:
        return CliError(f"not cancelled: {_ending(args, found)}", EXIT_FAILED, "already_ended")
    if reason := found.get("uninterruptible"):
        message = f"{subject(args, found)} is still running, and cannot be interrupted: {reason}"
        return CliError(message, EXIT_FAILED, "uninterruptible")
    follow = command(args, "task", "watch", args.queue, args.id)
    return CliError(
        f"the worker of {subject(args, found)} has not given it up within {args.wait:g} s, so it "
        f"may still succeed. To see how it ends: {follow}",
        EXIT_TRY_AGAIN,
        "not_ended",
    )


def rerun(args: argparse.Namespace) -> int:
    """Requeue a dead letter, or send a copy of an entry of the history."""
    body = {"id": args.id, "by": args.by}
    client = QueueClient(args)
    try:
        before = read_status(client, args.queue, args.id, args.by, notifications=True)
    except Problem as problem:
        if problem.status != 403:  # The rerun itself needs only `queue.manage`.
            raise
        before = {}
    if before.get("id") and before["state"] not in UNFINISHED:  # This avoids a second search.
        body = {"id": before["id"], "by": "message"}
    try:
        with outdating(args, before.get("result_key")):
            found = client.request("POST", args.queue, "/tasks/rerun", body, LOOKUP_WAIT_MS).json()
    except Problem as problem:
        if problem.code == "not_stored" and before.get("state") == "unknown":
            raise _unknown(args) from None
        raise
    Output(args.json).show(found, f"task {args.id} runs again as message {found['id']}")
    return 0


def _follow(
    args: argparse.Namespace, last: Status, request: Callable[[str, str | None], Status]
) -> Status:
    """Send a request by the task's last known message id, which needs no search."""
    if last.get("id", args.id) != args.id:
        found = request(last["id"], "message")
        if found["state"] not in _MAY_CONTINUE:
            return found
    return request(args.id, args.by)


def _retry(request: Callable[[], Status], deadline_s: float) -> Status:
    """Retry an idempotent request through a failover."""
    has_warned = False
    while True:
        try:
            return request()
        except CliError as error:
            is_lost = error.code in ("indeterminate", "unreachable")
            if not (is_lost or error.exit_code == EXIT_TRY_AGAIN) or time.monotonic() >= deadline_s:
                raise
            if not has_warned:
                cause = "no response from the cluster" if is_lost else error
                print(escape_controls(f"retrying: {cause}"), file=sys.stderr)
        has_warned = True
        time.sleep(RETRY_BACKOFF_S)


def _ending(args: argparse.Namespace, found: Status) -> str:
    text = f"{subject(args, found)} has ended as {found['state']}"
    if found["state"] == "retried":
        return f"{text}. Use the task's own id, because its retry is another message"
    if found["state"] == "acknowledged":
        return f"{text}: its consumer has stated no outcome"
    if found["state"] == "moved" and "location" in found:
        return f'{text}, and is now in queue "{found["location"]}"'
    return text


def _unknown(args: argparse.Namespace) -> CliError:
    return CliError(
        f'queue "{args.queue}" knows no task with the id {args.id}. Check the queue and the id. '
        "Only a queue with a history remembers ended tasks for long",
        EXIT_FAILED,
        "unknown_task",
    )
