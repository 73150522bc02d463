"""`dss.otel` on a real cluster, with the OpenTelemetry SDK's in-memory exporter."""

import asyncio
import json
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from uuid import uuid4

import pytest
import sqlalchemy as sa

from dss.sqlalchemy import Outbox, outbox_table
from dss.testing import run_until_empty
from helpers.clients.blocking_calls import io_thread_stopped, warm_up
from helpers.processes.dss_up import environment
from helpers.waiting import run, until, wait_until

pytest.importorskip("opentelemetry.sdk", reason="opentelemetry-sdk is not installed")

from opentelemetry import baggage, context, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode

import dss.otel
from dss.base.limits import BODY_BYTES_MAX, HEADER_CHARS_MAX, HEADERS_MAX
from dss.client import Cache, LockTimeout, NewMessage, NotFound, Worker, connect, sync

pytestmark = pytest.mark.processes

OUTCOME = "dss.process.outcome"
HIT = "dss.cache.hit"


class Traces:
    def __init__(self):
        self.exporter = InMemorySpanExporter()
        self.provider = TracerProvider(shutdown_on_exit=False)
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))
        self.span = self.provider.get_tracer("test").start_as_current_span

    def all(self):
        return sorted(self.exporter.get_finished_spans(), key=lambda span: span.start_time)

    def names(self):
        return [span.name for span in self.all()]

    def named(self, name):
        return [span for span in self.all() if span.name == name]

    def one(self, name):
        (span,) = self.named(name)
        return span

    def children(self, parent):
        own = parent.get_span_context().span_id
        return [span for span in self.all() if span.parent and span.parent.span_id == own]

    def child_names(self, parent):
        return [span.name for span in self.children(parent)]

    def text(self):
        return "".join(span.to_json() for span in self.all())


@pytest.fixture
def traces(caplog):
    made = Traces()
    dss.otel.instrument(made.provider)
    yield made
    dss.otel.uninstrument()
    records = caplog.get_records("call")
    assert [one.getMessage() for one in records if one.name.startswith("opentelemetry")] == []


@pytest.fixture
def name():
    return f"traced-{uuid4().hex}"


@pytest.fixture
def client(cluster):
    with sync.connect(cluster.endpoints()) as made:
        yield made


@pytest.fixture
def queue(client, name, traces):
    made = client.queue(name)
    made.create()
    traces.exporter.clear()
    yield made
    made.delete()


def run_with_client(cluster, scenario):
    async def main():
        async with connect(cluster.endpoints()) as client:
            await scenario(client)

    run(main())


# --- on and off ---------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.smoke
def test_off__imports_no_opentelemetry_and_a_missing_library_names_the_extra():
    program = (
        "import sys, dss.client.sync, dss.otel\n"
        "dss.otel.uninstrument()\n"
        "assert not [name for name in sys.modules if name.startswith('opentelemetry')]\n"
        "sys.modules['opentelemetry'] = None\n"
        "dss.otel.instrument()"
    )
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert done.stderr.endswith("pip install opentelemetry-api\n")


def test_uninstrument__restores_the_methods_even_after_two_calls_of_instrument(client, name):
    traces, before = Traces(), dict(vars(Cache))
    dss.otel.instrument()
    try:
        dss.otel.DssInstrumentor().instrument(tracer_provider=traces.provider, skip_dep_check=True)
        get = client.cache.get
        get(name)
    finally:
        dss.otel.DssInstrumentor().uninstrument()
    get(name)
    assert traces.names() == ["get cache"]
    assert dict(vars(Cache)) == before


# --- locks and cache ----------------------------------------------------------------------


def test_lock__acquire_covers_the_wait_and_a_timeout_is_an_error(cluster, traces, name):
    async def scenario(client):
        holder, waiter = client.lock(name), client.lock(name, wait=None)
        await holder.acquire()
        with pytest.raises(LockTimeout):
            await client.lock(name, wait=0).acquire()
        waiting = asyncio.create_task(waiter.acquire())
        await asyncio.sleep(0)
        await holder.release()
        await waiting
        await waiter.release()

    run_with_client(cluster, scenario)
    assert traces.names() == 3 * ["acquire lock"] + 2 * ["release lock"]
    first, refused, waited, release, _ = traces.all()
    assert first.attributes == {
        "db.system.name": "dss", "db.operation.name": "acquire", "db.collection.name": "lock",
        "dss.lock.name": name, "dss.lock.mode": "exclusive", "dss.lock.wait_limit_s": 5.0,
    }  # fmt: skip
    assert refused.status.status_code is StatusCode.ERROR
    assert refused.attributes["error.type"] == "lock_timeout"
    assert waited.start_time <= release.start_time <= waited.end_time


