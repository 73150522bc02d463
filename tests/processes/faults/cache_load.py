"""Clients that continuously write and read cached values, and check every read for staleness.

Each key has one writer, and one reader per node. A client never switches nodes, so a partitioned
node keeps receiving reads for its cached copies while clients of other nodes write.
"""

import itertools
import threading
import time
from collections.abc import Callable

from dss.server.core.ring.ring import Ring
from helpers.processes.cache_nodes import CacheNodes
from helpers.processes.dss_up import request

REQUEST_INTERVAL_S = 0.04
TIMEOUT_S = 120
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

    def check(self, min_version: int, version: int, value: bytes) -> str:
        """Record a response, and return a description of its inconsistency, or "" if it has none.

        `min_version` is the highest version that any client had seen before the request was sent.
        """
        with self._lock:
            self.newest = max(self.newest, version)
            known = self._values.setdefault(version, value)
        if version < min_version:
            newer = self._values[min_version]
            return f"{value!r} of version {version}, after {newer!r} of {min_version}"
        return "" if known == value else f"version {version} is both {known!r} and {value!r}"


class Client(threading.Thread):
    """A thread that repeatedly reads or writes one key through one node."""

    def __init__(self, load: CacheLoad, method: str, key: Key, node: str) -> None:
        super().__init__(daemon=True)
        self.load = load
        self.method = method
        self.key = key
        self.node = node
        self.responses = 0
        self.last_response_s = time.monotonic()
        self.longest_gap_s = 0.0

    def run(self) -> None:
        numbers = itertools.count()
        while not self.load.stopped.wait(REQUEST_INTERVAL_S):
            if violation := self.send_request(
                b"%d" % next(numbers) if self.method == "PUT" else None
            ):
                self.load.violations.append(
                    f"{self.method} {self.key.name} at {self.node}: {violation}"
                )

    def send_request(self, value: bytes | None) -> str:
        """Read or write the key once. Describe any stale or unexpected response, or return ""."""
        min_version, url = self.key.newest, self.load.cluster.url(self.node)
        reply = request(self.method, f"{url}/v1/cache/{self.key.name}", raw=value)
        if reply.status in (0, 429, 503, 504):
            return ""
        now = time.monotonic()
        self.longest_gap_s, self.last_response_s = (
            max(self.longest_gap_s, now - self.last_response_s),
            now,
        )
        self.responses += 1
        if reply.status == 404 and (self.load.allow_misses or not min_version):
            return ""
        if reply.status >= 300:
            return str(reply)
        return self.key.check(
            min_version, int(reply.headers["etag"].strip('"')), value or reply.body
        )


class CacheLoad:
    """A context manager that runs cache clients, and fails on exit if any saw inconsistent data.

    The clients use two keys owned by each node. Writes to one of the two keys go through the
    cluster's first node, and writes to the other go through its second node.
    """

    def __init__(self, cluster: CacheNodes) -> None:
        self.cluster = cluster
        self.stopped = threading.Event()
        self.allow_misses = False
        """True if a miss is acceptable, because the test has made the backing store lose data."""
        self.violations: list[str] = []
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
        self.stopped.set()
        for client in self.clients:
            client.join(TIMEOUT_S)
        assert self.violations == [], "\n".join([*self.violations[:20], self.cluster.report()])

    def wait_for_progress(
        self, phase: str, served: Callable[[Client], bool] = lambda client: True
    ) -> None:
        """Wait until every client for which `served(client)` is true gets new responses.

        Then print the longest gap between responses since this method was last called.
        """
        before = {client: client.responses for client in self.clients if served(client)}
        self.cluster.until(
            lambda: all(client.responses > old + 3 for client, old in before.items()),
            f"{phase}: clients get responses",
            TIMEOUT_S,
        )
        read_s, written_s = (
            max(client.longest_gap_s for client in before if client.method == method)
            for method in ("GET", "PUT")
        )
        print(f"\n{phase:<50} read gap {read_s:5.2f} s, write gap {written_s:5.2f} s", end="")
        for client in self.clients:
            client.longest_gap_s, client.last_response_s = 0.0, time.monotonic()
