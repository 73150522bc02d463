"""The tracer, and the building blocks of the wrappers.

Each call of the application gets one span. The SDK's code runs with OpenTelemetry's flag that
suppresses instrumentation, so the calls that it makes itself get none. Background tasks, such as
keepalives, inherit the flag from the call that started them. An instrumented aiohttp therefore does
not add their requests to that call's trace either.

The blocking client needs few wrappers of its own, because asyncio runs each of its calls in a copy
of the calling thread's context.
"""

import inspect
from collections.abc import AsyncGenerator, Callable, Iterator, Sequence
from contextlib import aclosing
from contextvars import copy_context
from typing import Any, Final

from opentelemetry import context, trace
from opentelemetry.context import _SUPPRESS_INSTRUMENTATION_KEY, Context
from opentelemetry.trace import Link, Span, SpanKind, StatusCode, Tracer, TracerProvider
from opentelemetry.util.types import AttributeValue

from dss import __version__
from dss.base.errors import DssError
from dss.client.queues.error_groups import LEAVES_NAMED_MAX, leaves_of

Function = Callable[..., Any]
Wrap = Callable[[Function], Function]
Patch = tuple[Any, str, Wrap]
"""A class or module, the name of one of its functions, and how to wrap that function."""
Attributes = dict[str, AttributeValue]

SYSTEM: Final = "dss"
_NO_TRACER: Final = trace.NoOpTracer()

_tracer: Tracer = _NO_TRACER
_provider: TracerProvider | None = None


def enable(provider: TracerProvider | None) -> None:
    """Create spans with this provider. With None, use the global one, which may be set later."""
    global _tracer, _provider
    _tracer, _provider = trace.get_tracer(SYSTEM, __version__, provider), provider


def disable() -> None:
    """Create no more spans, even in wrappers that the application still refers to."""
    global _tracer, _provider
    _tracer, _provider = _NO_TRACER, None


def is_enabled() -> bool:
    """Return True if tracing is on, and is not suppressed in the current context."""
    return _tracer is not _NO_TRACER and not context.get_value(_SUPPRESS_INSTRUMENTATION_KEY)


def flush(timeout_ms: int) -> None:
    """Export the finished spans now, if the provider supports that."""
    force_flush = getattr(_provider or trace.get_tracer_provider(), "force_flush", None)
    if force_flush is not None:
        force_flush(timeout_ms)


def start(
    name: str,
    kind: SpanKind,
    attributes: Attributes,
    parent: Context | None = None,
    links: Sequence[Link] = (),
    start_ns: int | None = None,
) -> Span:
    """Start a span without making it the current one."""
    return _tracer.start_span(name, parent, kind, attributes, links, start_ns)


def start_database_call(operation: str, collection: str, more: Attributes | None = None) -> Span:
    """Start the span of a lock or cache call, according to the database conventions."""
    attributes: Attributes = {
        "db.system.name": SYSTEM,
        "db.operation.name": operation,
        "db.collection.name": collection,
        **(more or {}),
    }
    return start(f"{operation} {collection}", SpanKind.CLIENT, attributes)


def set_error(span: Span, error: BaseException | str) -> None:
    """Mark the span as failed with the error's code or class name.

    The error's text is left out, because the SDK's errors quote cache keys and fencing tokens.
    """
    if isinstance(error, BaseException):
        error = leaves_of(error)[0]
        error = error.code if isinstance(error, DssError) else type(error).__qualname__
    span.set_attribute("error.type", error)
    span.set_status(StatusCode.ERROR)


def record_exception(span: Span, error: BaseException) -> None:
    """Mark the span as failed by the application's code, and add an event for each exception."""
    set_error(span, error)
    for leaf in leaves_of(error)[:LEAVES_NAMED_MAX]:
        try:
            span.record_exception(leaf)
        except Exception:  # a broken `__str__` must not keep a message from being settled
            span.add_event("exception", {"exception.type": type(leaf).__qualname__})


def is_failure(error: BaseException) -> bool:
    """Return False for a cancellation, an exit or a snooze, and for a group of only those."""
    return any(isinstance(leaf, Exception) for leaf in leaves_of(error))