def test_blocking_client__one_span_per_call_in_either_thread(client, traces, name):
    def cycle():
        with client.lock(name):
            pass

    warm_up(client, cycle)
    with traces.span("request") as span:
        with io_thread_stopped(client):
            cycle()
        # The refused attempt starts in this thread, and ends in the I/O thread.
        with client.lock(name), pytest.raises(LockTimeout):
            client.lock(name, wait=0).acquire()
    acquire, release = "acquire lock", "release lock"
    assert traces.child_names(span) == [acquire, release, acquire, acquire, release]
    assert traces.children(span)[3].attributes["error.type"] == "lock_timeout"


def test_blocking_client__parent_is_the_calling_threads_span(client, traces, name):
    together = threading.Barrier(4)

    def request(number):
        with traces.span("request") as span:
            together.wait(60)
            with client.lock(f"{name}/{number}"):
                client.cache.set(name, number, ttl=60)
        return span

    with ThreadPoolExecutor(4) as pool:
        for span in list(pool.map(request, range(4))):
            assert traces.child_names(span) == ["acquire lock", "set cache", "release lock"]
    assert len(traces.all()) == 16


def test_cache__records_hits_and_misses_but_no_keys_or_values(cluster, traces, name):
    async def scenario(client):
        assert await client.cache.get(name, "default") == "default"
        await client.cache.set(name, "secret value", ttl=60)
        assert await client.cache.get(name) == "secret value"
        assert await client.cache.get_many(iter([name, "absent"])) == {name: "secret value"}
        async for _ in client.cache.keys(name):
            assert not trace.get_current_span().is_recording()
        with pytest.raises(dss.client.Conflict):
            await client.cache.set(name, "secret value", if_version=2**40)
        assert await client.cache.touch(name, 0)

    run_with_client(cluster, scenario)
    operations = ["get", "set", "get", "get_many", "keys", "set", "touch"]
    assert traces.names() == [f"{each} cache" for each in operations]
    assert [span.attributes[HIT] for span in traces.named("get cache")] == [False, True]
    many = traces.one("get_many cache").attributes
    assert (many["db.operation.batch.size"], many["dss.cache.hit_count"]) == (2, 1)
    assert name not in traces.text()
    assert "secret" not in traces.text()


def test_cached__traces_the_load_even_if_decorated_before_instrument(cluster, traces, name):
    async def scenario(client):
        dss.otel.uninstrument()

        @client.cache.cached(name + "/{number}", ttl=60)
        async def inverse(number: int) -> float:
            await client.cache.get(name)
            return 1 / number

        dss.otel.instrument(traces.provider)
        assert [await inverse(2), await inverse(2)] == [0.5, 0.5]
        with pytest.raises(ZeroDivisionError):
            await inverse(0)

    run_with_client(cluster, scenario)
    miss, hit, failed = traces.named("get_or_load cache")
    assert [span.attributes[HIT] for span in (miss, hit, failed)] == [False, True, False]
    (load,) = traces.children(miss)
    assert (load.name, traces.child_names(load)) == ("load cache", ["get cache"])
    assert traces.children(hit) == []
    assert traces.children(failed)[0].events[0].attributes["exception.type"] == "ZeroDivisionError"


def test_django_cache__is_traced_through_the_blocking_client(cluster, traces, name):
    settings = pytest.importorskip("django.conf").settings
    from dss.django import cache as dss_django

    if not settings.configured:
        settings.configure(SECRET_KEY="first")
    cache = dss_django.DssCache(cluster.endpoints(), {})
    try:
        with traces.span("view") as view:
            assert cache.get_or_set(name, lambda: cache.get(name, 1)) == 1
            assert cache.incr(name) == cache.get(name) == 2
    finally:
        while dss_django._clients:
            dss_django._clients.popitem()[1].close()
    assert traces.child_names(view) == ["get_or_load cache", "incr cache", "get cache"]
    assert traces.child_names(traces.one("load cache")) == ["get cache"]
    assert [span.attributes[HIT] for span in traces.named("get cache")] == [False, True]


# --- queues -------------------------------------------------------------------------------


def span_id_in(message):
    return int(message.headers["traceparent"].split("-")[2], 16)


