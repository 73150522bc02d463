"""Cancels all calls of a task: those in its queue, and those that are still rows of an outbox."""

import asyncio
from collections import Counter
from contextlib import suppress
from itertools import batched, count
from typing import Final

import msgspec

from dss.base.errors import DssError, Unavailable
from dss.base.task_states import TaskState
from dss.client.checks import Duration
from dss.client.client import Client
from dss.client.clock import clock_s
from dss.client.keywords import CancelKeywords
from dss.client.queues import task_lookups
from dss.client.queues.queue import requests_of
from dss.client.queues.task_status import Cancellations
from dss.client.worker import lookups
from dss.client.worker.outbox.rows import decode_message
from dss.client.worker.task_owner import OwnedTask

CONCURRENT_ROWS_MAX: Final = 16
"""How many rows are cancelled at once. They share one connection to the database."""


async def cancel_all(
    task: OwnedTask, match: CancelKeywords, wait: Duration, client: Client
) -> Cancellations:
    """Do as `Task.cancel_all`."""
    # The rows are read first, or one that is relayed meanwhile would be missed in both places.
    row_ids = await _pending_ids(task, match, client)
    if row_ids and match.get("search") is not None:
        await _await_relay(task, match, set(row_ids), client)
        row_ids = []
    # The queue is cancelled first, because a row can be cancelled only if the queue has capacity.
    queue = requests_of(client.queue(task.queue))
    queued = await task_lookups.cancel_many(queue, match, wait, name=task.name)
    counts = Counter(
        cancelled=queued.cancelled, cancelling=queued.cancelling, finished=queued.finished
    )

    async def cancel_row(row_id: str) -> None:
        lookup = lookups.Lookup(client, row_id, (task,), (task.queue,), task._default._outboxes)
        status = await lookup.status()
        if status.state == TaskState.CANCELLED or status.cancelling:
            return  # The queue's cancellation has counted it.
        if not status.is_final:
            if match.get("state") not in (None, status.state):
                return
            status = await lookup.cancel(wait)
        if status.state == TaskState.CANCELLED:
            counts["cancelled"] += 1
        else:
            counts["finished" if status.is_final else "cancelling"] += 1

    for part in batched(row_ids, CONCURRENT_ROWS_MAX, strict=False):
        errors = await asyncio.gather(*map(cancel_row, part), return_exceptions=True)
        for row_id, error in zip(part, errors, strict=True):
            if isinstance(error, DssError) and error.code == "queue_full":
                await cancel_row(row_id)  # The other rows of this part may have filled the queue.
            elif error is not None:
                raise error
    return Cancellations(**counts)


async def _pending_ids(task: OwnedTask, match: CancelKeywords, client: Client) -> list[str]:
    """Return the ids of the task's pending rows that meet the conditions, apart from a search."""
    row_ids: list[str] = []
    if match.get("state") == TaskState.RUNNING:
        return row_ids
    for outbox in task._default._outboxes:
        async for row in outbox._table_for(client).pending_rows(task.queue):
            with suppress(msgspec.DecodeError, ValueError, RecursionError):
                message = decode_message(row.message or b"")
                if message.task_name() == task.name and match.get("key") in (None, message.key):
                    row_ids.append(row.id)
    return row_ids


async def _await_relay(
    task: OwnedTask, match: CancelKeywords, row_ids: set[str], client: Client
) -> None:
    """Wait until the rows have left the outbox, because only the nodes evaluate a search."""
    deadline_s = clock_s() + lookups.WATCH_COMMIT_S
    polls = count()
    while row_ids:
        if clock_s() >= deadline_s:
            raise Unavailable(
                f"task {task.name!r} has {len(row_ids):,} calls in an outbox, which a search "
                "cannot read, so nothing was cancelled: start a worker that relays them, or select "
                "the calls by their key"
            )
        await asyncio.sleep(lookups.POLL_BACKOFF.delay_s(next(polls)))
        row_ids.intersection_update(await _pending_ids(task, match, client))
