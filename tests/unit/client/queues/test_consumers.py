"""`queue.consume()` against three real queue nodes: messages are settled however the loop ends."""

import asyncio
import logging
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from dss.base.errors import Invalid, NotFound
from dss.client import Client, Queue, connect, sync
from dss.client.queues import consumer, leases
from dss.client.queues.requests import QueueRequests
from dss.client.queues.subscription import START_LINGER_S
from helpers.clients.queue_stats import counts
from helpers.in_process.queue_servers import Setting, run_with_queue_servers
from helpers.waiting import until

NEVER_S = 60.0
"""A duration that no test reaches."""


def with_client(scenario: Callable[[Client, Queue], Awaitable[None]], **settings: Any) -> None:
    """Run `scenario` with a client and a new queue that has `settings`."""

    async def main(setting: Setting) -> None:
        async with connect(setting.urls) as client:
            queue = client.queue("jobs")
            await queue.create(**settings)
            await scenario(client, queue)

    run_with_queue_servers(main)


async def tries(queue: Queue, count: int) -> dict[Any, int]:
    """Receive `count` messages and return their attempt numbers, by body."""
    found: dict[Any, int] = {}
    while len(found) < count:
        found.update({one.body: one.tries for one in await queue.receive(count, wait=NEVER_S)})
    return found


def test_next_message_requested__the_previous_one_is_acknowledged() -> None:
    async def scenario(client: Client, queue: Queue) -> None:
        await queue.send_many([1, 2, 3])
        seen = []
        async for message in queue.consume(prefetch=2, idle=0):
            await counts(queue, acked=len(seen))
            seen.append(message.body)
        assert seen == [1, 2, 3]
        await counts(queue, acked=3, leased=0)

    with_client(scenario)


def test_many_short_messages__each_is_processed_once() -> None:
    async def scenario(client: Client, queue: Queue) -> None:
        await queue.send_many(range(200))
        seen = [message.body async for message in queue.consume(idle=0.1)]
        assert sorted(seen) == list(range(200))
        await counts(queue, acked=200, redelivered=0)

    with_client(scenario)


@pytest.mark.parametrize("prefetch", [1, 32])
def test_ordered_queue_with_idle_zero__ends_only_after_the_last_message_of_a_key(
    prefetch: int,
) -> None:
    async def scenario(client: Client, queue: Queue) -> None:
        for number in range(5):
            await queue.send(number, key="ann")
        assert [one.body async for one in queue.consume(prefetch, idle=0)] == [0, 1, 2, 3, 4]

    with_client(scenario, ordered=True)


def test_redelivered_message__earlier_acks_are_sent_before_it_is_yielded(monkeypatch) -> None:
    monkeypatch.setattr(consumer, "ACK_LINGER_S", NEVER_S)

    async def scenario(client: Client, queue: Queue) -> None:
        await queue.send_many([1, 2])
        await queue.nack(*await queue.receive(2))
        stream = queue._channel.stream
        async with queue.consume() as messages:
            await anext(messages)
            ack = stream.last_id + 1
            await anext(messages)
            assert ack in stream._sent

    with_client(scenario)


def test_body_raises__message_is_nacked_with_the_reason_and_the_others_are_released() -> None:
    async def scenario(client: Client, queue: Queue) -> None:
        await queue.send_many([1, 2, 3])

        async def work() -> None:
            async with queue.consume() as messages:
                async for message in messages:
                    await queue.create(max_deliveries=1)  # set earlier, this would disable prefetch
                    raise ValueError(f"cannot do {message.body}")

        with pytest.raises(ValueError, match="cannot do 1"):
            await work()
        await counts(queue, leased=0, ready=2, dead=1, released=2)
        [letter] = [letter async for letter in queue.dead_letters()]
        assert (letter.body, letter.cause) == (1, "nacked")
        assert letter.reason == "ValueError: cannot do 1"
        assert await tries(queue, 2) == {2: 1, 3: 1}

    with_client(scenario)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("max_deliveries", [1, 2, 3, 6])
