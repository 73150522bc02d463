"""Receives and settles the messages of one broker connection.

The client's I/O thread runs a task for each consumed queue. That task receives as many messages as
the channel's prefetch limit allows, and appends them to `Inbox.ready`, from which Celery's thread
takes them. The I/O thread extends the leases until the messages are settled, so a task can run for
any length of time. It also waits out failures of queue nodes, so Celery never has to reconnect.

A prefetch limit covers all queues of a channel, and each of them has a receive pending. Together
they can return more messages than the limit allows. The excess waits briefly for capacity, and is
then released to other workers. Its queue receives first when there is capacity again, or a queue
with a faster node would starve the others.

A fair or limited queue is not prefetched: it receives only for the pool's free slots (slots.py).

The solo pool runs a task during its delivery, and a full gevent pool blocks there. If a delivery
takes long, the waiting messages are released to other workers, and receiving pauses until it ends.

While every consumer has a receive pending, acknowledgements wait for the next receive. They
then travel in one request, which shares a log write with that receive. While each slot of the
pool has its next task queued, they wait until they free half of the prefetch limit, so that a busy
worker needs fewer receives. A task without `acks_late` also leaves its acknowledgement to the start
of the next one, if that is waiting. All these waits end after LINGER_S.

Celery acknowledges a task without `acks_late` when it starts. That only frees the task's place in
the prefetch window. The task starts with `at_most_once`, and keeps its lease until it has ended,
even if the connection closes first.
"""

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import Final, Literal

from dss.base.client_identity import default_name
from dss.base.errors import DssError
from dss.base.task_formats import NOTICE_HEADER, RERUN_HEADER
from dss.base.tasks import PeriodicTimer
from dss.celery import activity, reruns
from dss.celery.backlog import Backlog
from dss.celery.envelope import Envelope, decode, early_eta
from dss.celery.large_messages import LOST_REASON, RETRY_S, LargeMessages
from dss.celery.lease_keeper import LeaseKeeper
from dss.celery.queues import Queues
from dss.celery.revocations import Revocations
from dss.celery.running import Slot
from dss.client.cache.large_values import is_reference
from dss.client.clock import clock_s
from dss.client.queues.deferrals import postpone
from dss.client.queues.leases import Leases, retry_during_outage
from dss.client.queues.messages import Message
from dss.client.queues.queue import requests_of
from dss.client.queues.requests import Ending
from dss.client.queues.slots import Slots
from dss.client.queues.snooze import Snooze
from dss.client.queues.subscription import Subscription
from dss.client.worker.reports import Reporter

READY_MAX: Final = 256
"""The most messages that wait for Celery's thread, whatever the prefetch limit."""
EXCESS_S: Final = 0.5
"""How long messages wait for capacity, or for a busy Celery thread, before they are released."""
LINGER_S: Final = 0.01
"""The longest time for which an acknowledgement waits for the next receive."""
STOP_POLL_S: Final = 0.1
"""How often the I/O thread checks whether the worker stops. Celery's thread may be blocked."""
START_S: Final = 5.0
"""How long a task waits for the nodes to record its start. It occupies a slot of the pool."""

Outcome = Literal["ack", "detach", "discard", "nack", "reject", "release", "postpone"] | Snooze
"""How to settle a message. `detach` only frees its place in the prefetch window."""

_REASONS: Final = {
    "nack": "the Celery worker requeued it",
    "postpone": "the Celery worker's result backend has failed",
    "reject": "the Celery worker rejected it; the worker's log has the cause",
}


@dataclass(eq=False)
class Window:
    """The prefetch limit of a channel, and the messages that count against it."""

    limit: int = 0
    """0 means no limit."""
    unsettled: set[Delivery] = field(default_factory=set)
    passed_over: deque[Consumer] = field(default_factory=deque)
    """The consumers that had to release messages, in the order in which they receive next."""


@dataclass(eq=False)
class Consumer:
    """A kombu consumer of one queue."""

    queue: str
    window: Window
    no_ack: bool
    deliver: Callable[[Delivery], None]
    """Passes a message to the consumer, in Celery's thread."""
    runs_tasks: bool = False
    """True for a Celery worker's task consumer. Only there is it known when a message starts, and
    that each message is acknowledged independently of the others.
    """


