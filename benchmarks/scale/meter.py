"""A fresh cluster for one scenario, and the elapsed and CPU time of the scenario's steps."""

import asyncio
import resource
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from math import ceil
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from time import perf_counter, process_time
from typing import NamedTuple

from benchmarks.processes import precise_cpu_s
from dss.client import connect
from dss.client.client import Connection
from tools.cluster.local import clean_environment
from tools.cluster.nodes import NodeProcesses
from tools.cluster.polling import wait_until

NODE_MIB = 512
"""The memory limit of a queue node in the Compose file and on Kubernetes."""
SETTLE_S = 0.5
REPEATS = 20


class Cost(NamedTuple):
    elapsed_s: float
    nodes_cpu_s: float
    client_cpu_s: float
    """The CPU time of this process, and of the `dss` commands that it ran."""

    @property
    def cpu_s(self) -> float:
        return self.nodes_cpu_s + self.client_cpu_s


def expect(what: str, found: object, expected: object) -> None:
    if found != expected:
        raise RuntimeError(f"{what}: expected {expected!r:.300}, found {found!r:.300}")


async def until(what: str, condition: Callable[[], bool]) -> None:
    """Poll in a thread, so that the scenario's clients keep running."""
    await asyncio.to_thread(wait_until, what, condition, 60)


@contextmanager
def running_cluster() -> Iterator[NodeProcesses]:
    with TemporaryDirectory(prefix="dss-bench-") as folder:
        cluster = NodeProcesses(
            Path(folder) / "dss", (3, 3, 2), {"QUEUE_MEMORY_MIB": str(NODE_MIB)}
        )
        try:
            cluster.start()
            yield cluster
        finally:
            cluster.stop()


class Meter:
    """Measures the steps of a scenario on one cluster, and passes each cost to `record`."""

    def __init__(
        self, cluster: NodeProcesses, idle_s: float, record: Callable[[str, Cost], None]
    ) -> None:
        self.cluster = cluster
        self._idle_s = idle_s
        self._record = record

    def client(self) -> Connection:
        return connect(self.cluster.endpoints())

    def nodes_cpu_s(self) -> dict[int, float]:
        return {pid: precise_cpu_s(pid) for pid in self.cluster.pids().values() if pid}

    @contextmanager
    def _measured(self, costs: list[Cost]) -> Iterator[None]:
        nodes_before_s = self.nodes_cpu_s()
        client_before_s = _client_cpu_s()
        started_s = perf_counter()
        yield
        elapsed_s = perf_counter() - started_s
        client_s = _client_cpu_s() - client_before_s
        nodes_s = sum(used - nodes_before_s.get(pid, 0) for pid, used in self.nodes_cpu_s().items())
        costs.append(Cost(elapsed_s, nodes_s, client_s))

    @contextmanager
    def step(self, title: str, count: float = 1) -> Iterator[None]:
        """Record the cost of the block, divided by the `count` of operations in it."""
        costs: list[Cost] = []
        with self._measured(costs):
            yield
        self._record(title, Cost(*(seconds / count for seconds in costs[0])))

    async def repeat(
        self, title: str, operation: Callable[[int], Awaitable[object]], count: int = REPEATS
    ) -> list[object]:
        """Call `operation` with the numbers below `count`, and return its results.

        Record the median cost, which a burst of heartbeats or polls does not distort.
        """
        costs: list[Cost] = []
        results = []
        for number in range(count):
            with self._measured(costs):
                results.append(await operation(number))
        self._record(title, Cost(*map(median, zip(*costs, strict=True))))
        return results

    async def settle(self) -> None:
        """Wait until the clients have ended their background work, or for an idle period."""
        for _ in range(ceil(self._idle_s / SETTLE_S)):
            before_s = process_time()
            await asyncio.sleep(SETTLE_S)
            if process_time() - before_s < SETTLE_S / 10:
                return

    async def idle(self, title: str) -> None:
        """Record the CPU time of one second in which the scenario makes no requests."""
        await self.settle()
        with self.step(f"{title}: an idle second", self._idle_s):
            await asyncio.sleep(self._idle_s)

    async def dss(self, *arguments: str) -> str:
        """Run a `dss` command against the cluster, and return its output. Raise if it fails."""
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "dss.cli.main", *arguments,
            env=clean_environment() | {"DSS_ENDPOINTS": self.cluster.endpoints()},
            stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
        )  # fmt: skip
        output, errors = await process.communicate()
        if process.returncode:
            raise RuntimeError(f"dss {' '.join(arguments)}: {(output + errors).decode()[-2_000:]}")
        return output.decode()


def _client_cpu_s() -> float:
    children = resource.getrusage(resource.RUSAGE_CHILDREN)
    return process_time() + children.ru_utime + children.ru_stime
