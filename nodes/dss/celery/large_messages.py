"""Sends and receives the messages that are too large for a queue.

The cache holds such a message (large_values.py), and the queue holds a stub: the reference,
followed by the task's id. Each queue gets a copy of its own, which is deleted once its stub is
acknowledged. An older worker cannot decode a stub, and makes it a dead letter that can be redriven.
"""

import logging
import time
from collections.abc import Awaitable, Callable
from typing import Any, Final

from kombu.exceptions import DecodeError

from dss.base.errors import DssError, Indeterminate, Overloaded, Unavailable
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
from dss.client.queues.task_logs import label_of, log_task

KEEP_S: Final = 7 * 86_400
"""How long a message is kept after it has become due. Nothing else deletes it after a purge."""
REPLY_KEEP_S: Final = 86_400
"""The same for a message to a temporary queue, such as an `rpc://` result."""
RETRY_S: Final = 5.0
"""How long a stub waits in its queue if the cache is unavailable. Other messages overtake it."""
LOST_REASON: Final = (
    "the body of this large message is no longer in the cache: it has expired or was evicted, or "
    "the backing store has lost data. Send it again"
)

_log = logging.getLogger("dss.client")


class _NoHeadroom(Overloaded):
    """As with a full queue, a task must not wait this out, because only workers free the space."""

    code = "queue_full"


def fail_lost_task(stub: Message, queue: str, reject: Callable[[], Any]) -> None:
    """In a worker's main loop, store the failure of a lost task, and then call `reject`."""
    name, task_id = stub.headers.get("task"), stub.data.partition(b"\n")[2].decode(errors="replace")
    label = label_of(queue, stub)
    log_task(_log, logging.ERROR, label, "task %s is a dead letter: %s", LOST_REASON)
    if task_id and (backlog := Backlog.current()):
        error = DecodeError(LOST_REASON)
        backlog.write(
            task_id, lambda: backlog.app.backend.mark_as_failure(task_id, error), name, queue
        )
        if backlog.hold(task_id, reject):
            return
    reject()


class LargeMessages:
    """The large messages of one namespace."""

    def __init__(self, cache: Cache, prefix: str) -> None:
        self._cache = cache
        self._owner = f"{prefix}message"
        self._retry_at_s = 0.0
        """Until this time, loads fail at once, because each attempt delays the other messages."""

    async def send(
        self,
        queue: str,
        message: Outgoing,
        send: Callable[[bytes], Awaitable[object]],
        *,
        is_durable: bool,
    ) -> None:
        """Store a message in the cache, and pass its stub to `send`."""
        await to_io_thread()
        if stub := message.stubs.get(queue):  # An earlier attempt may have reached the queue.
            await send(stub)
            return
        delay_s = max(0.0, (message.at or 0) - time.time())
        ttl_s = delay_s + min(message.ttl or KEEP_S, KEEP_S if is_durable else REPLY_KEEP_S)
        try:
            stub = await large_values.store(self._cache, self._owner, message.body, ttl_s)
        except DssError as error:
            if error.code != "memory_full":
                raise
            raise _NoHeadroom(
                f"a message of {len(message.body):,} bytes does not fit into the cache's backing "
                "store. Wait until workers have run the large tasks, or raise its maxmemory"
            ) from error
        stub += (message.task_id or "").encode(errors="replace")[:NAME_BYTES_MAX]
        message.stubs[queue] = stub
        try:
            await send(stub)
        except DssError as error:
            if not isinstance(error, Indeterminate):
                await self.discard(message.stubs.pop(queue))
            raise

    async def load(self, stub: Message) -> bytes | None:
        """Return the message that a stub stands for, or None if it is lost."""
        if clock_s() < self._retry_at_s:
            raise Unavailable("the cache has just failed to return another large message")
        try:
            return await large_values.load(self._cache, self._owner, stub.data)
        except DssError:
            self._retry_at_s = clock_s() + RETRY_S
            raise

    async def discard(self, data: bytes) -> None:
        """If `data` is a stub, delete its message."""
        await large_values.discard(self._cache, self._owner, data)

    @staticmethod
    async def postpone(subscription: Subscription, stub: Message, error: DssError) -> None:
        """Requeue a stub after a delay, without using up an attempt."""
        label = label_of(subscription.queue.name, stub)
        text = "%s, a large message of queue %r, waits: %s"
        log_task(_log, logging.WARNING, label, text, label.queue, error)
        await deferrals.postpone(subscription.leases, stub, RETRY_S, str(error))

    async def acknowledge(self, subscription: Subscription, stub: Message) -> None:
        """Acknowledge a stub, and then delete its message unless the stub may be redelivered."""
        valid_until_s = subscription.leases.valid_until_s(stub)
        is_gone = False

        async def ack(message: Message, **options: bool) -> None:
            nonlocal is_gone
            await subscription.leases.ack(message, **options)
            is_gone = clock_s() < valid_until_s  # A retry also reports an expired lease as success.

        await subscription.leases.settle(ack, stub)
        if is_gone:
            await self.discard(stub.data)
