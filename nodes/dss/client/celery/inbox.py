"""Receives and settles the messages of one broker connection.

The client's I/O thread runs a task for each consumed queue. That task receives as many messages as
the channel's prefetch limit allows, and appends them to `Inbox.ready`, from which Celery's thread
takes them. The I/O thread extends the leases until the messages are settled, so a task can run for
any length of time. It also waits out failures of queue nodes, so Celery never has to reconnect.

A prefetch limit covers all queues of a channel, and each of them has a receive pending. Together
they can return more messages than the limit allows. The excess waits briefly for capacity, and is
then released to other workers. Its queue receives first when there is capacity again, or a queue
with a faster node would starve the others.

While every subscription has a receive pending, acknowledgements wait for the next receive. They
then travel in one request, which shares a log write with that receive.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, Literal

from dss.client.celery.envelope import Envelope, decode
from dss.client.celery.outbox import Queues
from dss.client.celery.revocations import Revocations
from dss.client.queues.leases import Leases, retry_during_outage
from dss.client.queues.messages import Message

READY_MAX: Final = 256
"""The most messages that wait for Celery's thread, whatever the prefetch limit."""
EXCESS_S: Final = 0.5
"""How long messages beyond the prefetch limit wait for capacity before they are released."""
LINGER_S: Final = 0.01
"""The longest time for which an acknowledgement waits for the next receive."""

Outcome = Literal["ack", "nack", "reject", "release"]

_REASONS: Final = {
    "nack": "the Celery worker requeued it",
    "reject": "the Celery worker rejected it; the worker's log has the cause",
}


@dataclass(eq=False)
class Window:
    """The prefetch limit of a channel, and the messages that count against it."""

    limit: int = 0
    """0 means no limit."""
    unsettled: set[Delivery] = field(default_factory=set)
    passed_over: deque[Subscription] = field(default_factory=deque)
    """The subscriptions that had to release messages, in the order in which they receive next."""


@dataclass(eq=False)
class Subscription:
    """A kombu consumer of one queue."""

    queue: str
    window: Window
    no_ack: bool
    deliver: Callable[[Delivery], None]
    """Passes a message to the consumer, in Celery's thread."""


@dataclass(eq=False)
class Delivery:
    """A received message that is leased until it is settled."""

    subscription: Subscription
    leases: Leases
    message: Message
    envelope: Envelope
    revoked: bool = False


