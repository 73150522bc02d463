"""Failover of cache nodes that are killed or paused without warning.

Other nodes serve their keys, and no read is older than an acknowledged write. The test prints the
longest time without a response.
"""

import os
import signal
import threading
import time
from typing import Any

import pytest

from dss.server.core.ring.ring import Ring
from helpers.processes.cache_nodes import CacheNodes
from helpers.processes.dss_up import dss, request

pytestmark = pytest.mark.slow

KEYS = 4
"""The number of keys per home node."""


class Counter(threading.Thread):
    """A thread that writes increasing numbers to one key and reads them, rotating over nodes."""

    def __init__(self, cluster: CacheNodes, key: str, stop: threading.Event) -> None:
        super().__init__(daemon=True)
        self.cluster = cluster
        self.key = key
        self.stopped = stop
        self.written = self.next_node = 0
        self.violations: list[str] = []
        self.last_response_s = time.monotonic()
        self.longest_s = 0.0

    def run(self) -> None:
        number = 0
        while not self.stopped.is_set():
            number += 1
            if self.send_request("PUT", b"%d" % number) is not None:
                self.written = number
            min_value = self.written
            found = self.send_request("GET")
            if found is not None and not min_value <= int(found) <= number:
                self.violations.append(f"{self.key}: read {found!r}, {min_value} was acknowledged")

    def send_request(self, method: str, body: bytes | None = None) -> Any:
        self.next_node += 1
        names = self.cluster.names("cache")
        url = self.cluster.url(names[self.next_node % len(names)])
        reply = request(method, f"{url}/v1/cache/{self.key}", raw=body, timeout=7)
        if reply.status not in (200, 201):
            time.sleep(0.02)
            return None
        now = time.monotonic()
        self.longest_s, self.last_response_s = max(self.longest_s, now - self.last_response_s), now
        return reply.body


def pause(cluster: CacheNodes, name: str, url: str) -> int:
    """Pause a node with SIGSTOP, and return its pid.

    Retry if the node was paused while it held SQLite's write lock, which would block all other
    nodes.

    Args:
        url: the URL of a key that does not involve the paused node, used to probe for that lock.
    """
    pid = cluster.pid(name)
    while True:
        os.kill(pid, signal.SIGSTOP)
        if request("PUT", url, raw=b"1", timeout=4).status in (200, 201):
            return pid
        os.kill(pid, signal.SIGCONT)
        time.sleep(0.1)


@pytest.mark.smoke(first_only=True)
def test_nodes_killed_and_paused__keys_fail_over_and_no_read_is_stale(
    caches: CacheNodes,
) -> None:
    names, stop = caches.names("cache"), threading.Event()
    ring = Ring(names)
    keys = [
        [key for key in (f"k{n}" for n in range(1_000)) if ring.home(key) == name][:KEYS]
        for name in names
    ]
    probe_key = next(
        key for key in (f"own{n}" for n in range(1_000)) if ring.home(key) == "cache-3"
    )
    counters = [Counter(caches, key, stop) for home_keys in keys for key in home_keys]
    for counter in counters:
        counter.start()

    def wait_for_progress(phase: str) -> None:
        before = [counter.written for counter in counters]
        caches.until(
            lambda: all(c.written > old + 3 for c, old in zip(counters, before, strict=True)), phase
        )

    def longest_s() -> float:
        longest = max(counter.longest_s for counter in counters)
        for counter in counters:
            counter.longest_s = 0.0
        return longest

    try:
        wait_for_progress("all clients make progress")
        print(f"\nbefore: {longest_s():.2f} s without a response at most")
        caches.kill("cache-2")
        wait_for_progress("a killed node's keys are served elsewhere")
        assert caches.failed_over_nodes("cache-1", "cache-3") == ["cache-2"], caches.report()
        print(f"a node is killed: {longest_s():.2f} s")
        output = dss("status", "--endpoints", caches.url("cache-1")).stdout
        assert "the keys of cache-2 are served by cache-" in output
        caches.start_node("cache-2")
        caches.until(caches.all_ready, "cache-2 serves again")
        caches.until(lambda: caches.failed_over_nodes(*names) == [], "no node is failed over")
        wait_for_progress("the node serves its keys again")
        print(f"the node restarts: {longest_s():.2f} s")
        pid = pause(caches, "cache-1", f"{caches.url('cache-3')}/v1/cache/{probe_key}")
        try:
            caches.until(
                lambda: caches.failed_over_nodes("cache-2", "cache-3") == ["cache-1"],
                "cache-1 fails over",
            )
        finally:
            os.kill(pid, signal.SIGCONT)
        caches.until(
            lambda: caches.all_ready() and caches.failed_over_nodes(*names) == [], "cache-1 rejoins"
        )
        wait_for_progress("the node serves its keys again")
        print(f"a node is paused and resumed: {longest_s():.2f} s")
    finally:
        stop.set()
        for counter in counters:
            counter.join(30)
    assert [violation for counter in counters for violation in counter.violations] == [], (
        caches.report()
    )
    assert caches.metric_total("dss_cache_unknown_total") == 0, caches.report()
