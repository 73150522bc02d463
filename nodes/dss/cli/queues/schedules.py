"""The `dss schedule` commands, for the schedules that the cluster stores."""

import argparse
import json
import secrets
from collections.abc import Iterator
from typing import Any, Final

from dss.base.errors import EXIT_USAGE
from dss.base.limits import SCHEDULES_PAGE_MAX
from dss.base.task_ids import KIND_HEADER, TaskKind, fitting_name
from dss.cli.common.connect import http_client
from dss.cli.common.http import CliError, Problem, query
from dss.cli.common.output import Output, duration
from dss.cli.queues.nodes import QueueClient
from dss.cli.queues.times import local_time

_DEFINITION: Final = (
    "cron", "timezone", "catch_up_ms", "body_text", "headers", "key", "ttl_ms", "priority",
    "unique_id",
)  # fmt: skip


def stored_schedules(args: argparse.Namespace) -> Iterator[dict[str, Any]]:
    """Yield the stored schedules of `args.queue`, or of all queues."""
    client, cursor = http_client(args), ""
    while cursor is not None:
        options = query(prefix=args.prefix, cursor=cursor, limit=SCHEDULES_PAGE_MAX)
        try:
            if args.queue:
                page = QueueClient(args).request("GET", args.queue, f"/schedules{options}").json()
            else:
                page = client.request("queue", "GET", f"/v1/queues:schedules{options}").json()
        except Problem as problem:
            if problem.status != 404:  # The queue does not exist, or the node has no such route.
                raise
            return
        yield from page["items"]
        cursor = page["next"]


def seconds_of(unix_ms: int | None) -> float | None:
    return None if unix_ms is None else unix_ms / 1_000


def show(args: argparse.Namespace) -> int:
    found = _get(args)
    catch_up_ms = found["catch_up_ms"]
    rows = [
        ("cron", f"{found['cron']} {found['timezone']}"),
        ("catch-up", "no limit" if catch_up_ms is None else duration(catch_up_ms)),
        ("next run", "paused" if found["paused"] else local_time(seconds_of(found["next_run_ms"]))),
        ("last run", local_time(seconds_of(found["last_run_ms"]))),
        ("last task", found["last_task_id"]),
        ("key", found.get("key")),
        ("message", found.get("body_text", "(needs queue.peek)")),
    ]
    Output(args.json).table(found, ("", args.name), rows, "")
    return 0


def set_schedule(args: argparse.Namespace) -> int:
    try:
        old = _get(args)
    except Problem as problem:
        if problem.code != "unknown_schedule":
            raise
        old = {}
    if old and "body_text" not in old:
        raise CliError(f"changing {_subject(args)} needs queue.peek, to keep its other options")
    given = {"cron": args.cron, "timezone": args.timezone, "key": args.key}
    if args.catch_up is not None:
        given["catch_up_ms"] = round(1_000 * args.catch_up)
    body = {name: old[name] for name in _DEFINITION if name in old} | _message(args, old)
    body |= {name: value for name, value in given.items() if value is not None}
    if "cron" not in body or "body_text" not in body:
        raise CliError("a new schedule needs --cron, and --task or --body", EXIT_USAGE)
    response = QueueClient(args).request("PUT", args.queue, "/schedule", body | {"name": args.name})
    return _report(args, response.json(), "is stored")


def _message(args: argparse.Namespace, old: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of the message that the command line describes, if it describes one."""
    if args.task is None and (args.args or args.kwargs):
        raise CliError("--args and --kwargs need --task", EXIT_USAGE)
    headers = dict(old.get("headers") or {})
    if args.body is not None:
        headers.pop(KIND_HEADER, None)
        return {"body_text": args.body, "headers": headers}
    if args.task is None:
        return {}
    name = fitting_name(args.task)
    if old.get("task") != name:  # The same task keeps its kind, which has the TTL of its results.
        headers[KIND_HEADER] = TaskKind("worker", 0, name).header
    call = {
        "task": args.task,
        "args": _parsed("--args", args.args or "[]", list),
        "kwargs": _parsed("--kwargs", args.kwargs or "{}", dict),
    }
    return {"body_text": json.dumps(call), "headers": headers}


def _parsed(option: str, text: str, kind: type) -> Any:
    try:
        value = json.loads(text)
    except ValueError, RecursionError:
        value = None
    if not isinstance(value, kind):
        example = "'[42]'" if kind is list else """'{"user": 42}'"""
        raise CliError(f"{option} takes JSON such as {example}", EXIT_USAGE)
    return value


def pause(args: argparse.Namespace) -> int:
    return _report(args, _post(args, "pause").json(), "is paused")


def resume(args: argparse.Namespace) -> int:
    return _report(args, _post(args, "resume").json(), "is resumed")


def run(args: argparse.Namespace) -> int:
    sent = _post(args, "run", request_id=secrets.token_hex(16)).json()
    text = "merged into a waiting message as" if sent["duplicate"] else "sent"
    Output(args.json).show(sent, f"{text} {sent['id']}")
    return 0


def delete(args: argparse.Namespace) -> int:
    _post(args, "delete")
    Output(args.json).show({"queue": args.queue, "name": args.name}, f"{_subject(args)} is deleted")
    return 0


def _get(args: argparse.Namespace) -> Any:
    return QueueClient(args).request("GET", args.queue, f"/schedule{query(name=args.name)}").json()


def _post(args: argparse.Namespace, action: str, **fields: str) -> Any:
    body = {"name": args.name, **fields}
    return QueueClient(args).request("POST", args.queue, f"/schedule/{action}", body)


def _subject(args: argparse.Namespace) -> str:
    return f'schedule "{args.name}" of queue "{args.queue}"'


def _report(args: argparse.Namespace, schedule: dict[str, Any], text: str) -> int:
    next_run = local_time(seconds_of(schedule["next_run_ms"]))
    more = f"; the next run is at {next_run}" if next_run else ""
    if schedule["paused"] and "paused" not in text:
        more = ", and stays paused"
    Output(args.json).show(schedule, f"{_subject(args)} {text}{more}")
    return 0