class Scope:
    """Makes a context the current one during a `with` block, and then ends `span`, if given.

    An exception marks the span as failed through `on_error`. A cancellation does not.
    """

    def __init__(
        self,
        current: Context,
        span: Span | None = None,
        on_error: Callable[[Span, BaseException], None] = set_error,
    ) -> None:
        self.context = current
        self._span = span
        self._on_error = on_error

    def __enter__(self) -> None:
        self._token = context.attach(self.context)

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        # The garbage collector closes a coroutine in any context, where the token is not valid.
        if not isinstance(error, GeneratorExit) or context.get_current() is self.context:
            context.detach(self._token)
        if self._span is not None:
            if error is not None and is_failure(error):
                self._on_error(self._span, error)
            self._span.end()


def sdk_scope(span: Span | None = None, base: Context | None = None) -> Scope:
    """Return the scope for the SDK's own code, in which instrumentation is suppressed."""
    if span is not None:
        base = trace.set_span_in_context(span, base)
    return Scope(context.set_value(_SUPPRESS_INSTRUMENTATION_KEY, True, base), span)


def traced(
    start_span: Callable[[Any], Span], on_result: Callable[[Span, Any], None] | None = None
) -> Wrap:
    """Return a wrapper for an async method or generator, which gives each call a span.

    Args:
        start_span: starts the span, given the method's `self`.
        on_result: describes the method's result on the span.
    """

    def wrap(method: Function) -> Function:
        async def call(self: Any, /, *args: Any, **kwargs: Any) -> Any:
            if not is_enabled():
                return await method(self, *args, **kwargs)
            span = start_span(self)
            with sdk_scope(span):
                result = await method(self, *args, **kwargs)
                if on_result is not None and span.is_recording():
                    on_result(span, result)
                return result

        return _wrap_generator(method, start_span) if inspect.isasyncgenfunction(method) else call

    return wrap


def traced_blocking(start_span: Callable[[Any], Span]) -> Wrap:
    """Return a wrapper like `traced`, for a plain function. `start_span` gets its first argument.

    The function runs in a copy of the context, so that an exception from a signal handler cannot
    leave instrumentation suppressed in the calling thread.
    """

    def wrap(function: Function) -> Function:
        def in_span(*args: Any) -> Any:
            with sdk_scope(start_span(args[0])):
                return function(*args)

        return lambda *args: copy_context().run(in_span, *args) if is_enabled() else function(*args)

    return wrap


def untraced(method: Function) -> Function:
    """Wrap a method that does background work, so that the calls which it makes get no spans."""

    def call(*args: Any, **kwargs: Any) -> Any:
        with sdk_scope():
            return method(*args, **kwargs)

    async def call_async(*args: Any, **kwargs: Any) -> Any:
        with sdk_scope():
            return await method(*args, **kwargs)

    if inspect.isasyncgenfunction(method):
        return _wrap_generator(method, lambda _: trace.INVALID_SPAN)
    return call_async if inspect.iscoroutinefunction(method) else call


def _wrap_generator(method: Function, start_span: Callable[[Any], Span]) -> Function:
    """Give a whole iteration one span, which is never current in the caller's loop body."""

    async def iterate(self: Any, /, *args: Any, **kwargs: Any) -> AsyncGenerator[Any]:
        span = start_span(self) if is_enabled() else trace.INVALID_SPAN
        try:
            async with aclosing(method(self, *args, **kwargs)) as items:
                while True:
                    with sdk_scope():
                        item = await anext(items)
                    yield item
        except StopAsyncIteration:
            return
        except Exception as error:
            set_error(span, error)
            raise
        finally:
            span.end()

    return iterate


def public_calls(kind: type) -> Iterator[tuple[str, Function]]:
    """Yield the name and function of each public async method or generator of a class."""
    for name, member in list(vars(kind).items()):
        is_async = inspect.iscoroutinefunction(member) or inspect.isasyncgenfunction(member)
        if is_async and not name.startswith("_"):
            yield name, member
