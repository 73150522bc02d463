"""Fill a cache node, and compare its resident memory with the cache size that it reports.

Two nodes share one SQLite backing store, and each is responsible for half of the keys. Values are
written through the first node until its cache is full, and then read through the second.
"""

import argparse
import asyncio
import base64
import contextlib
import secrets
import shutil
import sys
import tempfile
from pathlib import Path
from typing import Any

import aiohttp
from rich.console import Console
from rich.table import Table

from benchmarks.processes import rss_mib
from tools.cluster.nodes import NodeProcesses

SIZES = (10, 1_000, 100_000)
REQUEST_BYTES = 500_000
STATS_EVERY = 10
ATTEMPTS = 5
EVICTED_FRACTION = 0.3
"""Writing stops when the first node's evictions exceed this fraction of its cached entries."""

console = Console()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.cache_memory", description=__doc__)
    parser.add_argument("--mib", type=int, default=64, help="each node's CACHE_CAPACITY_MIB")
    parser.add_argument("--sizes", type=int, nargs="+", default=SIZES, help="value sizes in bytes")
    arguments = parser.parse_args()
    if min(arguments.mib, *arguments.sizes) < 1:
        parser.error("--mib and --sizes must be positive")
    table = Table(title=f"CACHE_CAPACITY_MIB={arguments.mib}")
    for column in (
        "value bytes",
        "phase",
        "node",
        "entries",
        "home keys",
        "accounted MiB",
        "RSS MiB",
    ):
        table.add_column(column, justify="right")
    for size in arguments.sizes:
        with console.status(f"values of {size} bytes"):
            asyncio.run(fill(arguments.mib, size, table))
    console.print(table)
    return 0


async def fill(mib: int, size: int, table: Table) -> None:
    """Fill two cache nodes of `mib` MiB with values of `size` bytes, and measure their memory.

    Add the measurements to `table`: when empty, after the writes, and after the reads.
    """
    folder = Path(tempfile.mkdtemp(prefix="dss-bench-"))
    async with contextlib.AsyncExitStack() as stack:
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        nodes = _nodes(folder, mib, stack)
        http = await stack.enter_async_context(aiohttp.ClientSession())
        (writer, _), (reader, _) = nodes
        await _add_rows(http, nodes, size, "empty", table)
        batches: list[list[str]] = []
        number = evicted = cached = 0
        while evicted <= EVICTED_FRACTION * cached:
            keys = [f"key-{number + n:09}" for n in range(min(1_000, REQUEST_BYTES // size or 1))]
            number += len(keys)
            batches.append(keys)
            await _request(http, f"{writer}/v1/cache:set", items=[_item(key, size) for key in keys])
            if len(batches) % STATS_EVERY == 0:  # stats are costly: they scan every cached entry
                stats = await _stats(http, writer)
                evicted, cached = stats["evictions"], stats["lines"]
        await _add_rows(http, nodes, size, "written", table)
        for keys in batches:
            await _request(http, f"{reader}/v1/cache:get", keys=keys)
        await _add_rows(http, nodes, size, "read", table)


def _nodes(folder: Path, mib: int, stack: contextlib.AsyncExitStack) -> list[tuple[str, int]]:
    """Start two cache nodes, and return the URL and the pid of each."""
    nodes = NodeProcesses(folder, (0, 0, 2), {"CACHE_CAPACITY_MIB": str(mib)})
    stack.callback(nodes.stop)
    nodes.start()
    return [(nodes.url(name), pid) for name, pid in nodes.pids().items()]


def _item(key: str, size: int) -> dict[str, str]:
    value = secrets.token_bytes(size)
    return {"key": key, "value_base64": base64.b64encode(value).decode()}


async def _request(http: aiohttp.ClientSession, url: str, **body: Any) -> None:
    """POST a batch, retrying failures: on a busy machine, a node can briefly appear to be down."""
    for _ in range(ATTEMPTS):
        async with http.post(url, json=body) as response:
            failed = [result for result in (await response.json())["results"] if not result["ok"]]
        if not failed:
            return
        await asyncio.sleep(1)
    raise RuntimeError(f"{url}: {failed[0]}")


async def _stats(http: aiohttp.ClientSession, url: str) -> dict[str, Any]:
    async with http.get(f"{url}/v1/cache:stats") as response:
        found: dict[str, Any] = await response.json()
        return found


async def _add_rows(
    http: aiohttp.ClientSession,
    nodes: list[tuple[str, int]],
    size: int,
    phase: str,
    table: Table,
) -> None:
    for url, pid in nodes:
        stats = await _stats(http, url)
        table.add_row(
            str(size),
            phase,
            stats["node"],
            str(stats["lines"]),
            str(stats["directory_lines"]),
            f"{stats['bytes'] / 2**20:.1f}",
            f"{rss_mib(pid):.1f}",
        )


if __name__ == "__main__":
    sys.exit(main())
