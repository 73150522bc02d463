"""Benchmark DSS queues, through the SDK, beside NATS JetStream, RabbitMQ and Redis Streams.

Each system has one producer process and one consumer process. A missed performance goal does not
change the exit code, because the results depend on the machine's load.
"""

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

from benchmarks import cli, commits, goals, queue_goals, report
from benchmarks.measure import Round, Workload
from benchmarks.processes import children, cpu_s
from benchmarks.queue_clients import Load

PEERS = {
    "nats": (
        "NATS JetStream, 3 replicas",
        "nats-server",
        "go install github.com/nats-io/nats-server/v2@v2.15.1",
    ),
    "rabbitmq": ("RabbitMQ, quorum queue", "rabbitmq-server", "apt-get install rabbitmq-server"),
    "redis": ("Redis Streams, one node", "redis-server", "apt-get install redis-server"),
}
"""The queue systems that DSS is compared with, as (title, server executable, install command)."""
BATCH = 100
BACKLOG = 50_000
RESULTS = Path(__file__).parent / "results" / "queues.json"

console = Console()


def loads(backlog: int) -> dict[str, tuple[Load, int]]:
    """Return the workloads by name, each as (load, number of messages queued in advance)."""
    return {
        "1": (Load("one", 1), 0),
        "64": (Load("many", 64), 0),
        "batches": (Load("batches", 10 * BATCH, BATCH), 0),
        "json": (Load("json", 64, size=None), 0),
        "headers": (Load("headers", 64, size=None, option="headers"), 0),
        "dedup": (Load("dedup", 64, size=None, option="dedup_id"), 0),
        "keys": (Load("keys", 64, size=None, option="key"), 0),
        "ordered": (Load("ordered", 64, size=None, option="key", ordered=True), 0),
        "connections": (Load("connections", 64, size=None, connections=32), 0),
        "1k": (Load("no-backlog", 64, size=1_024), 0),
        "backlog": (Load("backlog", 64, size=1_024), backlog),
    }


def main() -> int:
    parser = cli.new_parser("benchmarks.queues", __doc__, seconds=2.0, rounds=5, output=RESULTS)
    cli.add_choices(parser, "--only", loads(0), "workloads to run")
    cli.add_choices(parser, "--peers", PEERS, "systems to compare with")
    parser.add_argument(
        "--backlog", type=cli.positive(int), default=BACKLOG, help="the backlog's length"
    )
    commits.add_option(parser)
    arguments = parser.parse_args()
    selected = {
        key: load for key, load in loads(arguments.backlog).items() if key in arguments.only
    }
    uvloop.run(run(selected, [] if arguments.sync_delay_ms else arguments.peers, arguments))
    return 0


async def run(
    selected: dict[str, tuple[Load, int]], peers: list[str], arguments: argparse.Namespace
) -> None:
    load_before = report.warn_if_busy(console)
    folder = Path(tempfile.mkdtemp(prefix="dss-bench-"))
    systems: list[System] = []
    results: dict[str, Any] = {}
    try:
        async with contextlib.AsyncExitStack() as stack:
            for peer in ("dss", *peers):
                system = await start_system(peer, folder, stack, arguments.sync_delay_ms)
                if system is not None:
                    systems.append(system)
            for system in systems:
                for load, _ in selected.values():
                    await system.servers.create(load)
            if delay_ms := arguments.sync_delay_ms:
                await systems[0].servers.create(Load(commits.QUEUE, commits.CLIENTS))
                results["commit"] = await commits.measure(
                    commits.send_commit_s, systems[0].servers.address, delay_ms, arguments.seconds
                )
                console.print(f"commit: {results['commit']}", highlight=False)
            for number in range(arguments.rounds):
                for key, (load, backlog) in selected.items():
                    for system in systems if number % 2 else reversed(systems):
                        if not _supports(system.name, load):
                            continue
                        with console.status(f"round {number + 1}: {key}, {system.title}"):
                            await system.measure(key, load, backlog, arguments.seconds)
    finally:  # report partial results after a failure
        shutil.rmtree(folder, ignore_errors=True)
        workloads = [
            system.workloads[key]
            for key in selected
            for system in systems
            if key in system.workloads
        ]
        evaluated = queue_goals.evaluate(workloads)
        goals.show(console, workloads, evaluated)
        cpu_us = {key: us for system in systems for key, us in system.cpu_us().items()}
        console.print(f"CPU time of servers and clients, µs per message: {cpu_us}", highlight=False)
        backlogs = {key: count for system in systems for key, count in system.min_backlog.items()}
        if backlogs:
            console.print(f"smallest backlog after a round: {backlogs}", highlight=False)
        settings = {
            "seconds": arguments.seconds, "rounds": arguments.rounds,
            "backlog": arguments.backlog, "load_before": load_before,
        }  # fmt: skip
        goals.write(
            arguments.output,
            workloads,
            evaluated,
            results | {"cpu_us_per_message": cpu_us},
            settings,
        )
        console.print(f"Results written to {arguments.output}")


