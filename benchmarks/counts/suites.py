"""Runs suites of workloads, each in a new process with a new cluster."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from benchmarks import revisions
from benchmarks.counts.results import Counts

JOBS = 2
TIMEOUT_S = 600
"""Ends a process that hangs. A suite takes about five seconds."""


def measure(
    suites: Iterable[str], revision: str | None = None, seed: int = 0
) -> dict[str, dict[str, Counts]]:
    """Return the counts by suite and workload, of a Git revision or else of this checkout."""
    suites = list(suites)
    with tempfile.TemporaryDirectory(prefix="dss-counts-") as folder:
        checkout = revisions.ROOT
        if revision is not None:
            checkout = Path(folder)
            revisions.extract(revision, checkout)
        with ThreadPoolExecutor(JOBS) as pool:
            results = pool.map(partial(_run, checkout, Path(folder), seed), suites)
            return dict(zip(suites, results, strict=True))


def _run(checkout: Path, folder: Path, seed: int, suite: str) -> dict[str, Counts]:
    output = folder / suite / "counts.json"
    output.parent.mkdir()
    # No other variable is inherited, because the nodes and the client read settings from them.
    env = {
        "PYTHONPATH": os.pathsep.join([str(checkout / "nodes"), str(revisions.ROOT)]),
        "PYTHONHASHSEED": str(seed),
    }
    command = [sys.executable, "-m", "benchmarks.counts.probe", suite, str(seed), output]
    process = subprocess.run(
        command, cwd=output.parent, env=env, timeout=TIMEOUT_S, check=False, text=True,
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    )  # fmt: skip
    if process.returncode:
        sys.exit(f"{process.stdout}\nthe suite {suite} failed with code {process.returncode}")
    return json.loads(output.read_text())
