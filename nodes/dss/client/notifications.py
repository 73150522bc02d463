"""Updates the result of a task that is cancelled or rerun (base/task_formats.py)."""

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final

from dss.base.errors import Conflict, DssError, Indeterminate
from dss.base.task_formats import Notice, Notifications, ResultWrite
from dss.client.cache import large_values
from dss.client.cache.cache import Cache
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE
from dss.client.queues.queue import Queue
from dss.client.queues.task_logs import TaskLabel, log_task

NOTIFY_S: Final = 15.0
"""How long each request is retried, so that it outlasts a failover."""
NOTIFY_BACKOFF_S: Final = 0.5

_log = logging.getLogger("dss.client")


async def notify(
    cache: Cache, queue_of: Callable[[str], Queue], steps: Notifications
) -> DssError | None:
    """Execute all notifications. The task is already cancelled, so an error is only returned."""
    errors = [await _retry(partial(_send, queue_of(one.queue), one)) for one in steps.notices]
    errors += [await _retry(partial(_write, cache, write)) for write in steps.writes]
    return next(filter(None, errors), None)


@asynccontextmanager
async def outdating(cache: Cache, key: str, task: TaskLabel) -> AsyncIterator[None]:
    """Enclose a rerun, and then delete the result that the task had before. Only log a failure."""
    earlier = None

    async def read() -> None:
        nonlocal earlier
        earlier = await cache.entry(key)

    async def delete() -> None:
        if earlier is None:
            return
        with suppress(Conflict):  # The new run has already replaced or deleted the result.
            await cache.set(key, b"", ttl=0, if_version=earlier.version)
        if large_values.is_reference(earlier.value):
            await large_values.discard(cache, key, earlier.value)

    error = await _retry(read)
    yield
    if error := error or await _retry(delete):
        text = "%s runs again, but callers get its earlier result until it starts: %s"
        log_task(_log, logging.WARNING, task, text, error)


async def _send(queue: Queue, notice: Notice) -> None:
    await queue.send(**notice.message)


async def _write(cache: Cache, write: ResultWrite) -> None:
    is_json = write.content_type == "application/json"
    value, ttl_s = (
        json.loads(write.value) if is_json else write.value.encode(),
        write.ttl_ms / 1_000,
    )
    while not await cache.add(write.key, value, ttl=ttl_s) and write.keep_pattern is not None:
        if (entry := await cache.entry(write.key)) is None:
            continue
        stored = entry.value if isinstance(entry.value, bytes) else str(entry.value).encode()
        if write.keeps(stored):
            return
        with suppress(Conflict):
            await cache.set(write.key, value, ttl=ttl_s, if_version=entry.version)
            return


async def _retry(step: Callable[[], Awaitable[None]]) -> DssError | None:
    deadline_s = clock_s() + NOTIFY_S
    while True:
        try:
            await step()
        except DssError as error:
            if not isinstance(error, (Indeterminate, *RETRYABLE)) or clock_s() >= deadline_s:
                return error
        else:
            return None
        await asyncio.sleep(NOTIFY_BACKOFF_S)
