"""A span for each message that a Dramatiq actor processes through `DssBroker`.

The span includes the middleware's hooks, so retries and pipeline steps continue the trace.
"""

import threading
from collections.abc import Iterator
from typing import Any, Final

from dss.dramatiq.broker import DssBroker
from dss.dramatiq.consumer import Received
from dss.otel import spans
from dss.otel.messaging import OUTCOME, start_processing
from dss.otel.spans import Function, Patch, Scope, is_enabled, untraced

_thread: Final = threading.local()
"""Its `processing` attribute holds the span and the scope of this thread's running actor."""


def patches() -> Iterator[Patch]:
    """Yield the wrappers for the broker. Its sends are traced as calls of `Queue.send`."""
    yield DssBroker, "emit_before", _emit_before
    yield DssBroker, "emit_after", _emit_after
    yield DssBroker, "consume", untraced
    yield DssBroker, "join", untraced


def _emit_before(emit: Function) -> Function:
    def call(self: DssBroker, signal: str, *args: Any, **kwargs: Any) -> None:
        if signal == "process_message" and args and isinstance(args[0], Received) and is_enabled():
            message = args[0]
            actor = message.actor_name if message.actor_name in self.actors else ""
            queue = message.consumer._queue.name
            span, current = start_processing(queue, message.received, actor)
            scope = Scope(current, span)
            _thread.processing = span, scope
            scope.__enter__()
        emit(self, signal, *args, **kwargs)

    return call


def _emit_after(emit: Function) -> Function:
    def call(self: DssBroker, signal: str, *args: Any, **kwargs: Any) -> None:
        try:
            emit(self, signal, *args, **kwargs)
        finally:
            if signal in ("process_message", "skip_message") and "processing" in vars(_thread):
                span, scope = vars(_thread).pop("processing")
                if (error := kwargs.get("exception")) is not None:
                    spans.record_exception(span, error)
                span.set_attribute(OUTCOME, _outcome_of(args[0]))
                scope.__exit__(None, None, None)

    return call


def _outcome_of(message: Received) -> str:
    if message.failed:
        return "dead_letter"
    return "retry" if message.retried or message.redelivery is not None else "completed"
