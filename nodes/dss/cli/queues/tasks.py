"""The `dss queue` commands for tasks: cancel them, run them now, and list their schedules."""

import argparse
import json
import re
import sys
import time
from contextlib import suppress
from functools import partial
from typing import Any, Final

from dss.base.control_keys import SCHEDULES_PREFIX
from dss.base.errors import EXIT_FAILED, Invalid
from dss.base.limits import BATCH_ITEMS_MAX, LIST_ITEMS_MAX
from dss.base.task_formats import Notifications
from dss.cli.common.connect import http_client
from dss.cli.common.http import CliError, Problem, query
from dss.cli.common.output import BAD, Output, Styled, duration
from dss.cli.common.suggestions import command
from dss.cli.queues.activity import find_running
from dss.cli.queues.nodes import QueueClient
from dss.cli.queues.notifications import notifications_in, notify_callers
from dss.cli.queues.peek import Item, read_page
from dss.cli.queues.states import UNFINISHED
from dss.cli.queues.task_status import read_status
from dss.cli.queues.times import local_time

OVERDUE_S: Final = 60.0
"""A schedule is overdue once its next run is this late."""
_MESSAGE_ID: Final = re.compile(r"[0-9]+-[0-9]+")


def cancel(args: argparse.Namespace) -> int:
    """Cancel a waiting task, and store a final result for the callers that wait for it."""
    message, client = _find(args), QueueClient(args)
    try:
        if message.get("waiting", {}).get("reason") == "prefetched":
            recall = {"id": message["id"], "deliveries": message["deliveries"], "prefetched": True}
            client.request("POST", args.queue, "/interrupt", recall, wait_ms=10_000)
        notifications = _cancel_waiting(args, client, message)
    except Problem as problem:
        if problem.code in ("leased", "not_prefetched"):
            stop = command(args, "task", "cancel", args.queue, message["id"])
            problem.args = (
                f"message {message['id']} was not cancelled: a worker has received it, and may be "
                f"running it. To stop it: {stop}",
            )
        raise
    task = message.get("task")
    what = f"task {task['name']} (message {message['id']})" if task else f"message {message['id']}"
    Output(args.json).show({"id": message["id"], "task": task}, f"cancelled {what}")
    notify_callers(args, notifications)
    return 0


def _cancel_waiting(args: argparse.Namespace, client: QueueClient, message: Item) -> Notifications:
    """Cancel a message that is not leased."""
    body = {"id": message["id"], "by": "message", "leased": False}
    status = client.request("POST", args.queue, "/tasks/cancel", body).json(exact=True)
    if status["state"] != "cancelled":
        text = f"message {message['id']} was not cancelled: its state is now {status['state']}"
        raise CliError(text, EXIT_FAILED, "unknown_message")
    return notifications_in(status)


def run_now(args: argparse.Namespace) -> int:
    """End the delay of a task."""
    message_id = _find(args)["id"]
    found = QueueClient(args).request("POST", args.queue, "/promote", {"ids": [message_id]}).json()
    if not found["count"]:
        peek = command(args, "queue", "peek", args.queue, "--details", "--search", message_id)
        raise CliError(f"message {message_id} is not delayed. For its state: {peek}", EXIT_FAILED)
    Output(args.json).show({"id": message_id}, f"message {message_id} is due now")
    return 0


def _find(args: argparse.Namespace) -> Item:
    """Return the message that has the given id, or whose task has."""
    message = None if args.by == "task" else _message_with_id(args)
    # The queues of these workers hold no tasks with an id that a program has chosen.
    is_unique = message and message.get("task", {}).get("framework") in ("worker", "django")
    tasks = [] if args.by == "message" or is_unique else _tasks_with_id(args)
    if message and (others := [one for one in tasks if one["id"] != message["id"]]):
        raise CliError(
            f"nothing was changed: {args.id} is the task id of {others[0]['task']['name']}, and "
            "also the id of another message. Add --by task or --by message",
            EXIT_FAILED,
            "ambiguous_id",
        )
    if len(tasks) > 1:
        ids = ", ".join(one["id"] for one in tasks[:10])
        raise CliError(f"several messages have this task id: name each of {ids}", EXIT_FAILED)
    if message or tasks:
        return message or tasks[0]
    raise _not_waiting(args)


