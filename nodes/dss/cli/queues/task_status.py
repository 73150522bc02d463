"""Reads the status of a task, and formats it for people."""

import argparse
from collections.abc import Iterator
from typing import Any, Final

from dss.base.limits import TASK_SEARCH_MS
from dss.cli.common.http import query
from dss.cli.common.json_bodies import dumps
from dss.cli.queues.nodes import QueueClient
from dss.cli.queues.states import state_cell, waiting_reason
from dss.cli.queues.times import local_time

LOOKUP_WAIT_MS: Final = TASK_SEARCH_MS + 5_000
"""How long a node may search for a task id, and wait for the heartbeats that report the task."""

Status = dict[str, Any]


def read_status(
    client: QueueClient, queue: str, task_id: str, by: str | None, *, notifications: bool = False
) -> Status:
    flag = "true" if notifications else None
    path = "/tasks/status" + query(id=task_id, by=by, notifications=flag)
    status: Status = client.request("GET", queue, path, wait_ms=LOOKUP_WAIT_MS).json(exact=True)
    return status


def subject(args: argparse.Namespace, status: Status) -> str:
    """Name a task in a sentence, as in `task invoice (message 3-1042)`."""
    if task := status.get("task"):
        return f"task {task['name']} (message {status['id']})"
    return f"task {args.id}"


def state_of(status: Status) -> str:
    cancelling = "being cancelled" if status.get("cancelling") else None
    return state_cell(status["state"], waiting_reason(status), cancelling)


def error_of(status: Status) -> str | None:
    error = status.get("error", {})
    return ": ".join(filter(None, (error.get("type"), error.get("message")))) or None


def progress_of(status: Status) -> str | None:
    progress = status.get("progress")
    return progress if progress is None or isinstance(progress, str) else dumps(progress)


def time_of(status: Status, event: str) -> str | None:
    time_ms = status.get(f"{event}_at_ms")
    return local_time(None if time_ms is None else time_ms / 1_000)


def details(status: Status) -> Iterator[str]:
    """Yield the lines that describe a status in full."""
    task = status.get("task", {})
    uninterruptible = status.get("uninterruptible")
    facts = {
        "state": state_of(status),
        "reason": status.get("waiting", {}).get("detail"),
        "id": status.get("id"),
        "task": f"{task['name']} ({task['framework']})" if task else None,
        "task id": task.get("id") if task.get("id") != status.get("id") else None,
        "args": task.get("args"),
        "kwargs": task.get("kwargs"),
        "key": status.get("key"),
        "attempts": status.get("attempts"),
        **{event: time_of(status, event) for event in ("sent", "due", "started", "ended")},
        "worker": status.get("worker"),
        "progress": progress_of(status),
        "interruptible": uninterruptible and f"no: {uninterruptible}",
        "in queue": status.get("location"),
        "last failure": error_of(status),
    }
    yield from (f"{name:<13} {value}" for name, value in facts.items() if value is not None)
    # The indentation keeps a line of the traceback from passing for one of the facts.
    yield from (f"    {line}" for line in status.get("error", {}).get("traceback", "").splitlines())
