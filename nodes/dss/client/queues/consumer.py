"""`async for message in queue.consume()`: one message after another, acknowledged when it is done.

What was received and not begun waits here, leased. The loop tells nobody how it was left, so only
who asks for the next message has done the one before.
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
from dss.client.checks import check_seconds
from dss.client.clock import clock_s
from dss.client.queues.leases import Leases, patiently
from dss.client.queues.messages import Message
from dss.client.queues.poison import ALONE_FROM_TRY

if TYPE_CHECKING:
    from dss.client.queues.queue import Queue

END_S: Final = 5.0
"""How long a loop's end waits for nodes that do not answer."""
TURN_S: Final = 0.001
"""Acknowledgements of so much work may leave together."""
ONE_LOOP: Final = "one loop per consumer: call queue.consume() in each"
_TRIES: Final = attrgetter("tries")

BeforeClose = Callable[[Coroutine[Any, Any, None]], None]
"""Has something carried out at the latest when the client disconnects."""


def reason_of(error: BaseException) -> str:
    """What a dead letter says of the exception that ended its try."""
    try:
        text = str(error)
    except Exception:  # its message must be settled all the same
        text = ""
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


class Consumer:
    """The messages of a queue, for one loop; get one from `queue.consume()`.

    The next message is asked for: the one before is acknowledged. The loop is left, by an exception
    or `break`: its message was not done, which is a failed try, and comes again. What had not been
    begun goes back at once and is no try. Settle a message yourself (`ack`, `nack`, `reject`), and
    the loop leaves it alone. Each loop has a consumer of its own: a second one at the same time is
    refused.

    `async with` around the loop waits until all of this is done, and keeps the text of an exception
    as the reason of a dead letter.

    Example:
        async with client.queue("mails").consume(idle=0) as mails:
            async for mail in mails:
                print(mail.body)
    """

    def __init__(
        self, queue: Queue, prefetch: int, idle: float | None, before_close: BeforeClose
    ) -> None:
        self._work = _Work(queue, prefetch, idle, before_close)
        self._loop: Callable[[], _Loop | None] = lambda: None
        """The one that goes on, if any."""
        self._entered = False
        if not 1 <= prefetch <= BATCH_ITEMS_MAX:
            raise Invalid(f"prefetch is 1 to {BATCH_ITEMS_MAX} messages, not {prefetch}")
        if idle is not None:
            check_seconds("idle", idle)

    def __aiter__(self) -> _Loop:
        if self._loop() is not None:  # each would acknowledge what the other works on
            raise Invalid(ONE_LOOP)
        self._work.leave()
        loop = _Loop(self)
        self._loop = weakref.ref(loop)
        return loop

    async def __anext__(self) -> Message:
        message = await self._work.next()
        if message is None:
            raise StopAsyncIteration
        return message

    def _loop_left(self) -> None:
        """What it had goes back, unless `async with` will see to that. Another one may follow."""
        if not self._entered:
            self._work.abandon()
            self._work = self._work.following()

    async def __aenter__(self) -> Consumer:
        self._entered = True
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self._work.end("" if error is None else reason_of(error))

    def __del__(self) -> None:
        self._work.abandon()


class _Loop:
    """One `async for`. Python forgets it when the loop is left, in whatever task or thread."""

    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer

    def __aiter__(self) -> _Loop:
        return self

    def __anext__(self) -> Coroutine[Any, Any, Message]:
        return self._consumer.__anext__()

    def __del__(self) -> None:
        self._consumer._loop_left()


