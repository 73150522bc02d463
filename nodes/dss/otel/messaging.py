"""The messaging conventions, and the trace context in message headers."""

from collections.abc import Mapping
from typing import Any, Final

from opentelemetry import propagate, trace
from opentelemetry.context import Context
from opentelemetry.trace import Link, Span, SpanKind

from dss.base.limits import BODY_BYTES_MAX, HEADER_CHARS_MAX, HEADERS_MAX, NAME_BYTES_MAX
from dss.client.queues.messages import Message
from dss.client.queues.new_messages import size_of
from dss.otel import spans
from dss.otel.spans import Attributes

MESSAGE_ID: Final = "messaging.message.id"
MESSAGE_COUNT: Final = "messaging.batch.message_count"
TASK_NAME: Final = "dss.task.name"
OUTCOME: Final = "dss.process.outcome"
_MESSAGE_BYTES_MAX: Final = BODY_BYTES_MAX - 4 * NAME_BYTES_MAX
"""The largest message that gets trace headers. It leaves space for the rest of the request."""


def attributes_of(queue: str, operation: str, operation_type: str | None = None) -> Attributes:
    """Return the attributes that all spans of a queue have."""
    attributes: Attributes = {
        "messaging.system": spans.SYSTEM,
        "messaging.destination.name": queue,
        "messaging.operation.name": operation,
    }
    if operation_type is not None:
        attributes["messaging.operation.type"] = operation_type
    return attributes


def headers_of(span: Span) -> dict[str, str]:
    """Return the headers that carry the span and the current baggage, except over-long ones."""
    headers: dict[str, str] = {}
    propagate.inject(headers, trace.set_span_in_context(span))
    return {
        name: value
        for name, value in headers.items()
        if max(len(name), len(value)) <= HEADER_CHARS_MAX
    }


def with_headers(
    message: dict[str, Any], added: Mapping[str, str], *, reserved: int = 0
) -> dict[str, Any]:
    """Return a message's request arguments with as many of the `added` headers as fit.

    The application's headers take precedence. If they already carry a trace context, as when an
    outbox sends stored messages, the message keeps that context.

    Args:
        reserved: how many headers the node adds.
    """
    own = message.get("headers", {})
    if not isinstance(own, dict):
        return message  # the node reports the invalid headers
    if not own.keys().isdisjoint(added) and link_to(_extract(own)):
        return message
    headers = dict(own)
    for name, value in added.items():
        if len(headers) + reserved < HEADERS_MAX:
            headers.setdefault(name, value)
    traced = {**message, "headers": headers}
    return traced if size_of(traced) <= _MESSAGE_BYTES_MAX else message


def _extract(headers: Mapping[str, Any]) -> Context:
    texts = {name: value for name, value in headers.items() if isinstance(value, str)}
    return propagate.extract(texts, Context())


def producer_context(message: Message) -> Context:
    """Return the context that the message carries. It is empty if the producer did not trace."""
    return _extract(message.headers)


def link_to(context: Context | None) -> list[Link]:
    """Return a link to the span of a context, by default the current one, if it has a span."""
    span_context = trace.get_current_span(context).get_span_context()
    return [Link(span_context)] if span_context.is_valid else []


def start_processing(queue: str, message: Message, task: str = "") -> tuple[Span, Context]:
    """Start the span for processing a message, and return it with the context for that work.

    The parent is the producer's span. The consumer's current span is only linked, because it may
    cover days of unrelated messages.
    """
    attributes = attributes_of(queue, "process", "process")
    attributes |= {MESSAGE_ID: message.id, "dss.message.attempt": message.tries}
    name = f"process {queue}"
    if task:
        name, attributes[TASK_NAME] = f"{name} {task}", task
    parent = producer_context(message)
    span = spans.start(name, SpanKind.CONSUMER, attributes, parent, link_to(None))
    return span, trace.set_span_in_context(span, parent)
