"""Finds a task by the id that an outbox has returned for it.

Until its row is relayed, only the table knows the task. The row then leads to the task's message.
Once the row has been deleted, or in a program without the outbox, the queue nodes search for the
id, which is also in a header of the message.
"""

import asyncio
import json
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime
from itertools import count
from typing import Any, Final, NamedTuple

import msgspec

from dss.base.backoff import Backoff
from dss.base.errors import Indeterminate
from dss.base.task_formats import cut_task_text
from dss.client.client import Client
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE
from dss.client.queues import task_lookups
from dss.client.queues.queue import requests_of
from dss.client.queues.task_status import TaskStatus
from dss.client.worker.outbox.base import OutboxBase
from dss.client.worker.outbox.forwarding import Outcomes, forward, outgoing
from dss.client.worker.outbox.rows import (
    CANCELLED,
    EXPIRED,
    PENDING,
    Row,
    decode_message,
    id_age_s,
    now_ms,
)

POLL_BACKOFF: Final = Backoff(0.01, 1.0, factor=1.5)
WATCH_COMMIT_S: Final = 10.0
RESULT_COMMIT_S: Final = 3_600.0
"""For how long after its send an absent row may still be committed, for a watcher and for a caller
that waits for the result. A web framework can send the response with the id before it commits.
"""
HOLD_MS: Final = 60_000
"""The delay with which a row is sent in order to be cancelled."""


class Location(NamedTuple):
    """Where the task with a row's id is."""

    queue: str
    message_id: str | None
    status: TaskStatus = TaskStatus(state="unknown")
    """The task's status, if it has no message."""
    outbox: OutboxBase | None = None
    row: Row | None = None


class Locator(NamedTuple):
    """Looks up one id, in a worker's outboxes and then in the queue of its task."""

    outboxes: Sequence[OutboxBase]
    queue: str
    row_id: str
    client: Client

    async def locate(self) -> Location:
        for outbox in self.outboxes:
            if (row := await outbox._row(self.row_id, self.client)) is not None:
                if row.message_id is not None:
                    return Location(row.queue, row.message_id)
                # A relay may have sent the row, and died before it could record that.
                if row.state == EXPIRED and (sent := await self._search(row.queue)):
                    return Location(row.queue, sent)
                return Location(row.queue, None, _status_of(row), outbox, row)
        age_s = id_age_s(self.row_id)
        if self.outboxes and all(age_s < outbox._keep_s for outbox in self.outboxes):
            return Location(self.queue, None)  # Its row cannot have been deleted yet.
        return Location(self.queue, await self._search(self.queue))

    async def _search(self, queue: str) -> str | None:
        """Return the id of the message that has the row's id in its header, if there is one."""
        requests = requests_of(self.client.queue(queue))
        return (await task_lookups.stored_status(requests, self.row_id)).id

    def may_be_uncommitted(self, found: Location, within_s: float) -> bool:
        is_absent = found.message_id is None and found.row is None
        return is_absent and id_age_s(self.row_id) < within_s

    async def committed(self) -> Location:
        """Locate the task, but wait for a row that was sent only moments ago."""
        polls = count()
        while True:
            found = await self.locate()
            if not self.may_be_uncommitted(found, WATCH_COMMIT_S):
                return found
            await asyncio.sleep(POLL_BACKOFF.delay_s(next(polls)))

    async def relayed(self, wait_s: float) -> Location | None:
        """Wait until the task has a message, or will never get one. Return None after `wait_s`."""
        deadline_s = clock_s() + wait_s
        for polls in count():
            try:
                found = await self.locate()
            except (Indeterminate, *RETRYABLE):
                if clock_s() >= deadline_s:
                    raise
            else:
                if found.status.is_final and not self.may_be_uncommitted(found, RESULT_COMMIT_S):
                    return found
            if clock_s() >= deadline_s:
                break
            await asyncio.sleep(min(POLL_BACKOFF.delay_s(polls), deadline_s - clock_s()))
        return None

    async def hold(self) -> Location:
        """Keep a pending row's task from starting, so that it can be cancelled.

        A relay may already have read the row, so changing the row would not be enough. This sends
        the message first, with a delay. The `dedup_id` then discards one of the two.
        """
        found = await self.locate()
        outbox, row = found.outbox, found.row
        if outbox is None or row is None or row.state != PENDING:
            return found
        queue = self.client.queue(row.queue)
        await task_lookups.check_may_cancel(requests_of(queue), row.id)
        table = outbox._table_for(self.client)
        outcomes = Outcomes(table, keep_messages=outbox._keeps_messages)
        items = list(outgoing([row._replace(error=row.error or "")], outcomes))
        for item in items:
            _delay(item.arguments)
        await forward(queue, items, outbox._worker, outcomes)
        if outcomes.sent or outcomes.expired:
            await outcomes.save()
        else:  # The queue refuses the message, so no relay can have sent it.
            await table.mark_ended([row], CANCELLED)
        return await self.locate()


def _delay(arguments: dict[str, Any]) -> None:
    """Delay a message. If its cancellation fails, it still runs neither early nor after its TTL."""
    hold_ms = min(HOLD_MS, arguments.get("ttl_ms", HOLD_MS + 1) - 1)
    if arguments.get("at_ms", 0) < now_ms() + hold_ms:
        arguments.pop("at_ms", None)
        arguments["delay_ms"] = max(hold_ms, arguments.get("delay_ms", 0))


def _status_of(row: Row) -> TaskStatus:
    """Describe a row that has no message."""
    fields: dict[str, Any] = {}
    with suppress(msgspec.DecodeError, ValueError, LookupError, TypeError, RecursionError):
        message = decode_message(row.message or b"")
        call = msgspec.json.decode(message.body)
        fields = {"name": call["task"], "key": message.key}
        fields["args"] = _text(call.get("args", []))
        fields["kwargs"] = _text(call.get("kwargs", {}))
    if row.state == PENDING:
        fields["reason"] = "outbox"
        fields["detail"] = row.error or "no worker has relayed it from the outbox yet"
    return TaskStatus(
        state="waiting" if row.state == PENDING else row.state,
        task_id=row.id,
        attempts=0,
        sent_at=datetime.fromtimestamp(row.created_ms / 1_000, UTC),
        **fields,
    )


def _text(value: object) -> str:
    return cut_task_text(json.dumps(value, ensure_ascii=False))