def _supports(system: str, load: Load) -> bool:
    """Return False if the system's adapter has no equivalent of the workload's message options."""
    return system == "dss" or load.option is None or (system == "nats" and not load.ordered)


@dataclass(slots=True)
class ClientProcess:
    """A handle on a producer or consumer process, which `benchmarks.queue_clients` implements."""

    process: asyncio.subprocess.Process

    async def request(self, action: str, **command: Any) -> Any:
        assert self.process.stdin is not None
        self.process.stdin.write(json.dumps({"action": action, **command}).encode() + b"\n")
        return await self.response()

    async def response(self) -> Any:
        assert self.process.stdout is not None
        line = await self.process.stdout.readline()
        if not line:
            raise RuntimeError("a producer or consumer exited; its error is printed above")
        return json.loads(line)

    async def stop(self) -> None:
        if self.process.returncode is None:
            self.process.kill()
        await self.process.wait()


@dataclass(slots=True)
class System:
    """One queue system under test: its servers, producer, consumer and results."""

    name: str
    title: str
    servers: Any
    producer: ClientProcess
    consumer: ClientProcess
    workloads: dict[str, Workload] = field(default_factory=dict)
    min_backlog: dict[str, int] = field(default_factory=dict)
    """The smallest queue backlog left after any timed run. It shows whether a fast consumer drained
    the backlog that the workload is meant to have.
    """
    _cpu_us: dict[str, list[float]] = field(default_factory=dict)

    async def measure(self, key: str, load: Load, backlog: int, seconds: float) -> None:
        full_key = f"{self.name}-{key}"
        if key not in self.workloads:
            self.workloads[key] = Workload(
                full_key, f"{self.title}: {key}", "", load.in_flight, _measured_elsewhere
            )
        load_args = asdict(load)
        await self.producer.request(
            "fill", queue=load.queue, count=backlog, size=load.size, option=load.option
        )
        await self.consumer.request("consume", **load_args)
        before_s = self._cpu_s()
        result = await self.producer.request("produce", seconds=seconds, **load_args)
        used_s = self._cpu_s() - before_s
        await self.consumer.request("stop")
        self.workloads[key].rounds.append(Round(**result["round"]))
        if backlog:
            self.min_backlog[full_key] = min(
                result["backlog"], self.min_backlog.get(full_key, backlog)
            )
        self._cpu_us.setdefault(full_key, []).append(1_000_000 * used_s / result["messages"])

    def cpu_us(self) -> dict[str, int]:
        """Return the CPU time of servers and clients per message, in µs (median of the runs)."""
        return {key: round(statistics.median(samples)) for key, samples in self._cpu_us.items()}

    def _cpu_s(self) -> float:
        roots = [node.pid for node in self.servers.nodes]
        pids = [*roots, *(pid for root in roots for pid in children(root))]
        total_s = 0.0
        for pid in [*pids, self.producer.process.pid, self.consumer.process.pid]:
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):  # the child has exited
                total_s += cpu_s(pid)
        return total_s


async def start_servers(
    peer: str, folder: Path, stack: contextlib.AsyncExitStack, **options: Any
) -> tuple[str, Any] | None:
    """Start a system's servers. Return its title and them, or None if it is not installed."""
    title, program, install_command = PEERS.get(peer, ("DSS SDK, 3 replicas", sys.executable, ""))
    binary = shutil.which(program, path=f"{Path(sys.executable).parent}:{os.environ['PATH']}")
    if binary is None:
        report.skipped(console, f"{program} is not installed", install_command)
        return None
    try:
        module = __import__(f"benchmarks.queue_{peer}", fromlist=["Servers"])
    except ImportError as error:
        report.skipped(console, str(error), ".venv/bin/pip install -e '.[bench]'")
        return None
    data = folder / peer
    data.mkdir()
    servers = module.Servers(binary, data, **options)
    stack.callback(servers.stop)
    with console.status(f"starting {title}"):
        await servers.ready()
    return title, servers


async def start_system(
    peer: str, folder: Path, stack: contextlib.AsyncExitStack, sync_delay_ms: float
) -> System | None:
    options = {"sync_delay_ms": sync_delay_ms} if peer == "dss" else {}
    started = await start_servers(peer, folder, stack, **options)
    if started is None:
        return None
    title, servers = started
    reads, writes = os.pipe()
    try:
        consumer = await _start_client(stack, "consumer", peer, servers.address, writes)
        producer = await _start_client(stack, "producer", peer, servers.address, reads)
    finally:
        os.close(reads)
        os.close(writes)
    return System(peer, title, servers, producer, consumer)


async def _start_client(
    stack: contextlib.AsyncExitStack, name: str, peer: str, address: str, pipe: int
) -> ClientProcess:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "benchmarks.queue_clients", name, peer, address, str(pipe),
        pass_fds=[pipe], stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
        cwd=Path(__file__).parent.parent,
    )  # fmt: skip
    client = ClientProcess(process)
    stack.push_async_callback(client.stop)
    await client.response()
    return client


async def _measured_elsewhere(worker: int, n: int) -> int:
    raise AssertionError("measured by the producer")


if __name__ == "__main__":
    sys.exit(main())
