"""Executes the requests that notify the callers of a cancelled task (base/task_formats.py)."""

from __future__ import annotations

import asyncio
import json
import re
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final

from dss.base.errors import Conflict, DssError, Indeterminate
from dss.base.task_formats import Notice, Notifications, ResultWrite
from dss.client.cache.cache import Cache
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE
from dss.client.queues.queue import Queue

NOTIFY_S: Final = 15.0
"""How long each request is retried, so that it outlasts a failover."""
NOTIFY_BACKOFF_S: Final = 0.5


async def notify(
    cache: Cache, queue_of: Callable[[str], Queue], steps: Notifications
) -> DssError | None:
    """Execute all notifications. The task is already cancelled, so an error is only returned."""
    errors = [await _retry(partial(_send, queue_of(one.queue), one)) for one in steps.notices]
    errors += [await _retry(partial(_write, cache, write)) for write in steps.writes]
    return next(filter(None, errors), None)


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
        if re.match(write.keep_pattern, stored[:256].decode("latin-1")):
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
