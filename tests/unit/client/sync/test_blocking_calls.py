"""The blocking client keeps the caller's code off its I/O thread, and no call hangs."""

import asyncio
import gc
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from dss.client import Client, Closed, DssError, Invalid, connect, sync
from dss.client.sync.loop_thread import _Call
from helpers.clients.blocking_calls import TimeLimitError, interrupted_at
from helpers.fakes.cluster import FakeCluster, in_thread, run_with_fake_cluster
from helpers.in_process.cache_client import run_blocking
from helpers.waiting import until, wait_until


def test_iterables__are_consumed_in_the_callers_thread(tmp_path: Path) -> None:
    def scenario(client: sync.Client) -> None:
        threads = []

        def lazy(*items: str) -> Iterator[str]:
            threads.append(threading.current_thread())
            yield from items

        cache = client.cache
        cache.set("p/1", 1, tags=lazy("t"))
        cache.add("p/2", 2, tags=lazy("t"))
        cache.set_many({"p/3": 3}, tags=lazy("t"))
        cache.claim("p/3", tags=lazy("t"))
        cache.get_or_load("p/3", int, tags=lazy("t"))
        client.queue("q").redrive(lazy())
        client.queue("q").drop_dead(lazy())
        assert threads == [threading.current_thread()] * 7
        assert cache.get_many(cache.keys("p/")) == {"p/1": 1, "p/2": 2, "p/3": 3}
        assert cache.delete_many(cache.keys("p/")) == 3

    run_blocking(tmp_path, scenario)


def test_one_string_as_keys__is_refused() -> None:
    def scenario(client: sync.Client) -> None:
        for method in (client.cache.get_many, client.cache.delete_many):
            for keys in ("ab", b"ab"):
                with pytest.raises(Invalid, match="keys takes a list"):
                    method(keys)

    in_thread(FakeCluster(), scenario)


def test_call_from_the_io_thread__raises_and_the_client_stays_usable() -> None:
    def scenario(client: sync.Client) -> None:
        async def call(function: Callable[[], Any], _: Client) -> None:
            function()

        for function in (partial(client.cache.get, "k"), client.close):
            with pytest.raises(Invalid, match="its own I/O thread"):
                client.run(partial(call, function))
        with pytest.raises(SystemExit):
            client.run(partial(call, sys.exit))
        assert client.cache.get("k") is None

    in_thread(FakeCluster(), scenario)


def test_close__ends_every_blocked_call() -> None:
    fake = FakeCluster()

    def scenario(holder: sync.Client) -> None:
        client = sync.connect(fake.urls[0])
        busy, shared = holder.lock("busy"), client.lock("own", owner="me", wait=None)
        busy.acquire()
        shared.acquire()
        observed = client.election("e").observe()
        next(observed)
        calls = [
            partial(next, observed),
            client.election("busy").campaign,
            shared.acquire,
            partial(client.queue("q").receive, wait=None),
            partial(next, client.queue("q").consume()),
            partial(client.run, lambda _: asyncio.Event().wait()),
        ]
        with ThreadPoolExecutor(len(calls)) as pool:
            blocked = [pool.submit(call) for call in calls]
            wait_until("all calls wait", lambda: len(client._loop._running._calls) == len(calls))
            wait_until("the campaign waits", lambda: fake.machine.waiting)
            client.close()
            assert [type(each.exception(30)) for each in blocked] == [Closed] * len(calls)
        busy.release()
        assert fake.machine.held == 0

    in_thread(fake, scenario)


def test_calls_that_race_with_close__all_end() -> None:
    def scenario(client: sync.Client) -> None:
        def read_for_ever() -> None:
            while True:
                reads.append(client.cache.get("k"))

        reads: list[None] = []
        with ThreadPoolExecutor(8) as pool:
            readers = [pool.submit(read_for_ever) for _ in range(8)]
            wait_until("the threads read", lambda: len(reads) > 20)
            client.close()
            assert all(isinstance(each.exception(30), DssError) for each in readers)

    in_thread(FakeCluster(), scenario)


