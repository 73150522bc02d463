"""Clients that continuously write and read cached values, and check every read for staleness.

Each key has one writer, and one reader per node. A client never switches nodes, so a partitioned
node keeps receiving reads for its cached copies while clients of other nodes write.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections.abc import Callable

from cache_nodes import CacheNodes
from cluster_process import request

from dss.core.ring.ring import Ring

PAUSE_S = 0.04
PATIENCE_S = 120
"""Guards against hangs. It is generous because a Sentinel that was starved of CPU suspends its work
for 30 s (TILT mode).
"""


class Key:
    """The versions and values of one key that clients have observed."""

    def __init__(self, name: str, home: str) -> None:
        self.name = name
        self.home = home
        self.newest = 0
        """The highest version that was acknowledged or read."""
        self._values: dict[int, bytes] = {}
        self._lock = threading.Lock()

    def judge(self, least: int, version: int, value: bytes) -> str:
        """Record a response, and return a description of the violation, or "" if there is none.

        `min_version` is the value that `newest` had before the request was sent.
        """
        with self._lock:
            self.newest = max(self.newest, version)
            known = self._values.setdefault(version, value)
        if version < least:
            return f"{value!r} of version {version}, after {self._values[least]!r} of {least}"
        return "" if known == value else f"version {version} is both {known!r} and {value!r}"


class Client(threading.Thread):
    """A thread that repeatedly reads or writes one key through one node."""

    def __init__(self, load: CacheLoad, method: str, key: Key, node: str) -> None:
        super().__init__(daemon=True)
        self.load = load
        self.method = method
        self.key = key
        self.node = node
        self.answers = 0
        self.answered_at = time.monotonic()
        self.longest_s = 0.0

    def run(self) -> None:
        numbers = itertools.count()
        while not self.load.ended.wait(PAUSE_S):
            if wrong := self.ask(b"%d" % next(numbers) if self.method == "PUT" else None):
                self.load.wrong.append(f"{self.method} {self.key.name} at {self.node}: {wrong}")

    def ask(self, value: bytes | None) -> str:
        """Send one request, and return a description of any violation in the response, or ""."""
        least, url = self.key.newest, self.load.cluster.url(self.node)
        reply = request(self.method, f"{url}/v1/cache/{self.key.name}", raw=value)
        if reply.status in (0, 429, 503, 504):
            return ""
        now = time.monotonic()
        self.longest_s, self.answered_at = max(self.longest_s, now - self.answered_at), now
        self.answers += 1
        if reply.status == 404 and (self.load.may_forget or not least):
            return ""
        if reply.status >= 300:
            return str(reply)
        return self.key.judge(least, int(reply.headers["etag"].strip('"')), value or reply.body)


class CacheLoad:
    """A context manager that runs the clients, and fails on exit if any of them saw a violation.

    Each home node has two keys. One is written through the first node, the other through the
    second.
    """

    def __init__(self, cluster: CacheNodes) -> None:
        self.cluster = cluster
        self.ended = threading.Event()
        self.may_forget = False
        """True if a miss is acceptable, because the test has made the backing store lose data."""
        self.wrong: list[str] = []
        self.clients: list[Client] = []
        nodes = cluster.names("cache")
        ring, names = Ring(nodes), (f"k{n}" for n in itertools.count())
        for home, writer in itertools.product(nodes, nodes[:2]):
            key = Key(next(name for name in names if ring.home(name) == home), home)
            self.clients.append(Client(self, "PUT", key, writer))
            self.clients += [Client(self, "GET", key, node) for node in nodes]

    def __enter__(self) -> CacheLoad:
        for client in self.clients:
            client.start()
        return self

    def __exit__(self, *_: object) -> None:
        self.ended.set()
        for client in self.clients:
            client.join(PATIENCE_S)
        assert self.wrong == [], "\n".join([*self.wrong[:20], self.cluster.report()])

    def goes_on(self, what: str, served: Callable[[Client], bool] = lambda client: True) -> None:
        """Wait until the clients that `served` selects get responses.

        Print the longest time that they went without a response since the previous call.
        """
        before = {client: client.answers for client in self.clients if served(client)}
        self.cluster.until(
            lambda: all(client.answers > old + 3 for client, old in before.items()),
            f"{what}: the keys are served",
            PATIENCE_S,
        )
        read_s, written_s = (
            max(client.longest_s for client in before if client.method == method)
            for method in ("GET", "PUT")
        )
        print(f"\n{what:<50} not read {read_s:5.2f} s, not written {written_s:5.2f} s", end="")
        for client in self.clients:
            client.longest_s, client.answered_at = 0.0, time.monotonic()
