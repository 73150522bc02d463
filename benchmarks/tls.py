"""Compare the throughput of the WebSocket streams with TLS and in plaintext.

Two clusters run side by side, and are measured in turn. In the TLS cluster, the traffic between the
nodes is encrypted too.
"""

import contextlib
import os
import shutil
import statistics
import tempfile
from pathlib import Path

import uvloop
from rich.console import Console

from benchmarks import cli, report
from benchmarks.cluster import CACHE_KEYS, CACHE_VALUE, QUEUE, Cluster, StreamLocks
from benchmarks.measure import Workload, measure
from benchmarks.streams import IN_FLIGHT, StreamCache, StreamQueues
from dss.client import connect
from dss.local.certificates import CertificateDirectory

RESULTS = Path(__file__).parent / "results" / "tls.json"

console = Console()


async def _workloads(stack: contextlib.AsyncExitStack, *, tls: bool) -> list[Workload]:
    folder = Path(tempfile.mkdtemp(prefix="dss-bench-"))
    stack.callback(shutil.rmtree, folder, ignore_errors=True)
    if tls:
        directory = CertificateDirectory(folder / "dss" / "tls")
        directory.add_authority()
        os.environ["DSS_CA_FILE"] = str(directory.bundle)
    cluster = Cluster(folder, tls=tls)
    stack.callback(cluster.stop)
    await cluster.ready()
    async with connect(cluster.cache) as client:
        await client.queue(QUEUE).create()
        await client.cache.set_many({f"bench-{n}": CACHE_VALUE for n in range(CACHE_KEYS)})
    locks = StreamLocks([cluster.url(cluster.lock_leader())])
    queues, cache = StreamQueues(cluster.queue), StreamCache(cluster.cache[0])
    mode = "TLS" if tls else "plaintext"
    workloads = []
    for name, load in (("locks", locks), ("queue", queues), ("cache hits", cache)):
        stack.push_async_callback(load.close)
        key, title = f"{mode}-{name}", f"{name}, {mode}"
        workloads.append(Workload(key, title, "operations", IN_FLIGHT, load.cycle))
    return workloads


async def run(seconds: float, rounds: int, output: Path) -> None:
    async with contextlib.AsyncExitStack() as stack:
        with console.status("starting two clusters"):
            plain, secure = [await _workloads(stack, tls=tls) for tls in (False, True)]
        pairs = list(zip(plain, secure, strict=True))
        for number in range(rounds):
            for pair in pairs:
                for workload in reversed(pair) if number % 2 else pair:
                    with console.status(f"round {number + 1} of {rounds}: {workload.title}"):
                        await measure(workload, seconds)
    workloads = [workload for pair in pairs for workload in pair]
    report.show(console, workloads, {})
    report.write_json(output, workloads, {"seconds": seconds, "rounds": rounds}, {})
    for without, with_tls in pairs:
        ratio = statistics.median(
            b.per_s / a.per_s for a, b in zip(without.rounds, with_tls.rounds, strict=True)
        )
        console.print(f"{with_tls.title} / plaintext: [bold]{ratio:.2f}x[/bold]")


def main() -> None:
    parser = cli.new_parser("benchmarks.tls", __doc__, seconds=2.0, rounds=9, output=RESULTS)
    arguments = parser.parse_args()
    uvloop.run(run(arguments.seconds, arguments.rounds, arguments.output))


if __name__ == "__main__":
    main()
