"""`python -m bench.queues`: DSS' queues beside NATS, RabbitMQ and Redis, in turns in one run.

Each has a producer and a consumer, processes of their own. Prints what is to be reached and whether
it is; exits 0 all the same: a busy machine is no defect of the code.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import json
import os
import shutil
import statistics
import sys
import tempfile
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import uvloop
from rich.console import Console

from bench import goals, queue_goals, report
from bench.measure import Round, Workload
from bench.processes import children, cpu_s
from bench.queue_ends import Load

PEERS = {
    "nats": (
        "NATS JetStream, 3 replicas",
        "nats-server",
        "go install github.com/nats-io/nats-server/v2@v2.15.1",
    ),
    "rabbitmq": ("RabbitMQ, quorum queue", "rabbitmq-server", "apt-get install rabbitmq-server"),
    "redis": ("Redis Streams, one node", "redis-server", "apt-get install redis-server"),
}
"""Title, program, where to get it."""
BATCH = 100
BACKLOG = 5_000
RESULTS = Path(__file__).parent / "results" / "queues.json"

console = Console()


def loads(backlog: int) -> dict[str, tuple[Load, int]]:
    """Load, and how many other messages wait all the time."""
    return {
        "1": (Load("one", 1), 0),
        "64": (Load("many", 64), 0),
        "keys": (Load("keys", 64, keyed=True), 0),
        "batches": (Load("batches", 10 * BATCH, BATCH), 0),
        "backlog": (Load("backlog", 64), backlog),
        "backlog-10": (Load("backlog-10", 64), 10 * backlog),
    }


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.queues", description=__doc__)
    known = list(loads(0))
    parser.add_argument("--only", default=",".join(known), help=f"of {','.join(known)}")
    parser.add_argument("--peers", default=",".join(PEERS), help=f"of {','.join(PEERS)}")
    parser.add_argument("--seconds", type=float, default=2.0, help="per load and round")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--backlog", type=int, default=BACKLOG, help="messages; also ten times it")
    parser.add_argument("--output", type=Path, default=RESULTS)
    arguments = parser.parse_args()
    only = report.chosen(parser, "only", arguments.only, known)
    peers = report.chosen(parser, "peers", arguments.peers, PEERS)
    if min(arguments.seconds, arguments.rounds, arguments.backlog) <= 0:
        parser.error("--seconds, --rounds and --backlog must be positive")
    some = {key: load for key, load in loads(arguments.backlog).items() if key in only}
    uvloop.run(run(some, peers, arguments))
    return 0


async def run(
    some: dict[str, tuple[Load, int]], peers: list[str], arguments: argparse.Namespace
) -> None:
    load_before = report.warn_if_busy(console)
    folder = Path(tempfile.mkdtemp(prefix="dss-bench-"))
    found: list[System] = []
    try:
        async with contextlib.AsyncExitStack() as stack:
            for peer in ("dss", *peers):
                system = await _start(peer, folder, stack)
                if system is not None:
                    found.append(system)
            for system in found:
                for load, _ in some.values():
                    await system.servers.create(load.queue)
            for number in range(arguments.rounds):
                for key, (load, backlog) in some.items():
                    for system in found if number % 2 else reversed(found):
                        if load.keyed and system.name != "dss":
                            continue
                        with console.status(f"round {number + 1}: {key}, {system.title}"):
                            await system.measure(key, load, backlog, arguments.seconds)
    finally:  # what was measured before a failure is worth keeping
        shutil.rmtree(folder, ignore_errors=True)
        workloads = [
            system.workloads[key] for key in some for system in found if key in system.workloads
        ]
        judged = queue_goals.judge(workloads)
        goals.show(console, workloads, judged)
        cpu_us = {key: us for system in found for key, us in system.cpu_us().items()}
        console.print(f"CPU of servers and clients, µs a message: {cpu_us}", highlight=False)
        least = {key: count for system in found for key, count in system.least_waiting.items()}
        if least:
            console.print(f"left of the backlog after a round, at least: {least}", highlight=False)
        settings = {
            "seconds": arguments.seconds, "rounds": arguments.rounds,
            "backlog": arguments.backlog, "load_before": load_before,
        }  # fmt: skip
        goals.write(arguments.output, workloads, judged, {"cpu_us_per_message": cpu_us}, settings)
        console.print(f"written to {arguments.output}")


@dataclass(slots=True)
class End:
    """The producer or the consumer of one system."""

    process: asyncio.subprocess.Process

    async def ask(self, do: str, **order: Any) -> Any:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps({"do": do, **order}).encode() + b"\n")
        return await self.answer()

    async def answer(self) -> Any:
        assert self.process.stdout is not None
        line = await self.process.stdout.readline()
        if not line:
            raise RuntimeError("a producer or consumer has ended: see above")
        return json.loads(line)

    async def stop(self) -> None:
        if self.process.returncode is None:
            self.process.kill()
        await self.process.wait()


@dataclass(slots=True)
class System:
    """One of those that are compared."""

    name: str
    title: str
    servers: Any
    producer: End
    consumer: End
    workloads: dict[str, Workload] = field(default_factory=dict)
    least_waiting: dict[str, int] = field(default_factory=dict)
    """Of a backlog, at the end of a round: a consumer may be quicker than its producer."""
    _cpu_us: dict[str, list[float]] = field(default_factory=dict)

    async def measure(self, key: str, load: Load, backlog: int, seconds: float) -> None:
        own = f"{self.name}-{key}"
        if key not in self.workloads:
            self.workloads[key] = Workload(own, f"{self.title}: {key}", "", load.in_flight, _never)
        order = asdict(load)
        await self.producer.ask("fill", queue=load.queue, count=backlog)
        await self.consumer.ask("consume", **order)
        before_s = self._cpu_s()
        found = await self.producer.ask("produce", seconds=seconds, **order)
        used_s = self._cpu_s() - before_s
        await self.consumer.ask("rest")
        self.workloads[key].rounds.append(Round(**found["round"]))
        if backlog:
            self.least_waiting[own] = min(found["waiting"], self.least_waiting.get(own, backlog))
        self._cpu_us.setdefault(own, []).append(1_000_000 * used_s / found["messages"])

    def cpu_us(self) -> dict[str, int]:
        """Of all processes for one message, the median of the rounds."""
        return {key: round(statistics.median(found)) for key, found in self._cpu_us.items()}

    def _cpu_s(self) -> float:
        roots = [node.pid for node in self.servers.nodes]
        pids = [*roots, *(pid for root in roots for pid in children(root))]
        total_s = 0.0
        for pid in [*pids, self.producer.process.pid, self.consumer.process.pid]:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # a passing helper
                total_s += cpu_s(pid)
        return total_s


async def _start(peer: str, folder: Path, stack: contextlib.AsyncExitStack) -> System | None:
    title, program, remedy = PEERS.get(peer, ("DSS, 3 replicas", "dss", ""))
    binary = shutil.which(program, path=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    if binary is None:
        report.left_out(console, f"{program} is not installed", remedy)
        return None
    try:
        module = __import__(f"bench.queue_{peer}", fromlist=["Servers"])
    except ImportError as error:
        report.left_out(console, str(error), ".venv/bin/pip install -e '.[bench]'")
        return None
    own = folder / peer
    own.mkdir()
    servers = module.Servers(binary, own)
    stack.callback(servers.stop)
    with console.status(f"{title} starts"):
        await servers.ready()
        reads, writes = os.pipe()
        try:
            consumer = await _end(stack, "consumer", peer, servers.address, writes)
            producer = await _end(stack, "producer", peer, servers.address, reads)
        finally:
            os.close(reads)
            os.close(writes)
    return System(peer, title, servers, producer, consumer)


async def _end(
    stack: contextlib.AsyncExitStack, name: str, peer: str, address: str, pipe: int
) -> End:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "bench.queue_ends", name, peer, address, str(pipe),
        pass_fds=[pipe], stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
        cwd=Path(__file__).parent.parent,
    )  # fmt: skip
    end = End(process)
    stack.push_async_callback(end.stop)
    await end.answer()
    return end


async def _never(worker: int, n: int) -> int:
    raise AssertionError("measured by the producer")


if __name__ == "__main__":
    sys.exit(main())
