"""The `dss queue` commands that configure queues, and send, receive and settle messages."""

import argparse
import sys
import time
from collections.abc import Iterator, Sequence
from typing import Any, Final

from dss.base.error_text import managed_settings
from dss.base.errors import EXIT_FAILED
from dss.base.limits import BATCH_ITEMS_MAX, WAIT_MS_MAX
from dss.cli.common.http import CliError, Problem
from dss.cli.common.json_bodies import dumps
from dss.cli.common.output import Output, escape_controls
from dss.cli.common.suggestions import command
from dss.cli.queues import keys
from dss.cli.queues.input import BodyParser, check_message_ids
from dss.cli.queues.keys import with_burst
from dss.cli.queues.nodes import QueueClient, announce_created, body_of, sent_line
from dss.cli.queues.rates import format_setting
from dss.cli.queues.states import count_label
from dss.cli.queues.task_status import message_ids
lazy from dss.cli.queues.stdin import send_lines

_LIMITS: Final = ("max_in_flight", "rate", "fair", "key_max_in_flight", "key_rate")
_REJECTED_STATUSES: Final = (413, 422, 429)
"""The HTTP statuses that prove a send had no effect: too large, invalid, and over a limit."""


def create(args: argparse.Namespace) -> int:
    given = _without_none(
        visibility_ms=_ms(args.visibility),
        max_deliveries=args.max_deliveries,
        max_length=args.max_length,
        max_bytes=args.max_bytes,
        max_dead_letters=args.max_dead_letters,
        dead_letter_queue=args.dead_letter_queue,
        ordered=args.ordered,
        partitions=args.partitions,
        dedup_window_ms=_ms(args.dedup_window),
        expires_ms="" if args.expires == "" else _ms(args.expires),
        max_in_flight=args.max_in_flight,
        rate=with_burst(args.rate, args.burst, "--"),
        fair=args.fair,
        key_max_in_flight=args.key_max_in_flight,
        key_rate=with_burst(args.key_rate, args.key_burst, "--key-"),
        history_ms=args.history,
        history_max_bytes=args.history_max_bytes,
    )
    settings = {name: None if value == "" else value for name, value in given.items()}
    result = QueueClient(args).request("PATCH", args.queue, "", settings).json()
    managed = result.get("managed", {})
    if kept := [name for name in settings if name in managed.get("settings", ())]:
        warning = managed_settings(args.queue, managed["by"], kept)
        print(escape_controls(f"warning: {warning}"), file=sys.stderr)
    Output(args.json).show(result, f'queue "{args.queue}" is ready')
    return 0


def send(args: argparse.Namespace) -> int:
    """Send every BODY in order, and create the queue if it does not exist."""
    if args.body == ["-"]:
        return send_lines(args)
    check_message_ids(args, len(args.body))
    options = _without_none(
        key=args.key,
        delay_ms=_ms(args.delay),
        ttl_ms=_ms(args.ttl),
        priority=args.priority,
        dedup_id=args.dedup_id,
        unique_id=args.unique_id,
    )
    bodies = BodyParser(args)
    messages = [
        {"body": bodies.parse(text, f"body {number}"), **options}
        for number, text in enumerate(args.body, 1)
    ]
    sent: list[Any] = []
    try:
        for result in _send_all(QueueClient(args), args.queue, messages):
            sent.append(result)
    except BaseException:
        if sent:  # report the messages that were sent before the failure
            _show_sent(args, sent)
        raise
    _show_sent(args, sent)
    return 0


def _send_all(
    client: QueueClient, queue: str, messages: Sequence[dict[str, Any]]
) -> Iterator[dict[str, Any]]:
    """Send the messages in one batch if possible, and yield each message's result.

    If the whole batch is rejected, send the messages one by one. A nearly full queue then accepts
    as many as fit, and any error refers to the one message that failed.
    """
    results: list[dict[str, Any]] = []
    if 1 < len(messages) <= BATCH_ITEMS_MAX:
        try:
            results = _send(client, queue, {"messages": messages})["results"]
        except Problem as problem:
            if problem.status not in _REJECTED_STATUSES:
                raise
    if all(result.get("status") in _REJECTED_STATUSES for result in results):
        for message in messages:
            yield _send(client, queue, message)
        return
    for result in results:
        if not result.pop("ok"):
            raise Problem(result["status"], {**result, "detail": result["message"]}, queue)
        yield result


def _show_sent(args: argparse.Namespace, sent: list[Any]) -> None:
    Output(args.json).show(
        sent[0] if len(sent) == 1 else {"results": sent},
        *map(sent_line, sent),
    )


def _send(client: QueueClient, queue: str, message: dict[str, Any]) -> Any:
    try:
        return client.request("POST", queue, "/messages", message).json()
    except Problem as problem:
        if problem.status != 404:
            raise
    client.request("PATCH", queue, "", {})
    announce_created(queue)
    return client.request("POST", queue, "/messages", message).json()


