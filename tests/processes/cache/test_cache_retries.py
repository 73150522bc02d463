"""`incr` and `add` while cache nodes are killed, and on nodes of the released version."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from dss.client import Indeterminate, Unavailable, sync
from dss.client.cache.request_ids import new_request_id
from dss.server.core.ring.ring import Ring
from helpers.processes.dss_up import request

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("home", ["cache-1", "cache-2"], ids=["the client's node", "another node"])
def test_home_is_killed__every_increment_counts_once(caches, home):
    ring = Ring(caches.names("cache"))
    key = next(key for key in map(str, range(100)) if ring.home(key) == home)
    sums, unknown, stop = [], [], threading.Event()

    def count(client):
        while not stop.is_set():
            try:
                sums.append(client.cache.incr(key))
            except Indeterminate as error:
                unknown.append(error)
            except Unavailable:
                continue

    def progress():
        goal = len(sums) + 300
        caches.until(lambda: len(sums) > goal, "the counter rises", 120)

    def ids_are_accepted():
        body = {"key": key, "delta": 0, "request_id": new_request_id()}
        return request("POST", f"{caches.url('cache-1')}/v1/cache:incr", body).status == 200

    caches.until(ids_are_accepted, "the nodes accept request ids")
    with sync.connect(caches.url("cache-1")) as client, ThreadPoolExecutor() as pool:
        threads = [pool.submit(count, client) for _ in range(4)]
        try:
            progress()
            caches.kill(home)
            progress()
        finally:
            stop.set()
        for thread in threads:
            thread.result()
        assert unknown == []
        assert sorted(sums) == list(range(1, client.cache.get(key, type=int) + 1))