@dataclass(eq=False)
class Delivery:
    """A received message that is leased until it is settled."""

    consumer: Consumer
    subscription: Subscription
    message: Message
    envelope: Envelope = field(default_factory=lambda: Envelope(None, None, {}, {}, {}, b""))
    rerun_at: float = 0.0
    """The Unix time before which revocations do not apply, or 0 if the task is no rerun."""
    revoked: bool = False
    reason: str = ""
    """The reason for the dead letter, if it is known."""
    traceback: str = ""
    is_at_most_once: bool = False
    """True if the task's start has asked the nodes never to deliver it again."""
    awaits_end: bool = False
    """True once such a task has entered the pool. Its end settles it, and Celery's ack does not."""
    is_dispatched: Callable[[], bool] = lambda: True
    """Returns False while the prefork pool has not passed that task to a child."""
    has_returned: bool = False
    """True once the task's function has ended in this process. A prefork child has its slot."""
    has_ended: bool = False
    is_cancelled: bool = False
    """True if a user has cancelled the task while it ran (activity.py)."""
    ending: Ending | None = None
    """The outcome that its ack states."""
    progress_json: str = ""
    find_slot: Callable[[int], Slot | None] = lambda _: None
    """Returns the shared memory of the prefork child that runs the task, given its pid."""

    def report(self, progress_json: str) -> None:
        """Have the heartbeats report the task's progress. Thread-safe."""
        self.progress_json = progress_json
        self.subscription.heartbeats.hurry()

    def set_returned(self) -> None:
        self.has_returned = True

    def has_run(self) -> bool:
        """Return True if a task that must not run twice may have begun to run."""
        return self.awaits_end and self.is_dispatched()


