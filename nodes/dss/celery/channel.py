"""A kombu channel: the AMQP operations that kombu's producers, consumers and queues call."""

import re
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Any, Final, NoReturn
from uuid import NAMESPACE_OID, uuid4, uuid5

import kombu
from amqp.protocol import queue_declare_ok_t
from celery._state import _get_active_apps
from celery.utils.nodenames import WORKER_DIRECT_EXCHANGE, worker_direct
from celery.worker import state as worker_state
from kombu.common import Broadcast, oid_from
from kombu.exceptions import ChannelError, OperationalError
from kombu.transport import base

from dss.base.errors import DssError, NotFound
from dss.base.limits import BATCH_ITEMS_MAX, QUEUE_EXPIRES_MS_MIN
from dss.base.names import is_direct_queue
from dss.base.task_formats import NOTICE_HEADER
from dss.celery import (
    at_exit,
    cancellations,
    dedup_ids,
    final_results,
    ignored_options,
    reruns,
    running,
)
from dss.celery.backlog import Backlog
from dss.celery.bindings import Binding
from dss.celery.connection import SETTLE_S, Connection
from dss.celery.envelope import Envelope, encode, message_ttl
from dss.celery.inbox import Consumer, Delivery, Outcome, Window
from dss.celery.large_messages import LOST_REASON, fail_lost_task
from dss.celery.outages import BACKOFF, in_main_loop, wait_out, waiter
from dss.celery.publisher import dedup_scope
from dss.celery.queue_lengths import QueueLengths
from dss.celery.queues import Declaration
from dss.celery.revocations import decode_command, revoked_by
from dss.celery.settings import OUTAGE
from dss.client.clock import clock_s
from dss.client.queues.snooze import Snooze

EXCHANGE_TYPES: Final = frozenset(("direct", "topic", "fanout"))
COMMAND_S: Final = 15.0
"""How long a control command is retried. Workers restore a lost binding within this time."""
_RPC_QUEUE: Final = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[35][0-9a-f]{3}-[0-9a-f-]{17}")
"""The name of the queue in which one thread of one process receives its `rpc://` results."""


def _is_broadcast(exchange: str) -> bool:
    """Return True if this process's Celery applications use an exchange only for broadcasts.

    Celery does not declare a `Broadcast` when it sends, so the channel knows only its name.
    """
    queues = [
        queue
        for app in list(_get_active_apps())
        if "amqp" in vars(app)  # Otherwise the application has sent nothing.
        for queue in list(app.amqp.queues.values())
        if queue.exchange is not None and queue.exchange.name == exchange
    ]
    return bool(queues) and all(
        isinstance(queue, Broadcast) or (queue.auto_delete and queue.exchange.type == "fanout")
        for queue in queues
    )


def _direct_queue(exchange: str, routing_key: str) -> str | None:
    """Return the queue for a route of `worker_direct`, so that it needs no lasting binding."""
    if exchange == WORKER_DIRECT_EXCHANGE.name and is_direct_queue(worker_direct(routing_key).name):
        return str(worker_direct(routing_key).name)
    return None


def _is_revoked(delivery: Delivery) -> bool:
    """Return True if the worker may have discarded the task, because it is revoked or expired."""
    envelope = delivery.envelope
    task_id = envelope.task_id or str(envelope.properties.get("correlation_id"))
    by_stamp = worker_state.revoked_stamps and envelope.headers.get("stamped_headers")
    return task_id in worker_state.revoked or bool(by_stamp)


