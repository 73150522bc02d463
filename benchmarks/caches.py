"""Benchmark the DSS cache, through the SDK, beside redis-py, memcached and cachebox.

One asyncio process generates all load. DSS runs two cache nodes, whose backing store is the Redis
server that redis-py uses. A missed performance goal does not change the exit code, because the
results depend on the machine's load.
"""

import argparse
import asyncio
import contextlib
import shutil
import sys
import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path

import redis.asyncio as redis
import uvloop
from rich.console import Console

from benchmarks import cli, echo, goals, queue_redis, report
from benchmarks.goals import Goal
from benchmarks.measure import Workload, measure
from benchmarks.processes import ChildProcess
from dss.client import Client, connect
from tools.cluster.nodes import NodeProcesses
from tools.cluster.ports import free_port

KEYS = 256
VALUE = b"x" * 100
IN_FLIGHT = 64
RESULTS = Path(__file__).parent / "results" / "caches.json"
RATIOS = (
    ("reads, 64 in flight, DSS / redis-py", "dss-get-64", "redis-get-64", 8.0),
    ("reads, 64 in flight, DSS / pipelined redis-py", "dss-get-64", "pipeline-get-64", 1.0),
    ("reads, 1 in flight, DSS / redis-py", "dss-get-1", "redis-get-1", 2.0),
    ("writes, 64 in flight, DSS / redis-py", "dss-put-64", "redis-put-64", 0.7),
    ("reads, 1 in flight, DSS with a near cache / redis-py", "near-get-1", "redis-get-1", 250.0),
)
"""The throughput ratios to report, as (title, key of the numerator's workload, key of the
denominator's workload, minimum ratio to reach).
"""

Get = Callable[[str], Awaitable[object]]
Put = Callable[[str, bytes], Awaitable[object]]

console = Console()


def main() -> int:
    parser = cli.new_parser("benchmarks.caches", __doc__, seconds=2.0, rounds=5, output=RESULTS)
    arguments = parser.parse_args()
    uvloop.run(run(arguments))
    return 0


async def run(arguments: argparse.Namespace) -> None:
    load_before = report.warn_if_busy(console)
    folder = Path(tempfile.mkdtemp(prefix="dss-bench-"))
    workloads: list[Workload] = []
    try:
        async with contextlib.AsyncExitStack() as stack:
            workloads += await redis_and_dss(folder, stack)
            workloads += await _memcached(folder, stack)
            workloads += [await _echo(folder, stack), *_cachebox()]
            for number in range(arguments.rounds):
                for workload in workloads if number % 2 else reversed(workloads):
                    with console.status(f"round {number + 1}: {workload.title}"):
                        await measure(workload, arguments.seconds)
    finally:  # report partial results after a failure
        shutil.rmtree(folder, ignore_errors=True)
        evaluated = _evaluate(workloads)
        goals.show(console, workloads, evaluated)
        settings = {
            "seconds": arguments.seconds, "rounds": arguments.rounds, "load_before": load_before,
        }  # fmt: skip
        goals.write(arguments.output, workloads, evaluated, {}, settings)
        console.print(f"Results written to {arguments.output}")


def _evaluate(workloads: list[Workload]) -> list[Goal]:
    ratios = [(title, report.ratio(workloads, a, b), goal) for title, a, b, goal in RATIOS]
    return [Goal(title, value, goal, "x") for title, value, goal in ratios if value is not None]


async def redis_and_dss(folder: Path, stack: contextlib.AsyncExitStack) -> list[Workload]:
    binary = shutil.which("redis-server")
    if binary is None:
        sys.exit("redis-server is not installed: apt-get install redis-server")
    data = folder / "redis"
    data.mkdir()
    server = queue_redis.Servers(binary, data)
    stack.callback(server.stop)
    await server.ready()
    urls = _cache_nodes(folder, server.address, stack)
    peer = redis.from_url(server.address)
    stack.push_async_callback(peer.aclose)
    client = await stack.enter_async_context(connect(urls))
    near = await stack.enter_async_context(connect(urls, near_cache="16 MB"))
    return [
        await _near_cache(near),
        *await _workloads("dss", "DSS SDK", client.cache.get, client.cache.set),
        *await _workloads("redis", "redis-py", peer.get, peer.set),
        *_pipelined(peer),
    ]


def _pipelined(peer: redis.Redis) -> list[Workload]:
    """Return workloads that send `IN_FLIGHT` commands in one pipeline.

    The SDK batches concurrent requests by itself, so these workloads have the same round trips.
    """
    keys = [f"bench-{number}" for number in range(KEYS)]

    def batch(n: int) -> list[str]:
        first = n * IN_FLIGHT % KEYS
        return keys[first : first + IN_FLIGHT]

    async def read(worker: int, n: int) -> int:
        pipeline = peer.pipeline(transaction=False)
        for key in batch(n):
            pipeline.get(key)
        if await pipeline.execute() != [VALUE] * IN_FLIGHT:
            raise RuntimeError("pipelined redis-py: read a value that was not written")
        return IN_FLIGHT

    async def write(worker: int, n: int) -> int:
        pipeline = peer.pipeline(transaction=False)
        for key in batch(n):
            pipeline.set(key, VALUE)
        await pipeline.execute()
        return IN_FLIGHT

    title = f"redis-py, pipelines of {IN_FLIGHT}"
    return [
        Workload(f"pipeline-get-{IN_FLIGHT}", f"{title}: reads", "", 1, read),
        Workload(f"pipeline-put-{IN_FLIGHT}", f"{title}: writes", "", 1, write),
    ]


