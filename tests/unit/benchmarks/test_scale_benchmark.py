"""The scale benchmark runs each scenario to its end, and reports the growth of each step."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

import benchmarks

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks need Linux"),
]


def run_scenario(name, output):
    options = f"--only {name} --scale 0.01 --idle-seconds 0.05 --memory-seconds 0.1".split()
    command = [sys.executable, "-m", "benchmarks.scale", *options, "--output", output]
    subprocess.run(command, cwd=Path(benchmarks.__path__[0]).parent, check=True)
    return json.loads(output.read_text())


@pytest.mark.parametrize("name", ["watchers", "waiters", "queues", "tasks", "workers", "backup"])
def test_scenario__reports_both_sizes_and_their_growth(name, tmp_path):
    steps = run_scenario(name, tmp_path / "scale.json")["steps"]
    assert steps
    for step in steps.values():
        growth, usual, large = step.values()
        assert growth["elapsed"] == pytest.approx(large["elapsed_s"] / usual["elapsed_s"])


def test_mixed_run__reports_the_memory_of_each_role(tmp_path):
    [sample] = run_scenario("memory", tmp_path / "scale.json")["memory"]
    assert sample["rss_mib"].keys() == {"lock", "queue", "cache"}
