"""The core of every consumer: it receives, starts, acknowledges and isolates a queue's messages.

`consume()`, `Worker`, Dramatiq and Celery each decide how many messages to request, and in which
thread to run them. They leave these rules to a `Subscription`:

* A message starts only while its lease is certainly valid.
* A message uses an attempt only if it has started. Its lease is provisional until the consumer has
  recorded the start at the node. That costs a log write, so `try_start` records only the messages
  that are still running after START_LINGER_S. A message that crashes its consumer sooner gets one
  uncounted attempt. Its later starts, and every last attempt, are recorded in advance.
* A task does not start after its cancellation. Unless its lease is fresh (`Leases.is_fresh`), its
  start is recorded in advance, and the partition then ends a cancelled message instead.
* A message of a fair or limited queue is received only for a free slot, and a stopping worker keeps
  only its running messages (slots.py). Settling a message that has not started refunds its token.
* A message may block the whole process, so it waits for the extensions that are due. Earlier acks
  precede those on the connection.
* A message that may have crashed a consumer runs alone (poison.py).
* An `async def` task may block or crash its process, so its start and the earlier acks are in the
  socket before it runs. The node merges these requests, so they cost no log write of their own.
* Acks are batched, and are sent just ahead of the next receive, so that both share a log write.
* While the nodes are slow, further acks wait for the earlier ones, and form one request. Nodes
  never refuse acks, so a request for each would keep them overloaded until leases expire.
"""

import asyncio
import logging
import math
from collections import deque
from collections.abc import Callable, Collection, Coroutine, Sequence
from contextlib import nullcontext, suppress
from functools import partial
from typing import Any, Final, Literal

from dss.base.errors import DssError, Indeterminate, Invalid
from dss.base.heartbeats import SNOOZED_REASON
from dss.base.limits import PAUSE_MS_MAX, QUEUE_EXPIRES_MS_MIN
from dss.client.checks import Duration, check_wait
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE
from dss.client.queues.deferrals import Framework, defer_foreign
from dss.client.queues.heartbeat import Heartbeats
from dss.client.queues.leases import Leases, retry_during_outage
from dss.client.queues.messages import Message
from dss.client.queues.poison import ALONE_FROM_ATTEMPT, Isolation, first_suspect
from dss.client.queues.requests import has_succeeded
from dss.client.queues.settings import limits_of
from dss.client.queues.slots import Slots
from dss.client.queues.snooze import Snooze
from dss.client.queues.task_logs import label_of, log_task
from dss.client.transport.base import Response

START_LINGER_S: Final = 0.1
"""The longest delay before the start of a message is recorded."""
SETTINGS_S: Final = 1.0
"""How long the queue's settings are reused. An idle consumer does not read them again."""
KEEPALIVE_S: Final = QUEUE_EXPIRES_MS_MIN / 3_000
"""How often a queue gets a receive while no message can start, so that it does not expire."""
SLOW_ACK_S: Final = 0.25
SLOW_ACKS_MAX: Final = 4
"""At most this many ack requests are in flight while they take over SLOW_ACK_S."""
END_S: Final = 1.0
"""How long the end of a subscription waits by default for the responses to its requests."""

Request = asyncio.Task[Any]
"""A request that is retried in the background until a node has responded."""

_log = logging.getLogger("dss.client")


