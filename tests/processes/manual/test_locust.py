"""The Locust scenarios against the real cluster: 3,000 requests of 20 users, no failure."""

import csv
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from helpers.marks import smoke_first
from helpers.processes.dss_up import Cluster, environment
from helpers.waiting import wait_until

SCENARIOS = Path(__file__).parents[3] / "loadtest/load_test_scenarios.py"
REQUESTS = 3_000
KINDS = (
    "lock: acquire", "lock: contended", "lock: release", "session: keepalive",
    "queue: send", "queue: receive", "queue: ack",
    "cache: get", "cache: put", "cache: read own write",
)  # fmt: skip


def counts(table: Path) -> dict[str, tuple[int, int]]:
    """Return the request count and the failure count for each kind of request."""
    if not table.exists():
        return {}
    with open(table, newline="") as file:
        return {
            row["Name"]: (int(row["Request Count"]), int(row["Failure Count"]))
            for row in csv.DictReader(file)
            if row["Failure Count"]
        }


@pytest.mark.parametrize("variable", smoke_first(1, ["DSS_ENDPOINTS", "DSS_BASE_PORT"]))
def test_many_requests_of_every_kind__zero_failures(
    variable: str, cluster: Cluster, tmp_path: Path
) -> None:
    settings = {"DSS_ENDPOINTS": cluster.endpoints(), "DSS_BASE_PORT": str(cluster.base_port)}
    table = tmp_path / "load_stats.csv"
    with open(tmp_path / "output", "w") as output:
        locust = subprocess.Popen(
            [sys.executable, "-m", "locust", "-f", str(SCENARIOS), "--headless",
             "-u", "20", "-r", "10", "--csv", str(tmp_path / "load"), "--only-summary"],
            stdout=output, stderr=output, env={**environment(), variable: settings[variable]},
        )  # fmt: skip

    def done() -> bool:
        assert locust.poll() is None, (tmp_path / "output").read_text()
        seen = counts(table)
        enough = REQUESTS if variable == "DSS_BASE_PORT" else 1
        return seen.get("Aggregated", (0, 0))[0] >= enough and all(kind in seen for kind in KINDS)

    try:
        wait_until(f"{REQUESTS} requests, some of every kind", done, 600)
    finally:
        locust.send_signal(signal.SIGTERM)
        code = locust.wait(60)
    text = (tmp_path / "output").read_text()
    assert code == 0, text[-3000:]
    assert counts(table)["Aggregated"][1] == 0, text[-3000:]