def test_poison_message__does_not_dead_letter_other_messages(
    max_deliveries: int,
) -> None:
    async def scenario(client: Client, queue: Queue) -> None:
        await queue.send_many(range(12))
        done: dict[int, int] = {}
        for _ in range(max_deliveries + 2):  # The first crash comes before its start is recorded.
            messages = queue.consume(idle=0)
            while (message := await anext(messages, None)) and message.body != 2:
                done[message.body] = message.tries
            await counts(queue, acked=len(done))
            # Simulate a crash by letting all of the consumer's leases expire.
            await queue.extend(*messages._state._leases._held.values(), visibility=0.001)
            await counts(queue, leased=0)
        assert [letter.body async for letter in queue.dead_letters()] == [2]
        assert sorted(done) == [0, 1, *range(3, 12)]
        assert set(done.values()) == {1}

    with_client(scenario, max_deliveries=max_deliveries)


def test_consumer_crashes_in_a_long_message__only_that_message_uses_an_attempt() -> None:
    async def scenario(client: Client, queue: Queue) -> None:
        await queue.send_many([1, 2, 3])
        messages = queue.consume()
        await anext(messages)
        await until(lambda: not messages._state._subscription._unrecorded)
        await asyncio.sleep(START_LINGER_S)  # The second half of the linger has begun.
        await messages._state._subscription.settled(NEVER_S)
        await queue.extend(*messages._state._leases._held.values(), visibility=0.001)
        assert await tries(queue, 3) == {1: 2, 2: 1, 3: 1}

    with_client(scenario)


def test_after_an_isolated_message__prefetching_resumes() -> None:
    async def scenario(client: Client, queue: Queue) -> None:
        await queue.send_many(range(10))
        await queue.nack(*await queue.receive())
        async with queue.consume() as messages:
            for leased in (1, 1, 8):
                await anext(messages)
                await counts(queue, leased=leased)

    with_client(scenario, max_deliveries=2)


def test_last_attempt_within_a_batch__earlier_messages_are_kept_and_it_is_isolated() -> None:
    async def scenario(client: Client, queue: Queue) -> None:
        await queue.send_many(range(10))
        *before, sixth = await queue.receive(6)
        await queue.release(*before)
        await queue.nack(sixth)
        assert [message.body async for message in queue.consume(idle=0)] == list(range(10))
        await counts(queue, acked=10, released=5 + 5)

    with_client(scenario, max_deliveries=2)


def test_cancelled_while_releasing_others__nothing_stays_leased(monkeypatch) -> None:
    release = QueueRequests.release

    async def slowly(queue: Queue, *messages: Any, **more: Any) -> Any:
        releasing.set()
        await asyncio.sleep(0.05)
        return await release(queue, *messages, **more)

    async def scenario(client: Client, queue: Queue) -> None:
        await queue.send_many(range(5))
        await queue.nack(*await queue.receive(5))
        async with queue.consume() as messages:
            requesting = asyncio.ensure_future(anext(messages))
            await releasing.wait()
            requesting.cancel()
            await asyncio.wait([requesting])
        stats = await queue.stats()
        assert (stats["leased"], stats["ready"]) == (0, 5)

    releasing = asyncio.Event()
    monkeypatch.setattr(QueueRequests, "release", slowly)
    with_client(scenario, max_deliveries=2)


def test_loop_left_while_the_consumer_is_referenced__its_messages_are_requeued() -> None:
    async def scenario(client: Client, queue: Queue) -> None:
        await queue.send_many([1, 2, 3])
        messages = queue.consume()
        async for _ in messages:
            break
        assert await tries(queue, 3) == {1: 2, 2: 1, 3: 1}

    with_client(scenario)


@pytest.mark.parametrize("variant", ["raise", "break", "cancel"])
def test_bare_loop_left_and_the_client_closed__nothing_stays_leased(variant: str) -> None:
    async def work(urls: list[str]) -> None:
        async with connect(urls) as client:
            async for _ in client.queue("jobs").consume():
                if variant == "raise":
                    raise KeyError
                if variant == "break":
                    break
                working.set()
                await asyncio.sleep(NEVER_S)

    async def scenario(setting: Setting) -> None:
        async with connect(setting.urls) as client:
            queue = client.queue("jobs")
            await queue.create()
            await queue.send_many([1, 2, 3])
            task = asyncio.create_task(work(setting.urls))
            if variant == "cancel":
                await working.wait()
                task.cancel()
            await asyncio.wait([task])
            stats = await queue.stats()
            assert (stats["leased"], stats["ready"]) == (0, 3)
            assert await tries(queue, 3) == {1: 2, 2: 1, 3: 1}

    working = asyncio.Event()
    run_with_queue_servers(scenario)