def _not_waiting(args: argparse.Namespace) -> CliError:
    """Explain why no message has the id. Celery acknowledges a task at its start, by default."""
    client, state = QueueClient(args), "unknown"
    try:
        state = read_status(client, args.queue, args.id, args.by)["state"]
    except CliError:
        with suppress(CliError):
            state = "running" if find_running(args) else state
    if state in UNFINISHED:
        stop = command(args, "task", "cancel", args.queue, args.id)
        text = f"nothing was changed: task {args.id} is {state}. To stop it: {stop}"
        return CliError(text, EXIT_FAILED, "leased")
    text = f'queue "{args.queue}" has no waiting message or task with the id {args.id}: '
    text += "it may have ended" if state == "unknown" else f"it has ended as {state}"
    if state in ("unknown", "failed"):
        dead = command(args, "queue", "peek", args.queue, "--dead", "--search", args.id)
        text += f". To look for a dead letter, which `drop` deletes: {dead}"
    return CliError(text, EXIT_FAILED, "unknown_message")


def _message_with_id(args: argparse.Namespace) -> Item | None:
    if not _MESSAGE_ID.fullmatch(args.id):
        return None
    try:
        page = read_page(args, "/messages", 1, None, body_bytes_max="0", id=args.id)
    except Problem as problem:
        if problem.status != Invalid.status:  # A task id's numbers may be out of range.
            raise
        return None
    return next((one for one in page["items"] if one["id"] == args.id), None)


def _tasks_with_id(args: argparse.Namespace) -> list[Item]:
    """Search the queue up to the first page that has the task, and return that page's matches."""
    search = partial(read_page, args, "/messages", LIST_ITEMS_MAX, body_bytes_max="0")
    cursor = None
    while True:
        page = search(cursor, search=args.id)
        found = [one for one in page["items"] if one.get("task", {}).get("id") == args.id]
        if found or not page.get("next"):
            return found
        if cursor is None:
            print("searching a long queue for this task id (see --by)", file=sys.stderr)
        cursor = page["next"]


def schedules(args: argparse.Namespace) -> int:
    """Print the schedules of `Worker` and Django tasks, from the markers that workers store."""
    prefix = SCHEDULES_PREFIX + (f"{args.queue}/" if args.queue else "")
    described = (_schedule(key, text) for key, text in sorted(_values(args, prefix).items()))
    items = [one for one in described if one and args.queue in (None, one["queue"])]
    rows = [
        (one["queue"], one["name"], one["task"], one["cron"], local_time(one["last_run_s"]),
         _next(one))
        for one in items
    ]  # fmt: skip
    header = ("queue", "schedule", "task", "cron", "last run", "next run")
    empty = "no schedules: a schedule is listed once a worker that has it has started"
    Output(args.json).table({"items": items}, header, rows, empty)
    return 0


def _values(args: argparse.Namespace, prefix: str) -> dict[str, str]:
    """Return the text values of all cache keys that start with `prefix`."""
    client, values, after = http_client(args), {}, None
    while True:
        path = "/v1/cache:keys" + query(prefix=prefix, after=after, limit=BATCH_ITEMS_MAX)
        page = client.request("cache", "GET", path).json()
        for key in page["keys"]:
            try:
                response = client.request("cache", "GET", "/v1/cache:value" + query(key=key))
            except Problem as problem:
                if problem.status != 404:
                    raise
            else:
                values[key] = response.body.decode(errors="replace")
        if (after := page["next"]) is None:
            return values


def _schedule(key: str, text: str) -> dict[str, Any] | None:
    """Describe the marker of client/worker/schedules.py. Return None for any other value."""
    queue, _, name = key.removeprefix(SCHEDULES_PREFIX).rpartition("/")
    try:
        marker = json.loads(text)
        last_s = marker.get("sent_s", marker["run_s"] if marker["handled"] else None)
        next_s = marker.get("next_s")
        local_time(last_s), local_time(next_s)
        return {
            "queue": marker.get("queue", queue),
            "name": marker.get("name", name),
            "task": marker.get("task"),
            "cron": marker["cron"],
            "last_run_s": last_s,
            "next_run_s": next_s,
            "overdue": next_s is not None and next_s < time.time() - OVERDUE_S,
        }
    except (
        ValueError,
        KeyError,
        TypeError,
        AttributeError,
        OverflowError,
        OSError,
        RecursionError,
    ):
        return None


def _next(schedule: dict[str, Any]) -> str | None:
    next_s = schedule["next_run_s"]
    if schedule["overdue"]:
        return Styled(f"overdue by {duration(1_000 * (time.time() - next_s))}", BAD)
    return local_time(next_s)
