"""`dss queue peek`: lists and searches a queue's messages or dead letters, without leasing them."""

import argparse
import sys
from collections.abc import Iterator
from typing import Any, Final

from dss.base.errors import EXIT_USAGE
from dss.cli.common.http import CliError, query
from dss.cli.common.output import Output, duration, escape_controls, truncate
from dss.cli.queues.moved_letters import point_to_moved_letters
from dss.cli.queues.nodes import QueueClient, body_of, dead_match, summary_of
from dss.cli.queues.states import state_cell, waiting_reason

SEARCH_REQUESTS_MAX: Final = 10
"""How many requests a search makes before it stops. Each one reads thousands of messages."""
_BODY_CHARS: Final = 60
"""The maximum length of a message body in a table. --json prints the whole body."""
_NOT_SEARCHED: Final = (
    "arguments that are not JSON, or belong to a large Celery message, are searched only as far as "
    "they are listed"
)
_RETRY_CAUSES: Final = {"nacked": "no reason given", "expired": "its lease expired"}

Item = dict[str, Any]


def peek(args: argparse.Namespace) -> int:
    """Print the oldest messages, the newest messages or the dead letters."""
    match = dead_match(args)
    is_dead = args.dead or bool(match)
    if is_dead and args.state:
        raise CliError("--state does not apply to dead letters", EXIT_USAGE)
    filters = match if is_dead else {"newest": "true" if args.newest else None, "state": args.state}
    filters = {**filters, "key": args.key, **search_query(args)}
    path = "/dead" if is_dead else "/messages"
    found = read_page(args, path, args.max, args.cursor, **filters)
    items, output = found["items"], Output(args.json)
    is_stopped = bool(args.search and found.get("next"))
    if args.details and items:
        output.show(found, *[line for one in items for line in _details(one)][:-1])
    else:
        rows = [_dead_row(one) if is_dead else _row(one) for one in items]
        # A column that only some messages have is left out if it would be empty.
        header = [name for name in _HEADER if any(name in row for row in rows)]
        cells = [[row.get(name) for name in header] for row in rows]
        empty = _empty(args, is_dead, is_stopped)
        output.table(found, header, cells, f'queue "{args.queue}" {empty}')
    if args.search:
        explain_search(args, found)
    if is_dead:
        point_to_moved_letters(args, "peek")
    return 0


def search_query(args: argparse.Namespace) -> dict[str, str]:
    """Return the query parameters for --search and --substring."""
    if args.substring and not args.search:
        raise CliError("--substring needs --search TEXT", EXIT_USAGE, "invalid")
    # A node of 0.4.0 refuses `substring`. Without it, that node would return other matches.
    return {"search": args.search, "substring": str(args.substring).lower()} if args.search else {}


def explain_search(args: argparse.Namespace, page: dict[str, Any]) -> None:
    """Say that a search has not reached the end, or how to widen one that has found nothing."""
    if page.get("next"):
        advice = f"the search stopped before the end. To continue, add: --cursor {page['next']}"
        print(escape_controls(advice), file=sys.stderr)
    elif args.search and not (page["items"] or args.json):
        print(_NOT_SEARCHED, file=sys.stderr)
        if not args.substring:
            print(
                "only whole words match. To find a part of one, add: --substring", file=sys.stderr
            )


def read_page(
    args: argparse.Namespace, path: str, limit: int, cursor: str | None, **filters: str | None
) -> dict[str, Any]:
    """Return the first page that has any items. A long listing returns empty pages before that.

    A `search` instead collects up to `limit` items, with at most SEARCH_REQUESTS_MAX requests.
    """
    client, requests = QueueClient(args), 0
    items: list[Item] = []
    while True:
        target = path + query(limit=limit - len(items), cursor=cursor, **filters)
        page: dict[str, Any] = client.request("GET", args.queue, target).json(exact=True)
        items = page["items"] + items if filters.get("newest") else items + page["items"]
        cursor, requests = page.get("next"), requests + 1
        is_searched = len(items) == limit or requests == SEARCH_REQUESTS_MAX
        if cursor is None or (is_searched if filters.get("search") else items):
            return page | {"items": items}


