"""The kombu transport and the result backend, against a real cluster and without a worker."""

import os
import threading
import time
import traceback
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
from celery import Celery
from celery.app.task import Context
from celery.exceptions import ChordError
from celery.exceptions import TimeoutError as ResultTimeout
from celery.worker.consumer import Consumer
from celery_lab import Lab
from kombu import Exchange, Queue
from kombu.exceptions import ChannelError, OperationalError

from dss.celery import bindings, inbox
from dss.celery.outages import Waiter, bound, waiter
from dss.client import NotFound, TooLarge
from dss.client.transport.retries import Retries
from helpers.processes.dss_up import request
from helpers.waiting import wait_until


@pytest.fixture
def lab(cluster, tmp_path):
    made = Lab(cluster, tmp_path)
    yield made
    made.close()


@pytest.fixture
def connection(lab):
    with lab.app.connection_for_write() as made:
        yield made


def consume(connection, *queues, **options):
    """Start a consumer, and return a function that returns its next message."""
    messages = []
    connection.Consumer(queues, on_message=messages.append, **options).consume()

    def next_message():
        while not messages:
            connection.drain_events(timeout=30)
        return messages.pop(0)

    return next_message


def test_message__keeps_its_body_headers_and_properties(connection):
    sent_at = datetime(2030, 1, 2, tzinfo=UTC)
    connection.Producer().publish(
        b"\n\xff" * 450_000, routing_key="q", headers={"at": sent_at}, correlation_id="7",
        content_type="application/data", ignored=object(),
    )  # fmt: skip
    message = consume(connection, Queue("q"))()
    assert message.body == b"\n\xff" * 450_000
    assert (message.headers, message.properties["correlation_id"]) == ({"at": sent_at}, "7")
    assert message.delivery_info == {"exchange": "", "routing_key": "q", "redelivered": False}


def test_oversized_task__is_refused(lab):
    with pytest.raises(TooLarge):
        lab.task("length", "x" * 2**25).delay()


BY_TOPIC = Queue("celery", Exchange("events", "topic"), "a.b")


@pytest.fixture
def refusals(lab, connection, monkeypatch):
    """Fill the queue, and record each refused attempt. The third one makes room in the queue."""
    lab.queue().create(max_length=1)
    BY_TOPIC(connection).declare()
    # Each node checks the limit against its own replicas, which may lag.
    for node in lab.cluster.names("queue"):
        url = f"{lab.cluster.url(node)}/v1/queues/{lab.namespace}%2Fcelery/messages"
        wait_until("a refusal", lambda url=url: request("POST", url, {"body": 1}).status == 429, 30)
    codes, delay_after = [], Retries.delay_after
    purge = threading.Thread(target=lab.queue().purge)

    def record(retries, error):
        if error.code == "queue_full":
            codes.append(error.code)
            error.retry_after_ms = 20
            if len(codes) == 3:
                purge.start()
        return delay_after(retries, error)

    monkeypatch.setattr(Retries, "delay_after", record)
    yield codes
    if purge.ident:
        purge.join()


@pytest.mark.smoke(first_only=True)
@pytest.mark.parametrize(
    ("settings", "options", "caller"),
    [
        ({}, {"retry": False}, None),
        ({}, {"retry": False, "unique_id": "a"}, None),
        ({}, {"retry": False, "queue": BY_TOPIC}, None),
        ({}, {"retry": False}, Waiter(bool)),
        ({}, {"retry_policy": {"max_retries": 0}}, None),
        ({"task_publish_retry": False}, {}, None),
    ],
    ids=["option", "unique", "topic", "in-a-task", "policy", "setting"],
)
def test_full_queue_without_retries__fails_after_one_attempt(
    lab, refusals, settings, options, caller
):
    with Celery(broker=lab.app.conf.broker_url, set_as_current=False) as app:
        app.conf.update(settings, broker_transport_options=lab.app.conf.broker_transport_options)
        with bound(waiter, caller), pytest.raises(OperationalError, match="max_length") as caught:
            app.send_task("add", **options)
        assert (caught.value.__cause__.code, refusals) == ("queue_full", ["queue_full"])
        app.send_task("add", retry=True)  # The next send waits again.
    assert len(refusals) >= 3


def test_full_queue__a_workers_own_sends_wait_despite_the_setting(lab, refusals):
    with Celery(broker=lab.app.conf.broker_url, set_as_current=False) as app:
        options = lab.app.conf.broker_transport_options
        app.conf.update(task_publish_retry=False, broker_transport_options=options)
        app.set_current()
        try:
            with bound(waiter, Waiter(bool)):
                app.send_task("add")
        finally:
            lab.app.set_current()
    assert len(refusals) >= 3


