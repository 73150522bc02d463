"""A queue cluster for the fault tests whose nodes join, leave and lose their disks."""

import json
import shutil
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from helpers.processes.dss_up import dss, request
from helpers.processes.fault_cluster import FaultCluster

PARTITIONS = 6


class GrowingCluster(FaultCluster):
    """A cluster that starts with three queue nodes. A later node is only in its own peer list."""

    def __init__(
        self, data_dir: Path, env: Mapping[str, str], dirs: Mapping[str, Path] | None = None
    ) -> None:
        env = {"PARTITIONS": str(PARTITIONS), **env}
        super().__init__(data_dir, 5, role="queue", env=env, dirs=dirs)
        self.counts["queue"] = 3

    def env_of(self, name: str) -> dict[str, str]:
        env = super().env_of(name)
        peers = json.loads(env["QUEUE_NODES"])
        listed = [peer for peer in peers[:3] if peer["id"] != name]
        own = next((peer for peer in peers if peer["id"] == name), None)
        return {**env, "QUEUE_NODES": json.dumps([*listed, *([own] if own else [])])}

    def grow(self, count: int) -> None:
        """Start new queue nodes up to `count`, without restarting the others."""
        self.counts["queue"] = count
        for name in self.all_names():
            if not self.pid(name):
                self.start_node(name)
        self.wait_ready()

    def members(self, *words: str, expect: int = 0) -> Any:
        done = dss("members", *words, "--json", "--endpoints", self.endpoints(), timeout=120)
        assert done.returncode == expect, done.stdout + done.stderr + self.report()
        return json.loads(done.stdout if expect == 0 else done.stderr)

    def replica_counts(self) -> dict[str, int]:
        """Return the number of partitions in which each node is a voter."""
        return Counter(voter for row in self.partitions() for voter in row["voters"])

    def partitions(self) -> list[dict[str, Any]]:
        """Return each partition's status as its leader reports it."""
        replies = [request("GET", f"{url}/v1/partitions", timeout=5) for url in self.urls("queue")]
        pages = [reply.body["items"] for reply in replies if reply.status == 200]
        return [row for items in pages for row in items if "voters" in row]

    def settled(self) -> bool:
        """Return True if every partition's voters are its assigned replicas."""
        partitions = self.partitions()
        return len(partitions) == PARTITIONS and all(
            sorted(row["voters"]) == sorted(row["replicas"]) for row in partitions
        )

    def lose_disk(self, name: str) -> None:
        self.kill(name)
        shutil.rmtree(self.dir_of(name))
        self.start_node(name)