def test_send_and_receive__carry_the_context_and_an_empty_poll_has_no_span(queue, traces, name):
    headers = {"kind": "mail"}
    assert queue.receive() == []
    first = queue.send("secret body", headers=headers, dedup_id="a")
    assert queue.send("secret body", headers=headers, dedup_id="a") == first
    (message,) = queue.receive(10, wait=30)
    queue.ack(message)
    assert headers == {"kind": "mail"}
    assert traces.names() == [f"{each} {name}" for each in ("send", "send", "receive", "ack")]
    send, _, receive, ack = traces.all()
    assert send.kind is SpanKind.PRODUCER
    assert send.attributes == {
        "messaging.system": "dss", "messaging.destination.name": name,
        "messaging.operation.name": "send", "messaging.operation.type": "send",
        "messaging.message.id": first,
    }  # fmt: skip
    assert (message.headers["kind"], span_id_in(message)) == ("mail", send.context.span_id)
    assert [link.context.span_id for link in receive.links] == [send.context.span_id]
    assert ack.attributes["messaging.operation.type"] == "settle"
    assert "secret" not in traces.text()


def test_failed_calls__are_errors_also_without_check(client, queue, traces, name):
    with pytest.raises(NotFound):
        client.queue(name + "-absent").receive()
    queue.withdraw("0-999999999", check=False)
    errors = [span.attributes["error.type"] for span in traces.all()]
    assert errors == ["unknown_queue", "unknown_message"]


def test_batches__give_each_message_the_context_of_its_call(cluster, queue, traces, name):
    items = ["plain", NewMessage("keyed", key="k")]

    async def scenario(client):
        await asyncio.gather(*(client.queue(name).send(number) for number in range(20)))

    run_with_client(cluster, scenario)
    assert [result.item for result in queue.send_many(iter(items))] == items
    queue.send_many(["bare", "bare"])
    sends = traces.named(f"send {name}")
    expected = [span.context.span_id for span in sends[:20] + 2 * sends[20:]]
    assert sorted(map(span_id_in, queue.peek(100))) == sorted(expected)


def test_send__at_the_limits_succeeds_with_the_trace_headers_that_fit(queue, name):
    def sent_headers(body, headers=None):
        queue.send(body, headers=headers)
        queue.send_many([NewMessage(body, headers=headers)])
        first, second = queue.receive(2, wait=30)
        assert first.headers.keys() == second.headers.keys()
        return first.headers

    full = {f"h{number}": "v" for number in range(HEADERS_MAX)}
    stored = {"traceparent": f"00-{'1' * 32}-{'2' * 16}-01"}
    assert sent_headers("a", full) == full
    assert sent_headers("a", stored) == stored
    assert sent_headers(bytes(BODY_BYTES_MAX - 100)) == {}
    del full["h0"]
    for value, headers, added in (
        ("v", {}, {"traceparent", "baggage"}),
        ("v", full, {"traceparent"}),
        ("v" * HEADER_CHARS_MAX, {}, {"traceparent"}),
    ):
        token = context.attach(baggage.set_baggage("tenant", value))
        try:
            assert sent_headers("a", headers).keys() == headers.keys() | added
        finally:
            context.detach(token)


def test_consume__body_is_a_child_of_the_producer_and_the_context_is_restored(
    cluster, queue, traces, name
):
    async def scenario(client):
        with traces.span("consumer") as outer:
            with suppress(ValueError):
                async with client.queue(name).consume() as messages:
                    async for message in messages:
                        with traces.span("body"):
                            int(message.body)
            assert trace.get_current_span() is outer
            async for _ in client.queue(name).consume():
                break
            assert trace.get_current_span() is outer

    queue.send("1")
    queue.send("not a number")
    run_with_client(cluster, scenario)
    assert_consumed(traces, name)


def test_blocking_consume__has_the_same_spans(queue, traces, name):
    queue.send("1")
    queue.send("not a number")
    with traces.span("consumer") as outer:
        with suppress(ValueError), queue.consume() as messages:
            for message in messages:
                with traces.span("body"):
                    int(message.body)
        assert trace.get_current_span() is outer
        for _ in queue.consume():
            break
        assert trace.get_current_span() is outer
    assert_consumed(traces, name)


def assert_consumed(traces, name):
    good, bad = traces.named(f"send {name}")
    (completed,), (failed, left) = traces.children(good), traces.children(bad)
    outcomes = [span.attributes[OUTCOME] for span in (completed, failed, left)]
    assert outcomes == ["completed", "interrupted", "interrupted"]
    assert (completed.name, completed.kind) == (f"process {name}", SpanKind.CONSUMER)
    assert traces.child_names(completed) == traces.child_names(failed) == ["body"]
    assert failed.attributes["error.type"] == "ValueError"
    assert completed.links[0].context.span_id == traces.one("consumer").context.span_id
    assert len(traces.all()) == 8