class Inbox:
    """The receiving side of a connection. Its first section is for other threads.

    Args:
        on_ready: called in the I/O thread when `deliver` has something to deliver.
    """

    def __init__(
        self,
        queues: Queues,
        revocations: Revocations,
        large: LargeMessages,
        keeper: LeaseKeeper,
        lease_s: float,
        on_ready: Callable[[], None],
    ) -> None:
        self._queues = queues
        self._revocations = revocations
        self._large = large
        self._keeper = keeper
        self._lease_s = lease_s
        self._on_ready = on_ready
        self._loop = asyncio.get_running_loop()
        self._stop_poll = PeriodicTimer(self._drain_if_stopping, lambda: STOP_POLL_S, self._loop)
        self.ready: deque[Delivery | Exception] = deque()
        self.started: deque[tuple[Delivery, Callable[[], None]]] = deque()
        """The tasks for which `start_soon` has a response, each with its callback."""
        self.at_most_once: set[Delivery] = set()
        """The unsettled tasks that must not run twice."""
        self._slots = Slots(self._free_slots, prefetches=True)
        self._worker: Backlog | None = None
        self._undelivered: set[str] = set()
        """The receipts of the received tasks that Celery's thread has not reserved yet."""
        self._subscriptions: dict[tuple[str, bool], Subscription] = {}
        """The subscriptions, by queue and by `Consumer.runs_tasks`."""
        self._receivers: dict[Consumer, asyncio.Task[None]] = {}
        self._capacity_changed = asyncio.Event()
        self._outcomes: deque[tuple[Delivery, Outcome]] = deque()
        self._flush_scheduled = False
        self._lingering = False
        """True while `_linger` is scheduled, so that an outcome need not wake the I/O thread."""
        self._flushed_s = 0.0
        self._blocked = 0
        """The number of consumers that are waiting for capacity."""
        self._delivering: Delivery | None = None
        self._slow: Delivery | None = None
        """The last message whose delivery has taken longer than EXCESS_S."""
        self._watchdog: asyncio.TimerHandle | None = None

    # --- in any thread ----------------------------------------------------------------------

    def deliver(self) -> Delivery | None:
        """Deliver and return the next message, if any. Raise the error that ended a consumer."""
        try:
            item = self.ready.popleft()
        except IndexError:
            return None
        if len(self.ready) == READY_MAX - 1:
            self.schedule_flush()
        if isinstance(item, Exception):
            raise item
        self._delivering = item
        try:
            item.consumer.deliver(item)
        finally:
            self._delivering = None
            self._undelivered.discard(item.message.receipt)
            if self._slow is item or (self._slots.waiting and self._free_slots() > 0):
                self.schedule_flush()
        return item

    def start_soon(self, delivery: Delivery, then: Callable[[bool], None]) -> None:
        """Record a prefork task's start in the background. `continue_starts` then calls `then`."""

        async def start() -> None:
            may_run = await self.start(delivery)
            self.started.append((delivery, partial(then, may_run)))
            self._on_ready()
            if self._worker is None or self._worker.is_stopping():
                self._release_started()

        self._post(lambda: delivery.subscription.spawn(start()))

    def continue_starts(self) -> None:
        """Call the callbacks of `start_soon` that are due."""
        while self.started:
            try:
                _, then = self.started.popleft()
            except IndexError:  # The I/O thread has just released the task.
                return
            then()

    def settle(self, delivery: Delivery, outcome: Outcome) -> None:
        """Settle a message in the background, and free its place in the prefetch window."""
        self._outcomes.append((delivery, outcome))
        if self._flush_scheduled:  # That flush has not begun, so it will find this outcome.
            return
        # A receive may be waiting for this slot, here or at the node.
        if (
            self._slots.waiting
            or delivery.subscription.limits
            or (self._blocked and not self._may_linger(delivery))
        ):
            self.schedule_flush()
        elif not self._lingering:
            self._lingering = True
            self._post(self._loop.call_later, LINGER_S, self._linger)

    def _may_linger(self, delivery: Delivery) -> bool:
        """Return True if a message's outcome can wait for a later request."""
        if delivery.is_at_most_once and self._free_slots() < 0:
            # The next task's start takes it along, and both share a log write.
            worker = self._worker
            return worker is not None and not worker.is_stopping()
        return self._is_stocked(delivery.consumer)

    def _is_stocked(self, consumer: Consumer) -> bool:
        """Return True if the next receive can wait for more capacity without idling the pool."""
        worker = self._worker
        if worker is None or not consumer.runs_tasks or worker.is_stopping():
            return False
        window = consumer.window
        if 2 * (len(window.unsettled) - len(self._outcomes)) <= window.limit or not window.limit:
            return False
        queued = -self._free_slots()
        return queued >= worker.pool_size()

    def schedule_flush(self) -> None:
        """Have the I/O thread send the pending outcomes, and check for capacity."""
        if not self._flush_scheduled:
            self._flush_scheduled = True
            self._post(self._flush)

    def _post(self, callback: Callable[..., object], *args: object) -> None:
        with suppress(RuntimeError):  # The process is exiting, and has closed its client.
            self._loop.call_soon_threadsafe(callback, *args)

    # --- starting ---------------------------------------------------------------------------

    async def start(self, delivery: Delivery, *, final_delivery: bool = True) -> bool:
        """Do as `Subscription.start`, but return False instead of waiting for an outage to end."""
        if self._outcomes:
            # The earlier acks go first. If this task crashed the process, their finished tasks
            # would otherwise count as lost.
            self._send_outcomes()
            if not self._is_stocked(delivery.consumer):
                self._notify()
        subscription, message = delivery.subscription, delivery.message
        if not subscription.leases.is_certainly_leased(message, clock_s()):
            return False
        at_most_once = delivery.is_at_most_once
        if at_most_once:
            self.at_most_once.add(delivery)
            self._keeper.add(delivery, subscription.queue.name, message.receipt)
        with suppress(DssError, TimeoutError):
            async with asyncio.timeout(START_S):
                return await subscription.start(
                    message,
                    final_delivery=final_delivery and not at_most_once,
                    at_most_once=at_most_once,
                )
        return False

    def _release_started(self) -> None:
        """Release the tasks that wait for `continue_starts`, because the main loop is ending."""
        with suppress(IndexError):  # Celery's thread has just taken the last one.
            while self.started:
                delivery, _ = self.started.popleft()
                delivery.subscription.undo_start(delivery.message)
                self._release([delivery])

    # --- settling ---------------------------------------------------------------------------

    def _linger(self) -> None:
        """Send the pending outcomes once LINGER_S has passed without a flush."""
        left_s = self._flushed_s + LINGER_S - self._loop.time()
        if left_s > 0:
            self._loop.call_later(left_s, self._linger)
        else:
            self._lingering = False
            self._flush()

    def _flush(self) -> None:
        self._flush_scheduled = False
        self._send_outcomes()
        self._notify()

    def _send_outcomes(self) -> None:
        self._flushed_s = self._loop.time()
        releases = defaultdict(list)
        while self._outcomes:
            delivery, outcome = self._outcomes.popleft()
            delivery.consumer.window.unsettled.discard(delivery)
            if outcome == "detach":
                continue
            subscription, message = delivery.subscription, delivery.message
            if delivery.is_at_most_once:
                self.at_most_once.discard(delivery)
                self._keeper.remove(delivery)
            if outcome == "ack":  # The application may acknowledge a task before it starts.
                subscription.leases.unstarted.discard(message.receipt)
            if outcome in ("ack", "discard") and delivery.ending is not None:
                subscription.leases.end_as(message, delivery.ending)
            if outcome in ("ack", "discard") and is_reference(message.body_bytes):
                subscription.spawn(self._large.acknowledge(subscription, message))
            elif isinstance(outcome, Snooze):
                subscription.snooze(message, outcome)
            elif outcome == "ack":
                subscription.ack(message)
            elif outcome == "discard":
                subscription.discard(message)
            elif outcome == "postpone":
                reason = _REASONS[outcome]
                subscription.spawn(postpone(subscription.leases, message, RETRY_S, reason))
            elif outcome == "release" and delivery.is_at_most_once:
                subscription.spawn(self._release_at_most_once(delivery))
            elif outcome == "release":
                self._undelivered.discard(message.receipt)
                releases[subscription].append(message)
            else:
                reason, stack = delivery.reason or _REASONS[outcome], delivery.traceback
                report = Reporter(default_name()).report(stack) if stack else None
                subscription.fail(outcome, message, reason=reason, report=report)
        for subscription, messages in releases.items():
            subscription.release(*messages)

    @staticmethod
    async def _release_at_most_once(delivery: Delivery) -> None:
        """Requeue a task that has not run. The nodes make a dead letter of one that has.

        Unlike other releases, this one is retried during an outage, because the start may have been
        recorded. The expiry of the lease would then make a dead letter too.
        """
        subscription, message = delivery.subscription, delivery.message
        if not delivery.has_run():
            subscription.undo_start(message)
        if not subscription.leases.is_settling(message):
            await subscription.leases.settle(subscription.queue.release, message)

    def _release(self, deliveries: Iterable[Delivery]) -> None:
        self._outcomes.extend((delivery, "release") for delivery in deliveries)
        self._flush()

    async def settled(self, timeout_s: float) -> None:
        """Wait until the nodes have confirmed the outcomes so far."""
        self._flush()
        await asyncio.gather(*[one.settled(timeout_s) for one in self._subscriptions.values()])

    # --- receiving --------------------------------------------------------------------------

    def is_consumed(self, queue: str) -> bool:
        """Return True if the queue has a consumer."""
        return any(consumer.queue == queue for consumer in self._receivers)

    def subscribe(self, consumer: Consumer) -> None:
        """Start receiving from the consumer's queue."""
        self._receivers[consumer] = self._loop.create_task(self._receive_forever(consumer))
        if consumer.runs_tasks and self._worker is None:
            self._worker = Backlog.current()
            self._stop_poll.start()
            self._drain_if_stopping()
        if consumer.runs_tasks and self._worker is not None:
            subscription = self._subscription_of(consumer)
            subscription.heartbeats.start(partial(activity.sample, self._worker, subscription))

    def _drain_if_stopping(self) -> None:
        if self._worker is None:
            self._stop_poll.stop()
        elif self._worker.is_stopping():
            self._flush()
            self._release_started()
            self._slots.drain()
            self._stop_poll.stop()

    def _free_slots(self) -> int:
        # A task is reserved before it leaves this set, so this order of reads misses none.
        undelivered, worker = len(self._undelivered), self._worker
        return READY_MAX if worker is None else worker.free_slots() - undelivered

    async def unsubscribe(self, consumer: Consumer) -> None:
        """Stop receiving, and release the messages that the consumer has not taken."""
        receiver = self._receivers.pop(consumer, None)
        if receiver is None:  # The process is exiting, and has closed this inbox.
            return
        receiver.cancel()
        await asyncio.wait([receiver])
        with suppress(ValueError):
            consumer.window.passed_over.remove(consumer)
        if subscription := self._subscriptions.get((consumer.queue, consumer.runs_tasks)):
            subscription.stop_receiving()
            if self._worker is None or not self._worker.is_stopping():
                subscription.spawn(subscription.heartbeats.end())
        self._release_ready(lambda other: other is consumer)

    def _release_ready(self, is_selected: Callable[[Consumer], bool]) -> None:
        untaken = []
        for item in self.ready.copy():
            if isinstance(item, Delivery) and is_selected(item.consumer):
                with suppress(ValueError):  # Another thread has just taken it.
                    self.ready.remove(item)
                    untaken.append(item)
        self._release(untaken)

    async def get(self, consumer: Consumer) -> Delivery | None:
        """Receive one message without waiting for it, regardless of the prefetch limit."""
        batch = await self._receive(consumer, 1, 0)
        return batch[0] if batch else None

    async def _receive_forever(self, consumer: Consumer) -> None:
        passed_over = consumer.window.passed_over
        queue = self._queues[consumer.queue].name
        # A temporary queue expires unless it is used, so it gets a receive even without capacity.
        expires_s = self._queues.declaration(consumer.queue).expires_s
        keepalive_s = None if expires_s is None else expires_s / 3

        def awaits_slot() -> bool:
            """Return True if the queue must request its turn now, ahead of other prefetches."""
            is_limited = consumer.runs_tasks and bool(self._subscription_of(consumer).limits)
            return is_limited and self._free_slots() <= 0

        def may_receive() -> bool:
            is_next = not passed_over or passed_over[0] is consumer or consumer.no_ack
            return (is_next and self._capacity(consumer) > 0) or awaits_slot()

        try:
            if consumer.runs_tasks:
                await self._revocations.read_summary()
            while True:
                if keepalive_s is None:
                    await self._until(consumer, may_receive)
                else:
                    with suppress(TimeoutError):
                        async with asyncio.timeout(keepalive_s):
                            await self._until(consumer, may_receive)
                # A queue that others are waiting for must not wait for messages itself.
                wait = None if may_receive() and consumer not in passed_over else 0
                count = READY_MAX if awaits_slot() else max(1, self._capacity(consumer))
                receive = partial(self._receive, consumer, count, wait)
                admitted_all = await self._admit(await retry_during_outage(queue, receive))
                if consumer in passed_over:
                    if admitted_all:
                        passed_over.remove(consumer)
                        self._notify()
                elif not admitted_all and not consumer.no_ack:
                    passed_over.append(consumer)
        except Exception as error:
            self.ready.append(error)
            self._on_ready()

    async def _receive(self, consumer: Consumer, count: int, wait: float | None) -> list[Delivery]:
        if consumer.runs_tasks:
            await self._queues.apply_settings(consumer.queue)
        subscription, batch = self._subscription_of(consumer), []
        receive = partial(subscription.receive, count, wait)
        received = deque(await self._queues.creating(consumer.queue, receive))
        receipts = [one.receipt for one in received] if consumer.runs_tasks else []
        self._undelivered.update(receipts)
        try:
            while received:
                if delivery := await self._decode(consumer, subscription, received[0]):
                    batch.append(delivery)
                else:
                    self._undelivered.discard(received[0].receipt)
                received.popleft()
            task_ids = [task_id for one in batch if (task_id := one.envelope.task_id)]
            has_rerun = any(map(attrgetter("rerun_at"), batch))
            revoked = await self._revocations.among(task_ids, is_exact=has_rerun)
        except BaseException:
            self._undelivered.difference_update(receipts)
            subscription.release(*[one.message for one in batch], *received)
            raise
        for delivery in batch if revoked else ():
            revoked_at = revoked.get(delivery.envelope.task_id or "", 0.0)
            delivery.revoked = revoked_at > delivery.rerun_at
        return batch

    async def _decode(
        self, consumer: Consumer, subscription: Subscription, message: Message
    ) -> Delivery | None:
        """Return the delivery of a message, or else reject or postpone the message."""
        if consumer.runs_tasks and NOTICE_HEADER in message.headers:
            return Delivery(consumer, subscription, message)
        try:
            body = message.data
            data = await self._large.load(message) if is_reference(body) else body
            if data is not None:
                envelope = decode(data)
                if consumer.runs_tasks and RERUN_HEADER in message.headers:
                    reruns.reset(envelope, message)
                eta_s = early_eta(envelope) if consumer.runs_tasks else None
                if eta_s and await subscription.heartbeats.is_future_at_nodes(eta_s):
                    envelope.headers["eta"] = None  # A user has ended the delay ("run now").
                return Delivery(
                    consumer, subscription, message, envelope, reruns.rerun_at(envelope)
                )
            if not await subscription.leases.is_leased(message):
                return None  # Another consumer has acknowledged the message, and deleted its body.
        except DssError as error:
            subscription.spawn(self._large.postpone(subscription, message, error))
        except ValueError as error:
            subscription.spawn(subscription.settle_undecodable(message, "Celery", str(error)))
        else:
            if consumer.runs_tasks:  # Celery's thread stores the task's failure.
                return Delivery(consumer, subscription, message, reason=LOST_REASON)
            subscription.fail("reject", message, reason=LOST_REASON)
        return None

    def _subscription_of(self, consumer: Consumer) -> Subscription:
        key = name, runs_tasks = consumer.queue, consumer.runs_tasks
        if key not in self._subscriptions:
            leases = Leases(requests_of(self._queues[name]), self._lease_s, provisional=runs_tasks)
            if runs_tasks:
                self._subscriptions[key] = Subscription(leases, self._slots)
            else:
                self._subscriptions[key] = Subscription(leases, attempts_of=lambda _: 0)
        return self._subscriptions[key]

    async def _admit(self, batch: list[Delivery]) -> bool:
        """Pass messages to Celery's thread. Return False if some were released instead."""
        waiting = deque(batch)
        try:
            while waiting:
                consumer = waiting[0].consumer
                if self._capacity(consumer) <= 0:
                    async with asyncio.timeout(EXCESS_S):
                        await self._until(consumer, lambda: self._capacity(waiting[0].consumer) > 0)
                for _ in range(min(len(waiting), self._capacity(consumer))):
                    if not consumer.no_ack:
                        consumer.window.unsettled.add(waiting[0])
                    self.ready.append(waiting.popleft())
                self._on_ready()
                if self._watchdog is None:
                    self._watch_delivery(None)
        except TimeoutError:
            return False
        finally:
            if waiting:
                self._release(waiting)
        return True

    def _watch_delivery(self, earlier: Delivery | None) -> None:
        """Release the ready messages, if the delivery of `earlier` has still not ended."""
        self._watchdog, current = None, self._delivering
        if current is not None and current is earlier:
            self._slow = current
            self._release_ready(lambda consumer: consumer.runs_tasks)
        elif self.ready:
            self._watchdog = self._loop.call_later(EXCESS_S, self._watch_delivery, current)

    def _capacity(self, consumer: Consumer) -> int:
        if self._slow is not None and self._slow is self._delivering and consumer.runs_tasks:
            return 0
        capacity, window = READY_MAX - len(self.ready), consumer.window
        if window.limit and not consumer.no_ack:
            return min(capacity, window.limit - len(window.unsettled))
        return capacity

    async def _until(self, consumer: Consumer, condition: Callable[[], bool]) -> None:
        """Wait for a condition on a consumer's capacity, which pending outcomes may increase."""
        self._blocked += 1
        try:
            if self._outcomes and (condition() or not self._is_stocked(consumer)):
                self._flush()
            while not condition():
                await self._capacity_changed.wait()
        finally:
            self._blocked -= 1

    def _notify(self) -> None:
        self._capacity_changed.set()
        self._capacity_changed.clear()
        self._slots.notify()

    # --- ending -----------------------------------------------------------------------------

    async def forget(self, queue: str) -> None:
        """Stop extending leases in a queue that is about to be deleted, unless it is consumed."""
        if not self.is_consumed(queue):
            await self._end([key for key in self._subscriptions if key[0] == queue])

    async def close(self) -> None:
        """Stop receiving, and release the unsettled messages, except those that await their end."""
        for consumer in list(self._receivers):
            await self.unsubscribe(consumer)
        self._worker = None
        self.ready.clear()  # An error that nobody takes would keep the watchdog running.
        await self._end(list(self._subscriptions))

    async def _end(self, keys: list[tuple[str, bool]]) -> None:
        self._flush()
        endings = []
        for key in keys:
            subscription = self._subscriptions[key]
            tasks = [one for one in self.at_most_once if one.subscription is subscription]
            running = set()
            for task in tasks:
                if task.has_run():
                    running.add(task.message.receipt)
                else:
                    subscription.undo_start(task.message)
                    self.at_most_once.discard(task)
            if not running:  # Otherwise, `settled` must still find it.
                del self._subscriptions[key]
            endings.append(subscription.end(running=running))
        await asyncio.gather(*endings)
