"""Measures each lock node's availability during faults, and checks that granted locks survive."""

import threading
import time
import uuid
from collections.abc import Sequence
from itertools import pairwise

from fault_clients import HttpClient

from helpers.processes.fault_cluster import FaultCluster

PROBE_TIMEOUT_S = 0.5
"""A probe gives up after this time, because it measures when new requests are served again, not how
long old requests hang.
"""
PROBE_INTERVAL_S = 0.01


class AvailabilityMonitor:
    """Probes each node by acquiring and releasing a lock in a loop.

    The monitor also takes some locks permanently, and `assert_nothing_lost` checks them on every
    node.
    """

    def __init__(self, cluster: FaultCluster) -> None:
        self.cluster = cluster
        self.prefix = uuid.uuid4().hex[:8]
        self.grants: dict[str, list[tuple[float, float]]] = {
            name: [] for name in cluster.names("lock")
        }
        """For each node, the request time and the response time of each grant."""
        self.permanent_locks: dict[str, int] = {}
        """The token of each permanently held lock, by name."""
        self._stopped = threading.Event()
        client, url = HttpClient(), cluster.url(cluster.lock_leader())
        _, made = client.request(url, "session.create", "", {"ttl_ms": 600_000}, "")
        client.close()
        self.session = str(made["session"])
        for _ in range(3):
            self.hold_permanently(url)
        self._threads = [threading.Thread(target=self._run, args=(name,)) for name in self.grants]
        for thread in self._threads:
            thread.start()

    def hold_permanently(self, url: str) -> None:
        """Acquire a new lock through the node at `url`, and keep it for `assert_nothing_lost`."""
        client, name = HttpClient(), f"{self.prefix}/kept-{len(self.permanent_locks)}"
        status, held = client.request(url, "acquire", name, {"session": self.session}, "")
        client.close()
        assert status == 200, held
        self.permanent_locks[name] = held["token"]

    def end(self) -> None:
        self._stopped.set()
        for thread in self._threads:
            thread.join(60)
            assert not thread.is_alive()

    def _run(self, node: str) -> None:
        client, url, number, newest = HttpClient(PROBE_TIMEOUT_S), self.cluster.url(node), 0, 0
        while not self._stopped.is_set():
            name = f"{self.prefix}/{node}-{number}"
            began = time.monotonic()
            status, body = client.request(url, "acquire", name, {"session": self.session}, "")
            if status == 200:
                self.grants[node].append((began, time.monotonic()))
                token = body["token"]
                if token <= newest:  # a violation, which `assert_nothing_lost` reports
                    self.permanent_locks[f"{name} has the token {token} after {newest}"] = 0
                newest = token
                args = {"session": self.session, "token": token}
                status, body = client.request(url, "release", name, args, "")
            if status != 200:
                number += 1  # the lock may still be held, so use a new name
                time.sleep(0.02)
            time.sleep(PROBE_INTERVAL_S)
        client.close()

    def grants_since(self, names: Sequence[str], since: float) -> int:
        """Count the acquire requests that started after `since` and that these nodes granted."""
        return sum(began > since for name in names for began, _ in list(self.grants[name]))

    def wait_until_serving(self, names: Sequence[str], since: float, timeout_s: float = 30) -> None:
        """Wait until each given node has granted locks that were requested after `since`."""

        def all_serving() -> bool:
            return all(self.grants_since([name], since) > 3 for name in names)

        self.cluster.until(all_serving, f"{' '.join(names)} serve again", timeout_s)

    def gap_ms(self, names: Sequence[str], since: float, to: float) -> int:
        """Return the longest period in which none of the given nodes granted a lock.

        Only periods that start in [since, to) count.
        """
        times = sorted(ended for name in names for _, ended in list(self.grants[name]))
        line = [since, *(at for at in times if at > since), time.monotonic()]
        gaps = [b - a for a, b in pairwise(line) if a < to]
        return round(max(gaps) * 1_000)

    def assert_nothing_lost(self) -> None:
        """Assert that the locks from `hold_permanently` are still held, according to every node.

        Each lock must also still have its original fencing token.
        """
        client = HttpClient()
        for url in self.cluster.urls("lock"):
            for name, token in self.permanent_locks.items():
                assert token, name
                status, seen = client.request(url, "verify", name, {"token": token}, "")
                assert status == 200, f"{url} {name}: {seen}"
                assert (seen["valid"], seen["newest"]) == (True, token), f"{url} {name}: {seen}"
        client.close()
