"""`wait_for` and `wait_for_any` against real cache nodes."""

import asyncio
import threading
from contextlib import asynccontextmanager
from datetime import timedelta

import pytest

from dss.base.errors import Invalid
from dss.client import Closed, connect
from dss.client.cache import waits
from helpers.in_process.cache_client import run_blocking, run_with_cache_clients
from helpers.in_process.cache_cluster import cluster
from helpers.in_process.cache_http import http
from helpers.waiting import run, until


@asynccontextmanager
async def connected(folder):
    """Yield a cluster, a client of cache-1, and a client of cache-2."""
    async with (
        cluster(folder) as nodes,
        http(nodes) as (_, one, two),
        connect(str(one(""))) as first,
        connect(str(two(""))) as second,
    ):
        yield nodes, first, second


def watches(nodes):
    return sum(n.service.core.directory.load_leases.watches.count for n in nodes.nodes.values())


def misses(nodes):
    return sum(node.service.diagnostics.stats().misses for node in nodes.nodes.values())


@pytest.mark.parametrize("home", ["cache-1", "cache-2"])
def test_key_is_written__waiters_wake_without_polling(tmp_path, monkeypatch, home):
    # Only a write can end the watch.
    monkeypatch.setattr("dss.server.services.cache.service.CACHE_WATCH_MS", 600_000)

    async def main():
        async with connected(tmp_path) as (nodes, one, two):
            key = nodes.key_at(home)
            waiting = asyncio.gather(*(one.cache.wait_for(key) for _ in range(3)))
            await until(lambda: watches(nodes) == 1)
            await asyncio.sleep(0.3)
            assert misses(nodes) <= 3  # polling would have read the key at least five times
            version = await two.cache.set(key, {"n": 1}, ttl=3_600)
            for entry in await waiting:
                assert (entry.value, entry.version, entry.ttl > 3_000) == ({"n": 1}, version, True)
            assert watches(nodes) == 0

    run(main())


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("over_http", [False, True])
def test_only_a_new_visible_value_of_the_type__ends_the_wait(tmp_path, over_http):
    async def scenario(one, two):
        started = await two.cache.set("task", 1)
        assert (await one.cache.wait_for("task", wait=0)).value == 1
        assert (await one.cache.wait_for("task", wait=0.0001)).value == 1
        assert await one.cache.wait_for("task", after=started, wait=timedelta(0, 0.05)) is None
        await two.cache.set("tagged", 1, tags=["t"])
        await two.cache.forget("t")
        keys = {"task": started, "tagged": ""}
        waiting = asyncio.create_task(one.cache.wait_for_any(keys, type=int))
        await two.cache.delete("task")
        await two.cache.set("task", ["not an int"])
        await asyncio.sleep(0.1)
        assert not waiting.done()
        await two.cache.set("tagged", 2)
        assert {key: entry.value for key, entry in (await waiting).items()} == {"tagged": 2}

    run_with_cache_clients(tmp_path, scenario, over_http=over_http)


def test_many_keys__each_is_reported_and_the_rest_are_not_read_again(tmp_path, monkeypatch):
    monkeypatch.setattr(waits, "BATCH_ITEMS_MAX", 20)
    monkeypatch.setattr("dss.server.services.cache.service.CACHE_WATCH_MS", 600_000)

    async def main():
        async with connected(tmp_path) as (nodes, one, two):
            keys = [f"result/{n}" for n in range(30)]
            waiting = asyncio.create_task(one.cache.wait_for_any(keys))
            await until(lambda: watches(nodes) == len(keys))
            for _ in range(10):
                key = keys.pop()
                await two.cache.set(key, key)
                assert list(await waiting) == [key]
                waiting = asyncio.create_task(one.cache.wait_for_any(list(keys)))
            assert misses(nodes) < 150  # reading the rest in each round would add 250
            waiting.cancel()

    run(main())


def test_many_keys__the_node_reads_only_a_few_at_a_time(tmp_path, monkeypatch):
    monkeypatch.setattr("dss.server.services.cache.waits.CACHE_WAIT_READS_MAX", 3)

    async def main():
        async with connected(tmp_path) as (nodes, one, _):
            service, reads, in_flight = nodes.nodes["cache-1"].service, [], []
            read = service.read

            def counting_read(key):
                reads.append(read(key))
                in_flight.append(sum(not each.done() for each in reads))
                return reads[-1]

            service.read = counting_read
            waiting = asyncio.create_task(one.cache.wait_for_any(map(str, range(30))))
            await until(lambda: watches(nodes) == 30)
            assert max(in_flight) == 3
            waiting.cancel()

    run(main())


def test_more_callers_than_requests__all_are_served(tmp_path, monkeypatch):
    monkeypatch.setattr(waits, "LONG_REQUESTS_MAX", 2)
    monkeypatch.setattr(waits, "REQUESTS_MAX", 3)

    async def scenario(one, two):
        waiting = []
        for number in range(12):
            waiting.append(asyncio.create_task(one.cache.wait_for(f"k{number}")))
            await asyncio.sleep(0.002)
            assert len(one.cache._waits._tasks) <= 3
        waiting.pop().cancel()
        await two.cache.set("k10", 10)
        assert (await waiting[10]).value == 10
        await two.cache.set_many({f"k{number}": number for number in range(10)})
        assert [entry.value for entry in await asyncio.gather(*waiting)] == list(range(11))
        assert not one.cache._waits._callers

    run_with_cache_clients(tmp_path, scenario)


def test_node_at_its_limit__the_client_polls(tmp_path, monkeypatch):
    monkeypatch.setattr("dss.server.services.cache.waits.CACHE_WATCHES_MAX", 5)

    async def main():
        async with connected(tmp_path) as (nodes, one, two):
            waiting = asyncio.create_task(one.cache.wait_for_any(map(str, range(10))))
            await until(lambda: misses(nodes) >= 20)
            assert watches(nodes) == 0
            await two.cache.set("7", "seven")
            assert list(await waiting) == ["7"]

    run(main())


def test_bad_key__fails_only_its_own_caller(tmp_path):
    async def scenario(one, two):
        good = asyncio.create_task(one.cache.wait_for("good"))
        for key, options, message in (
            ("k" * 300, {}, "at most 256 bytes"),
            (7, {}, "a cache key is a str"),
            ("k", {"after": "yesterday"}, "after is what set"),
            ("k", {"wait": -1}, "wait is a number of seconds"),
        ):
            with pytest.raises(Invalid, match=message):
                await one.cache.wait_for(key, **options)
        await two.cache.set("good", 1)
        assert (await good).value == 1
        assert await one.cache.wait_for_any([]) == {}

    run_with_cache_clients(tmp_path, scenario)


def test_client_closes__its_waits_end_on_both_sides(tmp_path):
    async def main():
        async with connected(tmp_path) as (nodes, one, _):
            waiting = asyncio.create_task(one.cache.wait_for("k"))
            on_node = nodes.nodes["cache-1"].service.waits
            await until(lambda: on_node.waited_keys)
            await one.aclose()
            with pytest.raises(Closed):
                await waiting
            await until(lambda: not on_node.waited_keys)

    run(main())


def test_blocking_client__waits_while_another_thread_writes(tmp_path):
    def scenario(client):
        assert client.cache.wait_for_any(iter("ab"), wait=0.01) == {}
        writer = threading.Timer(0.05, client.cache.set, ("b", 2))
        writer.start()
        assert client.cache.wait_for("b").value == 2
        writer.join()

    run_blocking(tmp_path, scenario)