# --- tasks --------------------------------------------------------------------------------


def test_task_raises_a_group__its_span_names_the_members(cluster, traces, name):
    async def scenario(client):
        worker = Worker(client, queue=name)

        @worker.task("gather", retries=0)
        async def gather():
            raise ExceptionGroup("outer", [ValueError(), ExceptionGroup("inner", [KeyError()])])

        await gather.send()
        await run_until_empty(worker, check=False)
        await client.queue(name).delete()

    run_with_client(cluster, scenario)
    span = traces.one(f"process {name} gather")
    assert span.attributes["error.type"] == "KeyError"
    assert [one.attributes["exception.type"] for one in span.events] == ["KeyError", "ValueError"]


def test_worker__attempts_retries_and_redrives_stay_in_the_producers_trace(cluster, traces, name):
    async def scenario(client):
        worker = Worker(client, queue=name)

        @worker.task("flaky", retries=1, pause=0)
        async def flaky():
            with traces.span("own"):
                if len(traces.named("own")) < 2:
                    raise ValueError("not yet")

        @worker.task("threaded")
        def threaded():
            flaky.send()

        with traces.span("worker"):
            running = asyncio.create_task(worker.run(signals=False))
        await threaded.send()
        await until(lambda: len(traces.named(f"process {name} flaky")) == 2)
        assert await client.queue(name).redrive() == 1
        await client.queue(name).send({"task": ["malformed"]})
        await until(lambda: len(traces.named(f"process {name} flaky")) == 3)
        await until(lambda: traces.named(f"process {name}"))
        worker.stop()
        await running
        await client.queue(name).delete()

    run_with_client(cluster, scenario)
    first, second, _ = traces.named(f"send {name}")
    (threaded,) = traces.children(first)
    assert (threaded.name, traces.children(threaded)) == (f"process {name} threaded", [second])
    assert second.attributes["dss.task.name"] == "flaky"
    attempts = traces.children(second)
    assert [
        (each[OUTCOME], each["dss.message.attempt"], each.get("error.type"))
        for each in (span.attributes for span in attempts)
    ] == [("retry", 1, "ValueError"), ("dead_letter", 2, "ValueError"), ("completed", 1, None)]
    assert attempts[0].events[0].attributes["exception.message"] == "not yet"
    assert [traces.child_names(span) for span in attempts] == 3 * [["own"]]
    assert traces.one(f"process {name}").attributes["error.type"] == "not_runnable"
    assert traces.children(traces.one("worker")) == []
    assert len(traces.all()) == 14


@pytest.mark.slow
@pytest.mark.smoke
def test_worker_send_many__each_task_continues_the_trace_of_its_batch(client, traces, name):
    worker = sync.Worker(client, queue=name)
    task = worker.task("resize")(lambda: None)
    with traces.span("request") as request:
        ids = worker.send_many([task.prepare(), task.prepare()])
    (send,) = traces.children(request)
    assert (send.name, send.kind) == (f"send {name}", SpanKind.PRODUCER)
    assert send.attributes["dss.task.name"] == "resize"
    assert send.status.status_code is not StatusCode.ERROR, "the missing queue was created"
    assert traces.children(send) == []
    messages = client.queue(name).receive(2)
    assert [message.headers["dss-task-id"] for message in messages] == ids
    assert {span_id_in(message) for message in messages} == {send.context.span_id}
    client.queue(name).delete()


def test_background_work__lease_extensions_and_keepalives_have_no_spans(
    cluster, traces, name, monkeypatch
):
    async def scenario(client):
        worker = Worker(client, queue=name, lease=6)
        operations, call = set(), type(client._queues).call_unchecked

        def recording(channel, op, *args, **kwargs):
            operations.add(op)
            return call(channel, op, *args, **kwargs)

        monkeypatch.setattr(type(client._queues), "call_unchecked", recording)

        @worker.task("long")
        async def long():
            async with client.lock(name, ttl=6) as held:
                safe_until = held.safe_until
                await until(lambda: "extend" in operations and held.safe_until > safe_until)
            worker.stop()

        await long.send()
        await worker.run(signals=False)
        await client.queue(name).delete()

    run_with_client(cluster, scenario)
    assert traces.names() == [
        f"send {name}", f"process {name} long", "acquire lock", "release lock", f"delete {name}"
    ]  # fmt: skip


