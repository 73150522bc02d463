"""Stores the outcomes of tasks in the cache, under the queue's name and the message's id.

The id identifies the outcome, so a message needs no further field, and a send that the queue has
deduplicated leads to the outcome of the original message.

No worker stores the failure of a task that it does not know, or that a node has dead-lettered, for
example at the end of its TTL. A reader that finds no outcome checks the queue (waiting.py).

The client that cancels a waiting task stores a failure here too (base/task_formats.py).
"""

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress
from typing import Any, Final

import msgspec

from dss.base.errors import Conflict, DssError, Forbidden
from dss.base.limits import REASON_CHARS_MAX
from dss.base.task_formats import RESULTS_PREFIX, worker_result_key
from dss.client.cache.cache import Cache
from dss.client.client import Client
from dss.client.json_text import json_text
from dss.client.queues.queue import requests_of
from dss.client.worker.tasks import TaskBase
from dss.client.worker.thread_sends import with_plain_ids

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
    hints: Any = None
    """What restores the types of `value`, or why they cannot be restored."""

    def __post_init__(self) -> None:
        # A withheld value is stored with an error, so that no reader takes it for None. The task
        # has succeeded all the same.
        if isinstance(self.hints, dict) and "refusal" in self.hints:
            msgspec.structs.force_setattr(self, "error", None)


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
            if letter["id"] == message_id:
                reason = letter.get("reason") or f"it is a dead letter ({letter.get('cause')})"
                return Outcome(time.time() - (letter.get("dead_ms") or 0) / 1_000, error=reason)
    return None


async def check_may_store(cache: Cache, queue: str) -> None:
    """Raise Forbidden if the bearer token does not allow storing the queue's outcomes."""
    try:
        async with asyncio.timeout(ACCESS_CHECK_S):
            # No message has this id.
            await cache.touch(worker_result_key(queue, "access-check"), None)
    except Forbidden as error:
        raise Forbidden(
            f"tasks with result_ttl need cache.write on {RESULTS_PREFIX}{queue}/ to store their "
            f"results: {error.message}"
        ) from None
    except DssError, TimeoutError:
        return


def outcome_of(
    task: TaskBase[..., Any], value: Any, fields: Mapping[str, Any] | None = None
) -> msgspec.Raw:
    """Encode a task's success. Raise TypeError or ValueError if JSON cannot carry its value."""

    def encode(value: Any) -> msgspec.Raw:
        data, hints = task.encode_result(value)
        outcome = {"finished_s": time.time(), "value": data, **(fields or {})}
        if hints is not None:
            outcome["hints"] = hints
            if hints.refusal and data is None:
                outcome["error"] = f"the task ran, but its result was not stored: {hints.refusal}"
        return msgspec.Raw(json_text(outcome, "value"))

    try:
        return encode(value)
    except TypeError:  # searching every value for message ids would be slow
        return encode(with_plain_ids(value))


async def store_value(
    cache: Cache, queue: str, message_id: str, outcome: msgspec.Raw, ttl_s: float
) -> None:
    """Store what `outcome_of` has returned."""
    await cache.set(worker_result_key(queue, message_id), outcome, ttl=ttl_s)


async def store_error(cache: Cache, queue: str, message_id: str, reason: str, ttl_s: float) -> None:
    """Store why a task has failed, unless an earlier attempt has stored a value.

    That attempt may have succeeded, and then lost its worker before the acknowledgement.
    """
    text = reason[:REASON_CHARS_MAX].encode(errors="backslashreplace").decode()
    outcome = {"finished_s": time.time(), "error": text}
    key = worker_result_key(queue, message_id)
    if not await cache.add(key, outcome, ttl=ttl_s):
        earlier = await cache.entry(key, type=Outcome)
        if earlier is not None and earlier.value.error is not None:  # The task was redriven.
            with suppress(Conflict):
                await cache.set(key, outcome, ttl=ttl_s, if_version=earlier.version)
