"""A span for each iteration of a `consume()` loop, which is current in the loop's body.

The polls, lease extensions and acks that consumers and workers make by themselves get no spans.
"""

from collections.abc import AsyncIterator, Generator, Iterator
from contextlib import closing
from typing import Any, Final
from weakref import WeakKeyDictionary

from opentelemetry import context
from opentelemetry.context import Context
from opentelemetry.trace import Span

from dss.client.queues.consumer import Consumer
from dss.client.queues.leases import Leases
from dss.client.queues.messages import Message
from dss.client.queues.requests import QueueRequests
from dss.client.queues.subscription import Subscription
from dss.client.sync.worker import Consumer as BlockingConsumer
from dss.otel import spans
from dss.otel.messaging import OUTCOME, start_processing
from dss.otel.spans import Function, Patch, is_enabled, sdk_scope, untraced

_interrupted: Final[WeakKeyDictionary[Consumer, Span]] = WeakKeyDictionary()
"""The span of the message at which a loop inside a `with` block was left. It stays open until the
block ends, because only the block learns of the exception.
"""


def patches() -> Iterator[Patch]:
    """Yield the wrappers for consumer loops, and for the background work of all consumers."""
    yield Consumer, "__aiter__", _aiter
    yield Consumer, "__aexit__", _aexit
    yield BlockingConsumer, "__iter__", _iter
    yield Subscription, "_read_settings", untraced
    yield QueueRequests, "check_level", untraced
    for name in ("receive", "release", "acknowledge", "_settled", "_extend"):
        yield Leases, name, untraced


class _Iterations:
    """Starts and ends the spans of one loop, in the task or thread that runs the loop."""

    def __init__(self, consumer: Consumer) -> None:
        self._consumer = consumer
        self._current: tuple[Span, Context, Context] | None = None
        """The current message's span, the context of the loop's body, and the context before it."""

    def begin(self, message: Message) -> None:
        if is_enabled():
            span, body = start_processing(self._consumer._state._queue.name, message)
            self._current = span, body, context.get_current()
            context.attach(body)

    def complete(self) -> None:
        if (span := self._leave_body("completed")) is not None:
            span.end()

    def interrupt(self) -> None:
        if (span := self._leave_body("interrupted")) is None:
            return
        _end_interrupted(self._consumer, None)
        if self._consumer._entered and self._consumer._state._ending is None:
            _interrupted[self._consumer] = span
        else:
            span.end()

    def _leave_body(self, outcome: str) -> Span | None:
        if self._current is None:
            return None
        (span, body, outer), self._current = self._current, None
        # Another task may advance or finalize the iterator. It must keep its own context, and
        # `detach` would log an error there.
        if context.get_current() is body:
            context.attach(outer)
        span.set_attribute(OUTCOME, outcome)
        return span


def _end_interrupted(consumer: Consumer, error: BaseException | None) -> None:
    if (span := _interrupted.pop(consumer, None)) is not None:
        if error is not None and spans.is_failure(error):
            spans.record_exception(span, error)
        span.end()


class _TracedIterator:
    """Wraps the iterator of an `async for`. Its garbage collection signals the loop's end."""

    def __init__(self, consumer: Consumer, messages: AsyncIterator[Message]) -> None:
        self._messages = messages
        self._iterations = _Iterations(consumer)

    def __aiter__(self) -> _TracedIterator:
        return self

    async def __anext__(self) -> Message:
        self._iterations.complete()
        message = await anext(self._messages)
        self._iterations.begin(message)
        return message

    def __del__(self) -> None:
        self._iterations.interrupt()


def _aiter(iterate: Function) -> Function:
    return lambda self: _TracedIterator(self, iterate(self)) if is_enabled() else iterate(self)


def _aexit(leave: Function) -> Function:
    async def call(self: Consumer, kind: Any, error: BaseException | None, traceback: Any) -> None:
        _end_interrupted(self, error)
        await leave(self, kind, error, traceback)

    return call


def _iter(iterate: Function) -> Function:
    def call(self: BlockingConsumer) -> Generator[Message]:
        iterations = _Iterations(self._inner)
        with closing(iterate(self)) as messages:
            try:
                while True:
                    with sdk_scope():  # the asyncio iterator in the I/O thread must add no span
                        message = next(messages, None)
                    if message is None:
                        return
                    iterations.begin(message)
                    yield message
                    iterations.complete()
            finally:
                iterations.interrupt()

    return call
