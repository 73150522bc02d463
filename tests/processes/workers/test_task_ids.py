"""A task's one id: who knows it, what it leads to, and the waiter behind `result`."""

import asyncio
import math
import re
import threading
from uuid import uuid4

import pytest
from sqlalchemy import MetaData, create_engine

from dss.base.task_ids import ID_HEADER
from dss.client import (
    Conflict,
    Invalid,
    NotFound,
    TaskFailed,
    TaskGone,
    TaskState,
    Worker,
    connect,
    sync,
)
from dss.client.queues import task_waiting
from dss.client.queues.queue import requests_of
from dss.client.transport.channel import Channel
from dss.sqlalchemy import Outbox, outbox_table
from dss.testing import run_until_empty
from helpers.in_process.worker_scenarios import running
from helpers.waiting import run, until

HOUR = 3_600


class Shop:
    """A blocking worker with three tasks in two queues, and an outbox."""

    def __init__(self, client, database):
        name = f"ids-{uuid4().hex}"
        self.worker = sync.Worker(client, queue=name, queue_settings={name: {"history": HOUR}})
        self.queue, self.ran = client.queue(name), []
        self.engine, metadata = create_engine(f"sqlite:///{database}"), MetaData()
        self.outbox = Outbox(self.worker, self.engine, outbox_table(metadata))
        metadata.create_all(self.engine)

        def echo(value):
            self.ran.append(self.worker.task_id)
            return value

        self.thumbnail = self.worker.task("thumbnail", result_ttl=HOUR)(echo)
        self.secret = self.worker.task("secret", result_ttl=HOUR)(echo)
        self.mail = self.worker.task("mail", queue=f"{name}-mail")(echo)

    def send(self, way, task, value):
        if way == "outbox":
            with self.engine.begin() as connection:
                return self.outbox.send(connection, task, value)
        return (
            task.send(value) if way == "send" else self.worker.send_many([task.prepare(value)])[0]
        )


@pytest.fixture
def shop(cluster, tmp_path):
    with sync.connect(cluster.endpoints()) as client:
        made = Shop(client, tmp_path / "shop.db")
        yield made
        made.engine.dispose()
        made.queue.delete()
        client.queue(made.mail.queue).delete()


each_way = pytest.mark.parametrize("way", ["send", "send_many", "outbox"])


@each_way
def test_id__is_the_same_for_the_sender_the_task_the_queue_and_a_rerun(shop, way):
    task_id = shop.send(way, shop.thumbnail, "cat")
    assert re.fullmatch("[0-9a-f]{32}", task_id)
    run_until_empty(shop.worker)
    assert shop.thumbnail.result(task_id, wait=0) == "cat"
    status = shop.queue.status(task_id)
    assert (status.task_id, status.name) == (task_id, "thumbnail")
    assert status.state is TaskState.SUCCEEDED

    assert shop.queue.rerun(task_id) == task_id
    with pytest.raises(TimeoutError, match="has not ended yet"):
        shop.thumbnail.result(task_id, wait=0)
    run_until_empty(shop.worker)
    assert shop.ran == [task_id, task_id]


@each_way
@pytest.mark.parametrize("has_ended", [False, True])
def test_id_of_another_task__is_unknown_to_every_method(shop, way, has_ended):
    other = shop.send(way, shop.secret, "code")
    if has_ended:
        run_until_empty(shop.worker)
    assert shop.thumbnail.status(other) == sync.TaskStatus(state=TaskState.UNKNOWN)
    assert shop.thumbnail.cancel(other).state == "unknown"
    assert [status.state for status in shop.thumbnail.watch(other)] == ["unknown"]
    with pytest.raises(TaskGone, match="belongs to another task"):
        shop.thumbnail.result(other, wait=None)
    run_until_empty(shop.worker)
    assert shop.secret.result(other, wait=0) == "code"


