"""Clients spread over the cache nodes and a queue's leaders, and move without disturbing calls."""

import asyncio
import itertools
import json
import math
import random
import signal
from contextlib import AsyncExitStack

import pytest

from dss.client import connect, sync
from dss.client.transport import cache_balancer, cache_router
from dss.client.transport.discovery import Nodes
from dss.client.transport.stream import Stream
from dss.server.core.ring.placement import place
from dss.server.core.ring.ring import Ring
from helpers.processes.cache_nodes import CacheNodes, load_balancer
from helpers.processes.nodes import NodeProcesses
from helpers.waiting import run, until

pytestmark = [pytest.mark.slow, pytest.mark.xdist_group("client-spreading")]
NAMES = ["cache-1", "cache-2"]
FAR_KEY, OTHER_FAR_KEY, *_ = (k for k in map(str, range(50)) if Ring(NAMES).home(k) == "cache-2")


@pytest.fixture(scope="module")
def nodes(tmp_path_factory):
    nodes = NodeProcesses(tmp_path_factory.mktemp("spread"), (1, 3, 2), {"PARTITIONS": "4"})
    try:
        nodes.start()
        yield nodes
    finally:
        nodes.stop()


@pytest.fixture(autouse=True)
def _frequent_polls(monkeypatch):
    monkeypatch.setattr(cache_balancer, "POLL_S", 0.1)
    monkeypatch.setattr(cache_balancer, "SLOW_S", math.inf)


@pytest.fixture
def ranking(monkeypatch):
    """Return the order in which every client ranks the nodes. A test may change it."""
    order = NAMES[::-1]
    monkeypatch.setattr(Nodes, "rank", lambda _, node: node != order[0])
    return order


@pytest.fixture
def polls(monkeypatch):
    """Return the list of the nodes that have responded to the clients' polls."""
    seen, choose = [], cache_balancer.CacheBalancer._choose

    def record(self, link, current, serving):
        seen.append(current)
        return choose(self, link, current, serving)

    monkeypatch.setattr(cache_balancer.CacheBalancer, "_choose", record)
    return seen


def stream_of(client):
    return client.cache._requests.channel.stream


async def stop(nodes, name):
    nodes.send([name], signal.SIGTERM)
    await asyncio.to_thread(nodes.wait_for_exit, name)


def test_equal_endpoints_and_seeds__clients_spread_and_return_after_a_restart(nodes):
    async def main():
        async with AsyncExitStack() as stack:
            clients = []
            for _ in range(30):
                random.seed(1)  # as in forked workers
                clients.append(await stack.enter_async_context(connect(nodes.url("lock-1"))))
                await clients[-1].cache.get("k")
                first.append(stream_of(clients[-1]).endpoint)
            assert set(first) == set(nodes.urls("cache"))
            await stop(nodes, "cache-2")
            await asyncio.gather(*(client.cache.get("k") for client in clients))
            nodes.start_node("cache-2")
            await until(lambda: {stream_of(client).endpoint for client in clients} == set(first))

    first, state = [], random.getstate()
    run(main(), 120)
    random.setstate(state)
    nodes.wait_ready()


@pytest.mark.parametrize("near_cache", [None, "1 MB"])
def test_moves_under_load__fail_nothing_and_keep_order_and_coherence(nodes, ranking, near_cache):
    key, done = f"count/{near_cache}", asyncio.Event()

    async def count(cache):
        calls = []
        while not done.is_set():
            calls.append(asyncio.create_task(cache.incr(key)))
            await asyncio.sleep(0)
            await (calls[-20] if len(calls) >= 20 else asyncio.sleep(0.001))
        assert await asyncio.gather(*calls) == list(range(1, len(calls) + 1))

    async def main():
        async with (
            connect(nodes.endpoints(), near_cache=near_cache) as client,
            connect(nodes.url("cache-1")) as other,
        ):
            await client.cache.incr(key, 0)  # Retries after a restart would reorder the calls.
            counting = asyncio.create_task(count(client.cache))
            waiting = asyncio.create_task(client.cache.wait_for(f"{key}/end"))
            for move in range(6):
                await other.cache.set(f"{key}/{move}", "old")
                ranking.reverse()
                while stream_of(client).endpoint != nodes.url(ranking[0]):
                    assert await client.cache.get(f"{key}/{move}") == "old"
                    await asyncio.sleep(0.005)
                await other.cache.set(f"{key}/{move}", "new")
                assert await client.cache.get(f"{key}/{move}") == "new"
            done.set()
            await other.cache.set(f"{key}/end", 1)
            await asyncio.gather(counting, waiting)

    run(main(), 120)


