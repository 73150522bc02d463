"""The servers, workers and clients of the survey."""

import asyncio
import shutil
import sys
import threading
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack, ExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import aiohttp
import redis.asyncio

from benchmarks import queue_redis
from benchmarks.processes import ChildProcess
from benchmarks.revisions import ROOT
from benchmarks.survey import app
from dss.client import Worker, connect, sync
from tools.cluster.local import clean_environment
from tools.cluster.nodes import NodeProcesses

NODE_COUNTS = (3, 3, 2)
CONNECTIONS_MAX = 1_000


class Clients(NamedTuple):
    dss: Any
    redis: Any
    tasks: SimpleNamespace


class Testbed:
    """A cluster with a worker, and the peer: one Redis that syncs every write.

    The backing store of the cache is another such Redis. `stack` stops everything.
    """

    def __init__(self, folder: Path, stack: ExitStack) -> None:
        self.folder = folder
        self.stack = stack
        self._made: dict[tuple[Any, ...], Any] = {}
        self._start_loop()
        self.redis_url = self._start_redis("peer")
        self.nodes = NodeProcesses(folder, NODE_COUNTS, {"MEMORY_URL": self._start_redis("store")})
        stack.callback(self.nodes.stop)
        self.nodes.start()
        self.endpoints = self.nodes.endpoints()
        self.dss_url = self.nodes.url("cache-1").replace("http://", "dss://")
        self.env = clean_environment() | {"DSS_ENDPOINTS": self.endpoints}
        self.start("worker", ["dss.cli.main", "worker", f"{app.__name__}:worker"])

        client = stack.enter_context(sync.connect(self.endpoints))
        peer = stack.enter_context(redis.from_url(self.redis_url))
        self.blocking = Clients(client, peer, app.register(sync.Worker(client, queue=app.QUEUE)))
        async_stack = AsyncExitStack()
        stack.callback(lambda: self.run(async_stack.aclose()))
        self.run(self._connect(async_stack))

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine on the event loop of the asyncio clients, and wait for its result."""
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def start(self, name: str, module_and_arguments: list[str], **env: str) -> None:
        """Start a Python module in a process that runs until the survey ends."""
        command = [sys.executable, "-m", *module_and_arguments]
        process = ChildProcess(command, self.folder / f"{name}.log", ROOT, self.env | env)
        self.stack.callback(process.stop)

    def once[T](self, make: Callable[..., T], *arguments: str) -> T:
        """Return `make(self, *arguments)`, which is called only the first time."""
        key = (make, *arguments)
        if key not in self._made:
            self._made[key] = make(self, *arguments)
        return self._made[key]

    def _start_loop(self) -> None:
        """Run the event loop in a thread, so that sessions stay alive during blocking jobs."""
        self._loop = asyncio.new_event_loop()
        thread = threading.Thread(target=self._loop.run_forever)
        thread.start()
        self.stack.callback(self._loop.close)
        self.stack.callback(thread.join)
        self.stack.callback(self._loop.call_soon_threadsafe, self._loop.stop)

    def _start_redis(self, name: str) -> str:
        binary = shutil.which("redis-server")
        if binary is None:
            sys.exit("redis-server is not installed: apt-get install redis-server")
        (self.folder / name).mkdir()
        server = queue_redis.Servers(binary, self.folder / name)
        self.stack.callback(server.stop)
        self.run(server.ready())
        return server.address

    async def _connect(self, stack: AsyncExitStack) -> None:
        client = await stack.enter_async_context(connect(self.endpoints))
        peer = redis.asyncio.from_url(self.redis_url, max_connections=CONNECTIONS_MAX)
        await stack.enter_async_context(peer)
        self.asyncio = Clients(client, peer, app.register(Worker(client, queue=app.QUEUE)))
        self.http = await stack.enter_async_context(aiohttp.ClientSession())
