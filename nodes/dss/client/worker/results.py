"""Stores the outcomes of tasks in the cache, under the queue's name and the message's id.

The id identifies the outcome, so a message needs no further field, and a send that the queue has
deduplicated leads to the outcome of the original message.

No worker stores the failure of a task that it does not know, or that a node has dead-lettered, for
example at the end of its TTL. A reader that finds no outcome therefore looks for the dead letter.

The console and `dss queue cancel` store a failure here too, after they have withdrawn a task.
"""

from __future__ import annotations

import asyncio
import time
from contextlib import suppress
from typing import Any, Final

import msgspec

from dss.base.errors import DssError, Forbidden
from dss.base.limits import REASON_CHARS_MAX
from dss.client.cache.cache import Cache
from dss.client.cache.values import fitting_key
from dss.client.client import Client
from dss.client.queues.queue import requests_of
from dss.client.worker.thread_sends import with_plain_ids

PREFIX: Final = "dss/results/"
LOOKUP_S: Final = 1.0
"""How long a reader waits for the queue nodes. Reading a result must also work without them."""
ACCESS_CHECK_S: Final = 2.0
"""How long a starting worker waits for the cache. It must also start during a cache outage."""


class Outcome(msgspec.Struct, frozen=True):
    """How a task has ended."""

    finished_s: float
    """The Unix time at which the task ended."""
    value: Any = None
    """The task's return value."""
    error: str | None = None
    """The reason of the dead letter, or None if the task has succeeded."""


def result_key(queue: str, message_id: str) -> str:
    """Return the cache key of a message's outcome."""
    return fitting_key(f"{PREFIX}{queue}/{message_id}")


async def dead_letter_outcome(queue: str, message_id: str, client: Client) -> Outcome | None:
    """Return the failure of a message that is a dead letter, or None if none can be found."""
    source, query = requests_of(client.queue(queue)), {"id": message_id, "body_bytes_max": 0}
    with suppress(DssError, TimeoutError):
        async with asyncio.timeout(LOOKUP_S):
            letters = (await source.call("dead.list", query))["items"]
            if not letters and (target := (await source.settings()).get("dead_letter_queue")):
                moved = await requests_of(client.queue(target)).call(
                    "dead.list", query | {"source": queue}
                )
                letters = moved["items"]
        for letter in letters:
            if letter["id"] == message_id:  # Over HTTP, an older node ignores the filter.
                reason = letter.get("reason") or f"it is a dead letter ({letter.get('cause')})"
                return Outcome(time.time() - (letter.get("dead_ms") or 0) / 1_000, error=reason)
    return None


async def check_may_store(cache: Cache, queue: str) -> None:
    """Raise Forbidden if the bearer token does not allow storing the queue's outcomes."""
    try:
        async with asyncio.timeout(ACCESS_CHECK_S):
            await cache.touch(result_key(queue, "access-check"), None)  # no message has this id
    except Forbidden as error:
        raise Forbidden(
            f"tasks with result_ttl need cache.write on {PREFIX}{queue}/ to store their results: "
            f"{error.message}"
        ) from None
    except (DssError, TimeoutError):
        return


async def store_value(cache: Cache, queue: str, message_id: str, value: Any, ttl_s: float) -> None:
    """Store a task's return value. Raise TypeError or ValueError if it has no JSON form."""
    key, outcome = result_key(queue, message_id), {"finished_s": time.time(), "value": value}
    try:
        await cache.set(key, outcome, ttl=ttl_s)
    except TypeError:  # searching every value for message ids would be slow
        await cache.set(key, outcome | {"value": with_plain_ids(value)}, ttl=ttl_s)


async def store_error(cache: Cache, queue: str, message_id: str, reason: str, ttl_s: float) -> None:
    """Store why a task has failed, unless an earlier attempt has stored an outcome.

    That attempt may have succeeded, and then lost its worker before the acknowledgement.
    """
    text = reason[:REASON_CHARS_MAX].encode(errors="backslashreplace").decode()
    outcome = {"finished_s": time.time(), "error": text}
    await cache.add(result_key(queue, message_id), outcome, ttl=ttl_s)
