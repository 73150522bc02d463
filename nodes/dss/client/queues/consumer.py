"""`async for message in queue.consume()`: delivers messages one by one and acknowledges them.

Prefetched messages wait here while their leases are extended. Python does not tell an iterator how
its loop ended, so a message counts as processed only when the loop requests the next one.
"""

from __future__ import annotations

import asyncio
import weakref
from collections import deque
from collections.abc import Callable, Coroutine
from operator import attrgetter
from types import TracebackType
from typing import TYPE_CHECKING, Any, Final

from dss.base.errors import Invalid
from dss.base.limits import BATCH_ITEMS_MAX
from dss.client.checks import Duration, check_seconds
from dss.client.clock import now_s
from dss.client.queues.leases import Leases, retry_during_outage
from dss.client.queues.messages import Message
from dss.client.queues.poison import ALONE_FROM_ATTEMPT

if TYPE_CHECKING:
    from dss.client.queues.queue import Queue

END_S: Final = 5.0
"""How long a consumer that is stopping waits for its last acks and nacks if no node responds."""
ACK_LINGER_S: Final = 0.001
"""How long the consumer keeps processing prefetched messages before it yields to the event loop, so
that the collected acks are sent as one batch.
"""
ONE_LOOP: Final = "one loop per consumer: call queue.consume() in each"
_TRIES: Final = attrgetter("tries")

RunInBackground = Callable[[Coroutine[Any, Any, None]], None]
"""Starts a background task that the client waits for before it disconnects."""


def reason_of(error: BaseException) -> str:
    """Format an exception as the reason of a failed attempt."""
    try:
        text = str(error)
    except Exception:  # a broken `__str__` must not keep the message from being settled
        text = ""
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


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
        self, queue: Queue, prefetch: int, idle: Duration | None, run_in_background: RunInBackground
    ) -> None:
        self._state = _ConsumerState(queue, prefetch, idle, run_in_background)
        self._loop: Callable[[], _Iterator | None] = lambda: None
        """A weak reference to the iterator of the running `async for`, if any."""
        self._entered = False
        if not 1 <= prefetch <= BATCH_ITEMS_MAX:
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

    def _loop_left(self) -> None:
        """Clean up after an `async for` has ended, so that the consumer can be iterated again.

        The loop's unfinished messages are nacked or requeued. Inside `async with`, this does
        nothing, because `__aexit__` cleans up.
        """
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

    def __aiter__(self) -> _Iterator:
        return self

    def __anext__(self) -> Coroutine[Any, Any, Message]:
        return self._consumer._state.next()

    def __del__(self) -> None:
        self._consumer._loop_left()


