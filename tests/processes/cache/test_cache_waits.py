"""Waiting for cache keys while nodes fail, and on nodes of the released version."""

import signal
from concurrent.futures import ThreadPoolExecutor

import pytest

from dss.client import sync
from dss.server.core.ring.ring import Ring
from helpers.processes.dss_up import request

pytestmark = pytest.mark.slow


def key_per_node(caches, prefix):
    ring = Ring(caches.names("cache"))
    return list({ring.home(f"{prefix}/{n}"): f"{prefix}/{n}" for n in range(100)}.values())


def misses(caches):
    urls = (f"{caches.url(name)}/v1/cache:stats" for name in caches.running())
    return sum(request("GET", url).body["misses"] for url in urls)


def wait_across(caches, prefix, event):
    """Start to wait for a key on each node, call `event`, write the keys, and check the results."""
    keys, before = key_per_node(caches, prefix), misses(caches)
    with ThreadPoolExecutor() as pool, sync.connect(caches.url("cache-1")) as client:
        waiting = [pool.submit(client.cache.wait_for, key, wait=120) for key in keys]
        caches.until(lambda: misses(caches) >= before + len(keys), "the keys have been read")
        event()
        with sync.connect(caches.url("cache-3")) as writer:
            writer.cache.set_many({key: key for key in keys})
        assert [each.result(timeout=60).value for each in waiting] == keys


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
@pytest.mark.parametrize("name", ["cache-1", "cache-2"])
def test_node_stops__the_wait_continues(caches, name, number):
    def stop():
        caches.send([name], number)
        caches.wait_for_exit(name)
        caches.until(lambda: caches.failed_over_nodes(*caches.running()), "its keys fail over")

    wait_across(caches, "stop", stop)