WORKER = """
import sys
from opentelemetry import baggage, trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, ConsoleSpanExporter
import dss.otel
from dss.client import sync

dss.otel.instrument()
provider = TracerProvider()
exporter = ConsoleSpanExporter(formatter=lambda span: span.to_json(None) + "\\n")
provider.add_span_processor(BatchSpanProcessor(exporter, schedule_delay_millis=600_000))
trace.set_tracer_provider(provider)
worker = sync.Worker(sync.connect(sys.argv[1]), queue=sys.argv[2], processes=1)

@worker.task("resize")
def resize():
    with trace.get_tracer("app").start_as_current_span("for " + baggage.get_baggage("tenant")):
        worker.stop()

worker.run()
"""


def test_worker_process__continues_the_trace_and_exports_before_exit(cluster, queue, traces, name):
    token = context.attach(baggage.set_baggage("tenant", "ann"))
    queue.send({"task": "resize"})
    context.detach(token)
    done = subprocess.run(
        [sys.executable, "-c", WORKER, cluster.endpoints(), name],
        capture_output=True, text=True, env=environment(), timeout=120, check=True,
    )  # fmt: skip
    own, task = map(json.loads, done.stdout.splitlines())
    send = traces.one(f"send {name}").context
    assert (own["name"], task["name"]) == ("for ann", f"process {name} resize")
    assert int(task["context"]["trace_id"], 16) == send.trace_id
    assert int(task["parent_id"], 16) == send.span_id
    assert own["parent_id"] == task["context"]["span_id"]


def test_dramatiq__actor_and_its_retry_continue_the_trace(client, queue, traces, name):
    dramatiq = pytest.importorskip("dramatiq")
    from dss.dramatiq import DssBroker

    broker = DssBroker(client, middleware=[dramatiq.middleware.Retries(min_backoff=1)])

    @dramatiq.actor(broker=broker, queue_name=name)
    def flaky():
        with traces.span("own"):
            if not traces.named("own"):
                raise ValueError("not yet")

    worker = dramatiq.Worker(broker, worker_threads=1, worker_timeout=100)
    flaky.send()
    worker.start()
    try:
        wait_until("two attempts", lambda: len(traces.named(f"process {name} flaky")) == 2)
        broker.join(name, timeout=60_000)
    finally:
        worker.stop()
        broker.close()
    send, resend = traces.named(f"send {name}")
    (failed,), (completed,) = traces.children(send), traces.children(resend)
    assert traces.child_names(failed) == ["own", f"send {name}"]
    assert (failed.attributes[OUTCOME], failed.attributes["error.type"]) == ("retry", "ValueError")
    assert completed.attributes[OUTCOME] == "completed"
    assert len(traces.all()) == 6


def test_outbox__continues_the_senders_trace_and_its_relay_has_no_spans(
    client, name, traces, tmp_path
):
    engine = sa.create_engine(f"sqlite:///{tmp_path}/shop.db", poolclass=sa.NullPool)
    table = outbox_table(sa.MetaData())
    table.create(engine)
    worker = sync.Worker(client, queue=name)
    outbox, task = Outbox(worker, engine, table), worker.task("ship")(lambda: None)
    with traces.span("request") as request, engine.begin() as connection:
        outbox.send(connection, task)
    run_until_empty(worker)
    assert traces.child_names(request) == [f"send {name}"]
    assert traces.child_names(traces.one(f"send {name}")) == [f"process {name} ship"]
    assert "dss/outbox/" not in traces.text()


# --- workflows ----------------------------------------------------------------------------


@pytest.mark.parametrize("is_async", [False, True])
def test_workflow__has_one_trace_with_its_steps_and_children(cluster, name, traces, is_async):
    def work():
        with traces.span("query"):
            return 1

    async def work_async():
        return work()

    async def scenario(client):
        worker = Worker(client, queue=name)
        child = worker.task("child")(lambda: None)

        def blocking(run):
            run.step("work", work)
            run.child("one", child.prepare())

        async def awaiting(run):
            await run.step("work", work_async)
            await run.child("one", child.prepare())

        await worker.workflow("flow")(awaiting if is_async else blocking).send()
        await run_until_empty(worker)
        await client.queue(name).delete()

    run_with_client(cluster, scenario)
    first, last = traces.named(f"process {name} flow")
    assert (first.attributes[OUTCOME], last.attributes[OUTCOME]) == ("suspended", "completed")
    assert first.status.status_code is not StatusCode.ERROR
    assert first.context.trace_id == last.context.trace_id
    assert (traces.child_names(first), traces.child_names(last)) == (["step", "gather"], [])
    assert traces.one("step").attributes["dss.step.name"] == "work"
    assert traces.child_names(traces.one("step")) == ["query"]
    assert traces.child_names(traces.one("gather")) == [f"process {name} child"]
