"""The `dss queue` commands for workers, and for their running and finished tasks."""

import argparse
import sys
from typing import Any

from dss.cli.common.http import query
from dss.cli.common.output import GOOD, PENDING, Output, Styled, duration, escape_controls
from dss.cli.queues.nodes import QueueClient
from dss.cli.queues.peek import Item


def _read(args: argparse.Namespace, listing: str) -> dict[str, Any]:
    path = f":{listing}{query(queue=args.queue)}"
    found: dict[str, Any] = QueueClient(args).request("GET", "", path).json()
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