def test_blocking_client__moves_between_its_calls(nodes, ranking, polls):
    sums = itertools.count(1)

    def has_moved():
        for _ in range(50):
            assert client.cache.incr("blocking") == next(sums)
        return polls[-1:] == ranking[:1]

    with sync.connect(nodes.endpoints()) as client:
        for _ in range(3):
            ranking.reverse()
            nodes.until(has_moved, "the client has moved")


def test_only_given_node__is_left_only_if_it_is_slow(nodes, ranking, polls, monkeypatch):
    with sync.connect(nodes.url("cache-1")) as client:
        client.cache.get("k")
        nodes.until(lambda: len(polls) > 4, "the client has polled")
        assert set(polls) == {"cache-1"}
        monkeypatch.setattr(cache_balancer, "SLOW_S", 0)
        nodes.until(lambda: polls[-1] == "cache-2", "the client has moved")


def test_load_balancer__client_reaches_a_restarted_node_through_it(nodes, ranking, polls):
    async def main():
        await stop(nodes, "cache-2")
        names = ["cache-1"]
        async with load_balancer(nodes, names) as url, connect(url) as client:
            await client.cache.get("k")
            await until(lambda: polls)
            nodes.start_node("cache-2")
            await asyncio.to_thread(nodes.wait_ready)
            names.append("cache-2")
            await until(lambda: polls[-1] == "cache-2")
            assert stream_of(client).endpoint == url

    run(main(), 120)


def test_address_of_another_cluster__is_never_used(nodes, ranking, polls, monkeypatch, tmp_path):
    monkeypatch.setattr(cache_balancer, "SLOW_S", 0)
    own = CacheNodes(tmp_path, 2)
    peers = json.loads(own.env_of("cache-1")["CACHE_PEERS"])
    peers[1]["port"] = nodes.port("cache-2")
    own.env_of("cache-1")["CACHE_PEERS"] = json.dumps(peers)
    try:
        own.start()
        with sync.connect(own.url("cache-1")) as client:
            client.cache.get("k")
            own.until(lambda: len(polls) > 8, "the client has polled")
    finally:
        own.stop()
    assert set(polls) == {"cache-1"}


def test_backlog_of_reads__overflows_but_never_overtakes_a_write(nodes, monkeypatch):
    monkeypatch.setattr(cache_router, "OVERFLOW_CPU", math.inf)
    overflowed, submit = set(), Stream.submit

    def record(self, op, args, *more):
        if op == "get" and self.endpoint == nodes.url("cache-2"):
            overflowed.add(args["key"])
        return submit(self, op, args, *more)

    async def main():
        async with connect(nodes.url("cache-1")) as client:
            cache = client.cache
            await cache.set(FAR_KEY, 1)
            while not overflowed:
                reads = [cache.get(FAR_KEY) for _ in range(500)]
                found = await asyncio.gather(
                    cache.set(OTHER_FAR_KEY, 2), *reads[:40], cache.get(OTHER_FAR_KEY), *reads[40:]
                )
                assert found[1:].count(1) == 500
        assert overflowed == {FAR_KEY}

    monkeypatch.setattr(Stream, "submit", record)
    run(main(), 120)


def test_partitioned_queue__clients_spread_over_its_leaders(nodes):
    def nodes_in_use():
        routers = [client._queues.policy.interceptor for client in clients]
        return {router.stream_for("", {"queue": "q"}).endpoint for router in routers}

    async def main():
        url = nodes.url(place(4, nodes.names("queue"), 3)[0][0])
        async with AsyncExitStack() as stack:
            for _ in range(30):
                clients.append(await stack.enter_async_context(connect(url)))
            await clients[0].queue("q").create(partitions=4)
            while len(nodes_in_use() - {None}) < 2:
                await asyncio.gather(*(client.queue("q").send(1) for client in clients))

    clients = []
    run(main(), 60)