class Message(kombu.Message):  # type: ignore[misc] # kombu has no types
    """A kombu message with the delivery that carried it."""

    delivery: Delivery
    is_guarded = False
    """True if the worker's pool calls `start` for this task (starts.py)."""
    _has_ended = False

    def try_start(self) -> bool:
        """Return True if the task may start without a request. Otherwise, call `start`."""
        delivery = self.delivery
        if not delivery.consumer.runs_tasks:
            return True
        return not delivery.is_at_most_once and delivery.subscription.try_start(delivery.message)

    def start(self, *, final_delivery: bool = True) -> bool:
        """Wait until the nodes have recorded the task's start. Return False if it must not run."""
        with suppress(DssError):
            start = self.channel._inbox.start
            return bool(self.channel._run(start, self.delivery, final_delivery=final_delivery))
        return False

    @property
    def is_unsettled(self) -> bool:
        """False once the channel has acknowledged, rejected or released the message."""
        return self.delivery_tag in self.channel._unacknowledged

    def end(self, outcome: Outcome) -> None:
        """Settle a task that awaits its end, even if its channel has closed."""
        if not self._has_ended:
            self._has_ended = True
            self.channel._unacknowledged.pop(self.delivery_tag, None)
            self.channel._inbox.settle(self.delivery, outcome)

    def snooze(self, snooze: Snooze, is_acknowledged: bool) -> bool:
        """Pause as requested, and requeue the message. Return False if it must be sent again."""
        # The task keeps its slot in the pool until the pause is in effect.
        if self.channel._run(self.delivery.subscription.try_pause, self.delivery.message, snooze):
            snooze = Snooze(snooze.delay)
        if self.delivery.awaits_end:
            self.end(snooze)
            return True
        if not is_acknowledged:
            self.channel._settle(self.delivery_tag, snooze)
        return not is_acknowledged