def receive(args: argparse.Namespace) -> int:
    """Receive and print messages. Receiving nothing within --wait is not an error."""
    client = QueueClient(args)
    request = _without_none(max=min(args.max, BATCH_ITEMS_MAX), visibility_ms=_ms(args.visibility))
    left_ms = round(args.wait * 1000)
    deadline_s = time.monotonic() + args.wait
    while True:  # a node waits at most WAIT_MS_MAX for each request
        wait_ms = min(WAIT_MS_MAX, left_ms)
        body = {**request, "wait_ms": wait_ms}
        response = client.request("POST", args.queue, "/receive", body, wait_ms).json(exact=True)
        messages = response["messages"]
        if messages or wait_ms == left_ms:
            break
        left_ms = max(0, round((deadline_s - time.monotonic()) * 1000))
    rows = [(m["id"], m.get("deliveries"), body_of(m), m["receipt"]) for m in messages]
    header = ("id", "deliveries", "body", "receipt")
    Output(args.json).table(response, header, rows, f'queue "{args.queue}": no messages')
    if args.ack and messages:
        sys.stdout.flush()  # if the output fails, skip the ack so that the messages are redelivered
        return _settle(client, args.queue, "ack", {"receipts": [m["receipt"] for m in messages]})
    return 0


def ack(args: argparse.Namespace) -> int:
    return _settle_receipts(args, "ack", "acknowledged")


def nack(args: argparse.Namespace) -> int:
    return _settle_receipts(args, "nack", "nacked", delay_ms=_ms(args.delay), reason=args.reason)


def reject(args: argparse.Namespace) -> int:
    return _settle_receipts(args, "reject", "rejected", reason=args.reason)


def extend(args: argparse.Namespace) -> int:
    return _settle_receipts(args, "extend", "extended", visibility_ms=_ms(args.visibility))


def release(args: argparse.Namespace) -> int:
    return _settle_receipts(args, "release", "released")


def withdraw(args: argparse.Namespace) -> int:
    body = {"ids": message_ids(args)}
    return _settle(QueueClient(args), args.queue, "withdraw", body, Output(args.json), "withdrawn")


def stats(args: argparse.Namespace) -> int:
    if args.key is not None:
        return keys.stats(args)
    client = QueueClient(args)
    if args.queue:
        result = client.request("GET", args.queue, "/stats").json()
        rows = [(count_label(name), value) for name, value in result.items() if name != "name"]
        result |= _flow_control(client, args.queue)
        rows += [(name, format_setting(name, result[name])) for name in _LIMITS if name in result]
        rows += [("busiest_key", _key_line(one)) for one in result.get("busiest_keys", ())]
        Output(args.json).table(result, ("", args.queue), rows, "no statistics")
        return 0
    listed = client.request("GET", "").json()
    items = listed["items"]
    names = list(dict.fromkeys(name for item in items for name in item))
    rows = [[item.get(name) for name in names] for item in items]  # type: ignore[misc]
    empty = f"no queues yet. Create one: {command(args, 'queue', 'create', 'NAME')}"
    Output(args.json).table(listed, list(map(count_label, names)), rows, empty)
    return 0


def _flow_control(client: QueueClient, queue: str) -> dict[str, Any]:
    """Return the limits that a queue has, and the busiest keys of a fair queue."""
    found: dict[str, Any] = {}
    try:
        settings = client.request("GET", queue).json()
        found = {name: settings[name] for name in _LIMITS if settings.get(name)}
        if "fair" in found:
            found["busiest_keys"] = client.request("GET", queue, "/keys").json()["items"]
    except CliError as error:  # the counts need neither a quorum nor the permission to peek
        missing = "busiest keys" if found else "limits"
        print(escape_controls(f"warning: the {missing} are not shown: {error}"), file=sys.stderr)
    return found


def _key_line(one: dict[str, Any]) -> str:
    key = "(no key)" if one["key"] is None else dumps(one["key"])
    limit = f", throttled by {one['throttled_by']}" if one["throttled_by"] else ""
    return f"{key}: {one['ready']} waiting, {one['leased']} running{limit}"


def _settle_receipts(args: argparse.Namespace, verb: str, done: str, **more: Any) -> int:
    """Apply `verb` (ack, nack, …) to the messages whose receipts are on the command line.

    `done` is the verb's past tense, for the output.
    """
    body = {"receipts": args.receipt, **_without_none(**more)}
    return _settle(QueueClient(args), args.queue, verb, body, Output(args.json), done)


def _settle(
    client: QueueClient,
    queue: str,
    verb: str,
    body: dict[str, Any],
    output: Output | None = None,
    done: str = "",
) -> int:
    """Apply `verb` (ack, nack, …) to a batch of messages. Raise CliError if any of them fails."""
    response = client.request("POST", queue, f"/{verb}", body).json()
    results = response.get("results", [])
    bad = [result for result in results if not result.get("ok", True)]
    if output is not None:
        count = len(body.get("receipts") or body["ids"])
        output.show(response, f"{done} {count - len(bad)} of {count}")
    if bad:
        raise CliError(str(bad[0].get("message", f"{verb} failed")), EXIT_FAILED)
    return 0


def _without_none(**values: Any) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value is not None}


def _ms(seconds: float | None) -> int | None:
    return None if seconds is None else round(seconds * 1000)
