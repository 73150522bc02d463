"""A cache node's graceful shutdown (SIGTERM) fails no request, because its keys fail over."""

import signal
import threading
import time

import pytest

from helpers.processes.cache_nodes import CacheClient, CacheNodes
from helpers.processes.dss_up import request

pytestmark = pytest.mark.slow

DOWNTIME_S = 3.0
"""Longer than any request may wait, so requests during the downtime must be served by other nodes.
"""


def failed_over_nodes(cluster: CacheNodes, name: str) -> list[str]:
    reply = request("GET", f"{cluster.url(name)}/v1/cache:stats")
    return list(reply.body["stands_in_for"]) if reply.status == 200 else []


def test_node_is_terminated_under_load_and_comes_back__no_request_fails(
    caches: CacheNodes,
) -> None:
    stop = threading.Event()
    clients = [CacheClient(caches, number, stop) for number in range(6)]
    for client in clients:
        client.start()

    def wait_for_progress() -> None:
        before = [client.done for client in clients]
        caches.until(
            lambda: all(c.done > old + 40 for c, old in zip(clients, before, strict=True)),
            "every client makes progress",
        )

    try:
        wait_for_progress()
        caches.send(["cache-2"], signal.SIGTERM)
        assert caches.wait_for_exit("cache-2") == 0, caches.report()
        assert failed_over_nodes(caches, "cache-3") == ["cache-2"], caches.report()
        time.sleep(DOWNTIME_S)
        wait_for_progress()
        caches.start_node("cache-2")
        caches.until(caches.all_ready, "cache-2 serves again")
        caches.until(lambda: failed_over_nodes(caches, "cache-3") == [], "no node is failed over")
        wait_for_progress()
    finally:
        stop.set()
        for client in clients:
            client.join(30)
    print([f"{client.longest_s:.2f}" for client in clients])
    assert [failure for client in clients for failure in client.failures] == [], caches.report()
    assert not [line for log in caches.logs.values() for line in log if '"error"' in line.lower()]
