"""Lock nodes run as separate processes, so that a benchmark can kill and restart them.

`dss up` is unsuitable for this, because it restarts a killed node automatically.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from pathlib import Path
from typing import Any

import aiohttp

from bench.processes import ChildProcess, free_base_port, start_node, wait_ready
from dss.topology.model import cluster_of
from dss.topology.render_local import LocalNode, render_local

LEADER_TIMEOUT_S = 20.0
_OFFSETS = [extra + n for extra in (0, 1_000) for n in range(1, 30)]


class LockNodes:
    """A cluster of `count` lock nodes with default timeouts, and their data under `folder`."""

    def __init__(self, folder: Path, count: int = 3) -> None:
        self.folder = folder
        folder.mkdir(parents=True, exist_ok=True)
        cluster = cluster_of(lock=count, queue=1, cache=1)
        nodes = render_local(
            cluster,
            folder,
            base_port=free_base_port(_OFFSETS),
            cluster_secret=secrets.token_hex(32),
        )
        self.nodes: dict[str, LocalNode] = {node.id: node for node in nodes if node.role == "lock"}
        self.running: dict[str, ChildProcess] = {}
        self.http = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(total=5))

    @property
    def urls(self) -> list[str]:
        return [node.url for node in self.nodes.values()]

    def start(self, node_id: str) -> None:
        self.running[node_id] = start_node(node_id, self.nodes[node_id].env, self.folder)

    async def ready(self, node_id: str) -> None:
        await wait_ready([f"{self.nodes[node_id].url}/readyz"], self.running[node_id])

    async def start_all(self) -> None:
        for node_id in self.nodes:
            self.start(node_id)
        for node_id in self.nodes:
            await self.ready(node_id)

    async def status(self, node_id: str) -> dict[str, Any]:
        """Return the status of node `node_id` in the lock nodes' Raft group."""
        async with self.http.get(f"{self.nodes[node_id].url}/v1/raft/status") as response:
            groups = (await response.json())["groups"]
        found: dict[str, Any] = next(group for group in groups if group["group_id"] == 1)
        return found

    async def leader(self) -> str:
        """Wait until a running node reports that it is the leader, and return its id."""
        until = time.monotonic() + LEADER_TIMEOUT_S
        while time.monotonic() < until:
            for node_id, process in self.running.items():
                if process.process.poll() is None:
                    status = await self.status(node_id)
                    if status["role"] == "leader" and status["leader"] == node_id:
                        return node_id
            await asyncio.sleep(0.05)
        raise RuntimeError(f"the lock nodes elected no leader within {LEADER_TIMEOUT_S:.0f} s")

    async def metric(self, node_id: str, name: str) -> float:
        return await metric(self.http, f"{self.nodes[node_id].url}/metrics", name)

    def kill(self, node_id: str) -> None:
        self.running[node_id].kill()

    async def stop(self) -> None:
        await self.http.close()
        for process in self.running.values():
            process.stop()


async def metric(http: aiohttp.ClientSession, url: str, name: str) -> float:
    """Fetch the Prometheus metrics at `url`, and return the sum of the samples of `name`."""
    async with http.get(url) as response:
        text = await response.text()
    samples = [
        float(line.rpartition(" ")[2])
        for line in text.splitlines()
        if line.startswith((name + " ", name + "{"))
    ]
    if not samples:
        raise RuntimeError(f"{url} has no {name}")
    return sum(samples)
