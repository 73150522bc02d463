"""Clients that write and read cached values all the time, and judge every read.

Each key has one writer, and a reader at every node. Each client stays with its node, so one that is
cut off is asked for its copies while others write.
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
"""Against hanging. A Sentinel that was kept from running does nothing for 30 s."""


class Key:
    """What clients have been told of one key."""

    def __init__(self, name: str, home: str) -> None:
        self.name = name
        self.home = home
        self.newest = 0
        """The highest version that was acknowledged or read."""
        self._values: dict[int, bytes] = {}
        self._lock = threading.Lock()

    def judge(self, least: int, version: int, value: bytes) -> str:
        """What is wrong with an answer. `least`: `newest` before it was asked for."""
        with self._lock:
            self.newest = max(self.newest, version)
            known = self._values.setdefault(version, value)
        if version < least:
            return f"{value!r} of version {version}, after {self._values[least]!r} of {least}"
        return "" if known == value else f"version {version} is both {known!r} and {value!r}"


class Client(threading.Thread):
    """Does one thing with one key at one node."""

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
        """What is wrong with the answer."""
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
    """Runs within `with`. Each home has a key for each of the first two nodes to write."""

    def __init__(self, cluster: CacheNodes) -> None:
        self.cluster = cluster
        self.ended = threading.Event()
        self.may_forget = False
        """Whether a value may be missing."""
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
        """Wait until these clients get answers; tell their longest time without one since the last
        call."""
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