class Channel(base.StdChannel):  # type: ignore[misc]
    """A channel of a connection. The method and argument names are those of py-amqp."""

    def __init__(self, connection: Connection) -> None:
        self.connection: Connection | None = connection
        """None once the channel is closed, as kombu expects."""
        self._connection = connection
        self._inbox = connection.inbox
        self._window = Window()
        self._consumers: dict[str, Consumer] = {}
        self._unacknowledged: dict[int, Delivery] = {}
        self._has_delivered = False
        """True if a message has arrived since the latest `basic_consume`."""
        self._tags = count(1)
        connection.channels.add(self)

    @property
    def client(self) -> QueueLengths:
        return QueueLengths(self)

    def _run[T](self, work: Callable[..., Coroutine[Any, Any, T]], *args: Any, **options: Any) -> T:
        self._connection.check_process()
        return self._connection.dss.run(lambda _: work(*args, **options))

    def _run_waiting[T](self, work: Callable[..., Coroutine[Any, Any, T]], *args: Any) -> T:
        """Run `work` like `_run`, but in a task wait out an outage."""
        self._connection.check_process()  # Waiting would not end this error.
        return wait_out(lambda: self._run(work, *args))

    def close(self) -> None:
        """Cancel the consumers, and release the unacknowledged messages."""
        self.connection = None
        self._connection.channels.discard(self)
        if self._connection.is_open:
            with suppress(DssError):
                for consumer_tag in list(self._consumers):
                    self.basic_cancel(consumer_tag)
            self.basic_recover()

    # --- exchanges and queues ---------------------------------------------------------------

    def exchange_declare(self, exchange: str, type: str | None = "direct", **_: Any) -> None:
        """Record the exchange's type for `queue_bind`. An exchange consists of its bindings."""
        if (type or "direct") not in EXCHANGE_TYPES:
            raise ChannelError(f"DSS has direct, topic and fanout exchanges, not {type!r}")
        self._connection.exchange_types[exchange] = type or "direct"

    def exchange_delete(self, exchange: str, **_: Any) -> None:
        """Remove all bindings of the exchange."""
        self._run(self._connection.bindings.remove, exchange, lambda _: True)

    def prepare_queue_arguments(self, arguments: dict[str, Any], **options: Any) -> Any:
        """Merge a `kombu.Queue`'s options into its arguments."""
        return base.to_rabbitmq_queue_arguments(arguments, **options)

    def queue_declare(
        self,
        queue: str = "",
        passive: bool = False,
        exclusive: bool = False,
        auto_delete: bool = False,
        arguments: dict[str, Any] | None = None,
        **_: Any,
    ) -> Any:
        """Create a queue, or with `passive` check that it exists. Return its name and counts."""
        queues = self._connection.queues
        if passive:
            try:
                ready = self._run(queues[queue].stats)["ready"]
                return queue_declare_ok_t(queue, ready, self._run(queues.consumers, queue))
            except NotFound as error:
                raise ChannelError(f"NOT_FOUND - {error}", reply_code=404) from None
        queue = queue or f"amq.gen-{uuid4()}"
        ignored_options.check("a queue's arguments", arguments)
        if auto_delete and any(queue == oid_from(app) for app in list(_get_active_apps())):
            at_exit.delete_result_queue(self._connection, queue)
        expires_ms, ttl_ms = map((arguments or {}).get, ("x-expires", "x-message-ttl"))
        # A control queue is exclusive even with `control_queue_exclusive=False`. If it outlived its
        # worker, it would pass old commands, such as `shutdown`, to the next worker of that name.
        exclusive = exclusive or (auto_delete and queue.endswith(".pidbox"))
        temporary = exclusive or auto_delete or expires_ms
        declaration = Declaration(
            max(expires_ms or 0, QUEUE_EXPIRES_MS_MIN) / 1_000 if temporary else None,
            None if ttl_ms is None else message_ttl(ttl_ms / 1_000),
            exclusive,
        )
        # Creating a queue needs the lock nodes. Without them, a worker consumes its other queues.
        declare = partial(queues.declare, queue, declaration, may_defer=in_main_loop.get())
        # kombu warns about a duplicate worker name if the worker's control queue has a consumer.
        is_new_mailbox = exclusive and in_main_loop.get() and queue not in queues.declared
        ready = self._run_waiting(declare)
        consumers = self._run(queues.consumers, queue) if is_new_mailbox else 0
        return queue_declare_ok_t(queue, ready, consumers)

    def queue_bind(self, queue: str, exchange: str, routing_key: str = "", **_: Any) -> None:
        """Route the exchange's messages with a matching routing key to the queue."""
        connection = self._connection
        declared = connection.queues.declaration(queue)
        binding = Binding(
            exchange, connection.exchange_types.get(exchange, "direct"), routing_key or "", queue,
            declared.expires_s is not None, declared.message_ttl_s,
        )  # fmt: skip
        # A producer declares the direct binding of each queue that it sends to, without using it.
        may_defer = in_main_loop.get() or binding.temporary or binding.exchange_type == "direct"
        self._run_waiting(partial(connection.bindings.add, binding, may_defer=may_defer))

    def queue_unbind(self, queue: str, exchange: str, routing_key: str = "", **_: Any) -> None:
        """Remove a binding."""
        self._run(
            self._connection.bindings.remove,
            exchange,
            lambda one: (one.queue, one.routing_key) == (queue, routing_key or ""),
        )

    def queue_purge(self, queue: str, **_: Any) -> int:
        """Delete the waiting messages, including delayed ones, and return their number."""
        self._run(self._inbox.settled, SETTLE_S)
        try:
            return self._run(self._connection.queues[queue].purge)
        except NotFound:
            return 0

    def queue_delete(self, queue: str, if_empty: bool = False, **_: Any) -> None:
        """Delete a queue with its messages."""
        with suppress(NotFound):
            stats = self._run(self._connection.queues[queue].stats) if if_empty else {}
            if not any(stats.get(state) for state in ("ready", "leased", "delayed")):
                self._run(self._connection.delete_queue, queue)

    def after_reply_message_received(self, queue: str) -> None:
        """Delete the queue for the replies to a control command, or else leave it to expire."""
        failure = self._connection.bindings.failures.get(queue)
        with suppress(DssError):
            self.queue_delete(queue)
        if failure and not self._has_delivered:  # Older workers reply only through the binding.
            raise OperationalError(f"no worker replied, possibly because of the cache: {failure}")

    # --- publishing -------------------------------------------------------------------------

    def prepare_message(
        self,
        body: str | bytes,
        priority: int | None = None,
        content_type: str | None = None,
        content_encoding: str | None = None,
        headers: dict[str, Any] | None = None,
        properties: dict[str, Any] | None = None,
    ) -> Envelope:
        """Return a message for `basic_publish`."""
        properties = {} if properties is None else properties
        properties.setdefault("priority", priority or 0)
        data = body.encode() if isinstance(body, str) else body
        return Envelope(content_type, content_encoding, headers or {}, properties, {}, data)

    def basic_publish(
        self, message: Envelope, exchange: str = "", routing_key: str = "", **_: Any
    ) -> None:
        """Publish a message. Unless it is an event, return once its queues have it on disk."""
        connection, publisher = self._connection, self._connection.publisher
        connection.check_process()
        exchange, routing_key = exchange or "", routing_key or ""
        route = {"exchange": exchange, "routing_key": routing_key}
        if (scope := dedup_scope.get()) and message.task_id:
            dedup_id = uuid5(NAMESPACE_OID, f"{next(scope)} {message.task_id}").hex
            message.properties.setdefault("dedup_id", dedup_id)
        sender = caller.task if (caller := waiter.get()) else None
        outgoing = encode(
            message._replace(delivery_info=route),
            may_merge=scope is None,  # Merging a chord's body would lose the chord's results.
            sender_id=sender and sender.task_id,
        )
        is_task = outgoing.task_id is not None
        if outgoing.headers is not None:
            outgoing.headers.update(final_results.result_headers(message, connection._cluster))
        # A reply to a caller that has gone must not create a queue that nobody deletes.
        expendable = message.is_transient and not is_task
        if queue := _direct_queue(exchange, routing_key):
            exchange, routing_key = "", queue
        if not exchange:
            if not is_task and message.properties.get("correlation_id"):
                expendable |= _RPC_QUEUE.fullmatch(routing_key) is not None
            create = not expendable or routing_key in connection.queues.declared
            send = partial(publisher.send, routing_key, outgoing, create=create)
            wait_out(connection.dss._run_direct, lambda _: send())
        elif expendable and connection.exchange_types.get(exchange) == "topic":
            at_exit.flush_events(connection)
            with suppress(RuntimeError):  # The process is exiting, and has closed its client.
                publish = partial(publisher.publish_event, exchange, routing_key, outgoing)
                connection.loop.call_soon_threadsafe(publish)
        elif not exchange.endswith(".pidbox"):
            routed = partial(publisher.publish, exchange, routing_key, outgoing, is_task=is_task)
            if not self._run_waiting(routed) and is_task and not _is_broadcast(exchange):
                self._refuse_unroutable_task(exchange, routing_key)
        elif "ticket" in message.headers:
            self._run(publisher.publish_reply, exchange, routing_key, outgoing)
        else:
            command = decode_command(message)
            task_ids = revoked_by(command)
            for at in range(0, len(task_ids), BATCH_ITEMS_MAX):  # A retry repeats only its batch.
                self._run_command(connection.revocations.add, task_ids[at : at + BATCH_ITEMS_MAX])
            workers = command.get("destination") or []
            self._run_command(publisher.publish_command, exchange, workers, outgoing)
        if outgoing.unique is not None:
            final_results.revoke_if_merged(self, message, outgoing.unique)
        # A redelivered task sends its successors with the same task ids, so their chord is intact.
        if outgoing.duplicates and not running.has_returned():
            dedup_ids.check_chord(is_dropped=all(outgoing.duplicates))

    def _refuse_unroutable_task(self, exchange: str, routing_key: str) -> NoReturn:
        """Raise for a task that has reached no queue. AMQP would drop it, and report success."""
        reason = f"exchange {exchange!r} has no queue for the routing key {routing_key!r}"
        advice = self._run_waiting(self._connection.publisher.lost_bindings, exchange) or (
            "correct the task's route, or bind its queue by starting a worker for it"
        )
        raise OperationalError(f"the task was not sent, because {reason}: {advice}")

    def _run_command(self, work: Callable[..., Coroutine[Any, Any, None]], *args: Any) -> None:
        """Run a step of a control command, which kombu would retry forever during an outage."""
        deadline_s = clock_s() + COMMAND_S
        for retries in count():
            try:
                self._run_waiting(work, *args)
                return
            except OUTAGE as error:
                if clock_s() >= deadline_s:
                    raise OperationalError(f"the control command failed: {error}") from error
            time.sleep(BACKOFF.delay_s(retries))

    # --- consuming --------------------------------------------------------------------------

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, *_: Any, **__: Any
    ) -> None:
        """Limit the unacknowledged messages of this channel. 0 removes the limit."""
        self._window.limit = prefetch_count or 0
        self._inbox.schedule_flush()

    def basic_consume(
        self,
        queue: str,
        no_ack: bool,
        callback: Callable[[Any], object],
        consumer_tag: str,
        **_: Any,
    ) -> str:
        """Have `drain_events` pass the queue's messages to `callback`."""

        def deliver(delivery: Delivery) -> None:
            message = self._message(delivery)
            if delivery.reason == LOST_REASON:
                fail_lost_task(delivery.message, delivery.subscription.queue.name, message.reject)
                return
            if runs_tasks and NOTICE_HEADER in delivery.message.headers:
                settle = partial(self._settle, message.delivery_tag)
                cancellations.record(delivery.message, delivery.subscription.queue.name, settle)
                return
            self._has_delivered = True
            callback(message)
            if message.is_guarded or message.acknowledged or _is_revoked(delivery):
                return
            if not message.try_start():  # The task has its own strategy, which may bypass the pool.
                message.start(final_delivery=False)

        self._has_delivered = False
        consumer_tag = consumer_tag or uuid4().hex
        self.basic_cancel(consumer_tag)
        # A worker's other consumers, such as an application's bootsteps, open their own channels.
        is_default = self is self._connection.client._default_channel
        runs_tasks = in_main_loop.get() and is_default and not no_ack
        consumer = Consumer(queue, self._window, bool(no_ack), deliver, runs_tasks)
        self._run(self._subscribe, consumer)
        self._consumers[consumer_tag] = consumer
        return consumer_tag

    async def _subscribe(self, consumer: Consumer) -> None:
        self._inbox.subscribe(consumer)
        self._connection.bindings.start_renewing(self._inbox.is_consumed)

    def basic_cancel(self, consumer_tag: str, **_: Any) -> None:
        """Stop a consumer. The messages that it was given stay leased until they are settled."""
        consumer = self._consumers.pop(consumer_tag, None)
        if consumer is not None and self._connection.is_open:
            self._run(self._inbox.unsubscribe, consumer)

    def basic_get(self, queue: str, no_ack: bool = False, **_: Any) -> Any:
        """Return the queue's next message, or None."""
        self._run(self._inbox.settled, SETTLE_S)
        consumer = Consumer(queue, self._window, bool(no_ack), lambda _: None)
        delivery = self._run(self._inbox.get, consumer)
        return None if delivery is None else self._message(delivery)

    def _message(self, delivery: Delivery) -> Message:
        """Return the `kombu.Message` for a consumer, and start tracking its delivery tag."""
        tag, envelope = next(self._tags), delivery.envelope
        if delivery.consumer.no_ack:
            self._inbox.settle(delivery, "ack")
        else:
            self._unacknowledged[tag] = delivery
        if delivery.revoked or delivery.rerun_at:
            reruns.apply_revocation(envelope, delivery.revoked)
        received = delivery.message
        envelope.delivery_info["redelivered"] = received.tries > 1 or bool(received.lost_leases)
        message = Message(channel=self, delivery_tag=tag, **envelope._asdict())
        message.delivery = delivery
        return message

    def basic_ack(self, delivery_tag: int, multiple: bool = False) -> None:
        """Acknowledge a message, or with `multiple` all messages up to it."""
        earlier = (
            [tag for tag in list(self._unacknowledged) if tag < delivery_tag] if multiple else []
        )
        for tag in (*earlier, delivery_tag):
            self._settle(tag, "ack")

    def basic_reject(self, delivery_tag: int, requeue: bool = False) -> None:
        """Make a message a dead letter, or `requeue` it, which uses up a delivery attempt."""
        delivery, worker = self._unacknowledged.get(delivery_tag), Backlog.current()
        if delivery and worker and delivery.consumer.runs_tasks and not delivery.reason:
            name = delivery.envelope.headers.get("task")
            if isinstance(name, str) and name not in worker.app.tasks:
                delivery.reason = f"unknown task {name!r:.100}: the Celery worker rejected it"
        self._settle(delivery_tag, "nack" if requeue else "reject")

    def basic_recover(self, requeue: bool = True) -> None:
        """Requeue all unacknowledged messages, without using up a delivery attempt."""
        for tag in list(self._unacknowledged):
            self._settle(tag, "release")

    def _settle(self, delivery_tag: int, outcome: Outcome) -> None:
        delivery = self._unacknowledged.pop(delivery_tag, None)
        if delivery is None or not self._connection.is_open:
            return
        if delivery.awaits_end and (outcome != "release" or delivery.has_run()):
            outcome = "detach"
        elif outcome == "ack" and delivery.subscription.limits and _is_revoked(delivery):
            outcome = "discard"
        self._inbox.settle(delivery, outcome)
