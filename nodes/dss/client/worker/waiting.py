"""Waits for the outcome of a `Worker` or Django task, or learns that none will be stored.

The cache has the outcome, and the queue knows whether one can still come. Neither is enough alone:
no worker stores anything for a task that has expired or was purged, and a stored failure is
outdated once the task has been redriven.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from itertools import count
from typing import Final

from dss.base.backoff import Backoff
from dss.base.errors import DssError
from dss.base.task_formats import CANCELLED_REASON, worker_result_key
from dss.client.client import Client
from dss.client.clock import clock_s
from dss.client.queues.task_status import TaskStatus
from dss.client.worker.results import LOOKUP_S, Outcome, dead_letter_outcome

LOOKUP_BACKOFF: Final = Backoff(0.5, 5.0, factor=1.5, jitter=True)
"""The intervals at which a waiter checks that its task is still in the queue."""
REDRIVEN_BACKOFF: Final = Backoff(0.02, 1.0, factor=1.5)
"""The intervals at which it polls while the cache has an outdated failure."""
WITHDRAWN_S: Final = 2.0
"""Below feature level 7, a cancellation deletes a message, and stores its outcome within this time.
"""


async def wait_for_end(
    client: Client, queue: str, message_id: str, wait_s: float
) -> Outcome | TaskStatus | None:
    """Return a task's outcome, or its final status if it has none, or None after `wait_s`."""
    deadline_s = clock_s() + wait_s
    while True:
        end = await _wait_in_queue(client, queue, message_id, deadline_s)
        if not (isinstance(end, TaskStatus) and end.state == "moved" and end.location):
            return end
        queue = end.location


async def _wait_in_queue(
    client: Client, queue: str, message_id: str, deadline_s: float
) -> Outcome | TaskStatus | None:
    key, left_s = worker_result_key(queue, message_id), max(0.0, deadline_s - clock_s())
    wait = None if left_s == float("inf") else left_s
    stored = asyncio.create_task(client.cache.wait_for(key, wait=wait, type=Outcome))
    polls = count()
    try:
        for lookups in count():
            if not stored.done():
                await asyncio.wait([stored], timeout=LOOKUP_BACKOFF.delay_s(lookups))
            else:
                left_s = deadline_s - clock_s()
                await asyncio.sleep(min(REDRIVEN_BACKOFF.delay_s(next(polls)), left_s))
            is_read = stored.done()
            entry = stored.result() if is_read else None
            end = await current_end(client, queue, message_id, entry.value if entry else None)
            is_over = is_read and (entry is None or clock_s() >= deadline_s)
            if is_over or (end is not None and not _may_get_outcome(end)):
                return end
    finally:
        stored.cancel()
    raise AssertionError


def _may_get_outcome(end: Outcome | TaskStatus) -> bool:
    if not isinstance(end, TaskStatus) or end.state != "deleted" or end.ended_at is None:
        return False
    return 0 <= time.time() - end.ended_at.timestamp() < WITHDRAWN_S


async def current_end(
    client: Client, queue: str, message_id: str, outcome: Outcome | None
) -> Outcome | TaskStatus | None:
    """Return a task's outcome, or its final status if it has none, or None if it has not ended.

    Args:
        outcome: what the caller has found in the cache.
    """
    if outcome is not None and outcome.error is None:
        return outcome
    status = await _status(client, queue, message_id)
    if status is not None and not status.is_final:
        return outcome if status.cancelling else None
    failure = outcome or (None if status else await dead_letter_outcome(queue, message_id, client))
    if status is None and (outcome is not None or failure is None):
        return outcome
    # A worker stores the outcome before it settles the message, so the cache has it by now. An
    # attempt may also have stored a value, and then lost its worker.
    entry = await client.cache.entry(worker_result_key(queue, message_id), type=Outcome)
    outcome = failure if entry is None else entry.value
    if status is None or (outcome is not None and outcome.error is None):
        return outcome
    if status.state == "cancelled":
        ended_s = status.ended_at.timestamp() if status.ended_at else time.time()
        return Outcome(ended_s, error=CANCELLED_REASON)
    if status.state == "failed" and outcome is None:
        outcome = await dead_letter_outcome(queue, message_id, client)
    return status if outcome is None or status.state in ("moved", "expired") else outcome


async def _status(client: Client, queue: str, message_id: str) -> TaskStatus | None:
    """Return None if the queue nodes are unavailable or too old. Results must work without them."""
    with suppress(DssError, TimeoutError):
        async with asyncio.timeout(LOOKUP_S):
            return await client.queue(queue).status(message_id)
    return None


async def with_stored_outcome(
    client: Client, queue: str, message_id: str, status: TaskStatus
) -> TaskStatus:
    """Complete the status of a task whose end the queue does not remember, from its result."""
    if status.state not in ("unknown", "acknowledged"):
        return status
    entry = await client.cache.entry(worker_result_key(queue, message_id), type=Outcome)
    if entry is None:
        return status
    error, ended_at = entry.value.error, datetime.fromtimestamp(entry.value.finished_s, UTC)
    status = replace(status, id=message_id, ended_at=ended_at)
    if error is None or error == CANCELLED_REASON:
        return replace(status, state="succeeded" if error is None else "cancelled")
    return replace(status, state="failed", error=error)
