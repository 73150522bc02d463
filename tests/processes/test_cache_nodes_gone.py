"""Failover of cache nodes that are killed or paused without warning.

Other nodes serve their keys, and no read is older than an acknowledged write. The test prints the
longest time without a response.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from typing import Any

import pytest
from cache_nodes import CacheNodes
from cluster_process import dss, request

from dss.core.ring.ring import Ring

pytestmark = pytest.mark.slow

KEYS = 4
"""The number of keys per home node."""


class Counter(threading.Thread):
    """A thread that writes increasing numbers to one key and reads them, rotating over nodes."""

    def __init__(self, cluster: CacheNodes, key: str, stop: threading.Event) -> None:
        super().__init__(daemon=True)
        self.cluster = cluster
        self.key = key
        self.ended = stop
        self.written = self.turn = 0
        self.wrong: list[str] = []
        self.answered_at = time.monotonic()
        self.longest_s = 0.0

    def run(self) -> None:
        number = 0
        while not self.ended.is_set():
            number += 1
            if self.ask("PUT", b"%d" % number) is not None:
                self.written = number
            least = self.written
            found = self.ask("GET")
            if found is not None and not least <= int(found) <= number:
                self.wrong.append(f"{self.key}: read {found!r}, {least} was acknowledged")

    def ask(self, method: str, body: bytes | None = None) -> Any:
        self.turn += 1
        names = self.cluster.names("cache")
        url = self.cluster.url(names[self.turn % len(names)])
        reply = request(method, f"{url}/v1/cache/{self.key}", raw=body, timeout=7)
        if reply.status not in (200, 201):
            time.sleep(0.02)
            return None
        now = time.monotonic()
        self.longest_s, self.answered_at = max(self.longest_s, now - self.answered_at), now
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


def test_nodes_are_killed_and_paused__their_keys_are_served_and_no_read_is_old(
    caches: CacheNodes,
) -> None:
    names, stop = caches.names("cache"), threading.Event()
    ring = Ring(names)
    keys = [
        [key for key in (f"k{n}" for n in range(1_000)) if ring.home(key) == name][:KEYS]
        for name in names
    ]
    own = next(key for key in (f"own{n}" for n in range(1_000)) if ring.home(key) == "cache-3")
    counters = [Counter(caches, key, stop) for at_home in keys for key in at_home]
    for counter in counters:
        counter.start()

    def go_on(what: str) -> None:
        before = [counter.written for counter in counters]
        caches.until(
            lambda: all(c.written > old + 3 for c, old in zip(counters, before, strict=True)), what
        )

    def longest_s() -> float:
        longest = max(counter.longest_s for counter in counters)
        for counter in counters:
            counter.longest_s = 0.0
        return longest

    try:
        go_on("all begin")
        print(f"\nbefore: {longest_s():.2f} s without an answer at most")
        caches.kill("cache-2")
        go_on("a killed node's keys are served elsewhere")
        assert caches.stood_in_for("cache-1", "cache-3") == ["cache-2"], caches.report()
        print(f"a node is killed: {longest_s():.2f} s")
        said = dss("status", "--endpoints", caches.url("cache-1")).stdout
        assert "the keys of cache-2 are served by cache-" in said
        caches.start_node("cache-2")
        caches.until(caches.all_ready, "it serves again")
        caches.until(lambda: caches.stood_in_for(*names) == [], "nobody stands in any more")
        go_on("it has its keys again")
        print(f"it comes back: {longest_s():.2f} s")
        pid = pause(caches, "cache-1", f"{caches.url('cache-3')}/v1/cache/{own}")
        try:
            caches.until(
                lambda: caches.stood_in_for("cache-2", "cache-3") == ["cache-1"], "taken over"
            )
        finally:
            os.kill(pid, signal.SIGCONT)
        caches.until(
            lambda: caches.all_ready() and caches.stood_in_for(*names) == [], "it begins anew"
        )
        go_on("it has its keys again")
        print(f"a node is paused and goes on: {longest_s():.2f} s")
    finally:
        stop.set()
        for counter in counters:
            counter.join(30)
    assert [wrong for counter in counters for wrong in counter.wrong] == [], caches.report()
    assert caches.total("dss_cache_unknown_total") == 0, caches.report()
