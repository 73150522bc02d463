"""Compare cache writes with a Redis pair and with one Redis as the backing store.

Two clusters run side by side, and are measured in turn. All Redis servers sync every write.
"""

import asyncio
import contextlib
import json
import shutil
import sys
import tempfile
from pathlib import Path

import uvloop
from rich.console import Console

from benchmarks import cli, report
from benchmarks.caches import IN_FLIGHT, KEYS, VALUE
from benchmarks.cluster import Http
from benchmarks.measure import Workload, measure
from benchmarks.processes import ChildProcess
from dss.client import connect
from tools.cluster.nodes import NodeProcesses
from tools.cluster.ports import free_port

RESULTS = Path(__file__).parent / "results" / "cache_pair.json"

console = Console()


def _redis(stack: contextlib.AsyncExitStack, *, is_pair: bool) -> str:
    """Start a Redis server, and return its address."""
    binary = shutil.which("redis-server") or sys.exit("redis-server is not installed")
    folder, port = stack.enter_context(tempfile.TemporaryDirectory()), free_port()
    command = [
        binary, "--bind", "127.0.0.1", "--port", str(port), "--dir", folder, "--save", "",
        "--appendonly", "yes", "--appendfsync", "always",
        "--min-replicas-to-write", str(int(is_pair)),
    ]  # fmt: skip
    stack.callback(ChildProcess(command, Path(folder) / "log").stop)
    return f"127.0.0.1:{port}"


async def _start(
    stack: contextlib.AsyncExitStack, name: str, url: str
) -> tuple[str, list[Workload]]:
    """Start a cluster on the store at `url`. Return a cache node's URL, and the workloads."""
    folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
    nodes = NodeProcesses(folder, (1, 0, 2), {"MEMORY_URL": url})
    stack.callback(nodes.stop)
    nodes.start()
    client = await stack.enter_async_context(connect(nodes.urls("cache")))

    async def write(worker: int, n: int) -> int:
        await client.cache.set(f"bench-{(worker * 4 + n % 4) % KEYS}", VALUE)
        return 1

    workloads = [Workload(f"{name}-{n}", name, "writes", n, write) for n in (1, IN_FLIGHT)]
    return nodes.urls("cache")[0], workloads


async def _replicated_term(http: Http, node_url: str) -> int:
    async with asyncio.timeout(60):
        while True:
            pair = json.loads(await http.get(f"{node_url}/v1/node"))["store"]["pair"]
            if pair["state"] == "replicated":
                return int(pair["term"])
            await asyncio.sleep(0.2)


async def run(seconds: float, rounds: int, output: Path) -> None:
    report.warn_if_busy(console)
    async with contextlib.AsyncExitStack() as stack:
        http = Http()
        stack.push_async_callback(http.close)
        with console.status("starting two clusters"):
            _, single = await _start(stack, "single", f"redis://{_redis(stack, is_pair=False)}")
            hosts = ",".join(_redis(stack, is_pair=True) for _ in range(2))
            node_url, pair = await _start(stack, "pair", f"redis+pair://{hosts}")
            term = await _replicated_term(http, node_url)
        workloads = [one for both in zip(single, pair, strict=True) for one in both]
        for number in range(rounds):
            for workload in reversed(workloads) if number % 2 else workloads:
                with console.status(f"round {number + 1} of {rounds}: {workload.title}"):
                    await measure(workload, seconds)
        if await _replicated_term(http, node_url) != term:
            sys.exit("the primary ran alone during the run: repeat it on a quieter machine")
    report.show(console, workloads, {})
    report.write_json(output, workloads, {"seconds": seconds, "rounds": rounds}, {})
    for n in (1, IN_FLIGHT):
        ratio = report.ratio(workloads, f"pair-{n}", f"single-{n}")
        console.print(f"writes, {n} in flight: pair / one Redis [bold]{ratio:.2f}x[/bold]")


def main() -> None:
    parser = cli.new_parser("benchmarks.cache_pair", __doc__, seconds=2.0, rounds=9, output=RESULTS)
    arguments = parser.parse_args()
    uvloop.run(run(arguments.seconds, arguments.rounds, arguments.output))


if __name__ == "__main__":
    main()
