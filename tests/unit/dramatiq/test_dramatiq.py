"""Dramatiq's actors and workers on three real queue nodes, through `DssBroker`."""

import asyncio
import logging
import signal
import subprocess
import sys
import threading
import time
from contextlib import closing
from typing import Any

import dramatiq
import pytest
from aiohttp import web
from dramatiq.broker import MessageProxy
from dramatiq.errors import ConnectionClosed, QueueJoinTimeout, QueueNotFound
from dramatiq_scenarios import RunningWorker, assert_stats, dead_letters, with_broker

import dss.dramatiq
from dss.client import sync
from dss.client.queues import leases
from dss.client.queues.heartbeat import Heartbeats
from dss.dramatiq import DssBroker
from dss.server.api.http_server.app import KEEP_ALIVE_S
from dss.server.api.http_server.connections import Site
from helpers.in_process.queue_servers import Setting, run_with_queue_servers
from helpers.processes.free_ports import free_port
from helpers.waiting import until, wait_until

WEEK_MS = 7 * 24 * 3_600_000


def test_actors__get_all_messages_and_keep_their_arguments() -> None:
    def scenario(broker: DssBroker) -> None:
        got: dict[str, int] = {}

        @dramatiq.actor(broker=broker)
        def put(name: str, *, number: int) -> None:
            got[name] = number

        with RunningWorker(broker):
            for number in range(30):
                put.send(f"é{number}", number=number)
        assert got == {f"é{number}": number for number in range(30)}
        assert_stats(broker, acked=30, leased=0)

    with_broker(scenario)


