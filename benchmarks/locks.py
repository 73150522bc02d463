"""Benchmark the lock service beside etcd and PySyncObj.

Measures throughput, latency, hand-offs of a contended lock, failover and the capacity of a node.
The "DSS SDK" rows show what an application gets. A missed performance goal does not change the exit
code, because the results depend on the machine's load.
"""

import contextlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import median
from time import perf_counter
from typing import Any

import uvloop
from rich.console import Console

from benchmarks import capacity, cli, commits, failover, goals, report
from benchmarks.cluster import Cluster, Http, HttpLocks, SdkLocks, StreamLocks
from benchmarks.measure import Cycle, Workload, measure, measured_elsewhere
from dss.client import connect
from tools.cluster.host_faults import sync_delay_env
from tools.cluster.http import metric
from tools.cluster.nodes import NodeProcesses

PARTS = ("rates", "handoff", "fsync", "failover", "memory", "keepalive", "recovery", "command")
PEERS = ("etcd", "pysync")
IN_FLIGHT = (1, 16, 64, 256)
HTTP_IN_FLIGHT = 64
HANDOFF_WORKERS = 16
RESULTS = Path(__file__).parent / "results" / "locks.json"

console = Console()


@dataclass(slots=True, frozen=True)
class Sizes:
    """The duration, repetitions and data sizes of a run."""

    seconds: float
    rounds: int
    trials: int
    etcd_trials: int
    locks: int
    sessions: int
    keepalive_s: float
    entries: int


FULL = Sizes(2.0, 3, 20, 10, 100_000, 10_000, 10.0, 1_000_000)
QUICK = Sizes(0.5, 1, 2, 1, 10_000, 1_000, 4.0, 50_000)
"""Sizes for a smoke test of the benchmark. Its results are not meaningful."""


def main() -> int:
    parser = cli.new_parser("benchmarks.locks", __doc__, seconds=None, rounds=None, output=RESULTS)
    cli.add_choices(parser, "--only", PARTS, "benchmarks to run")
    cli.add_choices(parser, "--peers", PEERS, "systems to compare with")
    parser.add_argument("--quick", action="store_true", help="run a short smoke test")
    parser.add_argument("--trials", type=cli.positive(int), help="DSS failovers to measure")
    commits.add_option(parser)
    arguments = parser.parse_args()
    only, peers = arguments.only, [] if arguments.sync_delay_ms else arguments.peers
    base = QUICK if arguments.quick else FULL
    sizes = Sizes(
        **asdict(base)
        | {
            name: getattr(arguments, name)
            for name in ("seconds", "rounds", "trials")
            if getattr(arguments, name) is not None
        }
    )
    uvloop.run(Run(only, peers, sizes, arguments.sync_delay_ms).run(arguments.output))
    return 0