def test_asyncio_client_is_closed__observer_raises_closed() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        async def observe() -> None:
            async for leader in client.election("e").observe():
                seen.append(leader)

        seen: list[Any] = []
        observer = asyncio.create_task(observe())
        await until(lambda: seen)
        await client.aclose()
        with pytest.raises(Closed):
            await observer

    run_with_fake_cluster(scenario)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.filterwarnings("ignore:coroutine .* was never awaited")
@pytest.mark.parametrize("kind", ["lock", "semaphore", "election"])
def test_interruption_at_any_point_of_a_with_block__leaves_nothing_held(kind: str) -> None:
    fake = FakeCluster()

    def scenario(client: sync.Client) -> None:
        handle = getattr(client, kind)("a", **({"limit": 1} if kind == "semaphore" else {}))
        step = 0
        while True:
            step += 1
            try:
                with interrupted_at(step), handle:
                    pass
            except TimeLimitError:
                wait_until(f"step {step} is undone", lambda: is_free(client))
            else:
                break
        assert step > 20
        gc.collect()

    def is_free(client: sync.Client) -> bool:
        thread = client._loop._running
        client.run(lambda _: asyncio.sleep(0))
        return not (thread._background or fake.machine.held or fake.machine.waiting)

    in_thread(fake, scenario)


@pytest.fixture
def interrupt_next_result(monkeypatch: pytest.MonkeyPatch) -> Callable[[], None]:
    """Return a function that makes the next call raise just after its task has succeeded."""
    outcome = _Call.outcome

    def interrupted(call: _Call[Any]) -> None:
        monkeypatch.setattr(_Call, "outcome", outcome)
        outcome(call)
        raise TimeLimitError

    return lambda: monkeypatch.setattr(_Call, "outcome", interrupted)


def test_interrupted_receive_and_session__are_undone(
    interrupt_next_result: Callable[[], None],
) -> None:
    fake = FakeCluster()

    def scenario(client: sync.Client) -> None:
        client.queue("q").send(1)
        interrupt_next_result()
        with pytest.raises(TimeLimitError):
            client.queue("q").receive()
        wait_until("the message is released", lambda: fake.acked == ["r0"])
        interrupt_next_result()
        with pytest.raises(TimeLimitError), client.session():
            pass
        wait_until("the session is ended", lambda: "session.end" in fake.ops)

    in_thread(fake, scenario)


def test_interrupted_consumer__does_not_acknowledge_the_message_it_never_returned(
    interrupt_next_result: Callable[[], None],
) -> None:
    fake = FakeCluster()

    def scenario(client: sync.Client) -> None:
        client.queue("q").send_many([sync.NewMessage(1), sync.NewMessage(2)])
        with client.queue("q").consume(idle=0) as messages:
            interrupt_next_result()
            with pytest.raises(TimeLimitError):
                next(messages)
            assert next(messages).body == 1
            assert fake.acked == []

    in_thread(fake, scenario)


def test_interrupted_load_lease__is_released(
    tmp_path: Path, interrupt_next_result: Callable[[], None]
) -> None:
    def scenario(client: sync.Client) -> None:
        for claim in (client.cache.claim, partial(client.cache.get_or_load, load=int)):
            interrupt_next_result()
            with pytest.raises(TimeLimitError):
                claim("k", load_time=600)
            entry = client.cache.claim("k", wait=20)
            assert entry.claim
            client.cache.give_back("k", entry.claim)

    run_blocking(tmp_path, scenario)


def test_wrong_kind_of_with__names_the_right_one() -> None:
    async def scenario(fake: FakeCluster, client: Client) -> None:
        for manager in (connect(fake.urls), client.lock("a"), client.election("a")):
            with pytest.raises(TypeError, match="use `async with`"), manager:
                pass
        with sync.connect(fake.urls) as blocking:
            for manager in (blocking, blocking.lock("a"), blocking.election("a")):
                with pytest.raises(TypeError, match="use `with`"):
                    async with manager:
                        pass

    run_with_fake_cluster(scenario)
