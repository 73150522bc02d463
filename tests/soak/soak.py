"""Runs a cluster under a light load with client and worker churn, and fails on a resource leak."""

import argparse
import asyncio
import itertools
import re
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import psutil
from soak_growth import TOLERANCE, keeps_growing, levels

from dss.base.limits import EVENTS_MAX, HISTORY_MAX
from dss.client import connect
from helpers.processes.dss_up import Cluster, environment, request

PROGRAMS = ("blocking", "asyncio", "worker", "prefork")
SAMPLE_S = 2.0
SAMPLES_PER_VISITOR = 5
"""A visitor is a short-lived copy of a program. A signal ends it after this many samples."""
SMALL_BUFFERS = {"SNAPSHOT_EVERY_ENTRIES": "1000", "CACHE_CAPACITY_MIB": "1"}
"""With the defaults, the Raft logs and the caches would still be filling when the run ends."""

Sample = dict[tuple[str, str], float]
"""Maps (process name, measure) to a value."""
Series = dict[tuple[str, str], list[float]]


@contextmanager
def program(cluster: Cluster, name: str, stop: int = signal.SIGTERM) -> Iterator[int]:
    """Run a program of soak_load.py during the block, and yield its pid."""
    command = [sys.executable, Path(__file__).with_name("soak_load.py"), name]
    env = environment() | {"DSS_ENDPOINTS": cluster.endpoints()}
    with (
        (cluster.data_dir.parent / f"{name}.log").open("a") as log,
        subprocess.Popen(command, env=env, stdout=log, stderr=log) as process,
    ):
        try:
            yield process.pid
            assert process.poll() is None, f"{name} has ended: see {log.name}"
            process.send_signal(stop)
            process.wait(60)
        finally:
            process.kill()


async def fill_lock_history(cluster: Cluster, lock_count: int = 100) -> None:
    """Bring the lock history and the event buffer to their largest size, which is not a setting."""

    async def hold_repeatedly(name: str) -> None:
        for _ in range(2 * max(HISTORY_MAX, EVENTS_MAX) // lock_count):
            async with client.lock(name):
                pass

    async with connect(cluster.endpoints()) as client:
        await asyncio.gather(*(hold_repeatedly(f"soak/{number}") for number in range(lock_count)))


def take_sample(cluster: Cluster, pids: dict[str, int]) -> Sample:
    sample: Sample = {}
    for name, pid in pids.items():
        try:
            process = psutil.Process(pid)
            if process.status() == psutil.STATUS_ZOMBIE:
                raise psutil.ZombieProcess(pid)
            sample[name, "MiB"] = process.memory_info().rss / 2**20
            sample[name, "descriptors"] = process.num_fds()
            sample[name, "connections"] = len(process.net_connections("tcp4"))
            sample[name, "threads"] = process.num_threads()
        except psutil.NoSuchProcess:
            sys.exit(f"{name} has ended: see its log in {cluster.data_dir.parent}")
    metrics = request("GET", f"{cluster.url('lock-1')}/metrics").body
    sample["lock-1", "sessions"] = float(
        re.findall(rb"(?m)^dss_lock_sessions\S* (\S+)", metrics)[0]
    )
    return sample


def record(cluster: Cluster, programs: tuple[str, ...], minutes: float) -> Series:
    """Run the load, print the totals as it goes, and return all samples."""
    series: Series = defaultdict(list)
    visitors = itertools.cycle(itertools.product((signal.SIGKILL, signal.SIGTERM), PROGRAMS))
    with ExitStack() as stack:
        pids = cluster.pids() | {
            name: stack.enter_context(program(cluster, name)) for name in programs
        }
        started_s, elapsed = time.monotonic(), 0.0
        while elapsed < minutes:
            stop, visitor = next(visitors)
            with program(cluster, visitor, stop):
                for _ in range(SAMPLES_PER_VISITOR):
                    time.sleep(SAMPLE_S)
                    for key, value in take_sample(cluster, pids).items():
                        series[key].append(value)
            elapsed = (time.monotonic() - started_s) / 60
            totals = [
                f"{sum(values[-1] for key, values in series.items() if key[1] == kind):.0f} {kind}"
                for kind in TOLERANCE
            ]
            print(f"{elapsed:5.1f} of {minutes:g} min: {', '.join(totals)}", flush=True)
    return series


def report(series: Series) -> list[str]:
    """Print the levels of each series, and return the names of those that keep growing."""
    print(f"\n{'level in quarter':22}{2:8}{3:8}{4:8}")
    for (name, measure), samples in sorted(series.items()):
        print(f"{name:10}{measure:12}" + "".join(f"{level:8.1f}" for level in levels(samples)))
    return [" ".join(key) for key, samples in series.items() if keeps_growing(key[1], samples)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--minutes", type=float, default=30, help="the duration (default: 30)")
    parser.add_argument("--leak", action="store_true", help="add a leak, to see the check fail")
    options = parser.parse_args()
    if not options.minutes >= 2:
        parser.error("--minutes must be at least 2, because the first quarter is the warm-up")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    folder = Path(tempfile.mkdtemp(prefix="dss-soak-"))
    print(f"starting a cluster; logs are in {folder}, which is kept after a failure", flush=True)
    cluster = Cluster(folder / "data", env=SMALL_BUFFERS)
    try:
        cluster.start()
        asyncio.run(fill_lock_history(cluster))
        series = record(cluster, PROGRAMS + ("leaking",) * options.leak, options.minutes)
    finally:
        cluster.stop(signal.SIGTERM)
    if growing := report(series):
        sys.exit(f"these keep growing: {', '.join(growing)}")
    shutil.rmtree(folder)
    print("nothing keeps growing")


if __name__ == "__main__":
    main()
