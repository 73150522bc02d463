"""The clients send frequent cache writes straight to each key's home node."""

import asyncio
import json
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from dss.client import connect, sync
from dss.client.transport.cache_router import VALID_S
from dss.server.core.ring.ring import Ring
from helpers.processes.cache_nodes import CacheNodes
from helpers.processes.dss_up import request
from helpers.processes.fault_proxy import HOLD, FaultProxy
from helpers.waiting import run

RING = Ring(["cache-1", "cache-2"])
KEY = next(key for key in map(str, range(100)) if RING.home(key) == "cache-2")
"""A key whose home is not cache-1, the node that the clients connect to."""


@pytest.fixture
def start(tmp_path):
    """Return a function that starts two cache nodes, after `prepare` has configured them."""
    with ExitStack() as stack:

        def start(name="data", prepare=lambda nodes: None):
            nodes = CacheNodes(tmp_path / name, 2)
            stack.callback(nodes.stop)
            prepare(nodes)
            nodes.start()
            return nodes

        yield start


def stats(nodes, name):
    return request("GET", f"{nodes.url(name)}/v1/cache:stats").body


def advertise(port):
    """Return a `prepare` function that makes cache-1 tell clients that cache-2 is at `port`."""

    def prepare(nodes):
        env = nodes.env_of("cache-1")
        peers = json.loads(env["CACHE_PEERS"])
        peers[1]["port"] = port
        env["CACHE_PEERS"] = json.dumps(peers)

    return prepare


def write_until_routed(nodes, client):
    before = stats(nodes, "cache-2")["writes"]

    def routed():
        for _ in range(50):
            client.cache.set(KEY, "value")
        return stats(nodes, "cache-2")["writes"] > before

    nodes.until(routed, "a write reaches its home directly")


def count_for_a_second(client):
    """Increment the key at a rate at which the client tries to route, and return the last sum."""
    end = time.monotonic() + 1
    total = 0
    while time.monotonic() < end or total < 100:
        total += 1
        assert client.cache.incr(KEY) == total
    return total


@pytest.mark.slow
@pytest.mark.smoke
def test_frequent_writes__go_to_the_home_and_invalidate_the_default_nodes_copy(start):
    nodes = start()
    with sync.connect(nodes.url("cache-1")) as writer, sync.connect(nodes.url("cache-1")) as reader:
        write_until_routed(nodes, writer)
        for number in range(100):
            writer.cache.set(KEY, number)
            assert reader.cache.get(KEY) == number
        assert stats(nodes, "cache-2")["hits"] == 0


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("many", [False, True], ids=["get", "get_many"])
def test_read_modify_write__stays_on_the_default_node(start, many):
    nodes = start()
    with sync.connect(nodes.url("cache-1")) as client:
        write_until_routed(nodes, client)
        before = stats(nodes, "cache-2")["writes"]
        for _ in range(100):
            value = client.cache.get_many([KEY])[KEY] if many else client.cache.get(KEY)
            client.cache.delete(KEY)
            client.cache.set(KEY, value + "+")
        assert stats(nodes, "cache-2")["writes"] == before


@pytest.mark.slow
def test_asyncio_client__writes_at_the_home_in_call_order_and_reads_its_writes(start):
    nodes = start()

    async def main():
        async with connect(nodes.url("cache-1")) as client:
            cache = client.cache
            while stats(nodes, "cache-2")["writes"] < 500:
                versions = await asyncio.gather(*(cache.set(KEY, n) for n in range(20)))
                assert versions == sorted(versions)
                await asyncio.gather(cache.set(KEY, "first"), cache.set_many({KEY: "second"}))
                assert await cache.get(KEY) == "second"
                for number in range(10):
                    await cache.set(KEY, number)

    run(main(), 60)


@pytest.mark.slow
def test_home_restarts_gracefully__no_write_fails_and_routing_resumes(start):
    nodes, stop = start(), threading.Event()

    def write(client):
        while not stop.is_set():
            client.cache.set(KEY, "value")

    with sync.connect(nodes.url("cache-1")) as client, ThreadPoolExecutor() as pool:
        write_until_routed(nodes, client)
        writer = pool.submit(write, client)
        try:
            nodes.send(["cache-2"], signal.SIGTERM)
            nodes.wait_for_exit("cache-2")
            nodes.start_node("cache-2")
            nodes.wait_ready()
            write_until_routed(nodes, client)
        finally:
            stop.set()
        writer.result()


@pytest.mark.slow
def test_home_hangs__writes_after_the_failover_avoid_it(start):
    nodes = start()
    with sync.connect(nodes.url("cache-1")) as client:
        write_until_routed(nodes, client)
        nodes.send(["cache-2"], signal.SIGSTOP)
        try:
            nodes.until(lambda: nodes.failed_over_nodes("cache-1"), "cache-1 takes over")
            time.sleep(VALID_S)
            client.cache.delete(KEY)
            end = time.monotonic() + 1
            while time.monotonic() < end:
                client.cache.set(KEY, "value")  # On the hung node, this would be Indeterminate.
        finally:
            nodes.send(["cache-2"], signal.SIGCONT)


@pytest.mark.slow
def test_only_the_clients_path_to_the_home_is_silent__later_writes_avoid_it(start, request):
    proxy = FaultProxy()
    request.addfinalizer(proxy.stop)

    def prepare(nodes):
        (port,) = proxy.listen([("client", "home", nodes.port("cache-2"))])
        advertise(port)(nodes)

    nodes = start(prepare=prepare)
    local = next(key for key in map(str, range(100)) if RING.home(key) == "cache-1")
    with sync.connect(nodes.url("cache-1")) as client:
        write_until_routed(nodes, client)
        proxy.change([("client", "home"), ("home", "client")], HOLD)
        end = time.monotonic() + 2 * VALID_S
        while time.monotonic() < end:  # The router keeps refreshing its routes.
            client.cache.set(local, "value")
        for _ in range(100):
            client.cache.set(KEY, "value")  # On the silent path, this would be Indeterminate.


@pytest.mark.slow
def test_advertised_address_belongs_to_another_cluster__gets_no_write(start):
    other = start("other")

    nodes = start(prepare=advertise(other.port("cache-2")))
    listed = request("GET", f"{nodes.url('cache-1')}/v1/cluster").body["nodes"]
    assert other.url("cache-2") in [node["url"] for node in listed]
    with sync.connect(nodes.url("cache-1")) as client:
        assert count_for_a_second(client) == client.cache.get(KEY, type=int)
    assert stats(other, "cache-2")["writes"] == 0
