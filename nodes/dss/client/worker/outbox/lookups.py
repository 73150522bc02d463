"""Describes and cancels a task that is still a row, which only the table knows."""

import json
from contextlib import suppress
from typing import Any, Final

import msgspec

from dss.base.errors import Conflict
from dss.base.task_formats import OUTBOX_HEADER, OUTBOX_HOLD_HEADER, cut_task_text
from dss.base.task_states import TaskState
from dss.client.client import Client
from dss.client.queues import task_lookups
from dss.client.queues.queue import requests_of
from dss.client.worker.outbox.base import OutboxBase
from dss.client.worker.outbox.forwarding import Outcomes, forward, outgoing
from dss.client.worker.outbox.rows import CANCELLED, PENDING, SENT, Row, decode_message, now_ms
from dss.client.worker.outbox.signal_rows import signal_in

HOLD_MS: Final = 60_000
"""The delay with which a row is sent in order to be cancelled."""


async def hold(outbox: OutboxBase, row: Row, client: Client) -> None:
    """Keep a pending row's task from starting, so that it can be cancelled.

    A relay may already have read the row, so changing the row would not be enough. This sends the
    message first, with a delay. The queue then discards one of the two.

    Raises:
        Conflict: the row has a signal that no node has refused. A relay may be sending it.
    """
    if signal_in(row) is not None:
        if row.error is None:
            raise Conflict(
                "not_refused", f"{row.id} is a signal, which can be cancelled only after a refusal"
            )
        await outbox._table_for(client).mark_ended([row], CANCELLED)
        return
    queue = client.queue(row.queue)
    await task_lookups.check_may_cancel(requests_of(queue), row.id)
    table = outbox._table_for(client)
    outcomes = Outcomes(table)
    items = list(outgoing([row._replace(error=row.error or "")], outcomes))
    for item in items:
        _delay(item.arguments)
        _isolate(item.arguments, row.id)
    await forward(queue, items, outbox._worker, outcomes)
    if outcomes.sent or outcomes.expired:
        await outcomes.save()
    else:  # The queue refuses the message, so no relay can have sent it.
        await table.mark_ended([row], CANCELLED)


def _delay(arguments: dict[str, Any]) -> None:
    """Delay a message. If its cancellation fails, it still runs neither early nor after its TTL."""
    hold_ms = min(HOLD_MS, arguments.get("ttl_ms", HOLD_MS + 1) - 1)
    if arguments.get("at_ms", 0) < now_ms() + hold_ms:
        arguments.pop("at_ms", None)
        arguments["delay_ms"] = max(hold_ms, arguments.get("delay_ms", 0))


def _isolate(arguments: dict[str, Any], row_id: str) -> None:
    """Keep a message from being merged with another task, which its cancellation would hit."""
    arguments.pop("unique_id", None)
    # The application's `dedup_id` stays, because it selects the partition that a relay sends to.
    if arguments["dedup_id"] != row_id:
        headers = {**arguments["headers"], OUTBOX_HOLD_HEADER: row_id}
        headers.pop(OUTBOX_HEADER, None)
        arguments["headers"] = headers


def describe_row(row: Row) -> dict[str, Any]:
    """Return the status of a row that has no message, in the form of a node's response."""
    status: dict[str, Any] = {"task_id": row.id, "attempts": 0, "sent_at_ms": row.created_ms}
    with suppress(msgspec.DecodeError, ValueError, LookupError, TypeError, RecursionError):
        message = decode_message(row.message or b"")
        call = msgspec.json.decode(message.body)
        arguments = {"args": _text(call.get("args", [])), "kwargs": _text(call.get("kwargs", {}))}
        status |= {"task": {"name": call["task"], **arguments}, "key": message.key}
    if (signal := signal_in(row)) is not None:
        status["name"] = signal.name
    if row.state == SENT:  # Only a signal is sent without becoming a message.
        return status | {"state": TaskState.SUCCEEDED}
    if row.state != PENDING:
        return status | {"state": TaskState(row.state)}
    detail = row.error or "no worker has relayed it from the outbox yet"
    return status | {"state": TaskState.WAITING, "waiting": {"reason": "outbox", "detail": detail}}


def _text(value: object) -> str:
    return cut_task_text(json.dumps(value, ensure_ascii=False))
