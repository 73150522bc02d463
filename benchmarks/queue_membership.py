"""Measure message latency while queue nodes are added, removed and replaced.

Every partition is prefilled with messages, so that each change has data to move. A producer sends a
message every few milliseconds and a consumer receives it, both through the SDK. Latency runs from
the start of the send until delivery.
"""

import argparse
import asyncio
import contextlib
import json
import secrets
import shutil
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import uvloop
from rich.console import Console
from rich.table import Table

from dss.client import DssError, NewMessage, Queue, connect
from tools.cluster.nodes import NodeProcesses

FILL_BATCH = 100
WARM_UP_S = 2.0
EMPTY_DISK_S = 5.0
"""How long a node runs with an empty disk before it is replaced."""

console = Console()


def main() -> int:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.queue_membership", description=__doc__
    )
    parser.add_argument("--messages", type=int, default=40_000, help="messages in the backlog")
    parser.add_argument("--bytes", type=int, default=1_000, help="size of each backlog message")
    parser.add_argument("--every-ms", type=float, default=5.0, help="interval between sends")
    parser.add_argument(
        "--quiet-s", type=float, default=10.0, help="duration of the baseline measurement"
    )
    uvloop.run(run(parser.parse_args()))
    return 0


class Nodes(NodeProcesses):
    """Three lock nodes, three queue nodes, and a spare queue node that starts as a non-member."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder, (3, 4, 0))
        self.counts["queue"] = 3
        for name in self.all_names():
            env = self.env_of(name)
            env["QUEUE_NODES"] = json.dumps(json.loads(env["QUEUE_NODES"])[:3])

    async def start_spare(self) -> None:
        self.counts["queue"] = 4
        self.start_node("queue-4")
        await asyncio.to_thread(self.wait_ready)

    async def wipe_and_restart(self, name: str) -> None:
        self.kill(name)
        shutil.rmtree(self.data_dir / name)
        self.start_node(name)
        await asyncio.sleep(EMPTY_DISK_S)

    async def members(self, *arguments: str) -> None:
        """Run `dss members` with these arguments, and wait until the change is complete."""
        command = ["-m", "dss.cli.main", "members", *arguments, "--wait", "600"]
        process = await asyncio.create_subprocess_exec(
            sys.executable, *command, "--endpoints", self.endpoints()
        )
        if await process.wait():
            raise RuntimeError(f"dss members {' '.join(arguments)} failed")


class Traffic:
    """A constant-rate producer and a consumer, which record latencies and failed sends."""

    def __init__(self, queue: Queue, every_s: float) -> None:
        self._queue, self._every_s = queue, every_s
        self._sent: dict[str, float] = {}
        self.latencies_ms: list[float] = []
        self.arrivals: list[float] = []
        self.failed = 0

    async def produce(self) -> None:
        number = 0
        async with asyncio.TaskGroup() as group:
            while True:
                number += 1
                group.create_task(self._send(f"{number}"))
                await asyncio.sleep(self._every_s)

    async def _send(self, name: str) -> None:
        self._sent[name] = time.perf_counter()
        try:
            await self._queue.send(name)
        except DssError:
            self.failed += 1

    async def consume(self) -> None:
        async for message in self._queue.consume(32):
            started_at = self._sent.pop(str(message.body), None)
            if started_at is not None:
                now = time.perf_counter()
                self.arrivals.append(now)
                self.latencies_ms.append(1_000 * (now - started_at))

    def reset(self) -> None:
        self.latencies_ms, self.arrivals, self.failed = [], [time.perf_counter()], 0

    def row(self, title: str) -> list[str]:
        took = sorted(self.latencies_ms)
        gap = max(b - a for a, b in zip(self.arrivals, self.arrivals[1:], strict=False))
        return [
            title,
            f"{self.arrivals[-1] - self.arrivals[0]:.1f}",
            f"{took[len(took) // 2]:.1f}",
            f"{took[len(took) * 99 // 100]:.1f}",
            f"{1_000 * gap:.0f}",
            str(self.failed),
        ]


@contextlib.asynccontextmanager
async def running_traffic(nodes: Nodes, every_s: float) -> AsyncIterator[Traffic]:
    async with connect(nodes.urls("queue")) as client:
        queue = client.queue("traffic")
        await queue.create()
        traffic = Traffic(queue, every_s)
        tasks = [asyncio.create_task(work()) for work in (traffic.produce, traffic.consume)]
        try:
            await asyncio.sleep(WARM_UP_S)
            yield traffic
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


async def fill(nodes: Nodes, messages: int, size: int) -> None:
    async with connect(nodes.urls("queue")) as client:
        queue = client.queue("waiting")
        await queue.create()
        for first in range(0, messages, FILL_BATCH):
            body = secrets.token_bytes(size)
            batch = [NewMessage(body, key=str(first + n)) for n in range(FILL_BATCH)]
            await queue.send_many(batch)


async def run(arguments: argparse.Namespace) -> None:
    folder = Path(tempfile.mkdtemp(prefix="dss-bench-"))
    table = Table(title=f"backlog: {arguments.messages:,} messages of {arguments.bytes:,} bytes")
    for column in ("", "duration s", "p50 ms", "p99 ms", "longest gap ms", "failed sends"):
        table.add_column(column, justify="left" if not column else "right")
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, folder, ignore_errors=True)
        nodes = Nodes(folder)
        stack.callback(nodes.stop)
        nodes.start()
        await fill(nodes, arguments.messages, arguments.bytes)
        async with running_traffic(nodes, arguments.every_ms / 1_000) as traffic:

            async def measured(title: str, work: Callable[[], object]) -> None:
                traffic.reset()
                result = work()
                assert asyncio.iscoroutine(result)
                await result
                table.add_row(*traffic.row(title))

            await measured("baseline", lambda: asyncio.sleep(arguments.quiet_s))
            await nodes.start_spare()
            await measured("queue-4 is added", lambda: nodes.members("add", "queue-4"))
            await measured("queue-4 is removed", lambda: nodes.members("remove", "queue-4"))
            await measured(
                "queue-2 restarts with an empty disk", lambda: nodes.wipe_and_restart("queue-2")
            )
            await measured("queue-2 is replaced", lambda: nodes.members("replace", "queue-2"))
    console.print(table)


if __name__ == "__main__":
    sys.exit(main())
