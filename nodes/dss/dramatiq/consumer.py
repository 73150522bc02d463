"""The consumer of `DssBroker`: passes messages to Dramatiq's worker, then acks or nacks them."""

import logging
import math
import threading
from collections import deque
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from dramatiq import Message
from dramatiq.broker import Broker, Consumer, MessageProxy
from dramatiq.common import current_millis
from dramatiq.errors import ConnectionClosed, DecodeError
from dramatiq.middleware import SkipMessage
from dramatiq.results import Results

from dss.base.errors import DssError
from dss.base.heartbeats import unknown_task_reason
from dss.base.limits import DELAY_MS_MAX
from dss.base.task_formats import RERUN_HEADER, rerun_time_s
from dss.client.queues import messages as dss_messages
from dss.client.queues.consumer import reason_of
from dss.client.queues.deferrals import defer
from dss.client.queues.requests import Ending
from dss.client.queues.snooze import Snooze
from dss.client.queues.subscription import Subscription, exhausted_reason
from dss.client.queues.task_logs import TaskLabel, log_task
from dss.client.worker.reports import Reporter
from dss.dramatiq.acks import BACKLOG_LINGER_S, LINGER_S, SHARED_WAIT_S, AckBatch

Run = Callable[[Callable[[Any], Coroutine[Any, Any, Any]]], Any]
"""Calls a coroutine function on the client's event loop, and returns its result."""

SUCCEEDED: Final = Ending("succeeded")
_EARLIER_RUN: Final = ("eta", "requeue_timestamp", "retries", "traceback")
"""The options that a rerun does not take over."""


class Redelivery(NamedTuple):
    """Marks a message to be nacked with this delay and reason, instead of acknowledged."""

    delay_s: float
    reason: str


class Received(MessageProxy):
    """A Dramatiq message with the DSS message that carried it."""

    def __init__(
        self, consumer: DssConsumer, queue_name: str, received: dss_messages.Message
    ) -> None:
        # After a redrive to another queue, the body still names the old one. Dramatiq uses that
        # name to find the consumer that acknowledges, and as the destination of retries.
        message = Message.decode(received.data)
        if message.queue_name != queue_name or not isinstance(message.options, dict):
            message = message.copy(queue_name=queue_name)  # raises TypeError for invalid options
        rerun_s = rerun_time_s(received.headers) if RERUN_HEADER in received.headers else None
        if rerun_s is not None:
            message = message.copy(message_timestamp=round(1_000 * rerun_s))  # for `max_age`
            for name in _EARLIER_RUN:
                message.options.pop(name, None)
        super().__init__(message)
        self.received = received
        self.consumer = consumer
        self.is_repeated = rerun_s is not None or (
            received.deliveries > received.tries + (received.lost_leases or 0)
        )
        """True if the message is a rerun, or may have been redriven."""
        self.is_lost = False
        """True if the lease ended before an actor started. The middleware must not see it."""
        self.retried = False
        """True if a retry was sent as a new message, so this failed message may be acknowledged."""
        self.is_cancelled = False
        self.redelivery: Redelivery | None = None
        self.snooze: Snooze | None = None
        self.rejection = ""
        """The reason to record when this message is dead-lettered, if the cause is not the actor's
        exception.
        """

    @property
    def _message(self) -> Message[Any]:
        return self._proxied

    @_message.setter
    def _message(self, message: Message[Any]) -> None:
        # Dramatiq reads these fields about 20 times per message, and its `__getattr__` is slow. A
        # message is immutable, but a middleware may replace it.
        self._proxied = message
        self.actor_name = message.actor_name
        self.message_id = message.message_id
        self.queue_name = message.queue_name
        self.options = message.options

    @property
    def label(self) -> TaskLabel:
        return TaskLabel(str(self.actor_name), str(self.message_id), self.consumer.queue)


