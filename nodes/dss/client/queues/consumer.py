"""`async for message in queue.consume()`: delivers messages one by one and acknowledges them.

Prefetched messages wait here while their leases are extended. Python does not tell an iterator how
its loop ended, so a message counts as processed only when the loop requests the next one.
"""

import asyncio
import weakref
from collections import deque
from collections.abc import Callable, Coroutine
from contextlib import suppress
from types import TracebackType
from typing import Any, Final, Literal

from dss.base.errors import Invalid
from dss.base.limits import BATCH_ITEMS_MAX, REASON_CHARS_MAX
from dss.client.checks import Duration, check_seconds
from dss.client.clock import clock_s
from dss.client.errors import Closed
from dss.client.queues.error_groups import LEAVES_NAMED_MAX, describe_leaf, leaves_of
from dss.client.queues.heartbeat import Running, Sample
from dss.client.queues.leases import Leases
from dss.client.queues.messages import Message
from dss.client.queues.requests import QueueRequests
from dss.client.queues.settings import PREFETCH_HARM, warn_defeated
from dss.client.queues.snooze import Delay, Snooze
from dss.client.queues.subscription import Subscription

PREFETCH: Final = 32
"""How many messages are received at once by default, unless the queue is fair or limited."""
END_S: Final = 5.0
"""How long a consumer that is stopping waits for its last acks and nacks if no node responds."""
ACK_LINGER_S: Final = 0.001
"""How long the consumer keeps processing prefetched messages before it yields to the event loop, so
that the collected acks are sent as one batch.
"""
UNLISTED_S: Final = 0.2
"""The delay of the first heartbeat, so that a brief loop sends none."""
ONE_LOOP: Final = "one loop per consumer: call queue.consume() in each"
_OWN_LOOP: Final = "it runs in the application's own consume() loop, which DSS cannot interrupt"
_JOINING_CHARS_MAX: Final = 48
"""The part of a reason that is reserved for the words between and after a group's errors."""

RunInBackground = Callable[[Coroutine[Any, Any, None]], None]
"""Starts a background task that the client waits for before it disconnects."""


def reason_of(error: BaseException) -> str:
    """Format an exception as the reason of a failed attempt.

    A group with different errors becomes `Type: text (also Other: text; …)`.
    """
    texts = list(dict.fromkeys(map(describe_leaf, leaves_of(error))))
    if len(texts) == 1:
        return texts[0]
    named = texts[:LEAVES_NAMED_MAX]
    share = (REASON_CHARS_MAX - _JOINING_CHARS_MAX) // len(named)
    first, *others = [text if len(text) <= share else f"{text[: share - 1]}…" for text in named]
    if len(texts) > len(named):
        others.append(f"{len(texts) - len(named)} more")
    # The nodes take the word before the first colon as the error's type.
    colon = "" if ": " in first else ":"
    return f"{first}{colon} (also {'; '.join(others)})"


class Consumer:
    """Iterates over the messages of a queue. `queue.consume()` returns one.

    A message is acknowledged when the loop requests the next one. If an exception or `break` leaves
    the loop, the current message is nacked, and the prefetched ones are requeued without using up a
    delivery attempt. The consumer leaves a message alone if you ack, nack or reject it yourself. A
    consumer serves one loop at a time.

    If you put `async with` around the loop, leaving the block waits for these acks, nacks and
    requeues. The nack then also records the exception's text as its reason.

    Example:
        async with client.queue("mails").consume(idle=0) as mails:
            async for mail in mails:
                print(mail.body)
    """

    def __init__(
        self,
        queue: QueueRequests,
        prefetch: int | None,
        idle: Duration | None,
        run_in_background: RunInBackground,
    ) -> None:
        self._state = _ConsumerState(queue, prefetch, idle, run_in_background)
        self._loop: Callable[[], _Iterator | None] = lambda: None
        """A weak reference to the iterator of the running `async for`, if any."""
        self._entered = False
        if prefetch is not None and not 1 <= prefetch <= BATCH_ITEMS_MAX:
            raise Invalid(f"prefetch is 1 to {BATCH_ITEMS_MAX} messages, not {prefetch}")
        if idle is not None:
            check_seconds("idle", idle)

    def __aiter__(self) -> _Iterator:
        if self._loop() is not None:  # two loops would acknowledge each other's messages
            raise Invalid(ONE_LOOP)
        self._state.interrupt()
        loop = _Iterator(self)
        self._loop = weakref.ref(loop)
        return loop

    async def __anext__(self) -> Message:
        return await self._state.next()

    async def snooze(self, delay: Delay, *, pause: Literal["key", "queue"] | None = None) -> None:
        """Do for the current message as raising `Snooze` does for a task. The loop continues."""
        await self._state.snooze(Snooze(delay, pause=pause))

    def _loop_left(self) -> None:
        """Clean up after an `async for` has ended, so that the consumer can be iterated again.

        The loop's unfinished messages are nacked or requeued. Inside `async with`, this does
        nothing, because `__aexit__` cleans up.
        """
        self._loop = lambda: None
        if not self._entered:
            self._state.abandon()
            self._state = self._state.successor()

    async def __aenter__(self) -> Consumer:
        self._entered = True
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self._state.end("" if error is None else reason_of(error))

    def __del__(self) -> None:
        self._state.abandon()


