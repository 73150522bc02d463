"""Measure the startup time, and the idle memory and CPU, of `dss serve`.

python -m benchmarks.serve
"""

import argparse
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

import psutil

from tools.cluster.http import request
from tools.cluster.local import clean_environment
from tools.cluster.ports import free_port

POLL_S = 0.02
SETTLE_S = 15.0
"""The time after the start in which the idle Raft groups suspend their heartbeats."""


class Round(NamedTuple):
    ready_s: float
    resident_mib: float
    cpu_percent: float


class Server(NamedTuple):
    url: str
    pid: int


@contextmanager
def running(directory: Path) -> Iterator[Server]:
    """Run `dss serve` with its data in `directory`. The block starts once the server is ready."""
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    command = [sys.executable, "-m", "dss.cli.main", "serve", f"--data-dir={directory}"]
    env = clean_environment() | {"LOG_LEVEL": "warning"}
    with subprocess.Popen([*command, f"--port={port}"], env=env) as process:
        try:
            while request("GET", f"{url}/readyz").status != 200:
                if process.poll() is not None:
                    raise SystemExit(f"dss serve exited with {process.returncode}")
                time.sleep(POLL_S)
            yield Server(url, process.pid)
        finally:
            process.terminate()


def measure(idle_s: float) -> Round:
    """Start a server on an empty data directory, and watch it idle for `idle_s` seconds."""
    began_s = time.monotonic()
    with tempfile.TemporaryDirectory() as directory, running(Path(directory)) as server:
        ready_s = time.monotonic() - began_s
        time.sleep(SETTLE_S)
        process = psutil.Process(server.pid)
        cpu_percent = process.cpu_percent(idle_s)
        return Round(ready_s, process.memory_info().rss / 2**20, cpu_percent)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=20.0, help="the idle time of a round")
    args = parser.parse_args()
    rounds = []
    for number in range(args.rounds):
        rounds.append(measure(args.seconds))
        print(f"round {number + 1} of {args.rounds}: {rounds[-1]}", file=sys.stderr)
    ready_s, resident_mib, cpu_percent = map(statistics.median, zip(*rounds, strict=True))
    print(f"ready after {ready_s:.1f} s; idle at {resident_mib:.0f} MiB, {cpu_percent:.1f}% CPU")


if __name__ == "__main__":
    main()
