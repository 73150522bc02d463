"""The `dss queue` commands for tasks: run them now, and list their schedules."""

import argparse
import json
import time
from typing import Any, Final

from dss.base.control_keys import SCHEDULES_PREFIX
from dss.base.errors import EXIT_FAILED
from dss.base.limits import BATCH_ITEMS_MAX
from dss.base.task_states import TaskState
from dss.cli.common.connect import http_client
from dss.cli.common.http import CliError, Problem, query
from dss.cli.common.output import BAD, Output, Styled, duration
from dss.cli.queues.nodes import QueueClient, warn
from dss.cli.queues.schedules import seconds_of, stored_schedules
from dss.cli.queues.task_status import read_status, state_of, subject, unknown_task
from dss.cli.queues.times import local_time

OVERDUE_S: Final = 60.0
"""A schedule is overdue once its next run is this late."""


def run_now(args: argparse.Namespace) -> int:
    """End the delay of a task."""
    client = QueueClient(args)
    status = read_status(client, args)
    if status["state"] == TaskState.UNKNOWN:
        raise unknown_task(args)
    ids = [status["id"]] if status["state"] == TaskState.WAITING else []
    if not ids or not client.request("POST", args.queue, "/promote", {"ids": ids}).json()["count"]:
        message = f"{subject(args, status)} is not delayed. Its state was: {state_of(status)}"
        raise CliError(message, EXIT_FAILED)
    Output(args.json).show({"id": status["id"]}, f"{subject(args, status)} is due now")
    return 0


def schedules(args: argparse.Namespace) -> int:
    """Print the schedules that workers declare, and those that the cluster stores."""
    items: list[dict[str, Any]] = []
    denials: list[Problem] = []
    for source in (_declared, _stored):
        try:
            items += source(args)
        except Problem as problem:
            # A token may have the right to read only one kind.
            if problem.status != 403 or denials:
                raise
            denials.append(problem)
    for denial in denials:
        warn(f"the list is incomplete: {denial}")
    rows = [
        (one["queue"], one["name"], one["task"], one["cron"], local_time(one["last_run_s"]),
         _next(one), "stored" if one["stored"] else "worker")
        for one in items
    ]  # fmt: skip
    header = ("queue", "schedule", "task", "cron", "last run", "next run", "source")
    empty = "no schedules: a worker's own are listed once it has started"
    Output(args.json).table({"items": items}, header, rows, empty)
    return 0


def _declared(args: argparse.Namespace) -> list[dict[str, Any]]:
    """Describe the schedules of `Worker` and Django tasks, from the markers that workers store."""
    prefix = SCHEDULES_PREFIX + (f"{args.queue}/" if args.queue else "")
    described = (_schedule(key, text) for key, text in sorted(_values(args, prefix).items()))
    return [
        one
        for one in described
        if one and args.queue in (None, one["queue"]) and str(one["name"]).startswith(args.prefix)
    ]


def _stored(args: argparse.Namespace) -> list[dict[str, Any]]:
    return [
        {
            "queue": view["queue"],
            "name": view["name"],
            "task": view.get("task"),
            "cron": f"{view['cron']} {view['timezone']}".removesuffix(" UTC"),
            "last_run_s": seconds_of(view["last_run_ms"]),
            "next_run_s": seconds_of(view["next_run_ms"]),
            "overdue": _is_overdue(seconds_of(view["next_run_ms"])),
            "stored": True,
            "paused": view["paused"],
        }
        for view in stored_schedules(args)
    ]


def _is_overdue(next_s: float | None) -> bool:
    return next_s is not None and next_s < time.time() - OVERDUE_S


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
            "overdue": _is_overdue(next_s),
            "stored": False,
            "paused": False,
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
    if schedule["paused"]:
        return "paused"
    if schedule["overdue"]:
        return Styled(f"overdue by {duration(1_000 * (time.time() - next_s))}", BAD)
    return local_time(next_s)