class _Iterator:
    """The iterator of one `async for`. Its garbage collection signals that the loop has ended."""

    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer
        self._has_left = False

    def __aiter__(self) -> _Iterator:
        return self

    def __anext__(self) -> Coroutine[Any, Any, Message]:
        return self._consumer._state.next()

    def leave(self) -> None:
        """End the loop, unless it has ended already."""
        if not self._has_left:
            self._has_left = True
            self._consumer._loop_left()

    __del__ = leave


class _ConsumerState:
    """A Consumer's state, kept separate so that the Consumer itself can be garbage-collected."""

    _subscription: Subscription
    """Set with `_loop`, by the first `next`."""

    def __init__(
        self,
        queue: QueueRequests,
        prefetch: int | None,
        idle: Duration | None,
        run_in_background: RunInBackground,
    ) -> None:
        self._queue = queue
        self._run_in_background = run_in_background
        self._prefetch = prefetch
        self._idle = idle
        self._leases = Leases(queue)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._waiting: deque[Message] = deque()
        self._consuming_task: asyncio.Task[Any] | None = None
        """The task that requested the current message. The message counts as being processed until
        that task requests another or ends.
        """
        self._current: Message | None = None
        self.is_blocking = False
        """True if the loop's body runs in another thread, so that the event loop runs meanwhile."""
        self._processed: list[Message] = []
        """The messages of a blocking loop whose acks linger, so that they form one batch."""
        self._unprocessed: Message | None = None
        """The message that was being processed when the `async for` was left. It will be nacked."""
        self._yielded_s = 0.0
        """When the consumer last yielded to the event loop between two messages."""
        self._previous: _ConsumerState | None = None
        """The state of the consumer's previous `async for`, until its messages are acked, nacked or
        requeued.
        """
        self._ending: asyncio.Task[None] | None = None
        self._is_client_closing = False

    def successor(self) -> _ConsumerState:
        """Return the state for the next `async for` over the same consumer."""
        if self._loop is None:
            return self
        state = _ConsumerState(self._queue, self._prefetch, self._idle, self._run_in_background)
        state._previous = self
        state.is_blocking = self.is_blocking
        return state

    async def next(self) -> Message:
        """Ack the current message and return the next.

        Raises:
            StopAsyncIteration: the consumer has ended, or its `idle` timeout has expired.
        """
        if self._ending is not None:
            raise StopAsyncIteration
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
            self._subscription = Subscription(self._leases)
            self._subscription.heartbeats.start(self._sample, UNLISTED_S)
            self._queue.channel.last_requests.append(self._settle_before_close)
        task = asyncio.current_task(self._loop)
        if not (
            self._consuming_task is task
            or self._consuming_task is None
            or self._consuming_task.done()
        ):
            raise Invalid(ONE_LOOP)
        self._consuming_task = task
        done, self._current = self._current, None
        if done is not None:
            # The next message may block the event loop. If it is redelivered, it may also have
            # crashed its last consumer.
            must_flush = bool(self._waiting) and (
                self._waiting[0].deliveries > 1 or clock_s() - self._yielded_s >= ACK_LINGER_S
            )
            if self.is_blocking and self._waiting and not must_flush:
                self._ack_after_linger(done)
            elif self._processed:
                self._processed.append(done)
                self._ack_processed()
            else:
                self._subscription.ack(done)
            if must_flush:
                await self._subscription.flush()
                self._yielded_s = clock_s()
        if self._unprocessed is not None:
            await self._fail("")
        while True:
            if not self._waiting:
                await self._receive()
            if not self._waiting:
                await self.end("")
                raise StopAsyncIteration
            message, subscription = self._waiting[0], self._subscription
            is_leased = subscription.try_start(message) or await subscription.start(message)
            if self._ending is not None:
                raise StopAsyncIteration
            self._waiting.popleft()  # not earlier, because the caller may be cancelled
            if is_leased:
                self._current = message
                return message

    def _ack_after_linger(self, message: Message) -> None:
        """Acknowledge a message within ACK_LINGER_S, or earlier if the client closes."""
        if not self._processed:
            self._subscription.loop.call_later(ACK_LINGER_S, self._ack_processed)
        self._processed.append(message)

    async def _settle_before_close(self) -> None:
        """Leave only the current message leased, because the loop's body may still be using it."""
        self._is_client_closing = True
        self._ack_processed()
        self._subscription.release_unstarted()
        await self._subscription.settled(END_S)

    def _ack_processed(self) -> None:
        if self._processed:
            self._subscription.ack(*self._processed)
            self._processed.clear()

    def _sample(self) -> Sample:
        current = self._current  # It has started within ACK_LINGER_S of the last yield.
        running = [] if current is None else [Running(current, self._yielded_s, _OWN_LOOP)]
        return Sample("consume", 1, len(running), self._ending is not None, running)

    async def _receive(self) -> None:
        if self._is_client_closing:
            raise Closed
        if self._previous is not None:
            await self._previous.end("")
            self._previous = None
        self._ack_processed()  # The leases of the other prefetched messages may have been lost.
        subscription = self._subscription
        if self._idle is not None:
            # The loop ends if nothing arrives, and a key's next message is delivered only after the
            # ack.
            await subscription.settled(END_S)
        await subscription.refresh_settings(self._idle)
        prefetch = self._prefetch or (1 if subscription.limits else PREFETCH)
        if prefetch > 1 and subscription.limits:
            warn_defeated(self._queue.name, f"{PREFETCH_HARM}. Call consume() without `prefetch`")
        while self._leases.in_progress > prefetch and subscription.requests:
            await asyncio.wait(subscription.requests, return_when=asyncio.FIRST_COMPLETED)
        self._waiting += await subscription.receive(prefetch, self._idle)
        self._yielded_s = clock_s()

    async def snooze(self, snooze: Snooze) -> None:
        """Snooze the current message instead of acknowledging it."""
        message, self._current = self._current, None
        if message is None:
            raise Invalid("snooze needs a current message: call it once, in the body of the loop")
        await asyncio.shield(self._subscription.snooze(message, snooze))

    async def put_back(self, message: Message) -> None:
        """Put `message` back in the prefetch buffer, so that the consumer returns it next.

        The blocking client calls this if Ctrl-C interrupts a caller before it gets the message.
        """
        if self._current is message:
            self._current = None
            self._subscription.undo_start(message)
            self._waiting.appendleft(message)

    def interrupt(self) -> None:
        """Mark the current message to be nacked, because the `async for` exited early."""
        self._unprocessed, self._current = self._current or self._unprocessed, None
        self._consuming_task = None

    async def _fail(self, reason: str) -> None:
        failed, self._unprocessed = self._unprocessed, None
        if failed is None:
            return
        reason = reason or "the consumer's loop ended before it requested the next message"
        await self._leases.settle(self._queue.nack, failed, reason=reason)

    async def end(self, reason: str) -> None:
        """Stop consuming: ack processed messages, nack the current one, and requeue the rest.

        If the caller is cancelled, this continues in the background.
        """
        if self._ending is None:
            self.interrupt()
            self._waiting.clear()
            self._ack_processed()
            self._ending = asyncio.create_task(self._settle(reason))
        try:
            await asyncio.shield(self._ending)
        except asyncio.CancelledError:
            self._run_in_background(_wait_for(self._ending))
            raise

    async def _settle(self, reason: str) -> None:
        if self._loop is not None:
            with suppress(ValueError):  # The closing client has taken it.
                self._queue.channel.last_requests.remove(self._settle_before_close)
            self._subscription.spawn(self._fail(reason))
            await self._subscription.end(END_S)

    def abandon(self) -> None:
        """Schedule the consumer's shutdown, because its `async for` has ended. Thread-safe."""
        if self._loop is None or self._ending is not None or self._loop.is_closed():
            return
        if self._loop is asyncio._get_running_loop():
            self._end_soon()  # at once, before the client can disconnect
        else:
            self._loop.call_soon_threadsafe(self._end_soon)

    def _end_soon(self) -> None:
        self._run_in_background(self.end(""))


async def _wait_for(task: asyncio.Task[None]) -> None:
    await asyncio.wait([task])
