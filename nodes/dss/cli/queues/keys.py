"""The `dss queue` commands that pause a queue, and that inspect and control one of its keys."""

import argparse
from typing import Any, Final

from dss.base.errors import EXIT_USAGE
from dss.base.limits import SWEEP_WAIT_MS
from dss.cli.common.confirmation import should_ask
from dss.cli.common.http import CliError, query
from dss.cli.common.output import Output, duration
from dss.cli.queues.nodes import QueueClient
from dss.cli.queues.previews import confirm_operation
from dss.cli.queues.rates import format_setting, with_timed_pause
from dss.cli.queues.states import count_label

KEPT_BY_PURGE: Final = "leased messages and the queue's own dead letters were kept"


def pause(args: argparse.Namespace) -> int:
    client = QueueClient(args)
    if args.duration is None:
        result = _set_paused(client, args, True)
        return _show(args, result, "paused: it accepts messages but does not deliver them")
    body = {"duration_ms": round(1_000 * args.duration), "key": args.key}
    client.request("POST", args.queue, "/pause", body)
    return _show(args, body, f"paused for at least {duration(body['duration_ms'])}")


def resume(args: argparse.Namespace) -> int:
    client = QueueClient(args)
    result = _set_paused(client, args, False)
    if args.key is None and client.request("GET", args.queue, "/stats").json().get("pause_left_ms"):
        client.request("POST", args.queue, "/resume", {})
    return _show(args, result, "resumed")


def _set_paused(client: QueueClient, args: argparse.Namespace, paused: bool) -> Any:
    if args.key is not None:
        return _change(client, args, {"paused": paused})
    client.request("GET", args.queue)  # check first, because PATCH would create a mistyped queue
    return client.request("PATCH", args.queue, "", {"paused": paused}).json()


def limit(args: argparse.Namespace) -> int:
    given = {"max_in_flight": args.max_in_flight, "rate": with_burst(args.rate, args.burst, "--")}
    changes = {name: value or None for name, value in given.items() if value is not None}
    if not changes:
        raise CliError("give --max-in-flight or --rate; '' removes the key's own limit", EXIT_USAGE)
    return _show(args, _change(QueueClient(args), args, changes), "has new limits")


def with_burst(rate: Any, burst: int | None, prefix: str) -> Any:
    if burst and not rate:
        raise CliError(f"{prefix}burst needs a rate, such as {prefix}rate 10/s", EXIT_USAGE)
    return rate | {"burst": burst} if burst else rate


def _change(client: QueueClient, args: argparse.Namespace, changes: dict[str, Any]) -> Any:
    body = {"key": args.key, **changes}
    client.request("PATCH", args.queue, "/key", body)
    return body


def overrides(args: argparse.Namespace) -> int:
    found = QueueClient(args).request("GET", args.queue, "/overrides").json()
    header = ("key", "paused", "max_in_flight", "rate")
    shown = [with_timed_pause(one, one["pause_left_ms"]) for one in found["items"]]
    rows = [[format_setting(name, one[name]) for name in header] for one in shown]
    Output(args.json).table(found, header, rows, "no key is paused or has limits of its own")
    return 0


def stats(args: argparse.Namespace) -> int:
    if not args.queue:
        raise CliError("--key needs the name of a queue", EXIT_USAGE)
    found = _stats(args)
    shown = with_timed_pause(found, found["pause_left_ms"])
    rows = [(count_label(name), format_setting(name, value)) for name, value in shown.items()]
    Output(args.json).table(found, ("", args.queue), rows, "")
    return 0


def _stats(args: argparse.Namespace) -> Any:
    path = f"/key{query(key=args.key)}"
    return QueueClient(args).request("GET", args.queue, path, None, SWEEP_WAIT_MS).json()


def purge(args: argparse.Namespace) -> int:
    if args.dead:
        raise CliError("--key does not apply to --dead. Drop the dead letters by id", EXIT_USAGE)
    body = {"key": args.key}
    if should_ask(args):
        body |= confirm_operation(args, f"purge {_subject(args)}?", "purge", key=args.key)
    found = QueueClient(args).request("POST", args.queue, "/key/purge", body, SWEEP_WAIT_MS).json()
    return _show(args, found, f"purged: {found['count']} deleted; {KEPT_BY_PURGE}")


def _subject(args: argparse.Namespace) -> str:
    return ("" if args.key is None else f'key "{args.key}" of ') + f'queue "{args.queue}"'


def _show(args: argparse.Namespace, result: Any, text: str) -> int:
    Output(args.json).show(result, f"{_subject(args)} {text}")
    return 0
