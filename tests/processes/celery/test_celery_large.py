"""Celery's messages and results above the nodes' limit of 1 MiB."""

import os

import pytest
from celery import chord
from celery_lab import TIMEOUT_S, Lab
from kombu import Exchange, Queue
from kombu.exceptions import DecodeError

from dss.base.control_keys import is_message_chunk
from dss.celery.large_messages import LargeMessages
from dss.celery.outages import Waiter, bound, waiter
from dss.client import Indeterminate
from dss.client import Queue as DssQueue
from helpers.waiting import wait_until

MIB = 2**20


@pytest.fixture
def lab(cluster, tmp_path):
    made = Lab(cluster, tmp_path)
    yield made
    made.client.cache.delete_prefix(made.namespace, keep_control_state=False)
    made.close()


@pytest.fixture
def connection(lab):
    with lab.app.connection_for_write() as made:
        yield made


def keys(lab, kind):
    return sorted(lab.client.cache.keys(f"{lab.namespace}/{kind}/"))


def publish(connection, body, **options):
    connection.Producer().publish(body, content_type="application/data", **options)


@pytest.mark.parametrize("size", [MIB - 2_000, MIB - 200, MIB - 120, MIB, 3 * MIB])
def test_message__arrives_whole_until_it_is_acknowledged(lab, connection, size):
    body, queue = os.urandom(size), Queue("q")(connection)
    publish(connection, body, routing_key="q")
    if not MIB - 2_000 < size < MIB:  # In between, it depends on the size of the envelope.
        assert bool(keys(lab, "message")) == (size >= MIB)
    assert all(map(is_message_chunk, keys(lab, "message")))
    queue.get().requeue()
    message = queue.get()
    assert message.body == body
    message.ack()
    wait_until("the chunks are deleted", lambda: not keys(lab, "message"), TIMEOUT_S)


def test_fanout__one_queues_ack_leaves_the_others_copy(lab, connection):
    body, exchange = os.urandom(MIB), Exchange("all", "fanout")
    first, second = (Queue(name, exchange)(connection) for name in "ab")
    publish(connection, body, exchange=exchange, declare=[first, second])
    first.get().ack()
    wait_until("one copy is left", lambda: len(keys(lab, "message")) == 3, TIMEOUT_S)
    assert second.get().body == body


def test_lost_response__the_retry_stores_no_second_copy(lab, connection, monkeypatch):
    send, errors = DssQueue.send, [Indeterminate("the connection was lost")]

    async def lossy(*args, **options):
        await send(*args, **options)
        if errors:
            raise errors.pop()

    monkeypatch.setattr(DssQueue, "send", lossy)
    with bound(waiter, Waiter(lambda: False)):
        publish(connection, bytes(MIB), routing_key="q")
    assert (errors, lab.queue("q").stats()["ready"], len(keys(lab, "message"))) == ([], 1, 3)
    assert Queue("q")(connection).get().body == bytes(MIB)


def test_reply_to_a_missing_queue__leaves_no_chunks(lab, connection):
    publish(connection, bytes(MIB), routing_key="gone", delivery_mode=1)
    assert keys(lab, "message") == []


def test_result__leaves_no_chunks_when_it_is_replaced_refused_or_forgotten(lab):
    backend = lab.app.backend
    for letter, state in zip("abc", ("PROGRESS", "SUCCESS", "SUCCESS"), strict=True):
        backend.store_result("id", letter * MIB, state)
        assert len(keys(lab, "task")) == 4
    assert lab.app.AsyncResult("id").get(TIMEOUT_S) == "b" * MIB
    backend.forget("id")
    assert keys(lab, "task") == []


def test_result_with_an_evicted_chunk__is_pending_and_can_be_stored_again(lab):
    lab.app.backend.store_result("id", "a" * MIB, "SUCCESS")
    lab.client.cache.delete(keys(lab, "task")[-1])
    assert lab.app.AsyncResult("id").state == "PENDING"
    lab.app.backend.store_result("id", 1, "SUCCESS")
    assert lab.app.AsyncResult("id").result == 1


def test_stalled_consumer__does_not_report_a_message_that_another_has_finished(
    lab, connection, monkeypatch
):
    load, failures = LargeMessages.load, []

    async def overtaken(large, stub):
        await large.discard(stub.data)
        [subscription] = connection.connection.inbox._subscriptions.values()
        subscription.leases.drop(stub)
        subscription.fail = lambda *args, **options: failures.append(args)
        return await load(large, stub)

    monkeypatch.setattr(LargeMessages, "load", overtaken)
    publish(connection, bytes(MIB), routing_key="q")
    assert (Queue("q")(connection).get(), failures) == (None, [])


@pytest.mark.slow
def test_worker__runs_large_tasks_chords_and_fan_outs_and_fails_a_lost_task(lab):
    lost = lab.task("length", "x" * MIB).delay()
    lab.client.cache.delete(keys(lab, "message")[0])
    lab.worker()
    with pytest.raises(DecodeError, match="no longer in the cache"):
        lost.get(TIMEOUT_S)
    wait_until("it is a dead letter", lambda: lab.queue().stats()["dead"] == 1, TIMEOUT_S)

    assert (lab.task("large", 31 * MIB) | lab.task("length")).delay().get(TIMEOUT_S) == 31 * MIB
    header = [lab.task("large", size) for size in (2 * MIB, *[10_000] * 120)]
    assert chord(header, lab.task("length"), app=lab.app).delay().get(TIMEOUT_S) == 121
    wait_until("only its end mark is left", lambda: len(keys(lab, "chord")) == 1, TIMEOUT_S)
    parent = lab.task("fan_out", 22_000).delay()
    assert parent.get(TIMEOUT_S) == len(parent.children) == 22_000


@pytest.mark.slow
def test_control__large_commands_and_replies_arrive(lab):
    lab.settings["result_backend"] = None
    lab.worker()
    inspect = lab.app.control.inspect(timeout=30, limit=1)
    for letter in "abcdef":
        lab.task("gated", letter * 300_000).delay()
    wait_until("four are reserved", lambda: len(inspect.reserved()["worker0@test"]) == 4, TIMEOUT_S)
    ids = [f"{number:036}" for number in range(28_000)]
    lab.app.control.revoke(ids)
    assert sorted(inspect.revoked()["worker0@test"]) == ids