def test_message_id__is_unknown_to_tasks_unless_the_message_has_no_task_id(shop):
    guessable = shop.queue.status(shop.thumbnail.send("cat")).id
    plain = shop.queue.send({"task": "thumbnail", "args": ["dog"]})
    for lookups in (shop.thumbnail, shop.worker):
        assert lookups.status(guessable).state == lookups.cancel(guessable).state == "unknown"
        assert lookups.status(plain).state == "waiting"
    run_until_empty(shop.worker)
    assert shop.thumbnail.result(plain, wait=0) == "dog"
    for task, message_id in ((shop.thumbnail, guessable), (shop.secret, plain)):
        with pytest.raises(TaskGone):
            task.result(message_id, wait=0)


@each_way
def test_worker__follows_and_cancels_any_of_its_tasks_but_no_other(shop, way):
    stranger = sync.Worker(shop.worker.client, queue=shop.queue.name).task("other")(print).send()
    assert shop.worker.status(stranger).state == shop.worker.cancel(stranger).state == "unknown"
    assert shop.queue.cancel(stranger).state == "cancelled"
    for task in (shop.thumbnail, shop.mail):
        task_id = shop.send(way, task, "x")
        statuses = shop.worker.watch(task_id)
        assert (next(statuses).state, shop.worker.status(task_id).name) == ("waiting", task.name)
        assert shop.worker.cancel(task_id).state == "cancelled"
        assert list(statuses)[-1].state == "cancelled"
    run_until_empty(shop.worker)
    assert shop.ran == []


@each_way
@pytest.mark.parametrize("option", ["unique_id", "dedup_id"])
def test_merged_send__leads_to_the_surviving_task(shop, way, option):
    task = shop.thumbnail.with_options(**{option: "acme"}, delay=HOUR)
    first, second = shop.send(way, task, "first"), shop.send(way, task, "second")
    assert (first == second) == (way != "outbox")
    run_until_empty(shop.worker, delayed=False)
    for lookups in (shop.queue, shop.thumbnail, shop.worker):
        status = lookups.status(second)
        assert (status.state, status.task_id) == ("waiting", first)
    run_until_empty(shop.worker, skip="all")
    assert (shop.thumbnail.result(second, wait=0), shop.ran) == ("first", [first])


@each_way
def test_cancelled_task_is_rerun_and_cancelled_again__it_never_runs(shop, way):
    task_id = shop.send(way, shop.thumbnail, "cat")
    assert shop.thumbnail.cancel(task_id).state == "cancelled"
    shop.queue.rerun(task_id)
    assert shop.thumbnail.status(task_id).state == "waiting"
    assert shop.thumbnail.cancel(task_id).state == "cancelled"
    run_until_empty(shop.worker, skip="all")
    assert shop.ran == []
    with pytest.raises(TaskFailed, match="it was cancelled"):
        shop.thumbnail.result(task_id, wait=0)


def test_relayed_row__is_looked_up_without_the_database(shop):
    task_id = shop.send("outbox", shop.thumbnail, "cat")
    run_until_empty(shop.worker)
    with shop.engine.begin() as connection:
        connection.exec_driver_sql("DROP TABLE dss_outbox")
    assert shop.thumbnail.status(task_id).state == "succeeded"
    assert shop.thumbnail.result(task_id, wait=0) == "cat"


def test_headers_of_another_task__do_not_pass_on_its_id(shop):
    first = shop.thumbnail.send("cat")
    [message] = shop.queue.peek()
    second = shop.secret.with_options(headers=message.headers | {"dss-retry": "1"}).send("code")
    headers = shop.queue.peek()[1].headers
    assert (headers[ID_HEADER], "dss-retry" in headers) == (second, False)
    assert shop.thumbnail.status(first).name == "thumbnail"


def test_withdraw_and_redrive__take_the_id_that_send_returned(shop):
    withdrawn, rejected = shop.thumbnail.send("a"), shop.thumbnail.send("b")
    shop.queue.withdraw(withdrawn)
    shop.queue.reject(*shop.queue.receive(wait=None))
    assert shop.queue.redrive([rejected]) == 1
    run_until_empty(shop.worker)
    assert (shop.ran, shop.thumbnail.status(withdrawn).state) == ([rejected], "deleted")


