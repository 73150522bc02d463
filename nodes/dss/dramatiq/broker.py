"""The Dramatiq broker for DSS queues. Import it from `dss.dramatiq`.

The queue nodes implement delays, so Dramatiq's delay queues are not needed. A received message
stays leased until it is acknowledged, so the messages of a dead worker are redelivered within
seconds.

Dramatiq's middleware sends retries, pipeline steps and callbacks after the actor has returned. If
such a send fails, Dramatiq only logs the error and acknowledges the original message, which would
lose the work. The broker therefore records the failure on the original message, and the consumer
nacks or rejects it instead.
"""

import asyncio
import logging
import os
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Coroutine, Mapping
from functools import lru_cache, partial
from typing import Any, Final
from weakref import WeakSet

from dramatiq import Message, Middleware
from dramatiq.broker import Broker, Consumer
from dramatiq.errors import ConnectionClosed, QueueJoinTimeout, QueueNotFound
from dramatiq.middleware import Callbacks, Retries
from dramatiq.results import Results
from dramatiq.worker import Worker, WorkerThread

from dss.base.errors import DssError, Indeterminate, Invalid, NotFound, TooLarge
from dss.base.limits import DELAY_MS_MAX
from dss.base.names import has_dot_segment
from dss.base.task_ids import (
    ID_HEADER,
    KIND_HEADER,
    RETRY_HEADER,
    TaskKind,
    fitting_id,
    fitting_name,
)
from dss.client import sync
from dss.client.affinity import to_io_thread
from dss.client.checks import Duration
from dss.client.client import Client
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE
from dss.client.queues.consumer import reason_of
from dss.client.queues.deferrals import check_unknown_retries
from dss.client.queues.heartbeat import Sample
from dss.client.queues.leases import OUTAGE_S, Leases, is_full, lease_seconds, retry_during_outage
from dss.client.queues.queue import Queue, requests_of
from dss.client.queues.settings import (
    apply_settings,
    check_queue_settings,
    create_queue,
    warn_if_missing,
)
from dss.client.queues.slots import Slots
from dss.client.queues.snooze import Snooze, snooze_in
from dss.client.queues.subscription import Subscription
from dss.client.queues.task_logs import log_task
from dss.client.queues.task_options import Layouts, UniqueSend, id_text, unique_id_text
from dss.client.sync.task_tracker import ENDS_WITHOUT_RESULT, TaskTracker
from dss.dramatiq import activity
from dss.dramatiq.consumer import DssConsumer, Received, Redelivery

UNFINISHED_STATES: Final = ("ready", "leased", "delayed", "behind")
"""The message states in a queue's statistics that count as unfinished work."""
FULL_S: Final = 30.0
"""How long a worker thread waits to send to a full queue. The wait is bounded because the worker
threads may be the only ones that can drain the queue.

The same duration has a second use. Dramatiq normally retries a failed message by sending a new one.
After a full queue has refused such a send, the broker nacks failed messages instead for this long.
"""
TRACEBACK_CHARS: Final = 2_000
"""How many characters of the traceback a retry message keeps if it would otherwise be too large."""
_QUEUES_KEPT_MAX: Final = 256
"""How many `Queue` objects a broker reuses, instead of creating one for each request."""
_NEVER_MERGED: Final = ("eta", "group_completion_uuid", "on_failure", "on_success", "pipe_target")
"""The options of a message that is requeued, or that has successors, which a merge would lose."""


_brokers: Final[WeakSet[DssBroker]] = WeakSet()


def trackers_of(message: Any) -> list[tuple[TaskTracker, str]]:
    """Return the trackers that may find a message, each with the name of its queue there."""
    # Iterating over the WeakSet itself fails if another thread adds a broker meanwhile.
    known = [ref() for ref in _brokers.data.copy()]  # type: ignore[attr-defined]
    brokers = [one for one in known if one is not None]
    senders = [one for one in brokers if message.message_id in one._tracker]
    return [(one._tracker, one._prefix + message.queue_name) for one in senders or brokers]


def prefix_of(namespace: str) -> str:
    """Return the start of the queue names or cache keys in a namespace, or raise Invalid."""
    if not isinstance(namespace, str) or not namespace or has_dot_segment(namespace):
        raise Invalid(
            f'namespace is a name such as "shop", without empty, . or .. segments; not '
            f"{namespace!r:.60}"
        )
    return f"{namespace}/"


@lru_cache(maxsize=4_096)
def _kind_of(actor_name: str) -> str:
    """Return an actor's KIND_HEADER. Its results are in a backend, so it has no result TTL."""
    return TaskKind("dramatiq", 0, fitting_name(actor_name)).header