def test_eta__waits_in_the_cluster(lab):
    lab.task("add", 1, 2).apply_async(countdown=3_600)
    lab.task("add", 1, 2).apply_async(eta=datetime.now(UTC) + timedelta(days=4_000))
    lab.task("add", 1, 2).apply_async(eta=datetime.now(UTC) - timedelta(days=1))
    stats = lab.queue().stats()
    assert (stats["delayed"], stats["ready"]) == (2, 1)
    assert lab.app.control.purge() == 3


def test_dedup_id__drops_a_second_send(lab):
    for dedup_id in ("a", "a", "b"):
        lab.task("add", 1, 2).apply_async(dedup_id=dedup_id)
    assert lab.queue().stats()["ready"] == 2


def test_closing_a_connection__releases_its_messages_without_using_an_attempt(lab, connection):
    for number in range(3):
        connection.Producer().publish(number, routing_key="q")
    next_message = consume(connection, Queue("q"))
    next_message().ack()
    next_message()
    connection.close()
    assert [one.tries for one in lab.queue("q").receive(10)] == [1, 1]


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_forked_child__publishes_on_its_own_connection_and_settles_nothing(lab, connection):
    producer = connection.Producer()
    lab.task("add", 1, 2).delay()
    producer.publish("parent", routing_key="q")
    message = consume(connection, Queue("q"), prefetch_count=1)()
    if not (pid := os.fork()):
        try:
            message.ack()
            lab.task("add", 3, 4).delay()
            producer.publish("child", routing_key="q", retry=True)
            connection.close()
            os._exit(0)
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(1)
    assert os.waitpid(pid, 0)[1] == 0
    assert lab.queue().stats()["ready"] == 2
    stats = lab.queue("q").stats()
    assert (stats["ready"], stats["leased"]) == (1, 1)


def test_rejected_and_foreign_messages__become_dead_letters(lab, connection, caplog):
    next_message = consume(connection, Queue("q"))
    lab.queue("q").send("not from kombu")
    connection.Producer().publish("unwanted", routing_key="q")
    next_message().reject()
    wait_until("both are dead", lambda: lab.queue("q").stats()["dead"] == 2, 30)
    reasons = sorted(letter.reason for letter in lab.queue("q").dead_letters())
    assert reasons[0].startswith("not a Celery message")
    assert caplog.text.count("is a dead letter (not a Celery message") == 1
    assert reasons[1].startswith("the Celery worker rejected it")


def test_prefetch_limit__covers_all_queues_and_starves_none(lab, connection, monkeypatch):
    monkeypatch.setattr(inbox, "EXCESS_S", 0.01)
    # Both receives must begin before a message fills the window.
    next_message = consume(connection, Queue("a"), Queue("b"), prefetch_count=1)
    for name in "aaaabbbb":
        connection.Producer().publish(name, routing_key=name)
    (window,) = {channel._window for channel in connection.connection.channels}
    seen = []
    for _ in range(4):
        message = next_message()
        seen.append(message.payload)
        if len(seen) == 1:
            wait_until("the other queue's message is released", lambda: window.passed_over, 30)
        assert len(window.unsettled) == 1
        message.ack()
    assert set(seen[:2]) == {"a", "b"}


@pytest.mark.parametrize("prefetch", [1, 4])
def test_acknowledgements__free_the_prefetch_window_without_a_timer(
    lab, connection, monkeypatch, prefetch
):
    monkeypatch.setattr(inbox, "LINGER_S", 3_600)
    for number in range(12):
        connection.Producer().publish(number, routing_key="q")
    next_message = consume(connection, Queue("q"), prefetch_count=prefetch)
    for number in range(12):
        message = next_message()
        assert message.payload == number
        message.ack()
    connection.close()
    stats = lab.queue("q").stats()
    assert (stats["ready"], stats["leased"]) == (0, 0)


def test_acknowledgement__is_sent_while_a_receive_is_pending(lab, connection):
    next_message = consume(connection, Queue("q"), prefetch_count=4)
    for number in range(2):
        connection.Producer().publish(number, routing_key="q")
        message = next_message()
        assert lab.queue("q").stats()["leased"] == 1
        message.ack()
        wait_until("the message is gone", lambda: not lab.queue("q").stats()["leased"], 10)


def test_deleted_queue__is_created_again(lab, connection):
    next_message = consume(connection, Queue("q"))
    lab.queue("q").delete()
    connection.Producer().publish("after", routing_key="q")
    assert next_message().payload == "after"


def test_exchanges__route_between_connections(lab, connection):
    topic = Exchange("news", "topic")
    for name, key in (("all", "#"), ("sport", "sport.*"), ("weather", "weather.*")):
        Queue(name, topic, key)(connection).declare()
    with lab.app.connection_for_write() as other:
        other.Producer().publish("goal", exchange="news", routing_key="sport.football")
        other.Producer().publish("two words", exchange="news", routing_key="weather.rain.heavy")
    lengths = [lab.queue(name).stats()["ready"] for name in ("all", "sport", "weather")]
    assert lengths == [2, 1, 0]
    with pytest.raises(ChannelError, match="not 'headers'"):
        Exchange("odd", "headers")(connection).declare()


