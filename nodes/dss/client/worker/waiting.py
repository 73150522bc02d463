"""Waits for the outcome of a `Worker` or Django task, or learns that none will be stored.

The cache has the outcome, and the queue knows whether one can still come. Neither is enough alone:
no worker stores anything for a task that has expired or was purged, and a stored failure is
outdated once the task has been redriven.
"""

import asyncio
import math
import time
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from itertools import count
from typing import Final, NamedTuple

from dss.base.backoff import Backoff
from dss.base.errors import DssError, Indeterminate
from dss.base.task_formats import CANCELLED_REASON, worker_result_key
from dss.client.client import Client
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE
from dss.client.queues import task_lookups
from dss.client.queues.queue import requests_of
from dss.client.queues.task_status import TaskStatus
from dss.client.worker.results import LOOKUP_S, Outcome, dead_letter_outcome

LOOKUP_BACKOFF: Final = Backoff(0.5, 5.0, factor=1.5, jitter=True)
"""The intervals at which a waiter checks that its task is still in the queue."""
SETTLING_BACKOFF: Final = Backoff(0.02, 5.0, factor=1.5)
"""The intervals after a failure was stored. Its worker usually rejects the message at once."""
MOVES_MAX: Final = 8
"""Through how many queues one lookup follows a redriven task."""

_GONE_REASONS: Final = {
    "unknown": "DSS does not know it: the id is wrong, or the task has ended and its result has "
    "expired",
    "expired": "it has expired before it ran",
    "deleted": "it was withdrawn or purged",
    "failed": "it has failed, and its dead letter cannot be read",
}


class Sighting(NamedTuple):
    """What is known about a task at one moment."""

    queue: str
    """The queue that has the task now. A redrive may have moved it."""
    outcome: Outcome | None = None
    """The outcome, if the task has ended with one."""
    status: TaskStatus | None = None
    """The status, unless the queue nodes were not needed or have not provided it."""

    @property
    def is_gone(self) -> bool:
        """True if the task has ended without an outcome."""
        return self.outcome is None and self.status is not None and self.status.is_final


def gone_reason(status: TaskStatus) -> str:
    """Return why a task in a final state has no outcome."""
    return _GONE_REASONS.get(status.state, "it has ended, but its result is not in the cache")


async def wait_for_end(client: Client, queue: str, message_id: str, wait_s: float) -> Sighting:
    """Return a task's sighting once the task has ended, or after `wait_s`."""
    deadline_s = clock_s() + wait_s
    outdated = ""
    """The version of a stored failure that was not the task's end."""
    while True:
        seen, version = await _wait_for_change(client, queue, message_id, deadline_s, outdated)
        if seen.outcome is not None or seen.is_gone or clock_s() >= deadline_s:
            return seen
        outdated = version if seen.queue == queue else ""
        queue = seen.queue


