"""`dss task history`: searches the tasks that have ended."""

import argparse
from contextlib import suppress
from typing import Final

from dss.base.errors import EXIT_USAGE
from dss.base.task_states import TaskState
from dss.cli.common.http import CliError, query
from dss.cli.common.output import Output, duration, truncate
from dss.cli.common.suggestions import command
from dss.cli.queues.nodes import QueueClient, summary_of, warn
from dss.cli.queues.peek import SEARCH_REQUESTS_MAX, explain_search, search_query
from dss.cli.queues.task_status import Status, error_of, id_of, message_id_of, state_of, time_of

_TEXT_CHARS: Final = 60
_HEADER: Final = (
    "id", "state", "ended", "took", "attempts", "key", "message id", "task", "last failure",
)  # fmt: skip


def history(args: argparse.Namespace) -> int:
    """Print one page of the ended tasks that match."""
    if args.since is not None and args.until is not None and args.since > args.until:
        raise CliError("--since is later than --until: swap them", EXIT_USAGE, "invalid")
    client = QueueClient(args)
    filters = {name: getattr(args, name) for name in ("id", "name", "key", "state")}
    filters |= {"since_ms": args.since, "until_ms": args.until, **search_query(args)}
    items: list[Status] = []
    cursor = args.cursor
    for _ in range(SEARCH_REQUESTS_MAX):
        path = "/tasks/history" + query(limit=args.max - len(items), cursor=cursor, **filters)
        page = client.request("GET", args.queue, path).json(exact=True)
        items += page["items"]
        cursor = page["next"]
        if cursor is None or len(items) >= args.max:
            break
    rows = [_row(item) for item in items]
    header = [name for name in _HEADER if any(row[name] is not None for row in rows)]
    cells = [[row[name] for name in header] for row in rows]
    has_filter = any(value is not None for value in filters.values())
    empty = "no match so far" if cursor else f"no ended tasks{' that match' * has_filter}"
    found = {"items": items, "next": cursor}
    Output(args.json).table(found, header, cells, f'queue "{args.queue}" has {empty}')
    explain_search(args, found)
    _warn_without_history(args, client)
    return 0


def _row(item: Status) -> dict[str, object]:
    task, error = item.get("task", {}), error_of(item)
    summary = summary_of(item) if task else item.get("body_preview", "")
    # The end of an acknowledged task is that of its message, which may precede the run.
    has_run = "started_at_ms" in item and "ended_at_ms" in item
    has_run &= item["state"] != TaskState.ACKNOWLEDGED
    return {
        "id": id_of(item),
        "state": state_of(item),
        "ended": time_of(item, "ended"),
        "took": duration(max(0, item["ended_at_ms"] - item["started_at_ms"])) if has_run else None,
        "attempts": item.get("attempts"),
        "key": item.get("key"),
        "message id": message_id_of(item),
        "task": truncate(summary, len(task.get("name", "")) + _TEXT_CHARS),
        "last failure": error and truncate(error, _TEXT_CHARS),
    }


def _warn_without_history(args: argparse.Namespace, client: QueueClient) -> None:
    """Keep a user from concluding that a task has not run, if the queue would not know."""
    with suppress(CliError):  # The search has succeeded, and the warning is optional.
        if not client.request("GET", args.queue).json().get("history_ms"):
            enable = command(args, "queue", "create", args.queue, "--history", "7d")
            warn(f"without a history, only dead letters are kept. Add one: {enable}")