class Run:
    """One run of the lock benchmark, and its results so far."""

    def __init__(
        self, only: list[str], peers: list[str], sizes: Sizes, sync_delay_ms: float
    ) -> None:
        self.sync_delay_ms = sync_delay_ms
        self.only = set(only)
        self.peers = set(peers)
        self.sizes = sizes
        self.workloads: list[Workload] = []
        self.results: dict[str, Any] = {}

    async def run(self, output: Path) -> None:
        load = report.warn_if_busy(console)
        folder = Path(tempfile.mkdtemp(prefix="dss-bench-"))
        try:
            async with contextlib.AsyncExitStack() as stack:
                await self._measure(stack, folder)
        finally:  # report partial results after a failure
            shutil.rmtree(folder, ignore_errors=True)
            self._report(output, load)

    def _report(self, output: Path, load: float) -> None:
        evaluated = goals.evaluate(self.workloads, self.results)
        goals.show(console, self.workloads, evaluated)
        ratios = _ratios_to_etcd(self.workloads)
        for title, value in ratios.items():
            console.print(f"{title}: [bold]{value:.2f}x[/bold] (median of per-round ratios)")
        for key, value in self.results.items():
            console.print(f"{key}: {value}", highlight=False)
        settings = {"sizes": asdict(self.sizes), "load_before": load, "only": sorted(self.only)}
        goals.write(output, self.workloads, evaluated, self.results | {"ratios": ratios}, settings)
        console.print(f"Results written to {output}")

    async def _measure(self, stack: contextlib.AsyncExitStack, folder: Path) -> None:
        nodes = NodeProcesses(folder / "dss", (3, 0, 0), sync_delay_env(self.sync_delay_ms))
        stack.callback(nodes.stop)
        with console.status("starting the lock nodes"):
            nodes.start()
        etcd = await self._etcd(stack, folder) if "etcd" in self.peers else None
        if self.sync_delay_ms:
            self.results["commit"] = await commits.measure(
                commits.lock_commit_s, nodes.endpoints(), self.sync_delay_ms, self.sizes.seconds
            )
        if {"rates", "handoff"} & self.only:
            await self._throughput(nodes, etcd)
        await self._capacity(nodes, folder)
        if "command" in self.only:
            with console.status("dss lock run"):
                self.results["lock_run_ratio"] = await _lock_run_ratio(folder, self.sizes.trials)
        if "failover" in self.only:
            await self._failover(nodes, etcd)

    async def _etcd(self, stack: contextlib.AsyncExitStack, folder: Path) -> Any:
        binary = shutil.which("etcd")
        if binary is None:
            report.skipped(console, "etcd is not installed", "apt-get install etcd-server")
            return None
        try:
            from benchmarks.etcd import Etcd
        except ImportError:
            report.skipped(console, "grpcio is not installed", ".venv/bin/pip install grpcio")
            return None
        etcd = Etcd(binary, folder)
        stack.callback(etcd.stop)
        with console.status("starting etcd"):
            await etcd.ready()
        return etcd

    # --- throughput and hand-offs -------------------------------------------------------------

    async def _throughput(self, nodes: NodeProcesses, etcd: Any) -> None:
        """Measure each workload's throughput repeatedly, and count DSS's and etcd's WAL fsyncs."""
        async with contextlib.AsyncExitStack() as stack:
            leader = nodes.lock_leader()
            url = nodes.url(leader)
            sdk = SdkLocks(await stack.enter_async_context(connect(nodes.urls("lock"))))
            stream, http = StreamLocks([url]), Http()
            stack.push_async_callback(stream.close)
            stack.push_async_callback(http.close)
            dss_fsyncs = FsyncCounter(url, "dss_raft_wal_syncs_total")
            etcd_fsyncs: FsyncCounter | None = None
            if etcd is not None:
                from benchmarks.etcd import EtcdLocks

                address = await etcd.leader()
                locks = EtcdLocks(address)
                stack.push_async_callback(locks.close)
                etcd_fsyncs = FsyncCounter(
                    f"http://{address}",
                    "etcd_disk_wal_fsync_duration_seconds_count",
                )
            plan: list[tuple[Workload, FsyncCounter]] = []
            if "rates" in self.only:
                plan += _plan("sdk", "DSS SDK", IN_FLIGHT, sdk.cycle, dss_fsyncs)
                plan += _plan("stream", "DSS raw stream", IN_FLIGHT, stream.cycle, dss_fsyncs)
                http_locks = HttpLocks(http, url)
                plan += _plan("http", "DSS HTTP", (HTTP_IN_FLIGHT,), http_locks.cycle, dss_fsyncs)
                if etcd_fsyncs is not None:
                    plan += _plan("etcd", "etcd v3lock", IN_FLIGHT, locks.cycle, etcd_fsyncs)
            if "handoff" in self.only:
                plan.append((_handoff("sdk", "DSS SDK", sdk.hand_off), dss_fsyncs))
                plan.append((_handoff("stream", "DSS raw stream", stream.hand_off), dss_fsyncs))
                if etcd_fsyncs is not None:
                    plan.append((_handoff("etcd", "etcd v3lock", locks.hand_off), etcd_fsyncs))
            self.workloads = [workload for workload, _ in plan]
            pysync = self._pysync()
            for number in range(self.sizes.rounds):
                for workload, counter in plan:
                    with console.status(f"round {number + 1}: {workload.title}"):
                        await counter.measure(workload, self.sizes.seconds)
                await self._pysync_round(pysync)
            self.workloads += pysync
            if "handoff" in self.only:
                self.results["out_of_order"] = stream.out_of_order
            if "fsync" in self.only:
                self.results["fsyncs_per_cycle"] = {
                    workload.key: round(counter.per_cycle(workload), 3)
                    for workload, counter in plan
                }

    def _pysync(self) -> list[Workload]:
        if "pysync" not in self.peers or "rates" not in self.only:
            return []
        try:
            import pysyncobj  # type: ignore[import-untyped]  # noqa: F401
        except ImportError:
            report.skipped(console, "PySyncObj is not installed", ".venv/bin/pip install pysyncobj")
            return []
        title = "PySyncObj tuned, no fsync"
        return [Workload(f"pysync-{n}", title, "", n, measured_elsewhere) for n in IN_FLIGHT]

    async def _pysync_round(self, workloads: list[Workload]) -> None:
        """Measure each PySyncObj workload once, on a new cluster.

        The cluster is stopped afterwards, because its nodes poll constantly and would slow down the
        other systems.
        """
        if not workloads:
            return
        from benchmarks.pysync import PySync

        async with PySync() as cluster:
            for workload in workloads:
                with console.status(workload.title):
                    figures = await cluster.measure(workload.in_flight, self.sizes.seconds)
                    workload.rounds.append(figures)

    # --- capacity and failover ----------------------------------------------------------------

    async def _capacity(self, nodes: NodeProcesses, folder: Path) -> None:
        sizes = self.sizes
        if "memory" in self.only:
            with console.status(f"{sizes.locks} held locks"):
                self.results["lock_kib"] = await capacity.memory_kib(nodes, sizes.locks)
        if "keepalive" in self.only:
            with console.status(f"{sizes.sessions} sessions"):
                keepalive = await capacity.keep_alive(nodes, sizes.sessions, sizes.keepalive_s)
                self.results["keepalive"] = asdict(keepalive)
        if "recovery" in self.only:
            with console.status(f"recovery of {sizes.entries} entries"):
                took = await capacity.recovery_s(folder / "recovery", sizes.entries)
                self.results["recovery_s"] = took

    async def _failover(self, nodes: NodeProcesses, etcd: Any) -> None:
        with console.status("failover"):
            self.results["failover"] = _failovers(await failover.dss(nodes, self.sizes.trials))
            if etcd is not None:
                results = await failover.etcd(etcd, self.sizes.etcd_trials)
                self.results["etcd_failover"] = _failovers(results)


