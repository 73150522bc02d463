"""The `dss queue` commands for workers, and for their running and finished tasks."""

import argparse
import sys
import time
from typing import Any, Final

from dss.base.errors import EXIT_FAILED
from dss.cli.common.http import CliError, query
from dss.cli.common.output import GOOD, PENDING, Output, Styled, duration, escape_controls
from dss.cli.common.suggestions import command
from dss.cli.queues.nodes import QueueClient
from dss.cli.queues.peek import Item

REPORT_S: Final = 3.0
"""How long a worker may need to report a task's start: two heartbeats, and some delay."""
POLL_S: Final = 0.1


def _request(client: QueueClient, queue: str | None, listing: str) -> dict[str, Any]:
    return dict(client.request("GET", "", f":{listing}{query(queue=queue)}").json())


def _read(args: argparse.Namespace, listing: str) -> dict[str, Any]:
    found = _request(QueueClient(args), args.queue, listing)
    _warn_of_omissions(found)
    return found


def _warn_of_omissions(found: dict[str, Any]) -> None:
    if nodes := ", ".join(found["missing_nodes"]):
        warning = f"warning: this omits the workers of {nodes} (down)"
        print(escape_controls(warning), file=sys.stderr)
    if found.get("total", 0) > len(found.get("items", ())):
        print(f"warning: showing {len(found['items']):,} of {found['total']:,}", file=sys.stderr)


def workers(args: argparse.Namespace) -> int:
    """Print the workers."""
    found = _read(args, "workers")
    header = ("process", "name", "framework", "state", "used", "free", "queues")
    for one in () if args.json else found["items"]:
        one["state"] = Styled(one["state"], GOOD if one["state"] == "running" else PENDING)
    rows = [[one[name] for name in header] for one in found["items"]]
    Output(args.json).table(found, header, rows, "no worker is connected")
    return 0


def running(args: argparse.Namespace) -> int:
    """Print the running tasks."""
    found = _read(args, "running")
    rows = [
        (one["queue"], one.get("task_id", one["id"]), one.get("name"), one["process"],
         duration(one["running_ms"]), _interruptible(one))
        for one in found["items"]
    ]  # fmt: skip
    header = ("queue", "id", "task", "process", "running for", "interruptible")
    Output(args.json).table(found, header, rows, "no worker reports a running task")
    return 0


def _interruptible(task: Item) -> str:
    if task.get("cancelling"):
        return Styled("being cancelled", PENDING)
    return f"no: {task['uninterruptible']}" if "uninterruptible" in task else "yes"


def finished(args: argparse.Namespace) -> int:
    """Print the counts and durations of finished tasks, and the latest ones."""
    found, output = _read(args, "finished"), Output(args.json)
    counts = ("succeeded", "retried", "snoozed", "failed", "cancelled")
    totals = [
        (one["queue"], one["name"], *map(one.get, counts), duration(one["mean_ms"]),
         duration(one["max_ms"]))
        for one in found["totals"]
    ]  # fmt: skip
    header = ("queue", "task", *counts, "mean", "longest")
    if totals or args.json or not found["recent"]:
        output.table(found, header, totals, "no worker has reported a finished task")
    if found["recent"] and not args.json:
        recent = [
            (f"{duration(one['ago_ms'])} ago", one["queue"], one["name"], one["task_id"],
             one["process"], one["process"] and duration(one["duration_ms"]), one["outcome"],
             one["reason"])
            for one in found["recent"]
        ]  # fmt: skip
        if totals:
            output.show(None, "")
        columns = ("ended", "queue", "task", "id", "worker", "took", "outcome", "reason")
        output.table(None, columns, recent, "")
    return 0


def find_running(args: argparse.Namespace) -> list[Item]:
    """Return the running attempts that have the given id. Wait for the report of a recent start."""
    client, deadline_s = QueueClient(args), time.monotonic() + REPORT_S
    while True:
        is_last = time.monotonic() >= deadline_s
        found = _request(client, args.queue, "running")
        tasks = [
            one
            for one in found["items"]
            if (args.by != "task" and one["id"] == args.id)
            or (args.by != "message" and one.get("task_id", one["id"]) == args.id)
        ]
        if tasks or is_last:
            _warn_of_omissions(found)
            return tasks
        time.sleep(POLL_S)


def interrupt(args: argparse.Namespace) -> int:
    """Cancel the running attempt of a task."""
    tasks = find_running(args)
    if not tasks:
        raise CliError(
            f"no worker reports a running task with the id {args.id}. To cancel a waiting task: "
            f"{command(args, 'queue', 'cancel', args.queue, args.id)}",
            EXIT_FAILED,
            "not_running",
        )
    if len(ids := sorted({one["id"] for one in tasks})) > 1:
        raise CliError(
            f"nothing was cancelled: {args.id} matches the messages {', '.join(ids[:10])}. "
            "Name one of them, and add --by message",
            EXIT_FAILED,
            "ambiguous_id",
        )
    task = max(tasks, key=lambda one: one["deliveries"])  # Earlier ones have lost their leases.
    delivery = {"id": task["id"], "deliveries": task["deliveries"]}
    QueueClient(args).request("POST", args.queue, "/interrupt", delivery, wait_ms=10_000)
    Output(args.json).show(task, f"interrupted task {task.get('name')} in {task['process']}")
    return 0