def test_binding__expires_without_a_consumer_and_is_restored_by_one(lab, connection, monkeypatch):
    monkeypatch.setattr(bindings, "RENEW_S", 0.05)
    fanout, key = Exchange("all", "fanout"), f"{lab.namespace}/exchange/all"
    Queue("gone", fanout, auto_delete=True)(connection).declare()
    next_message = consume(connection, Queue("alive", fanout, exclusive=True))
    monkeypatch.setattr(bindings, "time", SimpleNamespace(time=lambda: time.time() + 100))
    wait_until("the binding is renewed", lambda: len(lab.client.cache.get(key)) == 1, 30)
    lab.client.cache.delete(key)
    wait_until("the binding is restored", lambda: lab.client.cache.get(key), 30)
    connection.Producer().publish("hello", exchange="all")
    assert next_message().payload == "hello"
    assert lab.queue("gone").stats()["ready"] == 0

    connection.close()
    with pytest.raises(NotFound):
        lab.queue("alive").stats()


def test_control_queue__passes_no_old_command_to_the_next_worker(lab, connection):
    queue = lab.app.control.mailbox.get_queue("worker@test")
    queue(connection).declare()  # This worker crashes, and leaves its queue behind.
    lab.app.control.shutdown()
    assert lab.queue(queue.name).stats()["ready"] == 1
    with lab.app.connection_for_read() as successor:
        queue(successor).declare()
        assert lab.queue(queue.name).stats()["ready"] == 0
    with pytest.raises(NotFound):
        lab.queue(queue.name).stats()


def test_worker_without_an_event_loop__acknowledges_immediately(connection):
    connection.Producer().publish("task", routing_key="q")
    message = consume(connection, Queue("q"))()
    call_soon = getattr(Consumer, "call_soon_ack", Consumer.call_soon)
    call_soon(SimpleNamespace(hub=None, _pending_operations=[]), message.ack)
    assert message.acknowledged


def test_transient_reply__does_not_create_a_queue(lab, connection):
    connection.Producer().publish("late", routing_key="gone", delivery_mode="transient")
    with pytest.raises(NotFound):
        lab.queue("gone").stats()


def test_result__reports_each_state_and_a_success_is_final(lab):
    backend, result = lab.app.backend, lab.app.AsyncResult("task")
    with pytest.raises(ResultTimeout):
        result.get(timeout=0.01)
    seen = []

    def on_message(meta):
        seen.append(meta["status"])
        backend.mark_as_done("task", 42)

    backend.mark_as_started("task")
    assert result.get(timeout=30, on_message=on_message) == 42
    assert seen == ["STARTED", "SUCCESS"]
    backend.mark_as_failure("task", ValueError("a duplicate failed"))
    assert backend.get_task_meta("task", cache=False)["result"] == 42
    assert 0 < lab.client.cache.entry(f"{lab.namespace}/task/task").ttl <= 86_400


def finish_part(lab, index, state="SUCCESS", result=None):
    body = lab.task("total").set(task_id="body")
    request = Context(id=f"part{index}", group="chord", group_index=index, chord=body)
    lab.app.backend.on_chord_part_return(request, state, index if result is None else result)


def test_chord__sends_its_body_once_despite_duplicates_and_a_crash(lab, connection):
    next_message = consume(connection, Queue("celery"), accept=["json"])
    lab.app.backend.set_chord_size("chord", 3)
    lab.client.cache.incr(f"{lab.namespace}/chord/chord/counter")  # A worker died after this step.
    for index in (2, 2, 0, 2, 1, 1, 0):
        finish_part(lab, index)
    assert next_message().payload[0] == [[0, 1, 2]]
    stats = lab.queue().stats()
    assert stats["ready"] + stats["leased"] == 1


def test_chord__fails_its_body_if_a_part_failed(lab):
    lab.app.backend.set_chord_size("chord", 2)
    finish_part(lab, 0, "FAILURE", ValueError("broken"))
    finish_part(lab, 1)
    with pytest.raises(ChordError, match=r"part0 raised ValueError\('broken'\)"):
        lab.app.AsyncResult("body").get(timeout=30)


def test_plain_consumer_after_crashes__still_gets_a_whole_batch(lab, connection):
    for number in range(3):
        connection.Producer().publish(number, routing_key="q")
    for _ in range(2):
        assert len(lab.queue("q").receive(3, wait=30, visibility=0.001)) == 3
        wait_until("the leases expire", lambda: lab.queue("q").stats()["ready"] == 3)
    next_message = consume(connection, Queue("q"))
    assert [next_message().payload for _ in range(3)] == [0, 1, 2]