async def _wait_for_change(
    client: Client, queue: str, message_id: str, deadline_s: float, outdated: str
) -> tuple[Sighting, str]:
    """Wait for an outcome, the task's end or move, or the deadline.

    Returns:
        The sighting, and the version of the stored outcome that has caused it, or "".
    """
    wait = None if deadline_s == math.inf else max(0.0, deadline_s - clock_s())
    key = worker_result_key(queue, message_id)
    stored = asyncio.create_task(
        client.cache.wait_for(key, wait=wait, after=outdated, type=Outcome)
    )
    polling = asyncio.create_task(
        _poll_queue(client, queue, message_id, SETTLING_BACKOFF if outdated else LOOKUP_BACKOFF)
    )
    try:
        await asyncio.wait([stored, polling], return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in (stored, polling):
            task.cancel()
            task.add_done_callback(lambda done: done.cancelled() or done.exception())
    if polling.done():
        return polling.result(), ""
    entry = stored.result()
    try:
        seen = await current_end(client, queue, message_id, entry.value if entry else None)
    except (Indeterminate, *RETRYABLE):  # The next lookup reads the cache again.
        seen = Sighting(queue)
    return seen, entry.version if entry else ""


async def _poll_queue(client: Client, queue: str, message_id: str, backoff: Backoff) -> Sighting:
    """Return once a task has ended or left its queue. Continue during an outage of the cache."""
    lookups = count()
    while True:
        await asyncio.sleep(backoff.delay_s(next(lookups)))
        with suppress(Indeterminate, *RETRYABLE):
            seen = await current_end(client, queue, message_id, None)
            if seen.outcome is not None or seen.queue != queue or seen.is_gone:
                return seen


async def current_end(
    client: Client, queue: str, message_id: str, stored: Outcome | None
) -> Sighting:
    """Determine whether and how a task has ended, without waiting for it.

    Args:
        stored: what the caller has found in the cache.
    """
    if stored is not None and stored.error is None:
        return Sighting(queue, stored)
    for _ in range(MOVES_MAX):
        status = await _status_if_available(client, queue, message_id)
        if status is None:
            return Sighting(queue, stored or await _end_without_status(client, queue, message_id))
        if not status.is_final:
            # The worker of a cancelled task stores the failure before the task's threads end.
            is_cancelled = status.cancelling and stored and stored.error == CANCELLED_REASON
            return Sighting(queue, stored if is_cancelled else None, status)
        if status.state != "moved" or not status.location:
            return Sighting(queue, await _final_outcome(client, queue, message_id, status), status)
        queue, stored = status.location, None
    return Sighting(queue)


async def _final_outcome(
    client: Client, queue: str, message_id: str, status: TaskStatus
) -> Outcome | None:
    """Return the outcome of a task in a final state. The state overrides an outdated failure."""
    # A worker stores the outcome before it settles the message, so the cache has it by now. An
    # attempt may also have stored a value, and then lost its worker.
    stored = await _stored_outcome(client, queue, message_id)
    if stored is not None and stored.error in (None, CANCELLED_REASON):
        return stored
    if status.state == "cancelled":
        ended_s = status.ended_at.timestamp() if status.ended_at else time.time()
        return Outcome(ended_s, error=CANCELLED_REASON)
    if status.state == "failed" and not (stored and (status.error or "") in (stored.error or "")):
        return await dead_letter_outcome(queue, message_id, client) or stored
    return stored if status.state in ("failed", "unknown") else None


async def _end_without_status(client: Client, queue: str, message_id: str) -> Outcome | None:
    """Return the outcome of a task that is a dead letter, without reading its status."""
    failure = await dead_letter_outcome(queue, message_id, client)
    return failure and (await _stored_outcome(client, queue, message_id) or failure)


async def _stored_outcome(client: Client, queue: str, message_id: str) -> Outcome | None:
    entry = await client.cache.entry(worker_result_key(queue, message_id), type=Outcome)
    return None if entry is None else entry.value


async def _status_if_available(client: Client, queue: str, message_id: str) -> TaskStatus | None:
    """Return None if the queue nodes are unavailable. Results must work without them."""
    with suppress(DssError, TimeoutError):
        async with asyncio.timeout(LOOKUP_S):
            return await task_lookups.status(
                requests_of(client.queue(queue)), message_id, by="message"
            )
    return None


async def with_stored_outcome(
    client: Client, queue: str, message_id: str, status: TaskStatus
) -> TaskStatus:
    """Complete the status of a task whose outcome the queue does not know, from its result."""
    if status.state not in ("unknown", "acknowledged", "deleted"):
        return status
    stored = await _stored_outcome(client, queue, message_id)
    if stored is None:
        return status
    ended = replace(status, id=message_id, ended_at=datetime.fromtimestamp(stored.finished_s, UTC))
    if stored.error is None:
        return replace(ended, state="succeeded")
    if stored.error == CANCELLED_REASON:
        return replace(ended, state="cancelled")
    # A message that was acknowledged or deleted after a failure must have been redriven.
    if status.state == "unknown":
        return replace(ended, state="failed", error=stored.error)
    return status