class _ConsumerState:
    """A Consumer's state, kept separate so that the Consumer itself can be garbage-collected."""

    def __init__(
        self, queue: Queue, prefetch: int, idle: Duration | None, run_in_background: RunInBackground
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
        self._unprocessed: Message | None = None
        """The message that was being processed when the `async for` was left. It will be nacked."""
        self._done: list[Message] = []
        """Processed messages for the next ack request."""
        self._settling: set[asyncio.Task[None]] = set()
        self._acks_in_flight = 0
        """The number of messages in ack requests that are in flight."""
        self._yielded_s = 0.0
        """When the consumer last yielded to the event loop between two messages."""
        self._alone_from = 0
        """The delivery attempt from which messages are received one at a time, in case one of them
        crashes the consumer. It is 0 until the queue's settings are read.
        """
        self._batch_size = prefetch
        """How many messages the next `receive` requests."""
        self._previous: _ConsumerState | None = None
        """The state of the consumer's previous `async for`, until its messages are acked, nacked or
        requeued.
        """
        self._ending: asyncio.Task[None] | None = None

    def successor(self) -> _ConsumerState:
        """Return the state for the next `async for` over the same consumer."""
        if self._loop is None:
            return self
        state = _ConsumerState(self._queue, self._prefetch, self._idle, self._run_in_background)
        state._previous = self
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
            self._leases.start()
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
            if not self._done:
                self._start_ack()
            self._done.append(done)
            # Send the acks before a redelivered message, because it may have crashed its last
            # consumer.
            if self._waiting and (
                self._waiting[0].deliveries > 1 or now_s() - self._yielded_s >= ACK_LINGER_S
            ):
                await self._flush_acks()
        if self._unprocessed is not None:
            await self._fail("")
        while True:
            if not self._waiting:
                await self._receive()
            if not self._waiting:
                await self.end("")
                raise StopAsyncIteration
            message = self._waiting.popleft()
            leases = self._leases
            if leases.is_certainly_leased(message, now_s()) or await leases.is_leased(message):
                self._current = message
                return message

    def _start_ack(self) -> None:
        """Schedule one request that acknowledges all processed messages, and do not wait for it.

        Messages that are processed before the request is sent are added to it.
        """

        async def acknowledge() -> None:
            done, self._done = self._done, []
            self._acks_in_flight += len(done)
            try:
                await self._leases.acknowledge(done)
            finally:
                self._acks_in_flight -= len(done)

        self._start_settlement(acknowledge())

    def _start_settlement(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """Run an ack or requeue request in the background. The consumer's shutdown waits for it."""
        assert self._loop is not None
        task = self._loop.create_task(work)
        self._settling.add(task)
        task.add_done_callback(self._settling.discard)
        return task

    async def _flush_acks(self) -> None:
        """Yield to the event loop so that it sends the pending acks.

        Otherwise the acks would be delayed if the application blocks the event loop while it
        processes the next message.
        """
        for _ in range(2):
            await asyncio.sleep(0)
        self._yielded_s = now_s()

    async def _receive(self) -> None:
        """Fetch more messages. Pending acks are sent together with the receive request."""
        if not self._alone_from:
            await self._prepare()
        if self._done:
            await asyncio.sleep(0)
        if self._idle is not None and self._settling:
            # The loop ends if nothing arrives, and a key's next message is delivered only after the
            # ack.
            await asyncio.wait(self._settling, timeout=END_S)
        while self._acks_in_flight > self._prefetch:
            await asyncio.wait(self._settling, return_when=asyncio.FIRST_COMPLETED)
        messages = await self._leases.receive(self._batch_size, self._idle)
        kept = len(messages)
        self._batch_size = self._prefetch
        if max(map(_TRIES, messages), default=1) >= self._alone_from:
            self._batch_size = 1
            # older nodes count a release as an attempt
            if messages and messages[0].token is not None:
                kept = next(at for at, one in enumerate(messages) if one.tries >= self._alone_from)
                kept = max(1, kept)
        self._waiting.extend(messages[:kept])
        if kept < len(messages):
            await asyncio.shield(self._start_settlement(self._leases.release(*messages[kept:])))
        self._yielded_s = now_s()

    async def _prepare(self) -> None:
        if self._previous is not None:
            await self._previous.end("")
            self._previous = None
        call = self._queue.settings
        settings = await (retry_during_outage(self._queue, call) if self._idle is None else call())
        self._alone_from = min(ALONE_FROM_ATTEMPT, settings["max_deliveries"])
        self._batch_size = 1 if self._alone_from == 1 else self._prefetch

    async def put_back(self, message: Message) -> None:
        """Put `message` back in the prefetch buffer, so that the consumer returns it next.

        The blocking client calls this if Ctrl-C interrupts a caller before it gets the message.
        """
        if self._current is message:
            self._current = None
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
            self._ending = asyncio.create_task(self._settle(reason))
        try:
            await asyncio.shield(self._ending)
        except asyncio.CancelledError:
            self._run_in_background(_wait_for(self._ending))
            raise

    async def _settle(self, reason: str) -> None:
        settling = {asyncio.create_task(self._fail(reason)), *self._settling}
        _, unsettled = await asyncio.wait(settling, timeout=END_S)
        # no node responds, so these messages are redelivered when their leases expire
        for task in unsettled:
            task.cancel()
        await self._leases.end()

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