class Subscription:
    """A consumer's use of one queue.

    Only `wake`, `try_start`, `undo_start`, `mark_throttled` and `is_exhausted` are thread-safe.

    Args:
        slots: shared by all subscriptions whose messages run concurrently in one worker. None
            if the consumer runs one message at a time.
        attempts_of: returns how many attempts a message is allowed. By default, that is the queue's
            `max_deliveries`.
        reads_limits: keep `limits` up to date even with `attempts_of`.
    """

    def __init__(
        self,
        leases: Leases,
        slots: Slots | None = None,
        attempts_of: Callable[[Message], int] | None = None,
        *,
        reads_limits: bool = False,
    ) -> None:
        self.leases = leases
        self.queue = leases.queue
        self.heartbeats = Heartbeats(leases, slots.worker_id if slots else "")
        self.requests: set[Request] = set()
        self.limits: dict[str, Any] = {}
        """The queue's flow control settings. It is empty for a plain queue."""
        self._reads_limits = reads_limits or attempts_of is None
        self._is_active = True
        """False if no message has arrived since the settings were read."""
        self.loop = asyncio.get_running_loop()
        self.slots = slots
        self._isolation = None if slots is None else slots.isolation
        self._must_check_nodes = slots is not None
        """True until a task worker knows that the nodes keep task records."""
        self._may_expire = False
        self._attempts_of = attempts_of or (lambda _: self._max_deliveries)
        self._uses_settings = attempts_of is None
        self._max_deliveries: int = 0
        """0 until the queue's settings are read."""
        self._settings_s = -math.inf
        self._received_s = clock_s()
        self._expects_suspect = False
        """True if the next message probably has to run alone, so that prefetching is useless."""
        self._suspect: Message | None = None
        """A received message that runs alone as soon as the worker's other messages have ended."""
        self._acks = _AckBatcher(self)
        self.ack = self._acks.add
        """Acknowledges messages, together with the others of this event-loop iteration."""
        self._starts = _Batcher(self, leases.record_start)
        self._prior_starts: dict[tuple[bool, bool], _Batcher] = {}
        """The starts that wait for the nodes, by `final_delivery` and `at_most_once`."""
        self._unrecorded: deque[str] = deque()
        """The receipts of the messages that `try_start` has let start since the last record."""
        self._is_lingering = False
        self._start_mutex = leases.start_mutex
        leases.runs_tasks = slots is not None
        leases.start()
        self._members = set() if slots is None else slots.members
        """The subscriptions of the worker, including this one."""
        self._members.add(self)

    # --- receiving --------------------------------------------------------------------------

    async def receive(self, count: int, wait: Duration | None) -> list[Message]:
        """Return up to `count` leased messages. If `wait` is None, retry while nodes are down."""
        try:
            return await self._receive(count, wait)
        except BaseException:
            self._end_turn()
            raise

    async def _receive(self, count: int, wait: Duration | None) -> list[Message]:
        if self._must_check_nodes:
            await self.check_nodes(wait)
        await self.refresh_settings(wait)
        if self._acks.messages:
            await asyncio.sleep(0)  # The node expects the acks before the receive.
        while True:
            messages = []
            if self._suspect is None and await self._may_receive(wait):
                messages = await self._receive_batch(count, wait)
            if not messages and self._suspect is not None:
                messages = await self._take_suspect(wait)
            if messages or wait is not None:
                return messages

    async def check_nodes(self, wait: Duration | None) -> None:
        """Raise Conflict if the nodes are too old for a task worker."""
        check = self.queue.check_level
        await (retry_during_outage(self.queue.name, check) if wait is None else check())
        self._must_check_nodes = False

    async def refresh_settings(self, wait: Duration | None) -> None:
        """Read the queue's settings if they are stale, unless the consumer is idle."""
        is_active = self._is_active or self.leases.unstarted
        if self._reads_limits and is_active and clock_s() >= self._settings_s + SETTINGS_S:
            await self._read_settings(wait)

    def keepalive_s(self) -> float:
        """Return how long the queue may go without a receive."""
        return self._received_s + KEEPALIVE_S - clock_s() if self._may_expire else math.inf

    def wake(self) -> None:
        """Report from any thread that a slot may have become free."""
        if self.slots is not None:
            self.slots.wake()

    def _is_draining(self) -> bool:
        return self.slots is not None and self.slots.is_draining

    def _end_turn(self) -> None:
        if self.slots is not None:
            self.slots.end_turn(self)

    async def _read_settings(self, wait: Duration | None) -> None:
        call = self.queue.settings
        with self.slots.bounded_turn(self) if self.slots else nullcontext():
            settings = await (
                retry_during_outage(self.queue.name, call) if wait is None else call()
            )
        self._max_deliveries, self._settings_s = settings["max_deliveries"], clock_s()
        self.limits, self._is_active = limits_of(settings), False
        self._may_expire = bool(settings.get("expires_ms"))
        self._expects_suspect |= self._isolation is None and self._max_deliveries == 1

    async def _may_receive(self, wait: Duration | None) -> bool:
        """Wait while a message runs alone, or the worker stops. Return False on timeout."""
        if self._is_draining():
            await asyncio.sleep(min(check_wait(wait), END_S))
            return False
        if self._isolation is None or not self._isolation.is_active:
            return True
        keepalive_s = self._received_s + KEEPALIVE_S - clock_s()
        return keepalive_s <= 0 or await self._isolation.ended(min(check_wait(wait), keepalive_s))

    async def _receive_batch(self, count: int, wait: Duration | None) -> list[Message]:
        count = 1 if self._expects_suspect else count
        if self.slots is None:
            return await self._screen(await self.leases.receive(count, wait), wait)
        messages = await self.slots.receive(self, count, wait)
        if messages is None:
            if self.keepalive_s() <= 0:
                self._received_s = clock_s()
                with suppress(DssError):
                    self.release(*await self.leases.receive(1, 0.0))
            return []
        messages = await self._screen(messages, wait)
        self.slots.end_turn(self)
        self.slots.watch(self.loop)
        return messages

    async def _screen(self, messages: list[Message], wait: Duration | None) -> list[Message]:
        """Return the received messages that may run, and release the others."""
        self._received_s = clock_s()
        if not messages:
            return messages
        self._is_active = True
        try:
            tries = max([one.tries for one in messages])
            if self._uses_settings and tries > 1:
                is_stale = self._received_s >= self._settings_s + SETTINGS_S
                if is_stale or tries > self._max_deliveries:
                    await self._read_settings(wait)
            if self._is_draining():
                kept = []
            elif self._isolation is None:
                kept = self._up_to_suspect(messages, tries)
            else:
                kept = self._isolate_suspect(messages, self._isolation)
            if len(kept) < len(messages):
                others = [one for one in messages[len(kept) :] if one is not self._suspect]
                await asyncio.shield(self.release(*others))
        except BaseException:
            self.release(*self.leases.unsettled([one.receipt for one in messages]))
            raise
        return kept

    def _up_to_suspect(self, messages: list[Message], tries: int) -> list[Message]:
        """Return the messages before the first suspect, or that suspect if there are none.

        Running alone costs a sequential consumer little, so it needs no evidence of a crash.
        """
        alone_from = min(ALONE_FROM_ATTEMPT, self._max_deliveries)
        self._expects_suspect = tries >= alone_from > 0
        if not self._expects_suspect:
            return messages
        first = next(at for at, one in enumerate(messages) if one.tries >= alone_from)
        return messages[: max(1, first)]

    def _isolate_suspect(self, messages: list[Message], isolation: Isolation) -> list[Message]:
        """Return all `messages`, or none if one of them or an earlier message must run alone."""
        suspect = first_suspect(messages, self._attempts_of)
        self._expects_suspect = suspect is not None
        if isolation.is_active:
            return []
        if suspect is None:
            return messages
        self.stop_receiving()
        self._suspect = suspect
        isolation.begin(self.leases, suspect)
        return []

    async def _take_suspect(self, wait: Duration | None) -> list[Message]:
        assert self._isolation is not None
        try:
            if not await self._isolation.drained(check_wait(wait)):
                return []
        except asyncio.CancelledError:
            self.stop_receiving()
            raise
        suspect, self._suspect = self._suspect, None
        return self.leases.unsettled([suspect.receipt] if suspect else [])

    def stop_receiving(self) -> None:
        """Give up the queue's turn, and release the message that waits to run alone."""
        self._end_turn()
        if self._suspect is not None:
            self.release(self._suspect)
            self._suspect = None

    # --- starting ---------------------------------------------------------------------------

    def try_start(self, message: Message) -> bool:
        """Return True if the message may start now. Otherwise, the caller must await `start`."""
        now_s = clock_s()
        if not self.leases.is_certainly_leased(message, now_s) or (
            self.leases.is_extension_due(now_s) if len(self._members) == 1 else self._overdue(now_s)
        ):
            return False
        if message.lost_leases is None:  # The node counts the attempt already.
            return self._claim(message)
        if message.lost_leases or message.interruptions:
            return False
        if self.slots is not None and not self.leases.is_fresh(message, now_s):
            return False
        if message.tries >= self._attempts_of(message) or not self._claim(message):
            return False
        self._unrecorded.append(message.receipt)
        if not self._is_lingering:
            self._is_lingering = True
            with suppress(RuntimeError):  # The process is exiting, and has closed its client.
                loop = self.loop
                loop.call_soon_threadsafe(loop.call_later, START_LINGER_S / 2, self._find_running)
        return True

    def _claim(self, message: Message) -> bool:
        """Mark a message as started. Return False instead if it has been released."""
        with self._start_mutex:
            self.leases.unstarted.discard(message.receipt)
            return message in self.leases

    def undo_start(self, message: Message) -> None:
        """Record that a message has not run after all, so that its token is refunded."""
        if message in self.leases:
            self.leases.unstarted.add(message.receipt)
        else:
            self.leases.drop(message)  # It must not get a late ack.

    def mark_throttled(self, message: Message) -> None:
        """Keep a waiting message from being released for lack of a slot."""
        with self._start_mutex:
            if message in self.leases:
                self.leases.throttled.add(message.receipt)

    def _overdue(self, now_s: float) -> list[Leases]:
        return [one.leases for one in self._members.copy() if one.leases.is_extension_due(now_s)]

    async def is_leased(self, message: Message) -> bool:
        """Wait for the worker's overdue extensions, and then do as `Leases.is_leased` does."""
        while overdue := self._overdue(clock_s()):
            await asyncio.wait([leases.catch_up() for leases in overdue])
        return await self.leases.is_leased(message)

    def _find_running(self) -> None:
        """Start the second half of the linger, so that a message that has just begun can end."""
        self._is_lingering = False
        receipts = [self._unrecorded.popleft() for _ in range(len(self._unrecorded))]
        if running := [one.receipt for one in self.leases.unsettled(receipts)]:
            self.loop.call_later(START_LINGER_S / 2, self._record_running, running)

    def _record_running(self, receipts: list[str]) -> None:
        if running := self.leases.unsettled(receipts):
            self._starts.add(*running)

    async def start(
        self, message: Message, *, final_delivery: bool = False, at_most_once: bool = False
    ) -> bool:
        """Record that a message starts now, and wait for the nodes.

        Return False if it must not start, because it was cancelled or its lease is lost. The caller
        then has nothing to settle.

        Args:
            at_most_once: make the message a dead letter if its lease expires. Do not call
                `try_start` for such a message.
            final_delivery: if this is the last attempt and it fails, have the message delivered
                once more, so that a consumer can store its failure. See `is_exhausted`.

        Raises:
            DssError: the queue was deleted, or its nodes refuse this client.
        """
        if not self._claim(message):
            return False
        try:
            if message.lost_leases is not None:
                request = self._prior_start(final_delivery, at_most_once).add(message)
                if error := (await asyncio.shield(request)).get(message.receipt):
                    raise error
            if await self.is_leased(message):
                return True
        except BaseException:
            self.undo_start(message)
            raise
        self.leases.drop(message)  # It has not run, so it must not get a late ack.
        return False

    def _prior_start(self, final_delivery: bool, at_most_once: bool) -> _Batcher:
        options = final_delivery, at_most_once
        if options not in self._prior_starts:
            record = partial(
                self.leases.record_start, before_start=True, final_delivery=final_delivery,
                at_most_once=at_most_once,
            )  # fmt: skip
            self._prior_starts[options] = _Batcher(self, record)
        return self._prior_starts[options]

    def record_start(self, message: Message) -> Request | None:
        """Record a start in the background. Return None if the lease is not provisional."""
        self.leases.unstarted.discard(message.receipt)
        return None if message.lost_leases is None else self._starts.add(message)

    def attempt_start(self, message: Message) -> bool:
        """Queue the pending acks and a start on the stream now. Return False if it is not ready.

        For a single message, this costs much less than `record_start`.
        """
        if message.lost_leases is None or not self.queue.can_attempt():
            return False
        self._acks.attempt()
        self.leases.unstarted.discard(message.receipt)
        self.leases.attempt_start(message).add_done_callback(partial(self._on_start, message))
        return True

    def _on_start(self, message: Message, attempt: asyncio.Future[Response]) -> None:
        if not has_succeeded(attempt):
            self._record_running([message.receipt])

    def is_exhausted(self, message: Message) -> bool:
        """Return True if the message has no attempt left, and must be rejected instead of run."""
        return message.tries > 1 and message.tries > self._attempts_of(message) > 0

    # --- settling ---------------------------------------------------------------------------

    def discard(self, message: Message) -> Request:
        """Acknowledge a message that was skipped, such as an expired task, and refund its token."""
        if not self.limits:
            return self.ack(message)
        return self.spawn(self.leases.settle(self.leases.ack, message))

    def fail(
        self, outcome: Literal["nack", "reject", "release"], message: Message, **more: Any
    ) -> Request:
        """Nack, reject or release a message, with the options of that method of `Queue`."""
        return self.spawn(self.leases.settle(getattr(self.queue, outcome), message, **more))

    def snooze(self, message: Message, snooze: Snooze) -> Request:
        """Pause as requested, and only then free the message's slot for the next one."""

        async def settle(message: Message) -> None:
            await self._pause(message, snooze)
            await self.queue.snooze(message, delay=snooze.delay, reason=SNOOZED_REASON)

        label = label_of(self.queue.name, message)
        log_task(_log, logging.INFO, label, "%s of queue %r is %s", label.queue, snooze)
        self.leases.unstarted.discard(message.receipt)  # A middleware can snooze before the start.
        if message not in self.leases:
            self.leases.drop(message)
            return self.spawn(self.try_pause(message, snooze))
        return self.spawn(self.leases.settle(settle, message))

    async def try_pause(self, message: Message, snooze: Snooze) -> bool:
        """Pause as requested. Return False if an outage has prevented that."""
        try:
            await self._pause(message, snooze)
        except DssError as error:
            label, text = label_of(self.queue.name, message), "%s could not pause queue %r: %s"
            log_task(_log, logging.WARNING, label, text, label.queue, error)
            return False
        return True

    async def _pause(self, message: Message, snooze: Snooze) -> None:
        """Pause the message's key or queue, and release the prefetched messages that it covers."""
        if snooze.pause is None or not snooze.delay:
            return
        key = message.key if snooze.pause == "key" else None
        try:
            if snooze.pause == "key" and not key:
                raise Invalid('the task has no key. Send it with one, or use pause="queue"')
            await self.queue.pause(min(snooze.delay, PAUSE_MS_MAX / 1_000), key=key)
        except DssError as error:
            if isinstance(error, (Indeterminate, *RETRYABLE)):
                raise
            log_task(
                _log, logging.WARNING, label_of(self.queue.name, message),
                "%s of queue %r is snoozed, but its %s is not paused: %s",
                self.queue.name, snooze.pause, error,
            )  # fmt: skip
        else:
            self.release_unstarted(lambda one: key in (None, one.key))

    def release_unstarted(self, is_selected: Callable[[Message], bool] | None = None) -> None:
        """Release all or some of the messages that wait in the worker. They cannot start later."""
        with self._start_mutex:
            waiting = self.leases.unsettled(self.leases.unstarted.copy())
            self.release(*filter(is_selected, waiting))

    async def settle_undecodable(self, message: Message, framework: Framework, cause: str) -> None:
        """Requeue another framework's task, and reject any other message.

        The log omits `cause`, which may quote the body.
        """
        if await defer_foreign(self.leases, message, framework):
            return
        problem = f"not a {framework} message"
        log_task(
            _log, logging.ERROR, label_of(self.queue.name, message),
            "%s of queue %r is a dead letter (%s). If another application "
            "sent it, give each its own namespace, and redrive the message",
            self.queue.name, problem,
        )  # fmt: skip
        await self.leases.settle(self.queue.reject, message, reason=f"{problem}: {cause}")

    def release(self, *messages: Message) -> Request:
        """Requeue messages without using up an attempt."""
        return self.spawn(self.leases.release(*messages))

    def spawn(self, work: Coroutine[Any, Any, Any]) -> Request:
        """Run a request in the background, until `end` at the latest."""
        request = self.loop.create_task(work)
        self.requests.add(request)
        request.add_done_callback(self.requests.discard)
        return request

    async def flush(self) -> bool:
        """Send the pending acks and starts. Return True if they are in the socket now.

        A node executes them even if the client has disconnected, so they survive a crash in the
        next message.
        """
        await asyncio.sleep(0)  # The batchers queue their requests.
        await asyncio.sleep(0)  # The stream writes them.
        return self.write_now()

    def write_now(self) -> bool:
        """Do as `flush` does for the requests that are older than the current asyncio task."""
        for member in self._members:
            if member is not self:
                member.leases.queue.write_now()
        return self.queue.write_now() and not self._acks.is_held

    async def settled(self, timeout_s: float) -> None:
        """Wait until the nodes have responded to the requests so far."""
        if self.requests:
            await asyncio.wait(self.requests, timeout=timeout_s)

    async def end(self, timeout_s: float = END_S, running: Collection[str] = ()) -> None:
        """Wait up to `timeout_s` for the pending requests, and then do as `Leases.end` does."""
        self.heartbeats.stop()
        try:
            await self.settled(timeout_s)
        finally:
            for request in self.requests:
                request.cancel()
            self._members.discard(self)
            self._end_turn()
        await self.leases.end(running)
        await self.heartbeats.end()


