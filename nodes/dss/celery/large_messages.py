"""Sends and receives the messages that are too large for a queue.

The cache holds such a message (large_values.py), and the queue holds a stub: the reference,
followed by the task's id. Each queue gets a copy of its own, which is deleted once its stub is
acknowledged. An older worker cannot decode a stub, and makes it a dead letter that can be redriven.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

from kombu.exceptions import DecodeError

from dss.base.errors import DssError, Indeterminate
from dss.base.limits import NAME_BYTES_MAX
from dss.celery.backlog import Backlog
from dss.celery.envelope import Outgoing
from dss.client.affinity import to_io_thread
from dss.client.cache import large_values
from dss.client.cache.cache import Cache
from dss.client.clock import clock_s
from dss.client.queues import deferrals
from dss.client.queues.messages import Message
from dss.client.queues.subscription import Subscription

KEEP_S: Final = 7 * 86_400
"""How long a message is kept after it has become due. Nothing else deletes it after a purge."""
RETRY_S: Final = 5.0
"""How long a stub waits in its queue if the cache is unavailable. Other messages overtake it."""
LOST_REASON: Final = (
    "the body of this large message is no longer in the cache: it has expired or was deleted, or "
    "the backing store has lost data. Send it again"
)

_log = logging.getLogger("dss.client")


def fail_lost_task(stub: Message, reject: Callable[[], Any]) -> None:
    """In a worker's main loop, store the failure of a lost task, and then call `reject`."""
    task_id = stub.data.partition(b"\n")[2].decode(errors="replace")
    _log.error("task %s[%s] is a dead letter: %s", stub.headers.get("task"), task_id, LOST_REASON)
    if task_id and (backlog := Backlog.current()):
        error = DecodeError(LOST_REASON)
        backlog.write(task_id, lambda: backlog.app.backend.mark_as_failure(task_id, error))
        if backlog.hold(task_id, reject):
            return
    reject()


class LargeMessages:
    """The large messages of one namespace."""

    def __init__(self, cache: Cache, prefix: str) -> None:
        self._cache = cache
        self._owner = f"{prefix}message"

    async def send(
        self, queue: str, message: Outgoing, send: Callable[[bytes], Awaitable[object]]
    ) -> None:
        """Store a message in the cache, and pass its stub to `send`."""
        await to_io_thread()
        if stub := message.stubs.get(queue):  # An earlier attempt may have reached the queue.
            await send(stub)
            return
        delay_s = max(0.0, (message.at or 0) - time.time())
        ttl_s = delay_s + min(message.ttl or KEEP_S, KEEP_S)
        stub = await large_values.store(self._cache, self._owner, message.body, ttl_s)
        stub += (message.task_id or "").encode(errors="replace")[:NAME_BYTES_MAX]
        message.stubs[queue] = stub
        try:
            await send(stub)
        except DssError as error:
            if not isinstance(error, Indeterminate):
                await large_values.discard(self._cache, self._owner, message.stubs.pop(queue))
            raise

    async def load(self, stub: Message) -> bytes | None:
        """Return the message that a stub stands for, or None if it is lost."""
        return await large_values.load(self._cache, self._owner, stub.data)

    @staticmethod
    async def postpone(subscription: Subscription, stub: Message, error: DssError) -> None:
        """Requeue a stub after a delay, without using up an attempt."""
        _log.warning("a large message of queue %r waits: %s", subscription.queue.name, error)
        await deferrals.postpone(subscription.leases, stub, RETRY_S, str(error))

    async def acknowledge(self, subscription: Subscription, stub: Message) -> None:
        """Acknowledge a stub, and then delete its message unless the stub may be redelivered."""
        valid_until_s = subscription.leases.valid_until_s(stub)
        await subscription.leases.acknowledge([stub])
        if clock_s() < valid_until_s:
            await large_values.discard(self._cache, self._owner, stub.data)
