"""Spans for sending a worker's tasks, and for each attempt to run one."""

from collections.abc import Iterator, Sequence
from contextvars import ContextVar
from typing import Any, Final

from opentelemetry.trace import INVALID_SPAN, Span, SpanKind

from dss.base.task_formats import OUTBOX_HEADER
from dss.client.queues.messages import Message
from dss.client.queues.queue import Queue
from dss.client.queues.task_headers import task_headers
from dss.client.worker import prepared_calls, sending
from dss.client.worker.base import WorkerBase
from dss.client.worker.lookups import Lookup
from dss.client.worker.outbox import rows
from dss.client.worker.outbox.relay import Relay
from dss.client.worker.prepared_calls import PreparedCall
from dss.client.worker.runner import QueueRunner
from dss.client.worker.settler import Settler
from dss.client.worker.shared_leases import LeaseKeeper
from dss.client.worker.verdicts import (
    Deferred,
    Failed,
    Requeued,
    Retried,
    Snoozed,
    Suspended,
    Verdict,
)
from dss.client_common.thread_contexts import uninherited
from dss.otel import spans
from dss.otel.messaging import (
    MESSAGE_ID,
    OUTCOME,
    TASK_NAME,
    attributes_of,
    headers_of,
    start_processing,
    with_headers,
)
from dss.otel.queues import describe_results, start_send, trace_headers
from dss.otel.spans import Function, Patch, Scope, is_enabled, untraced

FLUSH_MS: Final = 2_000
"""How long a worker's child process tries to export its last spans. It is below the time after
which the parent kills the child (KILL_S in worker/processes.py).
"""
_OUTCOMES: Final[dict[type, str]] = {
    Retried: "retry",
    Failed: "dead_letter",
    Requeued: "requeued",
    Snoozed: "requeued",
    Deferred: "requeued",
    Suspended: "suspended",
}
"""The outcome of each verdict that does not complete its message."""

_attempt_span: Final[ContextVar[Span]] = uninherited(
    ContextVar("dss-task-span", default=INVALID_SPAN)
)
"""The span of the message that the current asyncio task processes."""


def patches() -> Iterator[Patch]:
    """Yield the wrappers for both workers, which share one main loop."""
    yield sending, "send_task", _send_task
    yield prepared_calls, "send_batch", _send_batch
    yield Lookup, "result", spans.traced(_start_result)
    yield rows, "encode_message", _encode_row
    yield Relay, "run", untraced
    yield QueueRunner, "_process_message", _process_message
    yield QueueRunner, "_settle_after_threads", _settle_after_threads
    yield Settler, "settle", _settle
    yield QueueRunner, "_prepare", untraced
    yield LeaseKeeper, "_keep", untraced
    yield LeaseKeeper, "settle_killed", untraced
    yield LeaseKeeper, "end", untraced
    yield WorkerBase, "_apply_queue_settings", untraced
    yield WorkerBase, "_check_queue_names", untraced
    yield WorkerBase, "_work_as_child", _work_as_child


def _start_result(lookup: Lookup) -> Span:
    task = lookup.tasks[0]
    attributes = attributes_of(task.queue, "result", None) | {TASK_NAME: task.name}
    return spans.start(f"result {task.queue}", SpanKind.CLIENT, attributes)


def _send_task(send: Function) -> Function:
    async def call(client: Any, queue: str, name: str, message: dict[str, Any], *more: Any) -> Any:
        if not is_enabled():
            return await send(client, queue, name, message, *more)
        span, scope = start_send(queue, {TASK_NAME: name})
        with scope:
            if headers := trace_headers():
                message = with_headers(message, headers)
            response = await send(client, queue, name, message, *more)
            span.set_attribute(MESSAGE_ID, response["id"])
            return response

    return call


def _send_batch(send: Function) -> Function:
    async def call(
        queue: Queue, calls: Sequence[PreparedCall], messages: Sequence[dict[str, Any]]
    ) -> Any:
        if not is_enabled():
            return await send(queue, calls, messages)
        names = {prepared.task.name for prepared in calls}
        span, scope = start_send(queue.name, {TASK_NAME: names.pop()} if len(names) == 1 else None)
        with scope:
            if headers := trace_headers():
                messages = [with_headers(message, headers) for message in messages]
            results = await send(queue, calls, messages)
            describe_results(span, results)
            return results

    return call


def _encode_row(encode: Function) -> Function:
    """Store the sender's trace context in an outbox's row, because the relay has none."""

    def call(row_id: str, task_call: rows.Call) -> Any:
        own = task_call.options.get("headers") or {}
        if not is_enabled() or not isinstance(own, dict):
            return encode(row_id, task_call)
        span, scope = start_send(task_call.queue, {TASK_NAME: task_call.name, MESSAGE_ID: row_id})
        with scope:
            # The row's own headers count towards its limit.
            stored = task_headers(row_id, task_call.kind, own) | {OUTBOX_HEADER: row_id}
            message = {"body_json": task_call.body, "headers": stored}
            headers = with_headers(message, headers_of(span))["headers"]
            return encode(
                row_id, task_call._replace(options={**task_call.options, "headers": headers})
            )

    return call


def _process_message(process: Function) -> Function:
    async def call(self: QueueRunner, message: Message, *args: Any) -> None:
        if not is_enabled():
            await process(self, message, *args)
            return
        # Only a registered name is recorded, because a message can contain any text.
        task = self._task_of(message)
        name = "" if task is None else task.name
        span, current = start_processing(self._queue.name, message, name)
        span.set_attribute(OUTCOME, "requeued")  # unless the worker settles the message
        _attempt_span.set(span)
        with Scope(current, span):
            await process(self, message, *args)

    return call


def _open_span() -> Span:
    """Return the attempt's span, unless it ended while a cancelled task's thread kept running."""
    span = _attempt_span.get()
    return span if span.is_recording() else INVALID_SPAN


def _settle_after_threads(settle: Function) -> Function:
    def call(*args: Any) -> None:
        span = _open_span()
        span.set_attribute(OUTCOME, "interrupted")
        spans.set_error(span, "CancelledError")
        settle(*args)

    return call


def _settle(settle: Function) -> Function:
    async def call(self: Settler, message: Message, verdict: Verdict, *args: Any) -> None:
        span = _open_span()
        span.set_attribute(OUTCOME, _OUTCOMES.get(type(verdict), "completed"))
        if isinstance(verdict, Retried):
            span.set_attribute("dss.task.retry_delay_s", verdict.delay_s)
        if isinstance(verdict, Retried | Failed):
            if verdict.error is None:  # the task did not run; the reason may quote its arguments
                spans.set_error(span, "not_runnable")
            else:
                spans.record_exception(span, verdict.error)
        await settle(self, message, verdict, *args)

    return call


def _work_as_child(work: Function) -> Function:
    def call(*args: Any) -> None:
        try:
            work(*args)
        finally:
            spans.flush(FLUSH_MS)  # a forked child runs no `atexit`, which would export them

    return call