def exhausted_reason(message: Message) -> str:
    """Return the failure reason of a message for which `Subscription.is_exhausted` holds."""
    cause = "crashed, was stopped or lost the lease" if message.interruptions else "requeued it"
    return f"its worker {cause} in the last of {message.tries - 1} attempts; see that worker's log"


class _Batcher:
    """Passes all messages that are added in one event-loop iteration to one call of `send`."""

    def __init__(
        self, owner: Subscription, send: Callable[[Sequence[Message]], Coroutine[Any, Any, Any]]
    ) -> None:
        self.messages: list[Message] = []
        self.is_held = False
        """True while a batch of acks waits for earlier ones."""
        self._owner = owner
        self._send = send
        self._request: Request | None = None

    def add(self, *messages: Message) -> Request:
        if self._request is None or self._request.done():  # `end` may have cancelled it.
            self._request = self._owner.spawn(self._flush())
        if self.is_held:
            self._owner.leases.mark_processed(messages)
        self.messages += messages
        return self._request

    async def _flush(self) -> Any:
        messages, self.messages, self._request = self.messages, [], None
        return await self._send(messages)


class _AckBatcher(_Batcher):
    """Also holds a batch back while the nodes are slow."""

    def __init__(self, owner: Subscription) -> None:
        super().__init__(owner, owner.leases.acknowledge)
        self._sent_s: dict[Request, float] = {}
        """When each request in flight was sent, oldest first."""
        self._latency_s = 0.0
        self._attempts: dict[object, tuple[list[Message], asyncio.Future[Response]]] = {}
        """The acks that `attempt` has queued, by their request, until that request runs."""

    def attempt(self) -> None:
        """Queue the pending acks on the stream now, unless they are unusual or must wait."""
        if self._request is None or self._request.done() or self.is_held or self._must_wait():
            return
        if (attempt := self._owner.leases.attempt_ack(self.messages)) is not None:
            self._attempts[self._request] = self.messages, attempt
            self.messages, self._request = [], None

    def _must_wait(self) -> bool:
        if len(self._sent_s) < SLOW_ACKS_MAX:
            return False
        return max(self._latency_s, clock_s() - next(iter(self._sent_s.values()))) > SLOW_ACK_S

    async def _flush(self) -> None:
        request = asyncio.current_task(self._owner.loop)
        assert request is not None
        attempted = self._attempts.pop(request) if request in self._attempts else None
        if attempted is None:
            while self._must_wait():
                self.is_held = True
                self._owner.leases.mark_processed(self.messages)
                await asyncio.wait(self._sent_s, return_when=asyncio.FIRST_COMPLETED)
            self.is_held = False
        self._sent_s[request] = clock_s()
        try:
            await (super()._flush() if attempted is None else self._complete(*attempted))
        finally:
            self._latency_s = clock_s() - self._sent_s.pop(request)

    async def _complete(self, messages: list[Message], attempt: asyncio.Future[Response]) -> None:
        with suppress(DssError):
            await attempt
        if has_succeeded(attempt):
            self._owner.leases.drop(*messages)
        else:
            await self._send(messages)
