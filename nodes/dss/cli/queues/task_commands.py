"""The `dss task` commands that show, watch and rerun one task, and that print its result."""

import argparse
import math
import time
from collections import Counter
from collections.abc import Iterator
from functools import partial
from typing import Final

from dss.base.backoff import Backoff
from dss.base.errors import EXIT_FAILED, EXIT_TRY_AGAIN
from dss.base.limits import WAIT_MS_MAX
from dss.base.task_states import UNFINISHED, TaskState
from dss.cli.common.http import CliError, query
from dss.cli.common.json_bodies import dumps
from dss.cli.common.output import Output, escape_controls
from dss.cli.queues.nodes import QueueClient, warn, with_retries
from dss.cli.queues.task_status import (
    LOOKUP_WAIT_MS,
    Status,
    details,
    ending,
    error_of,
    progress_of,
    read_status,
    state_of,
    subject,
    unknown_task,
)
from dss.cli.queues.timelines import step_summary

WATCH_BACKOFF: Final = Backoff(0.1, 1.0, factor=1.3)
"""The intervals at which `watch` polls for progress. Each change starts them again."""
OUTAGE_S: Final = 60.0
"""How long `watch` retries while the cluster is unavailable."""
_MISSING_RESULTS: Final = {
    "not_stored": "it has stored none. Celery and Dramatiq keep results in their own backends",
    "results_full": "the queue nodes had no capacity left for it",
    "expired": "its TTL has passed",
}


def status(args: argparse.Namespace) -> int:
    """Print the status of a task."""
    found = read_status(QueueClient(args), args)
    Output(args.json).show(found, *details(found))
    if found["state"] == TaskState.UNKNOWN:
        raise unknown_task(args)
    return 0


def watch(args: argparse.Namespace) -> int:
    """Print a task's status and each change, until the task ends."""
    deadline_s = time.monotonic() + (math.inf if args.wait is None else args.wait)
    read = partial(read_status, QueueClient(args), args)
    current = read()
    shown = Counter[tuple[int, str]]()
    polls = 0
    while True:
        # Signals can have the same name and time, so the lines are counted.
        lines = Counter(_watched_lines(current))
        if changes := [line for _, line in (lines - shown).elements()]:
            polls = 0
            texts = [escape_controls(f"{time.strftime('%H:%M:%S')}  {line}") for line in changes]
            print(dumps(current) if args.json else "\n".join(texts), flush=True)
        shown = lines
        left_s = deadline_s - time.monotonic()
        if current["state"] not in UNFINISHED or left_s <= 0:
            break
        time.sleep(min(left_s, WATCH_BACKOFF.delay_s(polls)))
        polls += 1
        current = with_retries(read, min(deadline_s, time.monotonic() + OUTAGE_S))
    _require_success(args, current)
    return 0


def _watched_lines(found: Status) -> Iterator[tuple[int, str]]:
    """Yield a line for each step, with the step's start, and then one for the task."""
    for step in found.get("steps", ()):
        yield step["started_at_ms"], step_summary(step)
    yield 0, _summary(found)


def _summary(found: Status) -> str:
    parts = {
        "attempt": found.get("attempts") or None,
        "worker": found.get("worker"),
        "progress": progress_of(found),
        "last failure": error_of(found),
    }
    known = (f"{name}: {value}" for name, value in parts.items() if value is not None)
    return "  ".join((state_of(found), *known))


def _require_success(args: argparse.Namespace, found: Status) -> None:
    if found["state"] == TaskState.UNKNOWN:
        raise unknown_task(args)
    if found["state"] in UNFINISHED:
        message = f"{subject(args, found)} is still {found['state']}"
        raise CliError(message, EXIT_TRY_AGAIN, "not_ended")
    if found["state"] != TaskState.SUCCEEDED:
        error = error_of(found) if found["state"] == TaskState.FAILED else None
        message = ending(args, found) + (f": {error}" if error else "")
        raise CliError(message, EXIT_FAILED, "not_succeeded")


def result(args: argparse.Namespace) -> int:
    """Wait for a task's end, and print the value that it has returned."""
    client = QueueClient(args)
    deadline_s = time.monotonic() + args.wait

    def read() -> Status:
        wait_ms = round(min(max(0, 1_000 * (deadline_s - time.monotonic())), WAIT_MS_MAX))
        path = "/tasks/result" + query(id=args.id, by=args.by, wait_ms=wait_ms)
        response = client.request("GET", args.queue, path, wait_ms=wait_ms + LOOKUP_WAIT_MS)
        return dict(response.json(exact=True))

    found = with_retries(read, deadline_s)
    while found["state"] in UNFINISHED and time.monotonic() < deadline_s:
        found = with_retries(read, deadline_s)
    Output(args.json).show(found)
    _require_success(args, found)
    if "result" not in found:
        cause = found.get("result_missing", "not_stored")
        message = f"{subject(args, found)} has no result: {_MISSING_RESULTS.get(cause, cause)}"
        raise CliError(message, EXIT_FAILED, "result_missing")
    # A consumer in another language may store a value without the SDK's envelope.
    stored = found["result"]
    value = stored.get("value", stored) if isinstance(stored, dict) else stored
    if not args.json:
        print(escape_controls(dumps(value)))
    return 0


def rerun(args: argparse.Namespace) -> int:
    """Requeue a dead letter, or send a copy of an entry of the history."""
    # A node of 0.4.0 refuses `name`, even if it is null. It would keep the task's earlier result.
    body = {"id": args.id, "by": args.by, "name": None}
    client = QueueClient(args)
    found = client.request("POST", args.queue, "/tasks/rerun", body, LOOKUP_WAIT_MS).json()
    task_id = found.get("task_id", args.id)
    Output(args.json).show(found, f"task {task_id} runs again as message {found['id']}")
    if reason := found.get("not_deleted"):
        warn(f"callers get the task's earlier result until it starts: {reason}")
    return 0
