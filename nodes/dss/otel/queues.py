"""Spans for the methods of `Queue`, and the trace headers of the messages that they send."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final

from opentelemetry import context
from opentelemetry.trace import Span, SpanKind

from dss.client.queues import queue as queue_module
from dss.client.queues.batches import Result
from dss.client.queues.messages import Message
from dss.client.queues.queue import Queue
from dss.client.queues.requests import QueueRequests
from dss.otel import messaging, spans
from dss.otel.messaging import MESSAGE_COUNT, MESSAGE_ID, attributes_of, with_headers
from dss.otel.spans import Attributes, Function, Patch, Scope, Wrap, is_enabled, sdk_scope

_SETTLEMENTS: Final = ("ack", "nack", "reject", "release")
_HEADERS: Final = context.create_key("dss-trace-headers")
"""The context key for the trace headers of the send that is in progress."""


def patches() -> Iterator[Patch]:
    """Yield a wrapper for each public method of a queue, and those that add the trace headers."""
    special: dict[str, Wrap] = {
        "send": _send(lambda span, message_id: span.set_attribute(MESSAGE_ID, message_id)),
        "_send": _send(lambda span, response: span.set_attribute(MESSAGE_ID, response["id"])),
        "send_many": _send(describe_results),
        "receive": _receive,
        "extend": _call("extend", None, describe_results),
        "withdraw": _call("withdraw", None, describe_results),
        **{name: _call(name, "settle", describe_results) for name in _SETTLEMENTS},
    }
    plain = {name: _call(name) for name, _ in spans.public_calls(Queue)}
    for name, wrap in (plain | special).items():
        yield Queue, name, wrap
    yield QueueRequests, "_release_late", spans.untraced
    # The headers are added to the encoded messages, whose size is known and which the SDK owns.
    yield queue_module, "message_arguments", _message_arguments
    yield queue_module, "arguments_of", _arguments_of
    yield queue_module, "compact_bodies", _compact_bodies


def _call(
    operation: str,
    operation_type: str | None = None,
    on_result: Callable[[Span, Any], None] | None = None,
) -> Wrap:
    def start(queue: Queue) -> Span:
        attributes = attributes_of(queue.name, operation, operation_type)
        return spans.start(f"{operation} {queue.name}", SpanKind.CLIENT, attributes)

    return spans.traced(start, on_result)


def describe_results(span: Span, results: Sequence[Result]) -> None:
    """Record the size of a batch, and its failures."""
    span.set_attribute(MESSAGE_COUNT, len(results))
    if errors := [result.error for result in results if result.error is not None]:
        span.set_attribute("dss.batch.failed_count", len(errors))
        spans.set_error(span, errors[0])


# --- sending ------------------------------------------------------------------------------


def start_send(queue: str, more: Attributes | None = None) -> tuple[Span, Scope]:
    """Start a producer span, and return it with the scope in which sends carry its context."""
    attributes = attributes_of(queue, "send", "send") | (more or {})
    span = spans.start(f"send {queue}", SpanKind.PRODUCER, attributes)
    return span, sending_scope(span)


def sending_scope(span: Span) -> Scope:
    """Return the scope of a producer span, in which `trace_headers` returns its context."""
    return sdk_scope(span, context.set_value(_HEADERS, messaging.headers_of(span)))


def _send(on_result: Callable[[Span, Any], None]) -> Wrap:
    def wrap(send: Function) -> Function:
        async def call(self: Queue, /, *args: Any, **kwargs: Any) -> Any:
            if not is_enabled():
                return await send(self, *args, **kwargs)
            span, scope = start_send(self.name)
            with scope:
                result = await send(self, *args, **kwargs)
                on_result(span, result)
                return result

        return call

    return wrap


def trace_headers() -> Mapping[str, str]:
    """Return the headers for the messages of the send that is in progress."""
    headers = context.get_value(_HEADERS)
    return headers if isinstance(headers, dict) else {}


def _message_arguments(encode: Function) -> Function:
    def call(*args: Any, **kwargs: Any) -> Any:
        message, headers = encode(*args, **kwargs), trace_headers()
        return with_headers(message, headers) if headers else message

    return call


def _arguments_of(encode: Function) -> Function:
    def call(items: Sequence[Any]) -> Any:
        messages, headers = encode(items), trace_headers()
        return [with_headers(message, headers) for message in messages] if headers else messages

    return call


def _compact_bodies(encode: Function) -> Function:
    """Skip the compact encoding of a traced batch, because that encoding has no headers."""
    return lambda items: None if trace_headers() else encode(items)


# --- receiving ----------------------------------------------------------------------------


def _receive(receive: Function) -> Function:
    """Create the span after the call, so that an empty poll gets none."""

    async def call(self: Queue, /, *args: Any, **kwargs: Any) -> Any:
        if not is_enabled():
            return await receive(self, *args, **kwargs)
        start_ns = time.time_ns()
        try:
            with sdk_scope():
                messages = await receive(self, *args, **kwargs)
        except Exception as error:
            span = _start_receive(self.name, [], start_ns)
            spans.set_error(span, error)
            span.end()
            raise
        if messages:
            _start_receive(self.name, messages, start_ns).end()
        return messages

    return call


def _start_receive(queue: str, messages: Sequence[Message], start_ns: int) -> Span:
    attributes = attributes_of(queue, "receive", "receive") | {MESSAGE_COUNT: len(messages)}
    links = {
        link.context.span_id: link  # the messages of one `send_many` share a span
        for message in messages
        for link in messaging.link_to(messaging.producer_context(message))
    }
    name = f"receive {queue}"
    return spans.start(name, SpanKind.CLIENT, attributes, None, list(links.values()), start_ns)