def _is_no_snooze(record: logging.LogRecord) -> bool:
    """Filter out the record in which Dramatiq logs a snooze as an unhandled exception."""
    return not (record.exc_info and snooze_in(record.exc_info[1]))


class _ThreadState(threading.local):
    finishing: Received | None = None
    """The message whose `after_process_message` hooks are running in this thread."""


class DssBroker(Broker):
    """A Dramatiq broker on DSS queues. Pass it to `dramatiq.set_broker`.

    Args:
        client: a client from `dss.client.sync`; default: `sync.connect()`.
        namespace: separates applications. With "shop", Dramatiq's queue `default` is the DSS queue
            `shop/default`. By default, both have the same name.
        middleware: the list of middleware, as for every Dramatiq broker.
        lease: seconds until the messages of a crashed or stalled worker are redelivered; default:
            15.
        unknown_retries: how many times a message for an unknown actor is requeued for other workers
            before it becomes a dead letter. 100 retries take about half an hour.
        queue_settings: maps Dramatiq's queue names to arguments of `Queue.create`, such as limits.
            A send creates a missing queue with them, and a starting worker applies them.
    """

    def __init__(
        self,
        client: sync.Client | None = None,
        *,
        namespace: str | None = None,
        middleware: list[Middleware] | None = None,
        lease: Duration | None = None,
        unknown_retries: int = 0,
        queue_settings: Mapping[str, Mapping[str, Any]] | None = None,
    ) -> None:
        self._queue_settings = check_queue_settings(queue_settings)
        self._applied: dict[str, int] = {}
        """The queues to which the worker has applied `queue_settings`, each with the client's count
        of resets at that time.
        """
        self._workers: set[Worker] = set()
        """The workers that have booted, and are not stopping."""
        self._threads = 1
        self._layouts = Layouts()
        self._queue_of = lru_cache(_QUEUES_KEPT_MAX)(lambda client, name: client.queue(name))
        self._prefix = "" if namespace is None else prefix_of(namespace)
        self._lease = lease_seconds(lease)
        self._unknown_retries = check_unknown_retries(unknown_retries)
        self._slots = Slots(self._free_threads, prefetches=True)
        self._running: defaultdict[str, set[str]] = defaultdict(set)
        """The receipts of the messages that an actor has started, by queue."""
        self._thread = _ThreadState()
        super().__init__(middleware=middleware)
        self.client = client or sync.connect(name="dramatiq")
        self.queues: set[str] = set()
        self._own_client = client is None
        # A dead letter has no result if its actor is unknown.
        self._tracker = TaskTracker(self.client, (*ENDS_WITHOUT_RESULT, "failed"))
        _brokers.add(self)
        self._subscriptions: dict[str, Subscription] = {}
        self._full_until_s: dict[str, float] = {}
        """Maps queue names to the time until which the queue is assumed to be full. Until then, the
        broker sends it no retry messages, because each refused send would block for seconds.
        """

    def emit_before(self, signal: str, *args: Any, **kwargs: Any) -> None:
        """Run the middleware's `before_*` hooks, and record when an actor starts on a message."""
        if args and isinstance(args[0], Received):
            if args[0].is_lost:
                return
            if signal == "process_message":
                self._start(args[0])
                return
            if signal in ("ack", "nack"):
                activity.finish(args[0])
        if signal == "worker_shutdown":
            self._workers.discard(args[0])
            if not self._workers:
                self.client.run(self._drain)
        super().emit_before(signal, *args, **kwargs)
        if signal == "worker_boot":
            self._on_worker_boot(args[0])

    def _start(self, message: Received) -> None:
        message.consumer.start(message)
        is_skipped = True
        try:
            super().emit_before("process_message", message)
            is_skipped = message.failed
            if not is_skipped:
                if message.is_repeated:
                    self._forget_result(message)
                activity.begin(message, self.get_actor(message.actor_name))
        finally:
            if is_skipped:
                message.consumer.skip(message)

    def _forget_result(self, message: Received) -> None:
        """Delete the result of an earlier run, so that callers wait for this one."""
        for middleware in self.middleware:
            backend = middleware.backend if isinstance(middleware, Results) else None
            if forget := getattr(backend, "_forget", None):
                forget(message)

    async def _drain(self, _: Client) -> None:
        self._slots.drain()

    async def _end_heartbeats(self, _: Client) -> None:
        await asyncio.gather(*[one.heartbeats.end() for one in self._subscriptions.values()])

    def _on_worker_boot(self, worker: Worker) -> None:
        """Apply `queue_settings`. An error here ends the worker, whereas `consume` is retried."""
        logging.getLogger("dramatiq.worker.WorkerThread").addFilter(_is_no_snooze)
        self._workers.add(worker)
        self._threads = sum(one.worker_threads for one in self._workers)
        self._slots.is_draining = False
        self._applied.clear()
        for name in self._queue_settings:
            if name not in self.queues:
                self.ask(name, warn_if_missing)
            elif name in (worker.consumer_whitelist or self.queues):
                self._apply_settings(name)

    def _apply_settings(self, name: str) -> None:
        if name not in self._queue_settings:
            return
        subscription = self._subscriptions.get(name)
        resets = subscription.queue.installation.resets if subscription else 0
        if self._applied.get(name) != resets:
            self.ask(name, partial(apply_settings, settings=self._queue_settings[name]))
            self._applied[name] = resets

    def emit_after(self, signal: str, *args: Any, **kwargs: Any) -> None:
        """Run the middleware's `after_*` hooks, and record which message they are running for.

        A hook may enqueue a retry or a callback. If that fails, `enqueue` must know the original
        message, to keep it from being acknowledged.
        """
        if signal == "worker_shutdown":
            if not self._workers:
                self.client.run(self._end_heartbeats)
            self._slots.is_draining = False
        outer = self._thread.finishing
        if args and isinstance(args[0], Received):
            if args[0].is_lost:
                return
            error = kwargs.get("exception")
            if error is not None and (snooze := snooze_in(error)):
                self._after_snooze(args[0], snooze)
                return
            if signal in ("process_message", "skip_message"):
                self._thread.finishing = args[0]
        try:
            super().emit_after(signal, *args, **kwargs)
        finally:
            self._thread.finishing = outer

    def _after_snooze(self, message: Received, snooze: Snooze) -> None:
        """Let the middleware clean up, except that which would retry or report a failure."""
        message.snooze = snooze
        for middleware in reversed(self.middleware):
            try:
                if not isinstance(middleware, Retries | Callbacks):
                    middleware.after_process_message(self, message, exception=snooze)
            except Exception as error:
                text = "%s: Unexpected failure in %r."
                log_task(self.logger, logging.ERROR, message.label, text, middleware, error=error)

    def close(self) -> None:
        """Requeue the messages that no actor has started.

        Also close the DSS client, unless the application passed it to the constructor.
        """

        async def end(_: Client) -> None:
            for name, subscription in self._subscriptions.items():
                await subscription.end(running=self._running[name])

        _brokers.discard(self)
        self.client.run(end)
        self._subscriptions = {}
        if self._own_client:
            self.client.close()

    def declare_queue(self, queue_name: str) -> None:
        """Register a queue. It is created on the nodes when it is first used."""
        if queue_name not in self.queues:
            self.emit_before("declare_queue", queue_name)
            self.queues.add(queue_name)
            self.emit_after("declare_queue", queue_name)

    def get_declared_queues(self) -> set[str]:
        """Return the names of the declared queues."""
        return set(self.queues)

    def enqueue(self, message: Message[Any], *, delay: int | None = None) -> Message[Any]:
        """Send the message. `delay` is in milliseconds, up to a year. A negative delay counts as 0.

        In a Dramatiq worker thread, this keeps retrying while no node responds, instead of raising.

        Raises:
            ConnectionClosed: no node responds, or the queue is full. The message may have been
                stored if the connection was lost.
        """
        self.emit_before("enqueue", message, delay)
        delay_s = max(0, delay or 0) / 1_000
        finishing = self._thread.finishing
        if finishing is None:
            options = message.options
            may_merge = "unique_id" in options and not any(map(options.get, _NEVER_MERGED))
            unique_id = unique_id_text(options["unique_id"]) if may_merge else None
            self._send(message, delay_s, FULL_S, unique_id)
        elif (message.message_id, message.queue_name) == (
            finishing.message_id,
            finishing.queue_name,
        ):
            self._retry(finishing, message, delay_s)
        else:
            self._follow_up(finishing, message, delay_s)
        self.emit_after("enqueue", message, delay)
        return message

    def _retry(self, failed: Received, retry: Message[Any], delay_s: float) -> None:
        """Enqueue `retry`, Dramatiq's new message for retrying the message `failed`.

        If the queue is full, mark `failed` for redelivery instead.
        """
        cause = "" if failed._exception is None else f"; {reason_of(failed._exception)}"
        # Set beforehand, because Dramatiq's time limit can interrupt this thread anywhere.
        failed.redelivery = Redelivery(
            min(delay_s, DELAY_MS_MAX / 1_000), f"its retry could not be sent{cause}"
        )
        if clock_s() < self._full_until_s.get(retry.queue_name, 0.0):
            return
        try:
            try:
                self._send(retry, delay_s, 0.0)
            except TooLarge:
                traceback = str(retry.options.get("traceback", ""))[:TRACEBACK_CHARS]
                self._send(retry.copy(options={"traceback": traceback}), delay_s, 0.0)
        except Exception as error:
            if not is_full(error.__cause__):
                self._not_sent(failed, "its retry", error)
                raise
            text = "%s: Retrying by redelivery for %g s: %s"
            log_task(self.logger, logging.WARNING, failed.label, text, FULL_S, error)
            self._full_until_s[retry.queue_name] = clock_s() + FULL_S
        else:
            failed.redelivery, failed.retried = None, True

    def _follow_up(self, finishing: Received, message: Message[Any], delay_s: float) -> None:
        """Send a pipeline step or callback that follows `finishing`, the message just processed.

        If the send fails, `finishing` is redelivered or dead-lettered instead of acknowledged.
        """
        try:
            self._send(message, delay_s, FULL_S)
        except BaseException as error:
            if not finishing.retried and finishing.redelivery is None:
                self._not_sent(finishing, f"its message to {message.actor_name}", error)
            raise

    def _not_sent(self, finishing: Received, subject: str, error: BaseException) -> None:
        """Keep the message `finishing` from being acked, because sending its follow-up failed.

        A follow-up is a retry, the next pipeline step or a callback. If the error is temporary,
        `finishing` will be redelivered. Otherwise it will become a dead letter.
        """
        reason = f"{subject} could not be sent ({reason_of(error):.400})"
        if isinstance(error, ConnectionClosed) or not isinstance(error, Exception):
            finishing.redelivery = Redelivery(FULL_S, reason)
        else:
            finishing.rejection = reason
            finishing.fail()

    def _inherited_key(self, message: Message[Any]) -> str | None:
        finishing = self._thread.finishing
        if finishing is None or not finishing.received.key:
            return None

        async def accepts(queue: Queue) -> bool:
            check = partial(self._layouts.accepts_inherited_key, queue)
            return await retry_during_outage(queue.name, check)

        is_accepted = self.ask(message.queue_name, accepts, direct=True)
        return finishing.received.key if is_accepted else None

    def _headers_of(self, message: Message[Any]) -> dict[str, str]:
        headers = {
            "actor": message.actor_name,
            ID_HEADER: fitting_id(str(message.message_id)),
            KIND_HEADER: _kind_of(message.actor_name),
        }
        # A cancellation must include the message that replaces a running or a postponed one.
        current = self._thread.finishing or activity.current_message()
        if "eta" in message.options or (current and current.message_id == message.message_id):
            headers[RETRY_HEADER] = "1"
        return headers

    def _send(
        self, message: Message[Any], delay_s: float, full_s: float, unique_id: str | None = None
    ) -> None:
        """Send a message to its queue. A retry, pipeline step or callback inherits a missing key.

        In a Dramatiq worker thread, keep retrying while the nodes are unavailable, and for up to
        `full_s` seconds while the queue is full.
        """
        body = message.encode()
        headers = self._headers_of(message)
        dedup_id = os.urandom(16).hex()  # makes it safe to retry after a lost response
        in_worker = isinstance(threading.current_thread(), WorkerThread)
        deadline_s = clock_s() + full_s
        key = id_text(message.options.get("key")) or self._inherited_key(message)
        unique = None if unique_id is None else UniqueSend(message.actor_name, unique_id)

        async def send(queue: Queue, key: str | None = key) -> str:
            attempt = partial(
                Queue.send if unique is None else unique.send, queue, body, key=key, delay=delay_s,
                headers=headers, dedup_id=dedup_id,
            )  # fmt: skip
            while in_worker:
                try:
                    return await retry_during_outage(queue.name, attempt)
                except DssError as error:
                    if not is_full(error) or clock_s() >= deadline_s:
                        raise
                await to_io_thread()
                await asyncio.sleep(OUTAGE_S)
            return await attempt()

        try:
            self.ask(message.queue_name, send, direct=True)
        except TooLarge:
            if key is None:
                raise
            # The key counts towards the size limit, and must not fail a message that fits alone.
            self.ask(message.queue_name, partial(send, key=None), direct=True)
        self._tracker.record(message.message_id, self._prefix + message.queue_name)
        if unique is not None and unique.match and not unique.may_be_resent:
            unique.log_merge()
        if not in_worker and "pipe_target" in message.options:
            self._record_pipeline(message)

    def _record_pipeline(self, message: Message[Any]) -> None:
        """Let a wait for a later step of the message's pipeline follow the earlier steps."""
        task_id, queue_name = message.message_id, message.queue_name
        step = message.options.get("pipe_target")
        while isinstance(step, dict) and isinstance(step.get("message_id"), str):
            self._tracker.record_step(step["message_id"], task_id, f"{self._prefix}{queue_name}")
            task_id, queue_name = step["message_id"], step.get("queue_name", "")
            step = (step.get("options") or {}).get("pipe_target")

    def consume(self, queue_name: str, prefetch: int = 1, timeout: int = 5_000) -> Consumer:
        """Return a consumer of the queue. It yields None after `timeout` ms without a message."""
        if queue_name not in self.queues:
            raise QueueNotFound(queue_name)

        async def subscribe(queue: Queue) -> Subscription:
            await queue.settings()  # If this raises NotFound, `ask` creates the queue.
            return Subscription(Leases(requests_of(queue), self._lease), self._slots)

        async def report(_: Client) -> None:
            subscription = self._subscriptions[queue_name]
            subscription.heartbeats.start(partial(self._sample, subscription))

        self._apply_settings(queue_name)
        if queue_name not in self._subscriptions:
            self._subscriptions[queue_name] = self.ask(queue_name, subscribe)
        self.client.run(report)
        return DssConsumer(
            self, partial(self.ask, queue_name), self._subscriptions[queue_name],
            self._running[queue_name], prefetch=prefetch, timeout_s=timeout / 1_000,
            unknown_retries=self._unknown_retries, queue_name=queue_name,
            apply_settings=partial(self._apply_settings, queue_name),
        )  # fmt: skip

    def _sample(self, subscription: Subscription) -> Sample:
        used = sum(map(len, self._running.copy().values()))
        running = activity.running(subscription.heartbeats)
        return Sample(
            "dramatiq", self._threads, used, self._slots.is_draining, running, self.actors
        )

    def _free_threads(self) -> int:
        """Count the idle threads. A consumer without a worker has only its prefetch limit."""
        workers = self._workers.copy()
        threads = sum(worker.worker_threads for worker in workers) or sys.maxsize
        threads -= sum(thread.paused for worker in workers for thread in worker.workers)
        queues = self._subscriptions.copy().items()
        active = sum(one.leases.count_active(self._running[name]) for name, one in queues)
        return threads - active + self._slots.unplaced

    def flush(self, queue_name: str) -> None:
        """Delete the queue's waiting messages and dead letters. Leased messages remain."""

        async def empty(queue: Queue) -> None:
            await queue.purge()
            await queue.drop_dead()

        self.ask(queue_name, empty)

    def flush_all(self) -> None:
        """Delete the waiting messages and dead letters of every declared queue."""
        for queue_name in self.queues:
            self.flush(queue_name)

    def join(self, queue_name: str, *, interval: int = 100, timeout: int | None = None) -> None:
        """Wait until all messages of the queue are processed, including delayed ones.

        Raises:
            QueueJoinTimeout: messages remain after `timeout` ms.
        """
        end_s = float("inf") if timeout is None else time.monotonic() + timeout / 1_000
        empty = 0
        while empty < 2:  # one sample can miss a message that moves between partitions
            stats = self.ask(queue_name, Queue.stats)
            empty = 0 if any(stats[state] for state in UNFINISHED_STATES) else empty + 1
            if not empty:
                if time.monotonic() >= end_s:
                    raise QueueJoinTimeout(queue_name)
                time.sleep(interval / 1_000)

    def ask[T](
        self,
        queue_name: str,
        work: Callable[[Queue], Coroutine[Any, Any, T]],
        *,
        direct: bool = False,
    ) -> T:
        """Run `work(queue)` in the client's I/O thread, and create the queue if it is missing.

        Args:
            direct: start `work` as a direct call, in the calling thread (see affinity.py).
        """

        async def made(client: Client) -> T:
            queue = self._queue_of(client, self._prefix + queue_name)
            try:
                return await work(queue)
            except NotFound:
                await to_io_thread()
                await create_queue(queue, self._queue_settings.get(queue_name))
                return await work(queue)

        try:
            return self.client._run_direct(made) if direct else self.client.run(made)
        except (Indeterminate, *RETRYABLE) as error:
            raise ConnectionClosed(str(error)) from error