def test_actor_that_fails__retried_with_backoff_and_then_dead_lettered(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def scenario(broker: DssBroker) -> None:
        at: list[float] = []

        @dramatiq.actor(broker=broker, max_retries=2, min_backoff=200, max_backoff=200)
        def fail() -> None:
            at.append(time.monotonic())
            raise ValueError("disk is full")

        with RunningWorker(broker):
            sent = fail.send()
        assert len(at) == 3
        assert min(at[1] - at[0], at[2] - at[1]) >= 0.1
        [letter] = dead_letters(broker)
        assert letter.reason == "ValueError: disk is full"
        assert letter.headers == {
            "actor": "fail",
            "dss-task-id": sent.message_id,
            "dss-task": "dramatiq 0 fail",
            "dss-retry": "1",
        }

    with caplog.at_level(logging.CRITICAL):
        with_broker(scenario)


def test_prefetched_message_is_cancelled__its_actor_does_not_start(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Without heartbeats, only the check at the start can tell the worker.
    monkeypatch.setattr(Heartbeats, "start", lambda *_: None)

    def scenario(broker: DssBroker) -> None:
        started: list[str] = []
        may_end = threading.Event()

        @dramatiq.actor(broker=broker)
        def work(name: str) -> None:
            started.append(name)
            may_end.wait(30)

        queue = broker.client.queue("default")
        work.send("first")
        with RunningWorker(broker, threads=1):
            wait_until("a start", lambda: started)
            task_id = work.send("second").message_id
            wait_until("a prefetch", lambda: queue.stats()["leased"] == 2)
            assert "dss-retry" not in queue.peek()[-1].headers
            assert queue.cancel(task_id, wait=2 * leases.FRESH_S).cancelling
            may_end.set()
        status = queue.status(task_id)
        assert (started, status.state, status.attempts) == (["first"], "cancelled", 0)

    with_broker(scenario)


def test_unknown_actor__dead_lettered_with_the_reason(caplog: pytest.LogCaptureFixture) -> None:
    def scenario(broker: DssBroker) -> None:
        broker.declare_queue("default")
        unknown = dramatiq.Message("default", "nobody", (), {}, {})
        with RunningWorker(broker):
            broker.enqueue(unknown)
        [letter] = dead_letters(broker)
        assert letter.reason == "ActorNotFound: nobody"

    with caplog.at_level(logging.CRITICAL):
        with_broker(scenario)


def test_message_that_is_no_task__dead_lettered_and_the_worker_continues(caplog) -> None:
    def scenario(broker: DssBroker) -> None:
        got: list[int] = []

        @dramatiq.actor(broker=broker)
        def put(number: int) -> None:
            got.append(number)

        put.send(1)
        queue = broker.client.queue("default")
        queue.send_many([b"hello", {"actor": "put"}])
        with RunningWorker(broker):
            put.send(2)
        assert sorted(got) == [1, 2]
        reasons = sorted(str(letter.reason) for letter in dead_letters(broker))
        assert [reason.startswith("not a Dramatiq message: ") for reason in reasons] == [True, True]
        assert "hello" in reasons[0]
        assert caplog.text.count("is a dead letter (not a Dramatiq message") == 2
        assert "hello" not in caplog.text

    with_broker(scenario)


def test_delays__are_per_message_and_may_last_a_week() -> None:
    def scenario(broker: DssBroker) -> None:
        got: list[str] = []

        @dramatiq.actor(broker=broker)
        def note(text: str) -> None:
            got.append(text)

        began = time.monotonic()
        note.send_with_options(args=("later",), delay=900)
        note.send_with_options(args=("sooner",), delay=300)
        with RunningWorker(broker):
            pass
        assert got == ["sooner", "later"]
        assert time.monotonic() - began >= 0.9
        note.send_with_options(args=("in a week",), delay=WEEK_MS)
        assert_stats(broker, delayed=1, leased=0)
        with pytest.raises(QueueJoinTimeout):
            broker.join("default", timeout=1)
        broker.flush_all()
        broker.join("default", timeout=1)

    with_broker(scenario)


def test_worker_stops__unstarted_messages_are_released_without_using_an_attempt() -> None:
    def scenario(broker: DssBroker) -> None:
        began, proceed = threading.Event(), threading.Event()

        @dramatiq.actor(broker=broker)
        def work() -> None:
            began.set()
            proceed.wait()

        for _ in range(5):
            work.send()
        working = RunningWorker(broker, threads=1)
        working.worker.start()
        began.wait()
        stopping = threading.Thread(target=working.worker.stop)
        stopping.start()
        wait_until("the worker is stopping", lambda: not working.worker.workers[0].running)
        proceed.set()
        stopping.join()
        assert_stats(broker, acked=1, ready=4, leased=0)
        assert {one.tries for one in broker.client.queue("default").receive(4, wait=10)} == {1}

    with_broker(scenario)


def send_one(broker: DssBroker) -> dramatiq.Message[Any]:
    broker.declare_queue("default")
    return broker.enqueue(dramatiq.Message("default", "work", (), {}, {}))


def test_message_that_was_never_received__settling_it_changes_nothing() -> None:
    def scenario(broker: DssBroker) -> None:
        sent = send_one(broker)
        consumer = broker.consume("default")
        received = next(filter(None, consumer))
        for unknown in (sent, MessageProxy(sent)):
            consumer.nack(unknown)
            consumer.ack(unknown)
            consumer.requeue([unknown])
        assert_stats(broker, leased=1, acked=0, dead=0)
        consumer.ack(received)
        consumer.nack(received)
        assert_stats(broker, leased=0, acked=1, dead=0)

    with_broker(scenario)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(("method", "acked", "dead"), [("ack", 1, 0), ("nack", 0, 1)])
def test_connections_lost__a_message_is_settled_when_the_nodes_are_back(
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
    method: str,
    acked: int,
    dead: int,
) -> None:
    monkeypatch.setattr(leases, "OUTAGE_S", 0.05)

    async def scenario(setting: Setting) -> None:
        broker = DssBroker(sync.connect(setting.urls))
        try:
            await asyncio.to_thread(send_one, broker)
            consumer = await asyncio.to_thread(broker.consume, "default")
            message = await asyncio.to_thread(next, filter(None, consumer))
            sites = [await unplug(runner) for runner in setting.runners]
            with monkeypatch.context() as patch:
                patch.setattr("dss.client.transport.retries.RETRY_S", 0.1)
                settling = asyncio.create_task(
                    asyncio.to_thread(getattr(consumer, method), message)
                )
                await until(lambda: "waiting for its nodes" in caplog.text or settling.done())
                assert not settling.done(), "the consumer stopped retrying"
            for site in sites:
                await site.start()
            await settling
            await asyncio.to_thread(assert_stats, broker, acked=acked, dead=dead, leased=0, ready=0)
            second = await asyncio.to_thread(send_one, broker)
            message = await asyncio.to_thread(next, consumer)
            assert message.message_id == second.message_id, "the prefetch slot was freed"
        finally:
            await asyncio.to_thread(broker.close)
            await asyncio.to_thread(broker.client.close)

    run_with_queue_servers(scenario)


async def unplug(runner: web.AppRunner) -> Site:
    """Drop a node's connections and stop listening. Start the returned site to resume."""
    again = Site(runner, *runner.addresses[0], KEEP_ALIVE_S)
    for site in runner.sites:
        await site.stop()
    for connection in runner.server.connections:
        if connection.transport is not None:
            connection.transport.abort()
    return again


DYING = """
import os, signal, sys, dramatiq
from dss.client import sync
from dss.dramatiq import DssBroker

broker = DssBroker(sync.connect(sys.argv[1:]), lease=1)

@dramatiq.actor(broker=broker)
def work(number):
    os.kill(os.getpid(), signal.SIGKILL)

for number in range(3):
    work.send(number)
dramatiq.Worker(broker, worker_threads=1).start()
signal.pause()
"""


@pytest.mark.slow
@pytest.mark.smoke
def test_worker_killed__another_one_gets_its_messages() -> None:
    def scenario(urls: list[str]) -> None:
        died = subprocess.run([sys.executable, "-c", DYING, *urls], timeout=50)
        assert died.returncode == -signal.SIGKILL
        got: list[int] = []
        with sync.connect(urls) as client, closing(DssBroker(client)) as broker:

            @dramatiq.actor(broker=broker)
            def work(number: int) -> None:
                got.append(number)

            with RunningWorker(broker):
                pass
            assert sorted(got) == [0, 1, 2]
            assert_stats(broker, acked=3, dead=0)

    run_with_queue_servers(lambda setting: asyncio.to_thread(scenario, setting.urls))


DYING_IN_A_BACKLOG = """
import os, signal, sys, dramatiq
from dss.client import sync
from dss.dramatiq import DssBroker

broker = DssBroker(sync.connect(sys.argv[1:]), lease=60)
done = []

@dramatiq.actor(broker=broker)
def work(number):
    if len(done) == 30:
        os.kill(os.getpid(), signal.SIGKILL)
    done.append(number)

for number in range(40):
    work.send(number)
dramatiq.Worker(broker, worker_threads=1).start()
signal.pause()
"""


@pytest.mark.slow
@pytest.mark.smoke
def test_worker_killed_by_a_task__the_earlier_tasks_are_acknowledged() -> None:
    def scenario(urls: list[str]) -> None:
        died = subprocess.run([sys.executable, "-c", DYING_IN_A_BACKLOG, *urls], timeout=50)
        assert died.returncode == -signal.SIGKILL
        with sync.connect(urls) as client:
            queue = client.queue("default")
            wait_until("the earlier tasks are acked", lambda: queue.stats()["acked"] == 30)

    run_with_queue_servers(lambda setting: asyncio.to_thread(scenario, setting.urls))


def test_consume_an_undeclared_queue__refused() -> None:
    def scenario(broker: DssBroker) -> None:
        with pytest.raises(QueueNotFound):
            broker.consume("nobody's")

    with_broker(scenario)


def test_no_node_responds__raises_connection_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dss.client.transport.retries.RETRY_S", 0.1)
    with sync.connect(f"http://127.0.0.1:{free_port()}") as client:
        broker = DssBroker(client)
        broker.declare_queue("default")
        with pytest.raises(ConnectionClosed, match="no queue node answers"):
            broker.enqueue(dramatiq.Message("default", "work", (), {}, {}))


def test_dramatiq_is_not_installed__import_error_when_the_broker_is_used(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delitem(sys.modules, "dss.dramatiq.broker")
    monkeypatch.delattr("dss.dramatiq.broker")
    monkeypatch.setitem(sys.modules, "dramatiq", None)
    with pytest.raises(ImportError, match="pip install dramatiq"):
        _ = dss.dramatiq.DssBroker


def test_option_dedup_id__drops_no_member_of_a_group_or_pipeline() -> None:
    def scenario(broker: DssBroker) -> None:
        got: list[int] = []
        put = dramatiq.actor(lambda number: got.append(number), actor_name="put", broker=broker)
        options = {"dedup_id": "order-42", "pipe_ignore": True}
        messages = [put.message_with_options(args=(number,), **options) for number in range(4)]
        with RunningWorker(broker):
            dramatiq.group(messages[:2], broker=broker).run()
            dramatiq.pipeline(messages[2:], broker=broker).run()
        assert sorted(got) == [0, 1, 2, 3]

    with_broker(scenario)
