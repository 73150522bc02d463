"""The near cache, against two real nodes: reads are served in-process and are never stale."""

import asyncio
import os
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from dss.client import Client, connect, sync
from dss.server.api.cache.near import NearCacheOps
from helpers.in_process.cache_cluster import Cluster, cluster
from helpers.in_process.cache_http import http
from helpers.waiting import run, until


@asynccontextmanager
async def nodes(folder: Path) -> AsyncIterator[tuple[Cluster, str, str]]:
    async with cluster(folder) as made, http(made) as (_, one, two):
        for node in made.nodes.values():
            node.service.core.near._lease_ms = 300  # longer than the default in these tests
        yield made, str(one("")), str(two(""))


def run_with_near_cache(
    folder: Path, scenario: Callable[[Cluster, Client, Client], Awaitable[None]]
) -> None:
    """Run `scenario` with a near-cache client on the first node and a plain one on the second."""

    async def main() -> None:
        async with (
            nodes(folder) as (made, one, two),
            connect(one, near_cache="1 MB") as near,
            connect(two) as other,
        ):
            await scenario(made, near, other)

    run(main())


async def read_until_cached(client: Client, key: str) -> None:
    """Read `key` until its value is in the client's near cache."""
    near = client.cache.near
    assert near is not None
    for _ in range(1_000):
        if near.find(key) is not None:
            return
        await client.cache.get(key)
        await asyncio.sleep(0.005)
    raise AssertionError(f"{key} was never stored in the near cache")


def test_value_read_often__read_without_a_request(tmp_path: Path) -> None:
    async def scenario(made: Cluster, near: Client, other: Client) -> None:
        values: dict[str, Any] = {"text": "t", "bytes": b"\xff", "number": 5, "list": [1, {"a": 2}]}
        for key, value in values.items():
            await other.cache.set(key, value, ttl=60)
            await read_until_cached(near, key)
            assert await near.cache.get(key) == value
            entry = await near.cache.entry(key)
            assert entry is not None
            assert (entry.value, entry.ttl is not None) == (value, True)
        await read_until_cached(near, "list")
        hits = [node.service.core.agent.counters.hits for node in made.nodes.values()]
        (await near.cache.get("list")).append(3)
        assert await near.cache.get("list", type=list[Any]) == [1, {"a": 2}]
        assert await near.cache.get_or_load("list", lambda: None) == [1, {"a": 2}]
        assert hits == [node.service.core.agent.counters.hits for node in made.nodes.values()]

    run_with_near_cache(tmp_path, scenario)


@pytest.mark.slow
@pytest.mark.smoke
def test_concurrent_writes__no_later_read_is_stale(tmp_path: Path) -> None:
    async def scenario(made: Cluster, near: Client, other: Client) -> None:
        for node in made.nodes.values():
            node.service.core.near.quiet_ms = 0
        written = hits = reads = 0
        ended = False

        async def write() -> None:
            nonlocal written, ended
            for number in range(1, 101):
                writer = near if number % 3 == 0 else other
                await writer.cache.set("k", number)
                written = number
                await asyncio.sleep(0.01)
            ended = True

        await other.cache.set("k", 0)
        writing = asyncio.create_task(write())
        assert near.cache.near is not None
        while not ended:
            least = written
            hits += near.cache.near.find("k") is not None
            assert await near.cache.get("k") >= least
            reads += 1
            await asyncio.sleep(0)
        await writing
        assert hits > 100, (hits, reads)

    run_with_near_cache(tmp_path, scenario)


def test_idle_client__its_lease_expires_and_is_not_renewed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dss.client.cache.near_cache.IDLE_S", 0.3)

    async def scenario(made: Cluster, near: Client, other: Client) -> None:
        await other.cache.set("k", "v")
        await read_until_cached(near, "k")
        core = made.nodes["cache-1"].service.core
        await until(lambda: not core.near.clients)
        await read_until_cached(near, "k")

    run_with_near_cache(tmp_path, scenario)


def test_event_loop_blocked_beyond_the_lease__reads_no_stale_value(tmp_path: Path) -> None:
    async def main() -> None:
        async with nodes(tmp_path) as (_, one, two), connect(two) as other:

            def blocking() -> None:
                """Read in a separate event loop, and block it until the write has finished."""

                async def reader() -> None:
                    async with connect(one, near_cache="1 MB") as near:
                        await read_until_cached(near, "k")
                        held_up.set()
                        written.wait(60)
                        assert await near.cache.get("k") == "new"

                asyncio.run(reader())

            held_up, written = threading.Event(), threading.Event()
            await other.cache.set("k", "old")
            reading = asyncio.create_task(asyncio.to_thread(blocking))
            await asyncio.to_thread(held_up.wait)
            try:
                await other.cache.set("k", "new")  # completes when the lease expires
            finally:
                written.set()
            await reading

    asyncio.run(main())


def test_node_without_near_cache_support__reads_go_to_the_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(NearCacheOps, "ops", lambda self: {})

    async def scenario(made: Cluster, near: Client, other: Client) -> None:
        await other.cache.set("k", "v")
        for _ in range(20):
            assert await near.cache.get("k") == "v"
        assert near.cache.near is not None
        assert near.cache.near.find("k") is None

    run_with_near_cache(tmp_path, scenario)


def test_closed_client__no_write_waits_for_it(tmp_path: Path) -> None:
    async def scenario(made: Cluster, near: Client, other: Client) -> None:
        await other.cache.set("k", "v")
        await read_until_cached(near, "k")
        await near.aclose()
        await other.cache.set("k", "new")
        core = made.nodes["cache-1"].service.core
        assert core.agent.counters.near_silent == 0
        assert not core.near.lines

    run_with_near_cache(tmp_path, scenario)


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_blocking_client__reads_new_values_and_its_fork_has_no_cached_entries(
    tmp_path: Path,
) -> None:
    def blocking(url: str) -> None:
        with sync.connect(url, near_cache="1 MB") as client:
            client.cache.set("k", {"a": 1})
            near = client.cache._inner.near
            assert near is not None
            for _ in range(1_000):
                assert client.cache.get("k") == {"a": 1}
                if near.find("k") is not None:
                    break
                time.sleep(0.005)
            assert near.find("k") is not None
            client.cache.set("k", "new")
            assert client.cache.get("k") == "new"
            child = os.fork()
            if child == 0:
                os._exit(0 if near.find("k") is None else 1)
            assert os.waitpid(child, 0)[1] == 0

    async def main() -> None:
        async with nodes(tmp_path) as (_, one, _two):
            await asyncio.to_thread(blocking, one)

    asyncio.run(main())