def test_cancelled_while_nacking_after_an_exception__nothing_stays_leased(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    nack = QueueRequests.nack

    async def slowly(queue: Queue, *messages: Any, **more: Any) -> Any:
        leaving.set()
        await asyncio.sleep(0.05)
        return await nack(queue, *messages, **more)

    async def work(urls: list[str]) -> None:
        async with connect(urls) as client, client.queue("jobs").consume() as jobs:
            async for _ in jobs:
                raise KeyError

    async def scenario(setting: Setting) -> None:
        async with connect(setting.urls) as client:
            queue = client.queue("jobs")
            await queue.create()
            await queue.send_many([1, 2, 3])
            task = asyncio.create_task(work(setting.urls))
            await leaving.wait()
            task.cancel()
            await asyncio.wait([task])
            assert task.cancelled()
            stats = await queue.stats()
            assert (stats["leased"], stats["ready"], stats["nacked"]) == (0, 3, 1)

    leaving = asyncio.Event()
    monkeypatch.setattr(QueueRequests, "nack", slowly)
    run_with_queue_servers(scenario)


def test_loop_entered_again_after_an_exception__failed_message_is_not_acknowledged() -> None:
    async def scenario(client: Client, queue: Queue) -> None:
        await queue.send_many([1, 2])
        messages = queue.consume(idle=0.1)
        seen = []
        for _ in range(2):
            try:
                async for message in messages:
                    seen.append((message.body, message.tries))
                    if seen == [(1, 1)]:
                        raise KeyError
            except KeyError:
                pass
        assert sorted(seen) == [(1, 1), (1, 2), (2, 1)]
        await counts(queue, acked=2, nacked=1)

    with_client(scenario)


def test_two_loops_of_one_consumer__the_second_is_refused_and_the_first_continues() -> None:
    async def scenario(client: Client, queue: Queue) -> None:
        await queue.send_many([1, 2])
        messages = queue.consume(idle=0)

        async def work() -> list[int]:
            return [message.body async for message in messages]

        seen = []
        async for message in messages:
            with pytest.raises(Invalid, match="one loop per consumer"):
                await asyncio.create_task(work())
            seen.append(message.body)
        assert sorted(seen) == [1, 2]
        await counts(queue, acked=2, nacked=0)

    with_client(scenario)


def test_two_tasks_iterate_one_consumer__the_second_is_refused() -> None:
    async def scenario(client: Client, queue: Queue) -> None:
        await queue.send_many([1, 2])
        messages = queue.consume(idle=0)
        await asyncio.create_task(anext(messages))
        await anext(messages)
        await counts(queue, acked=1)
        with pytest.raises(Invalid, match="one loop per consumer"):
            await asyncio.create_task(anext(messages))
        await counts(queue, acked=1, nacked=0)

    with_client(scenario)


def test_loop_left_during_an_outage__its_failed_attempt_counts(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(consumer, "END_S", 0.1)

    async def work(setting: Setting, queue: Queue) -> None:
        async with queue.consume() as messages:
            async for _ in messages:
                asyncio.get_running_loop().call_later(0.5, setting.world.outage())
                raise KeyError

    async def scenario(setting: Setting) -> None:
        async with connect(setting.urls) as client:
            queue = client.queue("jobs")
            await queue.create()
            await queue.send(1)
            with pytest.raises(KeyError):
                await work(setting, queue)
            await counts(queue, nacked=1, released=0, leased=0)

    run_with_queue_servers(scenario)


def test_settled_by_the_loop_body__not_settled_again_and_nothing_is_logged(
    caplog: pytest.LogCaptureFixture,
) -> None:
    async def scenario(client: Client, queue: Queue) -> None:
        await queue.send_many(["ack", "nack", "reject", "release", "done"])
        seen: set[str] = set()
        async for message in queue.consume(idle=0):
            if message.body in seen:
                continue
            seen.add(message.body)
            if message.body == "nack":
                await queue.nack(message, delay=NEVER_S)
            elif message.body != "done":
                await getattr(queue, message.body)(message)
        await counts(queue, acked=3, delayed=1, dead=1, released=1, leased=0)

    with_client(scenario)
    assert [one for one in caplog.records if one.name.startswith("dss.client")] == []


def test_work_outlasts_the_lease__message_is_not_redelivered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(leases, "LEASE_S", 1.5)

    async def scenario(client: Client, queue: Queue) -> None:
        await queue.send_many([1, 2])
        async for _ in queue.consume(idle=0):
            assert await queue.receive(2, wait=2) == []
        await counts(queue, acked=2, redelivered=0)

    with_client(scenario)


def test_event_loop_blocked__messages_with_expired_leases_are_not_yielded(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(leases, "LEASE_S", 0.5)

    began, proceed = threading.Event(), threading.Event()

    async def consume(urls: list[str]) -> list[int]:
        async with connect(urls) as client:
            seen = []
            async for message in client.queue("jobs").consume(idle=0):
                seen.append(message.body)
                began.set()
                proceed.wait()  # blocks this event loop
            return seen

    async def scenario(setting: Setting) -> None:
        async with connect(setting.urls) as client:
            queue = client.queue("jobs")
            await queue.create()
            await queue.send_many([1, 2, 3])
            consuming = asyncio.to_thread(lambda: asyncio.run(consume(setting.urls)))
            consuming = asyncio.create_task(consuming)
            await asyncio.to_thread(began.wait)
            assert await tries(queue, 3) == {1: 1, 2: 1, 3: 1}
            proceed.set()
            assert await consuming == [1]
            await counts(queue, acked=0, leased=3)

    with caplog.at_level(logging.WARNING, "dss.client"):
        run_with_queue_servers(scenario)
    assert any("may be redelivered" in message for message in caplog.messages)


def test_queue_deleted_with_prefetched_messages__the_loop_raises_not_found(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(leases, "LEASE_S", 0.3)

    async def scenario(client: Client, queue: Queue) -> None:
        await queue.send_many([1] * 20)
        async with asyncio.timeout(NEVER_S):
            async for _ in queue.consume():
                await queue.delete()
                await asyncio.sleep(0.5)

    with pytest.raises(NotFound, match="jobs"):
        with_client(scenario)
    assert any("was not extended" in message for message in caplog.messages)


def test_queue_missing__the_loop_raises_not_found() -> None:
    async def scenario(client: Client, queue: Queue) -> None:
        async for _ in client.queue("none").consume():
            pass

    with pytest.raises(NotFound, match="none"):
        with_client(scenario)


@pytest.mark.parametrize("wrong", [{"prefetch": 0}, {"prefetch": 1_001}, {"idle": -1}])
def test_impossible_argument__refused_at_once(wrong: dict[str, int]) -> None:
    async def scenario(client: Client, queue: Queue) -> None:
        with pytest.raises(Invalid, match=next(iter(wrong))):
            queue.consume(**wrong)

    with_client(scenario)


def test_blocking_consumer__behaves_like_the_async_one() -> None:
    def work(urls: list[str]) -> None:
        with sync.connect(urls) as client:
            queue = client.queue("jobs")
            queue.create(max_deliveries=1)
            for number in range(3):
                queue.send(number)
            assert [message.body for message in queue.consume(idle=0)] == [0, 1, 2]
            for number in range(2):
                queue.send(number)
            messages = queue.consume(idle=0)
            for _ in messages:
                with ThreadPoolExecutor() as threads, pytest.raises(Invalid, match="one loop"):
                    threads.submit(list, messages).result()
            assert queue.stats()["acked"] == 5
            other = client.queue("others")
            other.create()
            other.send_many([1, 2])
            messages = other.consume()
            for _ in messages:
                break
            assert other.receive(wait=NEVER_S)
            assert other.name == "others"
            queue.send("bad")
            with pytest.raises(KeyError), queue.consume() as messages:
                raise KeyError(next(iter(messages)).body)

    async def scenario(setting: Setting) -> None:
        await asyncio.to_thread(work, setting.urls)
        async with connect(setting.urls) as client:
            [letter] = [letter async for letter in client.queue("jobs").dead_letters()]
            assert letter.reason == "KeyError: 'bad'"

    run_with_queue_servers(scenario)
