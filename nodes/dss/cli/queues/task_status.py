"""Reads the status of a task, and formats it for people."""

import argparse
import re
from collections.abc import Iterator
from typing import Any, Final

from dss.base.errors import EXIT_FAILED
from dss.base.limits import TASK_SEARCH_MS
from dss.base.task_ids import is_outbox_id
from dss.base.task_states import TaskState
from dss.cli.common.http import CliError, query
from dss.cli.common.json_bodies import dumps
from dss.cli.queues.nodes import QueueClient
from dss.cli.queues.states import state_cell, waiting_reason
from dss.cli.queues.timelines import timeline_lines
from dss.cli.queues.times import local_time

LOOKUP_WAIT_MS: Final = TASK_SEARCH_MS + 5_000
"""How long a node may search for a task whose sender has not had its id indexed."""
_MESSAGE_ID: Final = re.compile(r"[0-9]+-[0-9]+")

Status = dict[str, Any]


def read_status(client: QueueClient, args: argparse.Namespace) -> Status:
    path = "/tasks/status" + query(id=args.id, by=args.by)
    return dict(client.request("GET", args.queue, path, wait_ms=LOOKUP_WAIT_MS).json(exact=True))


def message_ids(args: argparse.Namespace) -> list[str]:
    """Return the command's ids, with each known task's id replaced by that of its message."""
    client = QueueClient(args)

    def message_id(task_id: str) -> str:
        path = "/tasks/status" + query(id=task_id, by="task", heartbeats="false")
        status = client.request("GET", args.queue, path, wait_ms=LOOKUP_WAIT_MS).json()
        return str(status.get("id", task_id))

    return [text if _MESSAGE_ID.fullmatch(text) else message_id(text) for text in args.id]


def id_of(status: Status) -> str | None:
    """Return the id that the task's sender got. A message without a task id has only its own."""
    return status.get("task_id") or status.get("task", {}).get("id") or status.get("id")


def message_id_of(status: Status) -> str | None:
    """Return the message's id, unless `id_of` does."""
    return status.get("id") if status.get("id") != id_of(status) else None


def subject(args: argparse.Namespace, status: Status) -> str:
    """Name a task in a sentence, as in `task invoice (ID)`."""
    name = status.get("task", {}).get("name") or status.get("name")
    task_id = id_of(status) or args.id
    return f"task {name} ({task_id})" if name else f"task {task_id}"


def ending(args: argparse.Namespace, status: Status) -> str:
    """Say how a task has ended."""
    text = f"{subject(args, status)} has ended as {status['state']}"
    if status["state"] == TaskState.RETRIED:
        return f"{text}. Use the task's own id, because its retry is another message"
    if status["state"] == TaskState.ACKNOWLEDGED:
        return f"{text}: its consumer has stated no outcome"
    if status["state"] == TaskState.MOVED and "location" in status:
        return f'{text}, and is now in queue "{status["location"]}"'
    return text


def unknown_task(args: argparse.Namespace) -> CliError:
    message = (
        f'queue "{args.queue}" knows no task with the id {args.id}. Check the queue and the id. '
        "An ended task is remembered for ten minutes, or as long as its result or history entry"
    )
    if is_outbox_id(args.id[:32]):  # A Django task's id may continue with its queue's tag.
        message += (
            ". The task may also be an outbox's row that is not relayed yet: look it up in the "
            "outbox's table, or call the task's status or cancel in your application"
        )
    return CliError(message, EXIT_FAILED, "unknown_task")


def is_run(status: Status) -> bool:
    return "steps" in status


def state_of(status: Status) -> str:
    cancelling = None
    if status.get("cancelling"):
        cancelling = "cancelled, cleaning up" if is_run(status) else "being cancelled"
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
    framework = "workflow" if is_run(status) else task.get("framework")
    parent = status.get("parent")
    facts = {
        "state": state_of(status),
        "reason": status.get("waiting", {}).get("detail"),
        "id": id_of(status),
        "task": f"{task['name']} ({framework})" if task else status.get("name"),
        "message id": message_id_of(status),
        "parent": parent and f"{parent['queue']} {parent['id']}",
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
    if waiting_reason(status) == "workflow":
        del facts["due"]  # A run without a timer has the longest delay. Its steps show the timers.
    yield from (f"{name:<13} {value}" for name, value in facts.items() if value is not None)
    # The indentation keeps a line of the traceback from passing for one of the facts.
    yield from (f"    {line}" for line in status.get("error", {}).get("traceback", "").splitlines())
    if is_run(status):
        steps, earlier = status["steps"], status.get("earlier_steps", 0)
        yield f"{'steps':<13} {len(steps) + earlier:,}"
        yield from timeline_lines(steps, earlier)
