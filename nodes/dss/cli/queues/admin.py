"""The `dss queue` commands that inspect and clean up queues. None of them leases a message."""

import argparse
import sys
import time
from contextlib import suppress
from typing import Any, Final

from dss.base.errors import EXIT_FAILED, EXIT_USAGE
from dss.base.escapes import escape_controls
from dss.base.limits import LIST_ITEMS_MAX, SWEEP_WAIT_MS
from dss.base.names import is_internal_queue
from dss.cli.common.confirmation import can_ask, should_ask
from dss.cli.common.http import CliError, query
from dss.cli.common.json_bodies import dumps
from dss.cli.common.output import Output, duration
from dss.cli.common.suggestions import command
from dss.cli.queues import keys
from dss.cli.queues.moved_letters import point_to_moved_letters
from dss.cli.queues.nodes import QueueClient, dead_match, summary_of
from dss.cli.queues.previews import confirm_operation, preview
from dss.cli.queues.rates import format_setting, with_timed_pause
from dss.cli.queues.states import count_label
from dss.cli.queues.task_status import message_ids

_LIVE_STATES: Final = ("ready", "leased", "delayed", "behind")
_INTERNAL: Final = "this internal queue records which queues Celery's exchanges route to"
_SOURCE_QUEUE_HEADER: Final = "dss-dead-queue"
"""The header that names the source queue of a message in a dead-letter queue."""
_NOT_DEAD: Final = "the remaining ids are not dead letters of this queue"
_ORPHAN_SCAN_LIMIT: Final = 100
_NO_QUORUM: Final = "no quorum, so the counts may be stale: run `dss status`"


def list_(args: argparse.Namespace) -> int:
    found = QueueClient(args).request("GET", "").json()
    items = [item for item in found["items"] if item["name"].startswith(args.prefix)]
    columns = ("ready", "leased", "delayed", "dead")
    rows = [(item["name"], *(item[column] for column in columns)) for item in items]
    if found["items"]:
        empty = f'no queue name starts with "{args.prefix}"'
    else:
        empty = f"no queues yet. Create one: {command(args, 'queue', 'create', 'NAME')}"
    Output(args.json).table({"items": items}, ("queue", *map(count_label, columns)), rows, empty)
    if any(item.get("leaderless_partitions") for item in items):
        print(f"warning: {_NO_QUORUM}", file=sys.stderr)
    return 0


def show(args: argparse.Namespace) -> int:
    client = QueueClient(args)
    settings = client.request("GET", args.queue).json()
    stats = client.request("GET", args.queue, "/stats").json()
    consumers = client.request("GET", args.queue, "/consumers").json()["items"]
    counts = [f"{stats[state]} {count_label(state)}" for state in _LIVE_STATES if stats.get(state)]
    shown = with_timed_pause(settings, stats.get("pause_left_ms"))
    rows = [
        ("messages", ", ".join(counts) or "none"),
        ("oldest", duration(stats.get("oldest_age_ms"))),
        (count_label("dead"), stats["dead"]),
        *_history_size(settings, stats),
        *(
            (name.removesuffix("_ms").replace("_", " "),
             duration(value) if name.endswith("_ms") else format_setting(name, value))
            for name, value in shown.items() if name not in ("name", "version")
        ),
        *(("consumer", _consumer(one)) for one in consumers),
    ]  # fmt: skip
    if stats.get("throttled"):
        rows.insert(1, ("throttled", stats["throttled"]))
    if stats.get("leaderless_partitions"):
        rows.insert(0, ("problem", _NO_QUORUM))
    found = {"name": args.queue, "settings": settings, "stats": stats, "consumers": consumers}
    Output(args.json).table(found, ("", args.queue), rows, "")
    return 0


def _history_size(settings: dict[str, Any], stats: dict[str, Any]) -> list[tuple[str, int]]:
    if not (settings.get("history_ms") or stats.get("history")):
        return []
    return [
        ("history entries", stats.get("history", 0)),
        ("history bytes", stats.get("history_bytes", 0)),
    ]


def _consumer(one: dict[str, Any]) -> str:
    """Describe a consumer by its name and its `host:pid`, or else its address."""
    state = "working" if one.get("working") else "waiting" if one["waiting"] else "idle"
    return f"{one['name'] or 'unnamed'} on {one.get('process') or one['address']}, {state}"


def _selection(args: argparse.Namespace) -> dict[str, Any]:
    """Return the request fields for the dead letters that the command line selects, if any."""
    match = dead_match(args)
    if args.id and match:
        raise CliError(f"give either ids or --{next(iter(match))}, not both", EXIT_USAGE)
    return {"ids": message_ids(args)} if args.id else {"match": match} if match else {}


def tail(args: argparse.Namespace) -> int:
    """Poll for new messages until Ctrl-C, and print each one on its own line."""
    client = QueueClient(args)
    newest: dict[str, int] = {}
    limit = args.max
    while True:
        path = f"/messages{query(limit=limit, newest='true')}"
        found = client.request("GET", args.queue, path).json(exact=True)["items"]
        for message in sorted(found, key=_send_order):
            partition, _, sequence = message["id"].partition("-")
            if int(sequence) > newest.get(partition, -1):
                _print(args, message)
        sys.stdout.flush()
        for message in found:
            partition, _, sequence = message["id"].partition("-")
            newest[partition] = max(newest.get(partition, -1), int(sequence))
        limit = LIST_ITEMS_MAX
        time.sleep(args.every)


def _send_order(message: dict[str, Any]) -> tuple[int, int]:
    """Return a sort key that orders messages oldest first, then by sequence number."""
    return -message["age_ms"], int(message["id"].partition("-")[2])


