"""A temporary cluster with its Redis server and its clients."""

import asyncio
import shutil
import signal
import sys
import tempfile
from contextlib import AbstractContextManager, AsyncExitStack
from pathlib import Path
from typing import Any

from benchmarks import queue_redis
from benchmarks.load.cpu_limit import cpu_limit
from dss.client import Client, connect
from tools.cluster.nodes import NodeProcesses

SETTLE_S = 3.0
"""The time that a new cluster gets to raise its feature level."""


class Testbed(AsyncExitStack[None]):
    """Owns `nodes` and everything that is started for them, until the end of `async with`."""

    def __init__(self, lock: int = 1, queue: int = 0, cache: int = 0, **env: str) -> None:
        super().__init__()
        self._folder = Path(self.enter_context(tempfile.TemporaryDirectory(prefix="dss-bench-")))
        self.nodes = NodeProcesses(self._folder, (lock, queue, cache), env)
        self.redis_url = ""

    async def start(self) -> None:
        """Start the nodes, and a Redis server if there are cache nodes."""
        if self.nodes.names("cache"):
            await self._start_redis()
        self.callback(self.nodes.stop, signal.SIGKILL)
        self.nodes.start(wait=False)
        await asyncio.to_thread(self.nodes.wait_ready)
        await asyncio.sleep(SETTLE_S)

    async def _start_redis(self) -> None:
        binary = shutil.which("redis-server")
        if binary is None:
            sys.exit("redis-server is not installed: apt-get install redis-server")
        server = queue_redis.Servers(binary, self._folder)
        self.callback(server.stop)
        await server.ready()
        self.redis_url = server.address
        for name in self.nodes.names("cache"):
            self.nodes.env_of(name)["MEMORY_URL"] = server.address

    async def clients(self, count: int, **options: Any) -> list[Client]:
        """Return clients that are all configured with the same lock node as their endpoint."""
        url = self.nodes.url("lock-1")
        return [await self.enter_async_context(connect(url, **options)) for _ in range(count)]

    def limited(self, role: str, cores: float) -> AbstractContextManager[None]:
        """Limit the CPU of each node of `role` during a block."""
        return cpu_limit(map(self.nodes.pid, self.nodes.names(role)), cores)