def _cache_nodes(folder: Path, memory_url: str, stack: contextlib.AsyncExitStack) -> list[str]:
    """Start only the two cache nodes of a cluster, backed by `memory_url`. Return their URLs."""
    nodes = NodeProcesses(folder, (0, 0, 2), {"MEMORY_URL": memory_url})
    stack.callback(nodes.stop)
    nodes.start()
    return nodes.urls("cache")


async def _near_cache(client: Client) -> Workload:
    """Return a workload whose reads all hit the SDK's in-process near cache.

    Each iteration reads every key once and then yields to the event loop, as a real application
    would.
    """
    keys = [f"near-{number}" for number in range(KEYS)]
    for key in keys:
        await client.cache.set(key, VALUE)

    async def read(worker: int, n: int) -> int:
        get = client.cache.get
        for key in keys:
            if await get(key) != VALUE:
                raise RuntimeError("near cache: read a value that was not written")
        await asyncio.sleep(0)
        return KEYS

    return Workload("near-get-1", f"DSS SDK, near cache: reads (latency of {KEYS})", "", 1, read)


def _cachebox() -> list[Workload]:
    """Return a workload of cache hits in cachebox, to compare with the SDK's in-process cache.

    cachebox is a synchronous in-process cache with no coherence.
    """
    try:
        import cachebox
    except ImportError as error:
        report.skipped(console, str(error), ".venv/bin/pip install -e '.[bench]'")
        return []
    keys = [f"near-{number}" for number in range(KEYS)]
    cache: cachebox.TTLCache[str, bytes] = cachebox.TTLCache(KEYS, 86_400)
    cache.update(dict.fromkeys(keys, VALUE))

    async def read(worker: int, n: int) -> int:
        get = cache.get
        for key in keys:
            if get(key) != VALUE:
                raise RuntimeError("cachebox: read a value that was not written")
        await asyncio.sleep(0)
        return KEYS

    return [
        Workload(
            "cachebox-get-1", f"cachebox, not coherent: reads (latency of {KEYS})", "", 1, read
        )
    ]


async def _echo(folder: Path, stack: contextlib.AsyncExitStack) -> Workload:
    """Return the baseline workload: a TCP echo between two Python event loops."""
    port = free_port()
    server = ChildProcess([sys.executable, echo.__file__, str(port)], folder / "echo.log")
    stack.callback(server.stop)
    loop = asyncio.get_running_loop()
    transport, client = await _retry_until_up(
        server, lambda: loop.create_connection(echo.EchoClient, "127.0.0.1", port)
    )
    stack.callback(transport.close)

    async def request(worker: int, n: int) -> int:
        client.response = loop.create_future()
        transport.write(VALUE)
        await client.response
        return 1

    return Workload("echo-1", "baseline: TCP echo", "", 1, request)


async def _retry_until_up[T](server: ChildProcess, request: Callable[[], Awaitable[T]]) -> T:
    for _ in range(100):
        server.check()
        with contextlib.suppress(OSError):
            return await request()
        await asyncio.sleep(0.1)
    return await request()


async def _memcached(folder: Path, stack: contextlib.AsyncExitStack) -> list[Workload]:
    binary = shutil.which("memcached")
    if binary is None:
        report.skipped(console, "memcached is not installed", "apt-get install memcached")
        return []
    try:
        import aiomcache
    except ImportError as error:
        report.skipped(console, str(error), ".venv/bin/pip install -e '.[bench]'")
        return []
    port = free_port()
    command = [binary, "-l", "127.0.0.1", "-p", str(port), "-u", "nobody"]
    server = ChildProcess(command, folder / "memcached.log")
    stack.callback(server.stop)
    client = aiomcache.Client("127.0.0.1", port, pool_size=IN_FLIGHT)
    stack.push_async_callback(client.close)

    async def get(key: str) -> bytes | None:
        return await client.get(key.encode())

    async def put(key: str, value: bytes) -> object:
        return await client.set(key.encode(), value)

    await _retry_until_up(server, lambda: get("bench-0"))
    return await _workloads("memcached", "memcached, not persistent", get, put)


async def _workloads(name: str, title: str, get: Get, put: Put) -> list[Workload]:
    """Fill a cache with `KEYS` keys, and return the workloads that read and write those keys."""
    keys = [f"bench-{number}" for number in range(KEYS)]
    for key in keys:
        await put(key, VALUE)

    async def read(worker: int, n: int) -> int:
        if await get(keys[(worker * 7 + n) % KEYS]) != VALUE:
            raise RuntimeError(f"{title}: read a value that was not written")
        return 1

    async def write(worker: int, n: int) -> int:
        await put(keys[(worker * 4 + n % 4) % KEYS], VALUE)
        return 1

    return [
        Workload(f"{name}-get-1", f"{title}: reads", "", 1, read),
        Workload(f"{name}-get-{IN_FLIGHT}", f"{title}: reads", "", IN_FLIGHT, read),
        Workload(f"{name}-put-{IN_FLIGHT}", f"{title}: writes", "", IN_FLIGHT, write),
    ]


if __name__ == "__main__":
    sys.exit(main())