class FsyncCounter:
    """Measures one node's WAL fsyncs per iteration of each workload, including the warm-up."""

    def __init__(self, url: str, name: str) -> None:
        self._read_fsyncs: Callable[[], float] = lambda: metric(url, name)
        self._cycles: dict[str, int] = {}
        self._syncs: dict[str, float] = {}

    def cycle(self, key: str, inner: Cycle) -> Cycle:
        """Wrap a workload's function `inner` to count its calls. `key` names the workload."""
        cycles = self._cycles
        cycles[key] = 0

        async def counted(worker: int, n: int) -> int:
            cycles[key] += 1
            return await inner(worker, n)

        return counted

    async def measure(self, workload: Workload, seconds: float) -> None:
        if workload.key not in self._cycles:
            workload.cycle = self.cycle(workload.key, workload.cycle)
        before = self._read_fsyncs()
        await measure(workload, seconds)
        grown = self._read_fsyncs() - before
        self._syncs[workload.key] = self._syncs.get(workload.key, 0.0) + grown

    def per_cycle(self, workload: Workload) -> float:
        return self._syncs[workload.key] / max(1, self._cycles[workload.key])


async def _lock_run_ratio(folder: Path, rounds: int) -> float:
    """Return the median time of `dss lock run x -- true`, relative to that of `dss status`."""

    def elapsed_s(*words: str) -> float:
        command = [sys.executable, "-m", "dss.cli.main", *words]
        env = os.environ | {"DSS_ENDPOINTS": cluster.endpoints()}
        started_s = perf_counter()
        subprocess.run(command, env=env, stdout=subprocess.DEVNULL, check=True)
        return perf_counter() - started_s

    (folder / "command").mkdir()
    cluster = Cluster(folder / "command")
    try:
        await cluster.ready()
        return median(
            elapsed_s("lock", "run", "x", "--", "true") / elapsed_s("status") for _ in range(rounds)
        )
    finally:
        cluster.stop()


def _ratios_to_etcd(workloads: list[Workload]) -> dict[str, float]:
    """Return the DSS SDK's throughput relative to etcd's, for each workload that both ran."""
    titles = {str(n): f"{n} in flight" for n in IN_FLIGHT} | {"handoff": "hand-offs"}
    return {
        f"{title}, DSS SDK / etcd v3lock": value
        for load, title in titles.items()
        if (value := report.ratio(workloads, f"sdk-{load}", f"etcd-{load}")) is not None
    }


def _plan(
    key: str, title: str, in_flight: tuple[int, ...], cycle: Cycle, counter: FsyncCounter
) -> list[tuple[Workload, FsyncCounter]]:
    return [(Workload(f"{key}-{n}", title, "", n, cycle), counter) for n in in_flight]


def _handoff(key: str, title: str, cycle: Cycle) -> Workload:
    return Workload(f"{key}-handoff", f"{title}: hand-offs", "", HANDOFF_WORKERS, cycle)


def _failovers(results: failover.Failovers) -> dict[str, Any]:
    trials = [round(each, 4) for each in results.trials_s]
    return {
        "median_s": results.median_s,
        "p99_s": results.p99_s,
        "slow": results.slow,
        "trials_s": trials,
    }


if __name__ == "__main__":
    sys.exit(main())