def test_cancel_many__cancels_only_the_matching_tasks(shop):
    for task in (shop.thumbnail, shop.secret):
        for key in ("ann", "ann", "bob"):
            task.with_options(key=key).send(key)
    for mistake in ({}, {"name": None}, {"name": "secret", "key": None}, {"all": True, "wait": 60}):
        with pytest.raises(Invalid):
            shop.queue.cancel_many(**mistake)
    assert shop.thumbnail.cancel_all(key="ann") == sync.Cancellations(cancelled=2)
    assert shop.queue.cancel_many(name="secret").cancelled == 3
    assert [message.key for message in shop.queue.peek()] == ["bob"]
    assert shop.queue.cancel_many(all=True).cancelled == 1


def test_cancel_many_misses_a_retry_in_another_queue__raises_with_the_counts(shop):
    async def scenario(client):
        queue = client.queue(shop.queue.name)
        [leased] = await queue.receive(wait=None)

        async def is_marked():
            return (await queue.status(leased.id)).cancelling

        cancelling = asyncio.create_task(queue.cancel_many(all=True, wait=30))
        await until(is_marked)
        await requests_of(queue).call("ack", {"receipt": leased.receipt, "outcome": "retried"})
        return await cancelling

    shop.thumbnail.send("retries elsewhere")
    shop.thumbnail.send("waits")
    with pytest.raises(Conflict) as raised:
        shop.worker.connected().run(scenario)
    assert raised.value.code == "retry_escaped"
    assert raised.value.extra == {"cancelled": 1, "cancelling": 0, "finished": 0, "escaped": 1}


def test_run_now__ends_only_the_delay_of_that_task(shop):
    woken, later = (shop.thumbnail.with_options(delay=HOUR).send(name) for name in "ab")
    assert shop.queue.run_now(woken)
    assert not shop.queue.run_now(woken)
    run_until_empty(shop.worker, delayed=False)
    assert (shop.ran, shop.thumbnail.status(later).reason) == ([woken], "delay")
    assert not shop.queue.run_now(woken)
    with pytest.raises(NotFound):
        shop.queue.run_now(uuid4().hex)


@pytest.mark.parametrize("long_polls_max", [task_waiting.LONG_POLLS_MAX, 2])
def test_result__is_one_request_without_the_cache_up_to_the_limit_of_long_polls(
    cluster, monkeypatch, long_polls_max
):
    monkeypatch.setattr(task_waiting, "LONG_POLLS_MAX", long_polls_max)
    requests, call, thread = [], Channel.call, threading.get_ident()

    def recording(channel, op, args, **options):
        if threading.get_ident() == thread:  # not another test's client
            requests.append((channel.policy.role, op, "wait_ms" in args))
        return call(channel, op, args, **options)

    async def scenario():
        async with connect(cluster.endpoints()) as client:
            worker = Worker(client, queue=f"ids-{uuid4().hex}")
            echo = worker.task("echo", result_ttl=HOUR)(lambda value: value)
            ids = await worker.send_many(echo.prepare(number) for number in range(5))
            monkeypatch.setattr(Channel, "call", recording)
            results = asyncio.gather(*[echo.result(task_id) for task_id in ids])
            await asyncio.sleep(0)
            assert [is_long for *_, is_long in requests].count(True) == min(5, long_polls_max)
            async with running(worker):
                assert await results == [0, 1, 2, 3, 4]
            await client.queue(worker.queue).delete()

    run(scenario())
    assert "cache" not in {role for role, *_ in requests}
    if long_polls_max > 5:
        assert [op for _, op, _ in requests].count("task.result") == 5


def test_websockets_are_blocked__results_and_cancellations_use_http(cluster):
    async def scenario():
        async with connect(cluster.endpoints()) as client:
            client._queues._http_until_s = math.inf
            worker = Worker(client, queue=f"ids-{uuid4().hex}")
            echo = worker.task("écho/1", result_ttl=HOUR)(lambda value: value)
            await echo.send("cancelled")
            assert (await echo.cancel_all()).cancelled == 1
            async with running(worker):
                for value in (None, 2**70, {"a": ["é"]}):
                    assert await echo.result(await echo.send(value)) == value
            await client.queue(worker.queue).delete()

    run(scenario())