def _print(args: argparse.Namespace, message: dict[str, Any]) -> None:
    if args.json:
        print(dumps(message))
        return
    sent = time.strftime("%H:%M:%S", time.localtime(time.time() - message["age_ms"] / 1_000))
    key = f"{message['key']}: " if message.get("key") else ""
    Output(False).show(None, f"{sent}  {message['id']}  {key}{summary_of(message)}")


def redrive(args: argparse.Namespace) -> int:
    """Requeue the dead letters with the given ids, those that match, or all of them."""
    body = _selection(args) or {"all": True}
    if args.to is not None:
        body["to"] = args.to
    client = QueueClient(args)
    found = client.request("POST", args.queue, "/dead/redrive", body, SWEEP_WAIT_MS).json()
    where = f' to "{args.to}"' if args.to is not None else ""
    Output(args.json).show(found, f"{_count(found, 'dead letter')} requeued{where}")
    hint = _orphan_hint(args, client) if args.to is None else ""
    if found["count"] < len(args.id):
        raise CliError(hint or _NOT_DEAD, EXIT_FAILED)
    for text in filter(None, (hint, "" if args.id else _children_hint(args))):
        print(escape_controls(text), file=sys.stderr)
    if not args.id:
        point_to_moved_letters(args, "redrive")
    return 0


def _children_hint(args: argparse.Namespace) -> str:
    """Return a hint if children of workflows remain among the selected dead letters, or else ""."""
    with suppress(CliError):  # the redrive succeeded, and the hint is optional
        found = preview(args, "redrive", to=args.to, **dead_match(args))
        if count := found["kept"].get("children"):
            amount = f"{count:,}" if found["is_complete"] else f"at least {count:,}"
            return (
                f"children of workflows were not requeued ({amount}), "
                "because their runs may have handled the failures. Redrive a failed run to retry "
                "its children, or give a child's id"
            )
    return ""


def _orphan_hint(args: argparse.Namespace, client: QueueClient) -> str:
    """Return a hint about dead letters whose original queue was deleted, or "" if there are none.

    Only the oldest messages in the dead-letter queue `args.queue` are checked. The hint tells the
    user to choose another destination with --to.
    """
    try:
        oldest = client.request(
            "GET", args.queue, f"/messages{query(limit=_ORPHAN_SCAN_LIMIT)}"
        ).json()["items"]
        origins = {message.get("headers", {}).get(_SOURCE_QUEUE_HEADER) for message in oldest} - {
            None
        }
        if origins:
            origins -= {queue["name"] for queue in client.request("GET", "").json()["items"]}
    except CliError:  # the redrive succeeded, and the hint is optional
        return ""
    if not origins:
        return ""
    names = ", ".join(f'"{name}"' for name in sorted(origins))
    retry = command(args, "queue", "redrive", args.queue, "--to", "OTHER")
    return (
        f"dead letters from {names} were not requeued, because their queue no longer exists. "
        f"Choose another destination: {retry}"
    )


def drop(args: argparse.Namespace) -> int:
    """Delete the dead letters with the given ids, or those that match."""
    selection = _selection(args)
    if not selection:
        purge_all = command(args, "queue", "purge", args.queue, "--dead")
        raise CliError(
            f"give ids, --contains, --cause or --source. To delete all dead letters: {purge_all}",
            EXIT_USAGE,
        )
    if not args.id and should_ask(args):
        conditions = " ".join(f"--{name} {value}" for name, value in selection["match"].items())
        question = f'delete the dead letters of queue "{args.queue}" that match {conditions}?'
        selection |= confirm_operation(args, question, "drop", **selection["match"])
    if _drop(args, selection) < len(set(args.id)):
        raise CliError(_NOT_DEAD, EXIT_FAILED)
    return 0


def _drop(args: argparse.Namespace, selection: dict[str, Any]) -> int:
    """Delete the selected dead letters, print the result, and return how many were deleted."""
    found = (
        QueueClient(args).request("POST", args.queue, "/dead/drop", selection, SWEEP_WAIT_MS).json()
    )
    Output(args.json).show(found, f"{_count(found, 'dead letter')} deleted")
    if "ids" not in selection:
        point_to_moved_letters(args, "drop")
    return int(found["count"])


def purge(args: argparse.Namespace) -> int:
    """Delete all messages that are not leased, or all dead letters with --dead."""
    if args.key is not None:
        return keys.purge(args)
    if is_internal_queue(args.queue) and not args.dead:
        Output(args.json).show({"count": 0}, f"0 messages deleted: {_INTERNAL}")
        return 0
    cutoff: dict[str, str] = {}
    if should_ask(args) and args.dead:
        cutoff = confirm_operation(
            args, f'delete the dead letters of queue "{args.queue}"?', "drop"
        )
    elif should_ask(args):
        cutoff = confirm_operation(args, f'purge queue "{args.queue}"?', "purge")
    if args.dead:
        _drop(args, {"all": True, **cutoff})
        return 0
    found = QueueClient(args).request("POST", args.queue, "/purge", cutoff, SWEEP_WAIT_MS).json()
    line = f"{_count(found, 'message')} deleted; {keys.KEPT_BY_PURGE}"
    Output(args.json).show(found, line)
    return 0


def delete(args: argparse.Namespace) -> int:
    if can_ask(args):
        confirm_operation(args, f'delete queue "{args.queue}"?', "delete")
    QueueClient(args).request("DELETE", args.queue)
    line = f'queue "{args.queue}" deleted'
    with suppress(CliError):  # Normally the queue is gone.
        if managed := QueueClient(args).request("GET", args.queue).json().get("managed"):
            line += f", and created again without messages, because {managed['by']} declares it"
    Output(args.json).show({"name": args.queue}, line)
    return 0


def _count(found: dict[str, Any], noun: str) -> str:
    return f"{found['count']} {noun}{'' if found['count'] == 1 else 's'}"
