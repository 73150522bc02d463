"""Measure what an open web console costs the nodes, and how fast its pages load.

The cluster is otherwise idle, and holds many locks, queues and cached keys. Chromium keeps each
page open in turn. A page's cost is a node's CPU time, less that of the same node without a console.
"""

import argparse
import asyncio
import shutil
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from pathlib import Path

from playwright.async_api import Browser, async_playwright
from rich.console import Console
from rich.table import Column, Table

from benchmarks.cluster import Cluster
from benchmarks.processes import cpu_s
from dss.client import Client, connect

PAGES = {
    "overview": "Nodes",
    "locks": "Held locks",
    "locks/lock-0": "Holders",
    "queues": "All queues",
    "queues?sort=age": "All queues",
    "queues?tab=ring": "Partitions",
    "queues/queue-0?tab=messages": "Messages",
    "cache": "Keys",
    "raft": "Elections",
}
"""Each page's route, and the title of a card that shows a table once the page has loaded."""
IN_FLIGHT = 50
SETTLE_S = 30.0

console = Console()


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.console", description=__doc__)
    parser.add_argument("--locks", type=int, default=10_000, help="held locks, and cached keys")
    parser.add_argument("--queues", type=int, default=1_000, help="queues, with one message each")
    parser.add_argument("--seconds", type=int, default=30, help="how long each page stays open")
    arguments = parser.parse_args()
    if min(arguments.locks, arguments.queues, arguments.seconds) < 1:
        parser.error("--locks, --queues and --seconds must be positive")
    asyncio.run(run(arguments.locks, arguments.queues, arguments.seconds))
    return 0


async def run(locks: int, queues: int, seconds: int) -> None:
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="dss-bench-"))
        cluster = Cluster(Path(folder))
        stack.callback(cluster.stop)
        with console.status("filling the cluster"):
            await cluster.ready()
            client = await stack.enter_async_context(connect(",".join(cluster.lock)))
            await fill(client, locks, queues)
            await asyncio.sleep(SETTLE_S)
        playwright = await stack.enter_async_context(async_playwright())
        browser = await playwright.chromium.launch(executable_path=shutil.which("chromium"))
        stack.push_async_callback(browser.close)
        console.print(await measure(browser, cluster, seconds))


async def fill(client: Client, locks: int, queues: int) -> None:
    async def create_queue(number: int) -> None:
        queue = client.queue(f"queue-{number}")
        await queue.create()
        await queue.send({"order": number})

    await _for_each(locks, lambda number: client.lock(f"lock-{number}").acquire())
    await _for_each(locks, lambda number: client.cache.set(f"key-{number}", number))
    await _for_each(queues, create_queue)


async def _for_each(count: int, call: Callable[[int], Awaitable[object]]) -> None:
    for first in range(0, count, IN_FLIGHT):
        await asyncio.gather(*map(call, range(first, min(count, first + IN_FLIGHT))))


async def measure(browser: Browser, cluster: Cluster, seconds: int) -> Table:
    """Return each page's load time, and the share of a core that it adds on each node."""
    nodes = cluster.pids()
    columns = (Column(name, overflow="fold") for name in ("page", "load ms", *nodes))
    table = Table(*columns, title="% of a core; cache-1 serves the console")
    with console.status("no console"):
        idle = await _cpu_percent(nodes, 2 * seconds)
    table.add_row("no console", "", *(f"{idle[node]:.1f}" for node in nodes))
    for route, card in PAGES.items():
        with console.status(route):
            page = await browser.new_page()
            started = time.monotonic()
            await page.goto(f"{cluster.cache[0]}/ui/#/{route}")
            await page.locator(f'section[aria-label="{card}"] table').wait_for()
            load_ms = (time.monotonic() - started) * 1_000
            used = await _cpu_percent(nodes, seconds)
            await page.close()
        added = (f"{used[node] - idle[node]:+.1f}" for node in nodes)
        table.add_row(route, f"{load_ms:.0f}", *added)
    return table


async def _cpu_percent(nodes: dict[str, int], seconds: int) -> dict[str, float]:
    before = {node: cpu_s(pid) for node, pid in nodes.items()}
    await asyncio.sleep(seconds)
    return {node: 100 * (cpu_s(pid) - before[node]) / seconds for node, pid in nodes.items()}


if __name__ == "__main__":
    sys.exit(main())
