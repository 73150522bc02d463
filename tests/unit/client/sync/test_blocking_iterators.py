"""The blocking client's iterators switch threads per page, batch their acks, and leave no lease."""

import asyncio
import gc
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import pytest

from dss.client import Closed, sync
from dss.client.queues import consumer
from dss.client.queues.requests import QueueRequests
from dss.client.sync.loop_thread import _IoThread
from helpers.clients.blocking_calls import TimeLimitError, interrupted_at
from helpers.in_process.cache_client import run_blocking
from helpers.in_process.queue_servers import run_with_queue_servers
from helpers.waiting import wait_until

NEVER_S = 3_600.0


@pytest.fixture
def switches(monkeypatch) -> list[None]:
    """Has an item for each blocking call that has run in the I/O thread."""
    run, calls = _IoThread.run, []
    monkeypatch.setattr(_IoThread, "run", lambda *args: calls.append(None) or run(*args))
    return calls


def with_queue(count: int, scenario: Callable[[sync.Queue], None]) -> None:
    def blocking(urls: list[str]) -> None:
        with sync.connect(urls) as client:
            queue = client.queue("q")
            queue.create()
            queue.send_many(range(count))
            scenario(queue)

    run_with_queue_servers(lambda setting: asyncio.to_thread(blocking, setting.urls))


def test_cache_keys__switch_threads_per_page(tmp_path: Path, switches):
    def scenario(client: sync.Client) -> None:
        values = dict.fromkeys(map(str, range(50)), 0)
        client.cache.set_many(values)
        switches.clear()
        assert set(client.cache.keys()) == values.keys()
        assert len(switches) == 2

    run_blocking(tmp_path, scenario)


@pytest.mark.parametrize("listing", ["dead_letters", "history"])
def test_long_listing__takes_few_pages_and_switches_threads_per_page(listing, switches):
    def scenario(queue: sync.Queue) -> None:
        messages = queue.receive(600)
        queue.reject(*messages)
        switches.clear()
        ids = [item.id for item in getattr(queue, listing)()]
        assert sorted(ids) == sorted(message.id for message in messages)
        assert (len(ids), len(switches)) == (600, 3)

    with_queue(600, scenario)


def test_quick_messages__share_an_ack(monkeypatch):
    monkeypatch.setattr(consumer, "ACK_LINGER_S", NEVER_S)
    call, acks = QueueRequests.call, []

    def note_ack(self, op, args, *more):
        if op == "ack":
            acks.append(args)
        return call(self, op, args, *more)

    monkeypatch.setattr(QueueRequests, "call", note_ack)

    def scenario(queue: sync.Queue) -> None:
        assert [message.body for message in queue.consume(idle=0)] == list(range(20))
        assert len(acks) == 1
        assert queue.stats()["acked"] == 20

    with_queue(20, scenario)


def test_slow_message_after_a_quick_one__does_not_delay_its_ack(monkeypatch):
    monkeypatch.setattr(consumer, "ACK_LINGER_S", 0.2)

    def scenario(queue: sync.Queue) -> None:
        with queue.consume() as messages:
            next(messages)
            next(messages)
            wait_until("the first ack", lambda: queue.stats()["acked"] == 1)

    with_queue(3, scenario)


def test_loop_fails_after_quick_messages__acks_those_and_fails_only_the_last(monkeypatch):
    monkeypatch.setattr(consumer, "ACK_LINGER_S", NEVER_S)

    def scenario(queue: sync.Queue) -> None:
        with suppress(KeyError), queue.consume() as messages:
            for message in messages:
                if message.body == 2:
                    raise KeyError
        assert {message.body: message.tries for message in queue.receive(5)} == {2: 2, 3: 1, 4: 1}
        assert queue.stats()["acked"] == 2

    with_queue(5, scenario)


def test_client_closes_after_a_quick_message__its_ack_is_sent(monkeypatch):
    monkeypatch.setattr(consumer, "ACK_LINGER_S", NEVER_S)

    def blocking(urls: list[str]) -> None:
        with sync.connect(urls) as client, sync.connect(urls) as closing:
            queue = client.queue("q")
            queue.create()
            queue.send_many(range(3))
            messages = closing.queue("q").consume()
            next(messages)
            next(messages)
            closing.close()
            assert queue.stats()["acked"] == 1

    run_with_queue_servers(lambda setting: asyncio.to_thread(blocking, setting.urls))


@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("max_deliveries", [1, 20])
def test_loop_is_interrupted_at_any_point__unseen_messages_are_requeued_unused(max_deliveries):
    def consume(queue: sync.Queue, seen: list[int]) -> None:
        for message in queue.consume():
            seen += [message.body]

    def scenario(queue: sync.Queue) -> None:
        queue.create(max_deliveries=max_deliveries, visibility=3_600)
        for step in range(20, 60):
            queue.purge()
            queue.send_many(range(8))
            seen = []
            # A traceback keeps the frames of the loop alive, as after an unhandled Ctrl-C.
            with pytest.raises(TimeLimitError) as kept, interrupted_at(step):
                consume(queue, seen)
            wait_until("no lease is left", lambda: not queue.stats()["leased"])
            left = queue.receive(8)
            unseen = {one.body: one.tries for one in left if one.body not in seen}
            assert unseen == dict.fromkeys(range(len(seen), 8), 1), (step, kept)
            queue.ack(*left)

    with_queue(0, scenario)
    gc.collect()  # An interruption can precede the start of a call's coroutine.


def test_client_closes_during_a_loop__prefetched_messages_are_requeued_and_the_loop_fails():
    def blocking(urls: list[str]) -> None:
        with sync.connect(urls) as client, sync.connect(urls) as closing:
            queue = client.queue("q")
            queue.create()
            queue.send_many(range(4))
            messages = closing.queue("q").consume()
            next(messages)
            next(messages)
            closing.close()
            # The current message may still be in use, so it keeps its lease.
            assert {one.body: one.tries for one in queue.receive(4)} == {2: 1, 3: 1}
            with pytest.raises(Closed):
                next(messages)

    run_with_queue_servers(lambda setting: asyncio.to_thread(blocking, setting.urls))
