"""`python -m bench.caches`: DSS' cache beside redis-py, memcached and cachebox, in one run.

All from one Python process with asyncio, as a web application would ask them. DSS has two nodes
over the same Redis that redis-py asks. Prints what is to be reached and whether it is; exits 0 all
the same: a busy machine is no defect of the code.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import secrets
import shutil
import sys
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TypeVar

import redis.asyncio as redis
import uvloop
from rich.console import Console

from bench import echo, goals, queue_redis, report
from bench.goals import Goal
from bench.measure import Workload, measure
from bench.processes import Started, free_base_port, free_ports, start_node, wait_ready
from dss.client import Client, connect
from dss.topology.model import cluster_of
from dss.topology.render_local import render_local

KEYS = 256
VALUE = b"x" * 100
MANY = 64
RESULTS = Path(__file__).parent / "results" / "caches.json"
RATIOS = (
    ("reads, 64 in flight, DSS / redis-py", "dss-get-64", "redis-get-64", 8.0),
    ("reads, 1 in flight, DSS / redis-py", "dss-get-1", "redis-get-1", 2.0),
    ("writes, 64 in flight, DSS / redis-py", "dss-put-64", "redis-put-64", 0.7),
    ("reads, 1 in flight, DSS with a near cache / redis-py", "near-get-1", "redis-get-1", 250.0),
)
"""Title, numerator, denominator, goal. Source: docs/reference/performance.md."""

T = TypeVar("T")
Get = Callable[[str], Awaitable[object]]
Put = Callable[[str, bytes], Awaitable[object]]

console = Console()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.caches", description=__doc__)
    parser.add_argument("--seconds", type=float, default=2.0, help="per load and round")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--output", type=Path, default=RESULTS)
    arguments = parser.parse_args()
    if min(arguments.seconds, arguments.rounds) <= 0:
        parser.error("--seconds and --rounds must be positive")
    uvloop.run(run(arguments))
    return 0


async def run(arguments: argparse.Namespace) -> None:
    load_before = report.warn_if_busy(console)
    folder = Path(tempfile.mkdtemp(prefix="dss-bench-"))
    workloads: list[Workload] = []
    try:
        async with contextlib.AsyncExitStack() as stack:
            workloads += await _redis_and_dss(folder, stack)
            workloads += await _memcached(folder, stack)
            workloads += [await _echo(folder, stack), *_cachebox()]
            for number in range(arguments.rounds):
                for workload in workloads if number % 2 else reversed(workloads):
                    with console.status(f"round {number + 1}: {workload.title}"):
                        await measure(workload, arguments.seconds)
    finally:  # what was measured before a failure is worth keeping
        shutil.rmtree(folder, ignore_errors=True)
        judged = _judge(workloads)
        goals.show(console, workloads, judged)
        settings = {
            "seconds": arguments.seconds, "rounds": arguments.rounds, "load_before": load_before,
        }  # fmt: skip
        goals.write(arguments.output, workloads, judged, {}, settings)
        console.print(f"written to {arguments.output}")


def _judge(workloads: list[Workload]) -> list[Goal]:
    found = [(title, report.ratio(workloads, a, b), goal) for title, a, b, goal in RATIOS]
    return [Goal(title, value, goal, "x") for title, value, goal in found if value is not None]


async def _redis_and_dss(folder: Path, stack: contextlib.AsyncExitStack) -> list[Workload]:
    binary = shutil.which("redis-server")
    if binary is None:
        sys.exit("redis-server is not installed: apt-get install redis-server")
    own = folder / "redis"
    own.mkdir()
    server = queue_redis.Servers(binary, own)
    stack.callback(server.stop)
    await server.ready()
    urls = await _cache_nodes(folder, server.address, stack)
    peer = redis.from_url(server.address)
    stack.push_async_callback(peer.aclose)
    client = await stack.enter_async_context(connect(urls))
    near = await stack.enter_async_context(connect(urls, near_cache="16 MB"))
    return [
        await _near(near),
        *await _loads("dss", "DSS", client.cache.get, client.cache.put),
        *await _loads("redis", "redis-py", peer.get, peer.set),
    ]


async def _cache_nodes(
    folder: Path, memory_url: str, stack: contextlib.AsyncExitStack
) -> list[str]:
    """Two, over that Redis. The lock and queue nodes that they know of do not run."""
    ports = [extra + n for extra in (0, 1_000) for n in (1, 11, 21, 22)]
    nodes = render_local(
        cluster_of(1, 1, 2),
        folder,
        base_port=free_base_port(ports),
        cluster_secret=secrets.token_hex(32),
    )
    urls = []
    for node in nodes:
        if node.role == "cache":
            started = start_node(node.id, {**node.env, "MEMORY_URL": memory_url}, folder)
            stack.callback(started.stop)
            await wait_ready([f"{node.url}/healthz"], started)
            urls.append(node.url)
    await wait_ready([f"{url}/readyz" for url in urls], started)
    return urls


async def _near(client: Client) -> Workload:
    """Reads of values that are in the client's own memory. A cycle has a read of each key, one
    after the other, and then lets the event loop have a turn, as any program does."""
    keys = [f"near-{number}" for number in range(KEYS)]
    for key in keys:
        await client.cache.put(key, VALUE)

    async def read(worker: int, n: int) -> int:
        get = client.cache.get
        for key in keys:
            if await get(key) != VALUE:
                raise RuntimeError("near cache: another value than the one written")
        await asyncio.sleep(0)
        return KEYS

    return Workload("near-get-1", f"DSS, near cache: {KEYS} reads", "", 1, read)


def _cachebox() -> list[Workload]:
    """As `_near`, from a cache that knows of no other process, and is not awaited."""
    try:
        import cachebox
    except ImportError as error:
        report.left_out(console, str(error), ".venv/bin/pip install -e '.[bench]'")
        return []
    keys = [f"near-{number}" for number in range(KEYS)]
    cache: cachebox.TTLCache[str, bytes] = cachebox.TTLCache(KEYS, 86_400)
    cache.update(dict.fromkeys(keys, VALUE))

    async def read(worker: int, n: int) -> int:
        get = cache.get
        for key in keys:
            if get(key) != VALUE:
                raise RuntimeError("cachebox: another value than the one written")
        await asyncio.sleep(0)
        return KEYS

    return [Workload("cachebox-get-1", f"cachebox, not coherent: {KEYS} reads", "", 1, read)]


async def _echo(folder: Path, stack: contextlib.AsyncExitStack) -> Workload:
    """What no client and server in Python can beat with one in flight."""
    port = free_ports(1)[0]
    server = Started([sys.executable, echo.__file__, str(port)], folder / "echo.log")
    stack.callback(server.stop)
    loop = asyncio.get_running_loop()
    transport, asker = await _once_up(
        server, lambda: loop.create_connection(echo.Asker, "127.0.0.1", port)
    )
    stack.callback(transport.close)

    async def ask(worker: int, n: int) -> int:
        asker.answer = loop.create_future()
        transport.write(VALUE)
        await asker.answer
        return 1

    return Workload("echo-1", "a bare echo between two event loops", "", 1, ask)


async def _once_up(server: Started, ask: Callable[[], Awaitable[T]]) -> T:
    for _ in range(100):
        server.check()
        with contextlib.suppress(OSError):
            return await ask()
        await asyncio.sleep(0.1)
    return await ask()


async def _memcached(folder: Path, stack: contextlib.AsyncExitStack) -> list[Workload]:
    binary = shutil.which("memcached")
    if binary is None:
        report.left_out(console, "memcached is not installed", "apt-get install memcached")
        return []
    try:
        import aiomcache
    except ImportError as error:
        report.left_out(console, str(error), ".venv/bin/pip install -e '.[bench]'")
        return []
    port = free_ports(1)[0]
    command = [binary, "-l", "127.0.0.1", "-p", str(port), "-u", "nobody"]
    server = Started(command, folder / "memcached.log")
    stack.callback(server.stop)
    client = aiomcache.Client("127.0.0.1", port, pool_size=MANY)
    stack.push_async_callback(client.close)

    async def get(key: str) -> bytes | None:
        return await client.get(key.encode())

    async def put(key: str, value: bytes) -> object:
        return await client.set(key.encode(), value)

    await _once_up(server, lambda: get("bench-0"))
    return await _loads("memcached", "memcached, in memory alone", get, put)


async def _loads(name: str, title: str, get: Get, put: Put) -> list[Workload]:
    """Reads of a few keys that everybody reads, and writes of as many."""
    keys = [f"bench-{number}" for number in range(KEYS)]
    for key in keys:
        await put(key, VALUE)

    async def read(worker: int, n: int) -> int:
        if await get(keys[(worker * 7 + n) % KEYS]) != VALUE:
            raise RuntimeError(f"{title}: another value than the one written")
        return 1

    async def write(worker: int, n: int) -> int:
        await put(keys[(worker * 4 + n % 4) % KEYS], VALUE)
        return 1

    return [
        Workload(f"{name}-get-1", f"{title}: reads", "", 1, read),
        Workload(f"{name}-get-{MANY}", f"{title}: reads", "", MANY, read),
        Workload(f"{name}-put-{MANY}", f"{title}: writes", "", MANY, write),
    ]


if __name__ == "__main__":
    sys.exit(main())