class Inbox:
    """The receiving side of a connection. Only `take` and `settle` are for other threads.

    Args:
        on_ready: called in the I/O thread when `take` has something to return.
    """

    def __init__(
        self, queues: Queues, revocations: Revocations, lease_s: float, on_ready: Callable[[], None]
    ) -> None:
        self._queues = queues
        self._revocations = revocations
        self._lease_s = lease_s
        self._on_ready = on_ready
        self._loop = asyncio.get_running_loop()
        self.ready: deque[Delivery | Exception] = deque()
        self._leases: dict[str, Leases] = {}
        self._receivers: dict[Subscription, asyncio.Task[None]] = {}
        self._capacity_changed = asyncio.Event()
        self._outcomes: deque[tuple[Delivery, Outcome]] = deque()
        self._flush_scheduled = False
        self._lingering = False
        self._linger_timer: asyncio.TimerHandle | None = None
        self._blocked = 0
        """The number of subscriptions that are waiting for capacity."""
        self._settling: set[asyncio.Task[None]] = set()

    # --- in any thread ----------------------------------------------------------------------

    def take(self) -> Delivery | None:
        """Return the next message, or None. Raise the error that has ended a subscription."""
        try:
            item = self.ready.popleft()
        except IndexError:
            return None
        if len(self.ready) == READY_MAX - 1:
            self.schedule_flush()
        if isinstance(item, Exception):
            raise item
        return item

    def settle(self, delivery: Delivery, outcome: Outcome) -> None:
        """Settle a message in the background, and free its place in the prefetch window."""
        self._outcomes.append((delivery, outcome))
        if self._blocked:
            self.schedule_flush()
        elif not self._lingering:
            self._lingering = True
            self._post(self._linger)

    def schedule_flush(self) -> None:
        """Have the I/O thread send the pending outcomes, and check for capacity."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._post(self._flush)

    def _post(self, callback: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # The process is exiting, and has closed its client.
            self._loop.call_soon_threadsafe(callback)

    # --- settling ---------------------------------------------------------------------------

    def _linger(self) -> None:
        if self._linger_timer is None:
            self._linger_timer = self._loop.call_later(LINGER_S, self._flush)

    def _flush(self) -> None:
        self._flush_scheduled = self._lingering = False
        if self._linger_timer is not None:
            self._linger_timer.cancel()
            self._linger_timer = None
        batches = defaultdict(list)
        while self._outcomes:
            delivery, outcome = self._outcomes.popleft()
            delivery.subscription.window.unsettled.discard(delivery)
            batches[delivery.leases, outcome].append(delivery.message)
        for (leases, outcome), messages in batches.items():
            if outcome == "ack":
                self._start_settling(leases.acknowledge(messages))
            elif outcome == "release":
                self._start_settling(leases.release(*messages))
            else:
                request = getattr(leases.queue, outcome)
                for message in messages:
                    self._start_settling(leases.settle(request, message, reason=_REASONS[outcome]))
        self._notify()

    def _start_settling(self, work: Coroutine[Any, Any, None]) -> None:
        task = self._loop.create_task(work)
        self._settling.add(task)
        task.add_done_callback(self._settling.discard)

    def _release(self, deliveries: Iterable[Delivery]) -> None:
        self._outcomes.extend((delivery, "release") for delivery in deliveries)
        self._flush()

    async def settled(self, timeout_s: float) -> None:
        """Wait until the nodes have confirmed the outcomes so far."""
        self._flush()
        if self._settling:
            await asyncio.wait(self._settling, timeout=timeout_s)

    # --- receiving --------------------------------------------------------------------------

    def is_consumed(self, queue: str) -> bool:
        """Return True if the queue has a subscription."""
        return any(subscription.queue == queue for subscription in self._receivers)

    def subscribe(self, subscription: Subscription) -> None:
        """Start receiving from the subscription's queue."""
        self._receivers[subscription] = self._loop.create_task(self._receive_forever(subscription))

    async def unsubscribe(self, subscription: Subscription) -> None:
        """Stop receiving, and release the messages that the consumer has not taken."""
        receiver = self._receivers.pop(subscription)
        receiver.cancel()
        await asyncio.wait([receiver])
        with suppress(ValueError):
            subscription.window.passed_over.remove(subscription)
        untaken = []
        for item in self.ready.copy():
            if isinstance(item, Delivery) and item.subscription is subscription:
                with suppress(ValueError):  # Another thread has just taken it.
                    self.ready.remove(item)
                    untaken.append(item)
        self._release(untaken)

    async def get(self, subscription: Subscription) -> Delivery | None:
        """Receive one message without waiting for it, regardless of the prefetch limit."""
        batch = await self._receive(subscription, 1, 0)
        return batch[0] if batch else None

    async def _receive_forever(self, subscription: Subscription) -> None:
        passed_over = subscription.window.passed_over
        queue = self._queues[subscription.queue]
        # A temporary queue expires unless it is used, so it gets a receive even without capacity.
        expires_s = self._queues.declaration(subscription.queue).expires_s
        keepalive_s = None if expires_s is None else expires_s / 3

        def may_receive() -> bool:
            is_next = not passed_over or passed_over[0] is subscription or subscription.no_ack
            return is_next and self._capacity(subscription) > 0

        try:
            while True:
                with suppress(TimeoutError):
                    async with asyncio.timeout(keepalive_s):
                        await self._until(may_receive)
                # A queue that others are waiting for must not wait for messages itself.
                wait = None if may_receive() and subscription not in passed_over else 0
                count = max(1, self._capacity(subscription))
                receive = partial(self._receive, subscription, count, wait)
                admitted_all = await self._admit(await retry_during_outage(queue, receive))
                if subscription in passed_over:
                    if admitted_all:
                        passed_over.remove(subscription)
                        self._notify()
                elif not admitted_all and not subscription.no_ack:
                    passed_over.append(subscription)
        except Exception as error:
            self.ready.append(error)
            self._on_ready()

    async def _receive(
        self, subscription: Subscription, count: int, wait: float | None
    ) -> list[Delivery]:
        name = subscription.queue
        leases = self._leases.get(name)
        if leases is None:
            leases = self._leases[name] = Leases(self._queues[name], self._lease_s)
            leases.start()
        batch = []
        for message in await self._queues.creating(name, partial(leases.receive, count, wait)):
            try:
                batch.append(Delivery(subscription, leases, message, decode(message.data)))
            except ValueError as error:
                reason = f"not a Celery message: {error}"
                self._start_settling(leases.settle(leases.queue.reject, message, reason=reason))
        try:
            task_ids = [task_id for one in batch if (task_id := one.envelope.task_id)]
            revoked = await self._revocations.among(task_ids)
        except BaseException:
            self._release(batch)
            raise
        for delivery in batch if revoked else ():
            delivery.revoked = delivery.envelope.task_id in revoked
        return batch

    async def _admit(self, batch: list[Delivery]) -> bool:
        """Pass messages to Celery's thread. Return False if some were released instead."""
        waiting = deque(batch)
        try:
            while waiting:
                subscription = waiting[0].subscription
                if self._capacity(subscription) <= 0:
                    async with asyncio.timeout(EXCESS_S):
                        await self._until(lambda: self._capacity(waiting[0].subscription) > 0)
                for _ in range(min(len(waiting), self._capacity(subscription))):
                    if not subscription.no_ack:
                        subscription.window.unsettled.add(waiting[0])
                    self.ready.append(waiting.popleft())
                self._on_ready()
        except TimeoutError:
            return False
        finally:
            if waiting:
                self._release(waiting)
        return True

    def _capacity(self, subscription: Subscription) -> int:
        capacity, window = READY_MAX - len(self.ready), subscription.window
        if window.limit and not subscription.no_ack:
            return min(capacity, window.limit - len(window.unsettled))
        return capacity

    async def _until(self, condition: Callable[[], bool]) -> None:
        """Send the pending outcomes, and wait for a condition on the capacity."""
        self._blocked += 1
        try:
            if self._outcomes:
                self._flush()
                await asyncio.sleep(0)  # The node expects the acknowledgement before the receive.
            while not condition():
                await self._capacity_changed.wait()
        finally:
            self._blocked -= 1

    def _notify(self) -> None:
        self._capacity_changed.set()
        self._capacity_changed.clear()

    # --- ending -----------------------------------------------------------------------------

    async def forget(self, queue: str) -> None:
        """Stop extending leases in a queue that is about to be deleted, unless it is consumed."""
        if queue in self._leases and not self.is_consumed(queue):
            self._flush()
            await self._leases.pop(queue).end()

    async def close(self) -> None:
        """Stop receiving, and release all messages that are not settled."""
        for subscription in list(self._receivers):
            await self.unsubscribe(subscription)
        try:
            await asyncio.gather(*[leases.end() for leases in self._leases.values()])
        finally:
            for task in self._settling:
                task.cancel()