def _empty(args: argparse.Namespace, is_dead: bool, is_stopped: bool) -> str:
    if is_stopped:
        return "has no match so far"
    if args.key is not None:
        return "has no match with that key"
    if is_dead:
        return f"has no dead letters{' that match' if args.search or dead_match(args) else ''}"
    if args.search:
        return "has no messages that match"
    return f"has no messages that are {args.state}" if args.state else "is empty"


_HEADER: Final = (
    "id", "state", "cause", "reason", "attempts", "age", "dead for", "key", "task id", "body",
    "last failure", "throttled by", "status",
)  # fmt: skip


def _row(message: Item) -> dict[str, object]:
    row = _shared_cells(message) | {"state": _state(message), "age": duration(message["age_ms"])}
    if reason := _retry_reason(message):
        row["last failure"] = truncate(reason, _BODY_CHARS)
    if limit := message.get("throttled_by"):
        row["throttled by"] = limit
    if sys.stdout.isatty() and (status := _status(message)):  # Scripts rely on the last column.
        row["status"] = truncate(status, 2 * _BODY_CHARS)
    return row


def _status(message: Item) -> str | None:
    """Say where a message runs, or why it does not."""
    if running := message.get("running"):
        return f"running in {running['process']} for {duration(running['running_ms'])}"
    if waiting := message.get("waiting"):
        return str(waiting["detail"])
    return f"held by {message['leased_by']}" if "leased_by" in message else None


def _dead_row(message: Item) -> dict[str, object]:
    return _shared_cells(message) | {
        "cause": _cause(message),
        "reason": message.get("reason"),
        "dead for": duration(message.get("dead_ms")),
    }


def _shared_cells(message: Item) -> dict[str, object]:
    task = message.get("task", {})
    cells = {"id": message["id"], "attempts": message["tries"], "key": message.get("key")}
    if task.get("id", message["id"]) != message["id"]:
        cells["task id"] = task["id"]
    return cells | {"body": truncate(summary_of(message), len(task.get("name", "")) + _BODY_CHARS)}


def _state(message: Item) -> str:
    """Format a message's state with the time left in it, such as `waiting (retry, 12 s)`."""
    due_ms = message.get("due_ms")
    left = None if due_ms is None else duration(due_ms)
    if message["state"] != "leased":
        return state_cell("waiting", waiting_reason(message) or message["state"], left)
    if reason := waiting_reason(message):
        return state_cell("waiting", reason)
    return state_cell("running", left and f"lease ends in {left}")


def _cause(message: Item) -> str | None:
    is_exhausted = message.get("report", {}).get("exhausted") and message.get("cause")
    return "failed every attempt" if is_exhausted else message.get("cause")


def _retry_reason(message: Item) -> str | None:
    reason = message.get("retry_reason") or _RETRY_CAUSES.get(message.get("retry_cause", ""))
    return reason or (None if "cause" in message else message.get("task", {}).get("error"))


def _details(message: Item) -> Iterator[str]:
    """Yield the lines that describe one message in full, and then an empty line."""
    task, report = message.get("task", {}), message.get("report", {})
    facts = {
        "id": message["id"],
        "state": _state(message) if "state" in message else "failed",
        "status": _status(message),
        "throttled by": message.get("throttled_by"),
        "attempts": message["tries"],
        "age": duration(message["age_ms"]),
        "key": message.get("key"),
        "task": task and f"{task['name']} ({task['framework']})",
        "task id": task.get("id"),
        "args": task.get("args"),
        "kwargs": task.get("kwargs"),
        "body": None if task else body_of(message),
        "failed in": message.get("source"),
        "cause": _cause(message),
        "reason": message.get("reason"),
        "last release": message.get("release_reason"),
        "last failure": _retry_reason(message),
        "worker": report.get("worker"),
        "host": report.get("host"),
        "pid": report.get("pid"),
    }
    yield from (f"{name:<13} {value}" for name, value in facts.items() if value or value == 0)
    if stack := report.get("traceback"):
        error = _retry_reason(message) or message.get("reason") or ""
        # The indentation keeps a line of the traceback from passing for one of the facts.
        yield from (f"    {line}" for line in f"{stack}\n{error}".splitlines())
    yield ""
