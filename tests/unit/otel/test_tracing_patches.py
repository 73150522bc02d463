"""The tracing wrappers are attached by name, so these tests check that they still fit the SDK."""

import inspect

import pytest

pytest.importorskip("opentelemetry", reason="opentelemetry-api is not installed")

import dss.client
from dss.client import sync
from dss.otel import patches, spans

TRACED_ELSEWHERE = {
    "Consumer.snooze": "Queue.snooze",
    "Client.session": "SessionPool.open_session",
    "Election.campaign": "Acquisitions.acquire",
    "Election.resign": "Acquisitions._release",
    "LockHandle.acquire": "Acquisitions.acquire",
    "LockHandle.release": "Acquisitions._release",
    "Run.child": "Gather._upload",
    "Run.gather": "Gather._upload",
    "Run.step": "call_async",
    "Session.end": "SessionPool.end_session",
    "Task.result": "Lookup.result",
    "Task.send": "send_task",
    "Worker.run": "QueueRunner._process_message",
    "Worker.send_many": "send_batch",
    "Workflow.result": "Lookup.result",
    "Workflow.send": "send_task",
}
"""The public calls whose spans come from another wrapper."""
WITHOUT_SPAN = {
    "Client.aclose",
    "Held.until_lost",
    "Session.do",
    "Task.finish",
    "Task.status",
    "Task.watch",
    "Task.cancel",
    "Task.cancel_all",
    "Worker.status",
    "Worker.watch",
    "Worker.cancel",
    "Worker.signal",
    *(f"Workflow.{name}" for name in ("finish", "status", "watch", "cancel", "cancel_all")),
    "Workflow.signal",
    *(
        f"Schedules.{name}"
        for name in ("set", "get", "list", "pause", "resume", "run_now", "delete")
    ),
    "Run.signal",
    "Run.sleep",
}


def public_methods(kind):
    found = inspect.getmembers(kind, inspect.isfunction)
    return {name: method for name, method in found if not name.startswith("_")}


def is_async(method):
    method = inspect.unwrap(method)
    return inspect.iscoroutinefunction(method) or inspect.isasyncgenfunction(method)


def exported_classes(module):
    exports = (getattr(module, name) for name in module.__all__)
    return [each for each in exports if inspect.isclass(each)]


def test_public_calls__are_traced_or_listed_as_exceptions():
    wrapped = {vars(owner)[name] for owner, name, _ in patches._patches()}
    unwrapped = {
        f"{kind.__name__}.{name}"
        for kind in exported_classes(dss.client)
        for name, method in public_methods(kind).items()
        if is_async(method) and method not in wrapped
    }
    assert unwrapped == TRACED_ELSEWHERE.keys() | WITHOUT_SPAN
    assert set(TRACED_ELSEWHERE.values()) <= {method.__qualname__ for method in wrapped}


def test_blocking_calls__have_an_asyncio_counterpart_that_gives_them_a_span():
    blocking_only = {
        f"{kind.__name__}.{name}"
        for kind in exported_classes(sync)
        for name in public_methods(kind)
        if not hasattr(getattr(dss.client, kind.__name__), name)
    }
    assert blocking_only == {"Client.close", "Client.run"}


def test_wrappers__accept_every_argument_and_are_async_like_the_originals():
    for owner, name, wrap in patches._patches():
        original = vars(owner)[name]
        wrapper = wrap(original)
        for is_kind in (inspect.iscoroutinefunction, inspect.isasyncgenfunction):
            assert is_kind(wrapper) == is_kind(original), original
        parameters = inspect.signature(original).parameters.values()
        positional = [each for each in parameters if each.kind <= each.POSITIONAL_OR_KEYWORD]
        keywords = {each.name: None for each in parameters if each.kind is each.KEYWORD_ONLY}
        inspect.signature(wrapper).bind(*positional, **keywords)


def test_suppression__uses_the_key_that_the_opentelemetry_exporters_set():
    export = pytest.importorskip("opentelemetry.sdk.trace.export")
    provider = pytest.importorskip("opentelemetry.sdk.trace").TracerProvider(shutdown_on_exit=False)
    enabled = []

    class Exporter(export.SpanExporter):
        def export(self, finished):
            enabled.append(spans.is_enabled())

    provider.add_span_processor(export.SimpleSpanProcessor(Exporter()))
    spans.enable(provider)
    try:
        enabled.append(spans.is_enabled())
        spans.start_database_call("get", "cache").end()
    finally:
        spans.disable()
    assert enabled == [True, False]