class _Work:
    """What goes on for a Consumer. It does not refer to it, so that a loop's end is noticed."""

    def __init__(
        self, queue: Queue, prefetch: int, idle: float | None, before_close: BeforeClose
    ) -> None:
        self._queue = queue
        self._before_close = before_close
        self._prefetch = prefetch
        self._idle = idle
        self._leases = Leases(queue)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._waiting: deque[Message] = deque()
        self._asker: asyncio.Task[Any] | None = None
        """Asked last: as long as it runs, it works on what is in hand."""
        self._in_hand: Message | None = None
        self._left: Message | None = None
        """Was in hand when its loop was left."""
        self._done: list[Message] = []
        """For the next acknowledgement."""
        self._settling: set[asyncio.Task[None]] = set()
        self._unanswered = 0
        """Messages in the acknowledgements among them."""
        self._turned_s = 0.0
        """When the event loop last had a turn between two messages."""
        self._alone_from = 0
        """The try from which on a message is received alone; 0: the queue has not been asked."""
        self._wanted = prefetch
        """Of the next receive."""
        self._before: _Work | None = None
        """Of the last loop, until that has handed back what it had."""
        self._ending: asyncio.Task[None] | None = None

    def following(self) -> _Work:
        """For another loop."""
        if self._loop is None:
            return self
        work = _Work(self._queue, self._prefetch, self._idle, self._before_close)
        work._before = self
        return work

    async def next(self) -> Message | None:
        """The one before is done. None: nothing came for `idle` seconds."""
        if self._ending is not None:
            return None
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
            self._leases.begin()
        asker = asyncio.current_task(self._loop)
        if not (self._asker is asker or self._asker is None or self._asker.done()):
            raise Invalid(ONE_LOOP)
        self._asker = asker
        done, self._in_hand = self._in_hand, None
        if done is not None:
            if not self._done:
                self._begin_ack()
            self._done.append(done)
            # One that comes again may be what killed its last process.
            if self._waiting and (
                self._waiting[0].deliveries > 1 or clock_s() - self._turned_s >= TURN_S
            ):
                await self._let_acks_leave()
        if self._left is not None:
            await self._fail("")
        while True:
            if not self._waiting:
                await self._receive()
            if not self._waiting:
                await self.end("")
                return None
            message = self._waiting.popleft()
            if self._leases.surely_has(message, clock_s()) or await self._leases.has(message):
                self._in_hand = message
                return message

    def _begin_ack(self) -> None:
        """One request for all that is done by the event loop's next turn. Its answer is waited for
        beside the next messages."""

        async def acknowledge() -> None:
            done, self._done = self._done, []
            self._unanswered += len(done)
            try:
                await self._leases.acknowledge(done)
            finally:
                self._unanswered -= len(done)

        self._beside(acknowledge())

    def _beside(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        """What settles messages, and the end waits for."""
        assert self._loop is not None
        task = self._loop.create_task(work)
        self._settling.add(task)
        task.add_done_callback(self._settling.discard)
        return task

    async def _let_acks_leave(self) -> None:
        """Before the next body can block the event loop for long: only what was done within TURN_S
        may wait for that body."""
        for _ in range(2):
            await asyncio.sleep(0)
        self._turned_s = clock_s()

    async def _receive(self) -> None:
        """In one message with the last acknowledgements, unless earlier ones are not answered."""
        if not self._alone_from:
            await self._begin()
        if self._done:
            await asyncio.sleep(0)
        if self._idle is not None and self._settling:
            # It may end now, and the next message of a key comes only after them.
            await asyncio.wait(self._settling, timeout=END_S)
        while self._unanswered > self._prefetch:
            await asyncio.wait(self._settling, return_when=asyncio.FIRST_COMPLETED)
        messages = await self._leases.receive(self._wanted, self._idle)
        kept = len(messages)
        self._wanted = self._prefetch
        if max(map(_TRIES, messages), default=1) >= self._alone_from:
            self._wanted = 1
            if messages and messages[0].token is not None:  # else a release would be a try
                kept = next(at for at, one in enumerate(messages) if one.tries >= self._alone_from)
                kept = max(1, kept)
        self._waiting.extend(messages[:kept])
        if kept < len(messages):
            await asyncio.shield(self._beside(self._leases.release(*messages[kept:])))
        self._turned_s = clock_s()

    async def _begin(self) -> None:
        if self._before is not None:
            await self._before.end("")
            self._before = None
        ask = self._queue.settings
        settings = await (patiently(self._queue, ask) if self._idle is None else ask())
        self._alone_from = min(ALONE_FROM_TRY, settings["max_deliveries"])
        self._wanted = 1 if self._alone_from == 1 else self._prefetch

    async def put_back(self, message: Message) -> None:
        """Deliver `message` next: its caller was interrupted before receiving it."""
        if self._in_hand is message:
            self._in_hand = None
            self._waiting.appendleft(message)

    def leave(self) -> None:
        """A loop ends, or another one begins: what is in hand was not done."""
        self._left, self._in_hand = self._in_hand or self._left, None
        self._asker = None

    async def _fail(self, reason: str) -> None:
        failed, self._left = self._left, None
        if failed is None:
            return
        reason = reason or "its loop was left before it asked for the next message"
        await self._leases.settle(self._queue.nack, failed, reason=reason)

    async def end(self, reason: str) -> None:
        """Settle all that is here. Who is cancelled meanwhile leaves the rest to the client's
        end."""
        if self._ending is None:
            self.leave()
            self._waiting.clear()
            self._ending = asyncio.create_task(self._settle(reason))
        try:
            await asyncio.shield(self._ending)
        except asyncio.CancelledError:
            self._before_close(_over(self._ending))
            raise

    async def _settle(self, reason: str) -> None:
        settling = {asyncio.create_task(self._fail(reason)), *self._settling}
        _, unsettled = await asyncio.wait(settling, timeout=END_S)
        for task in unsettled:  # no node answers: others get these when their leases are over
            task.cancel()
        await self._leases.end()

    def abandon(self) -> None:
        """`end`, for a loop that was left, in whatever thread that is noticed."""
        if self._loop is None or self._ending is not None or self._loop.is_closed():
            return
        if self._loop is asyncio._get_running_loop():
            self._end_soon()  # before the client can disconnect
        else:
            self._loop.call_soon_threadsafe(self._end_soon)

    def _end_soon(self) -> None:
        self._before_close(self.end(""))


async def _over(task: asyncio.Task[None]) -> None:
    await asyncio.wait([task])
