"""The blocking client receives in the calling thread, and an interruption loses no message."""

import asyncio
import gc
import itertools
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from dss.client import Closed, sync
from dss.client.clock import clock_s
from dss.client.sync import pool
from dss.client.transport.queue_router import QueueRouter
from dss.client.transport.websocket_handshake import Opened
from helpers.clients.blocking_calls import (
    TimeLimitError,
    interrupted_at,
    io_thread_stopped,
    pools,
    warm_up,
)
from helpers.in_process.queue_servers import run_with_queue_servers
from helpers.waiting import wait_until


@pytest.fixture(autouse=True)
def _lasting_connections(monkeypatch):
    monkeypatch.setattr(pool, "LISTED_S", 3_600.0)
    monkeypatch.setattr(pool, "IDLE_S", 3_600.0)
    monkeypatch.setattr(QueueRouter, "_on_hint", lambda *_: None)


def with_queue(scenario: Callable[[sync.Client, sync.Queue], None]) -> None:
    def blocking(urls: list[str]) -> None:
        with sync.connect(urls) as client:
            queue = client.queue("q")
            queue.create(visibility=3_600)
            warm_up_receives(client, queue)
            scenario(client, queue)

    run_with_queue_servers(lambda setting: asyncio.to_thread(blocking, setting.urls))


def warm_up_receives(client: sync.Client, queue: sync.Queue) -> None:
    def receive_nothing() -> None:
        assert not queue.receive()

    warm_up(client, receive_nothing)
    receive_nothing()


def consumers(queue: sync.Queue) -> list[dict]:
    return queue._loop.run(queue._inner._requests.call("queue.consumers", {}))["items"]


def test_receive__needs_no_io_thread():
    def scenario(client, queue):
        with io_thread_stopped(client):
            queue.send(1)
            assert [message.body for message in queue.receive(wait=5)] == [1]
            assert queue.receive() == []

    with_queue(scenario)


def test_node_without_tags__gets_receives_on_the_stream_without_a_tag(monkeypatch):
    def scenario(client, queue):
        queue.send(1)
        monkeypatch.setattr(Opened, "has_receive_tags", False)
        monkeypatch.setattr(pool, "_tags", iter(()))
        assert [message.body for message in queue.receive(wait=5)] == [1]

    with_queue(scenario)


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
def test_interruption_at_any_point__requeues_that_receive_and_no_earlier_one():
    def scenario(client, queue):
        for step in itertools.count(1):
            warm_up_receives(client, queue)
            queue.send_many(["kept", "interrupted"])
            [kept] = queue.receive()
            try:
                with interrupted_at(step):
                    queue.receive()
            except TimeLimitError:
                [again] = queue.receive(wait=10)
                assert (again.body, again.tries) == ("interrupted", 1), step
                queue.ack(kept, again)
            else:
                break
        assert step > 30

    with_queue(scenario)
    gc.collect()  # An interruption can precede the start of a call's coroutine.


def test_pool_closes_during_a_long_job__the_client_stays_listed_with_its_count():
    def scenario(client, _):
        queue = client.queue("not-yet-received")
        queue.create(visibility=3_600)
        queue.send_many(range(3))
        for _ in range(3):
            assert queue.receive(wait=5)
        assert [one["received"] for one in consumers(queue)] == [3]
        ports = {one._socket.getsockname()[1] for each in pools(client) for one in each.idle}
        for each in pools(client):
            each.close_idle(used_before_s=clock_s())

        def is_listed_by_its_stream() -> bool:
            [listed] = consumers(queue)
            assert (listed["received"], listed["working"]) == (3, True)
            return int(listed["address"].rpartition(":")[2]) not in ports

        wait_until("the node has noticed the closed connections", is_listed_by_its_stream)

    with_queue(scenario)


def test_long_poll__returns_a_later_message_and_fails_when_the_client_closes():
    def scenario(client, queue):
        with ThreadPoolExecutor(1) as thread:
            for end in (lambda: queue.send(1), client.close):
                poll = thread.submit(queue.receive, wait=None)
                wait_until("it waits", lambda: consumers(queue)[0]["waiting"])
                if end():
                    assert [message.body for message in poll.result(10)] == [1]
            with pytest.raises(Closed):
                poll.result(10)

    with_queue(scenario)