class DssConsumer(Consumer):
    """A Dramatiq consumer. One thread fetches its messages, and other threads ack or nack them.

    Args:
        running: the receipts of the messages that an actor has started. Like `subscription`, the
            set outlives a consumer that Dramatiq restarts.
        apply_settings: applies `queue_settings` again if the cluster has been reset.
    """

    def __init__(
        self,
        broker: Broker,
        run: Run,
        subscription: Subscription,
        running: set[str],
        *,
        prefetch: int,
        timeout_s: float,
        unknown_retries: int,
        queue_name: str,
        apply_settings: Callable[[], None],
    ) -> None:
        self._broker = broker
        self._run = run
        self._subscription = subscription
        self._leases = subscription.leases
        self.heartbeats = subscription.heartbeats
        self._leases.usual_ending = SUCCEEDED
        self._queue = self._leases.queue
        self.queue = self._queue.name
        self._queue_name = queue_name
        """Dramatiq's name for the queue, which lacks the namespace."""
        self._running = running
        self._mutex = threading.RLock()
        self._changed = threading.Condition(self._mutex)
        self._prefetch = prefetch
        self._apply_settings = apply_settings
        self._timeout_s = timeout_s
        self._unknown_retries = unknown_retries
        self._waiting: deque[Received] = deque()
        self._unsettled: set[str] = set()
        """The receipts of the messages that occupy a prefetch slot."""
        self._acks: AckBatch | None = None
        """The batch that takes further acks. `_mutex` guards it."""
        self._has_backlog = False
        """True if the last receive returned as many messages as it requested."""
        self._is_fetching = False

    def __next__(self) -> MessageProxy | None:
        if not self._waiting:
            self._apply_settings()
            with self._mutex:
                if not self._changed.wait_for(self._has_capacity, self._timeout_s):
                    return None
                if not self._subscription.limits:
                    self._changed.wait_for(self._is_half_free, LINGER_S)
                count = max(1, self._capacity())
                acks, self._acks = self._acks, None
                self._changed.notify_all()
            self._fetch(count, acks)
            if not self._waiting:
                return None
        self._unsettled.add(self._waiting[0].received.receipt)  # No thread waits for an addition.
        return self._waiting.popleft()

    def _has_capacity(self) -> bool:
        return self._capacity() > 0

    def _capacity(self) -> int:
        return self._prefetch - len(self._unsettled)

    def _is_half_free(self) -> bool:
        return 2 * len(self._unsettled) <= self._prefetch

    def _fetch(self, count: int, acks: AckBatch | None) -> None:
        self._is_fetching = True
        try:
            batch = self._run(lambda _: self._receive(count, acks))
        finally:
            self._is_fetching = False
        # Under a limit, the next receive may be waiting for an ack, so no ack must wait for it.
        self._has_backlog = len(batch) == count and not self._subscription.limits
        for received in batch:
            message = self._decode(received)
            if message is None or self._delay_until_eta(message) or self._defer_unknown(message):
                continue
            if received.tries > 1 and not received.interruptions:
                # The earlier attempts were retries by nack, which cannot update the body.
                retries = message.options.get("retries", 0)
                if isinstance(retries, int):
                    message.options["retries"] = retries + received.tries - 1
            self._waiting.append(message)

    async def _receive(self, count: int, acks: AckBatch | None) -> list[dss_messages.Message]:
        """Send `acks`, and receive up to `count` messages."""
        if acks is not None:
            acks.start()
        return await self._subscription.receive(count, self._timeout_s)

    def _decode(self, received: dss_messages.Message) -> Received | None:
        """Decode a received message. If it is not a Dramatiq message, settle it and return None."""
        try:
            message = Received(self, self._queue_name, received)
            hash(message.actor_name)
        except (DecodeError, TypeError) as error:
            cause = reason_of(error.error if isinstance(error, DecodeError) else error)
            self._run(lambda _: self._subscription.settle_undecodable(received, "Dramatiq", cause))
            return None
        return message

    def _delay_until_eta(self, message: Received) -> bool:
        """If the message's `eta` option is in the future, requeue it with a delay and return True.

        Other Dramatiq brokers set `eta` on delayed messages. Dramatiq's worker would keep such a
        message in memory until its `eta`, using up a prefetch slot. The worker would then enqueue
        the message again. If that failed, the message would never be acknowledged.
        """
        eta = message.options.get("eta")
        delay_ms = eta - current_millis() if isinstance(eta, int | float) else 0
        if not delay_ms > 0:
            message.options.pop("eta", None)
            return False
        delay_ms = math.ceil(min(delay_ms, DELAY_MS_MAX))
        try:
            self._broker.enqueue(message.copy(), delay=delay_ms)
            message.retried = True
        except Exception as error:
            reason = f"it could not be delayed until its eta ({reason_of(error):.400})"
            message.redelivery = Redelivery(delay_ms / 1_000, reason)
        self.ack(message)
        return True

    def _defer_unknown(self, message: Received) -> bool:
        """Requeue a message whose actor is unknown here, for other workers, and return True.

        Returns False and does nothing if the actor is known, or if the message has already been
        requeued `unknown_retries` times.
        """
        if message.actor_name in self._broker.actors:
            return False
        reason = unknown_task_reason(message.actor_name)
        if self._run(
            lambda _: defer(self._leases, message.received, reason, self._unknown_retries)
        ):
            return True
        if not self._unknown_retries:
            log_task(
                self._broker.logger, logging.WARNING, message.label,
                "%s: Actor %r is unknown to this worker. If newer workers have it, as in a rolling "
                "deploy, use DssBroker(unknown_retries=100) to leave its messages for them.",
                message.actor_name,
            )  # fmt: skip
        return False

    def start(self, message: Received) -> None:
        """Record that an actor starts on the message, or raise SkipMessage if it must not."""
        subscription, received = self._subscription, message.received
        self._running.add(received.receipt)
        if subscription.is_exhausted(received):
            message.fail()
            raise SkipMessage(exhausted_reason(received))
        if not subscription.try_start(received):
            has_results = any(isinstance(one, Results) for one in self._broker.middleware)
            message.is_lost = True
            with suppress(DssError, ConnectionClosed):
                message.is_lost = not self._run(
                    lambda _: subscription.start(received, final_delivery=has_results)
                )
            if message.is_lost:
                raise SkipMessage("it was cancelled, or its lease was released or has expired")

    def skip(self, message: Received) -> None:
        """Record that a middleware has kept the actor from running, as for an expired message."""
        self._subscription.undo_start(message.received)

    def ack(self, message: MessageProxy) -> None:
        """Acknowledge the message. If its `redelivery` attribute is set, nack it instead.

        The attribute is set when, for example, the message's retry could not be enqueued.

        A message that was not received from a DSS queue is ignored.
        """
        if not hasattr(message, "received"):
            return
        if message.is_lost:
            self.requeue([message])
        elif message.snooze is not None:
            self._run(lambda _: self._snooze(message.received, message.snooze))
            self._forget([message])
        elif message.redelivery is not None:
            delay_s, reason = message.redelivery
            self._settle(message, self._queue.nack, delay=delay_s, reason=reason)
        else:
            ending = self._ending_of(message)
            if ending is SUCCEEDED:
                self._acknowledge(message)
            else:  # A batch is one request, so it has one outcome.
                self._settle(message, self._queue.ack, ending=ending)

    def _ending_of(self, message: MessageProxy) -> Ending | None:
        """Return the outcome of an acknowledged message, or None if a middleware has skipped it."""
        error = message._exception
        if message.is_cancelled:
            return Ending("cancelled")
        if error is not None:  # Without the `Retries` middleware, Dramatiq acknowledges a failure.
            report = tuple(Reporter("dramatiq").report(error).items())
            return Ending("retried" if message.retried else "failed", reason_of(error), report)
        if message.retried:
            return Ending("retried")
        return None if message.received.receipt in self._leases.unstarted else SUCCEEDED

    async def _snooze(self, received: dss_messages.Message, snooze: Snooze) -> None:
        await self._subscription.snooze(received, snooze)

    def _acknowledge(self, message: MessageProxy) -> None:
        """Add the message to the open batch of acks, and wait until that batch is sent."""
        with self._mutex:
            acks = self._acks = self._acks or AckBatch(self._subscription)
            acks.messages.append(message.received)
            is_first = len(acks.messages) == 1
            self._unsettled.discard(message.received.receipt)
            if is_first or self._is_half_free():
                self._changed.notify_all()
        try:
            if is_first:
                self._send_acks(acks)
            acks.ended.wait(SHARED_WAIT_S)
            if not acks.is_sent:
                self._run(lambda _: self._leases.settle(self._leases.ack, message.received))
        finally:
            self._running.discard(message.received.receipt)
            self._subscription.wake()

    def _send_acks(self, acks: AckBatch) -> None:
        """Wait briefly for more acks or for the next receive, and then send the batch."""
        changed = self._changed
        try:
            with self._mutex:
                try:
                    if self._is_fetching and self._has_backlog:
                        changed.wait_for(lambda: self._acks is not acks, BACKLOG_LINGER_S)
                    else:
                        changed.wait_for(
                            lambda: self._acks is not acks or not self._unsettled, LINGER_S
                        )
                finally:
                    with_receive = self._acks is not acks
                    if not with_receive:
                        self._acks = None
            self._run(lambda _: acks.send(with_receive=with_receive))
        finally:
            acks.ended.set()

    def nack(self, message: MessageProxy) -> None:
        """Make the message a dead letter. Ignore one that was not received from a DSS queue."""
        if not hasattr(message, "received"):
            return
        if message.is_cancelled:
            self.ack(message)
            return
        error = message._exception
        is_skipped = isinstance(error, SkipMessage)  # The actor has not run in this process.
        report = None if is_skipped else Reporter("dramatiq").report(error)
        reasons = [message.rejection, "" if error is None else reason_of(error)]
        reason = "; ".join(filter(None, reasons)) or "it was rejected"
        self._settle(message, self._queue.reject, reason=reason, report=report)

    def _settle(self, message: MessageProxy, settle: Callable[..., Any], **more: Any) -> None:
        try:
            self._run(lambda _: self._leases.settle(settle, message.received, **more))
        finally:
            self._forget([message])

    def requeue(self, messages: Iterable[Any]) -> None:
        """Requeue messages that no actor has started, without counting a delivery attempt."""
        leased = [message for message in messages if hasattr(message, "received")]
        try:
            self._run(lambda _: self._leases.release(*[one.received for one in leased]))
        finally:
            self._forget(leased)

    def _forget(self, messages: Iterable[MessageProxy]) -> None:
        receipts = {message.received.receipt for message in messages}
        with self._mutex:
            if not self._unsettled.isdisjoint(receipts):
                self._unsettled -= receipts
                self._changed.notify_all()
            self._running -= receipts
        self._subscription.wake()

    def close(self) -> None:
        """Requeue the messages that Dramatiq's worker has not got, and wait for pending acks."""
        waiting, self._waiting = self._waiting, deque()
        self.requeue(waiting)
        self._run(lambda _: self._stop_receiving())

    async def _stop_receiving(self) -> None:
        self._subscription.stop_receiving()
        await self._subscription.settled(SHARED_WAIT_S)
