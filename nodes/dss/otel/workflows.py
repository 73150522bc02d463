"""Spans for the steps that a workflow executes, and the trace context of its children.

A replayed step gets no span. All executions of a run are in its sender's trace.
"""

from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext
from typing import Any, Final

from opentelemetry import trace
from opentelemetry.trace import SpanKind

from dss.client.worker.workflows import gathers, steps
from dss.client.worker.workflows.gathers import Gather
from dss.client.worker.workflows.journal_client import JournalClient
from dss.otel import messaging, spans
from dss.otel.queues import sending_scope, trace_headers
from dss.otel.spans import Function, Patch, Scope, is_enabled, untraced

STEP_NAME: Final = "dss.step.name"


def patches() -> Iterator[Patch]:
    """Yield the wrappers for the workflows of both workers."""
    yield steps, "call_blocking", _call_blocking
    yield steps, "call_async", _call_async
    yield Gather, "_upload", _upload
    yield gathers, "child_message", _child_message
    yield JournalClient, "_make_requests", untraced


def _step_scope(name: str) -> AbstractContextManager[None]:
    if not is_enabled():
        return nullcontext()
    # The name of a step often has an id in it, so it is no name for a span.
    span = spans.start("step", SpanKind.INTERNAL, {STEP_NAME: name})
    return Scope(trace.set_span_in_context(span), span, spans.record_exception)


def _call_blocking(call_step: Function) -> Function:
    def call(name: str, function: Function) -> Any:
        with _step_scope(name):
            return call_step(name, function)

    return call


def _call_async(call_step: Function) -> Function:
    async def call(name: str, function: Function) -> Any:
        with _step_scope(name):
            return await call_step(name, function)

    return call


def _upload(upload: Function) -> Function:
    async def call(self: Gather, *args: Any, **kwargs: Any) -> None:
        if not is_enabled():
            await upload(self, *args, **kwargs)
            return
        attributes: spans.Attributes = {"messaging.system": spans.SYSTEM, STEP_NAME: self.name}
        with sending_scope(spans.start("gather", SpanKind.PRODUCER, attributes)):
            await upload(self, *args, **kwargs)

    return call


def _child_message(encode: Function) -> Function:
    def call(*args: Any) -> Any:
        message, headers = encode(*args), trace_headers()
        return messaging.with_headers(message, headers, reserved=2) if headers else message

    return call
