"""Cache nodes are added and removed at runtime by editing the file named by CACHE_PEERS_FILE."""

import json
import signal
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from dss.client import sync
from helpers.processes.dss_up import request
from helpers.processes.nodes import NodeProcesses

pytestmark = pytest.mark.slow


class ResizableCluster(NodeProcesses):
    """A lock node, a queue node, and two of three cache nodes."""

    def __init__(self, data_dir: Path) -> None:
        super().__init__(data_dir, (1, 1, 3), {"PARTITIONS": "1"})
        self._peers = json.loads(super().env_of("lock-1")["CACHE_PEERS"])
        self._file = data_dir / "cache-peers.json"
        self._file.parent.mkdir(parents=True)
        self.write_peers(2)

    def write_peers(self, count: int) -> None:
        """Write the first `count` cache nodes to the peers file, which all nodes share."""
        self.counts["cache"] = count
        self._file.write_text(json.dumps(self._peers[:count], indent=2) + "\n")

    def env_of(self, name: str) -> dict[str, str]:
        env = dict(super().env_of(name))
        del env["CACHE_PEERS"]
        return {**env, "CACHE_PEERS_FILE": str(self._file)}

    def third_can_stop(self) -> bool:
        ready = request("GET", f"{self.url('cache-3')}/readyz", timeout=5)
        return "stop it" in str(ready.body)

    def advertised(self, name: str) -> list[str]:
        """Return the cache nodes that `name` advertises to clients as up."""
        nodes = request("GET", f"{self.url(name)}/v1/cluster", timeout=5).body["nodes"]
        return [node["id"] for node in nodes if node["role"] == "cache" and node["up"]]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[ResizableCluster]:
    made = ResizableCluster(tmp_path / "data")
    try:
        made.start()
        yield made
    finally:
        made.stop()


def test_two_to_three_and_back__no_client_fails_and_no_node_restarts(
    cluster: ResizableCluster,
) -> None:
    slowest = 0.0
    stopped = threading.Event()
    failures: list[str] = []

    def count(key: str) -> None:
        """Increment a counter, and check that no increment is lost or applied twice."""
        nonlocal slowest
        with sync.connect(cluster.endpoints(), cache_wait=60) as client:
            number = 0
            while not stopped.is_set():
                began = time.monotonic()
                try:
                    number += 1
                    assert client.cache.incr(key) == number
                    assert client.cache.get(key) == str(number)
                except Exception as error:
                    failures.append(f"{time.time() % 60:.3f} {key} at {number}: {error!r}"[:150])
                    return
                slowest = max(slowest, time.monotonic() - began)

    clients = [threading.Thread(target=count, args=(f"key/{n}",)) for n in range(8)]
    for each in clients:
        each.start()
    before = cluster.pids()
    for name in ("cache-3", ""):
        cluster.write_peers(3 if name else 2)
        if name:
            cluster.start_node(name)
        else:
            cluster.until(cluster.third_can_stop, "cache-3 can be stopped")
            cluster.nodes["cache-3"].send_signal(signal.SIGTERM)
            assert cluster.nodes["cache-3"].wait(30) == 0
        cluster.wait_ready()
        names = cluster.names("cache")
        for each in cluster.all_names():
            cluster.until(lambda: cluster.advertised(each) == names, f"{each} lists {names}")  # noqa: B023
    stopped.set()
    for each in clients:
        each.join()
    assert failures == [], "\n".join(failures) + cluster.report()
    assert cluster.pids() == before
    print(f"the slowest of the clients' additions and reads took {slowest:.2f} s")
