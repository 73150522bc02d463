"""The scale benchmark runs each scenario to its end, and reports the growth of each step."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

if sys.platform != "linux":
    pytest.skip("the benchmarks need Linux", allow_module_level=True)

import benchmarks
from benchmarks.scale.__main__ import SCENARIOS
from benchmarks.scale.meter import Meter, running_cluster
from helpers.waiting import run

pytestmark = pytest.mark.slow


def test_each_scenario__passes_its_own_checks():
    costs = {}
    with running_cluster() as cluster:
        for name, scenario in SCENARIOS.items():
            costs.clear()
            run(scenario.run(Meter(cluster, 0.01, costs.__setitem__), 4), 120)
            assert costs, name


def test_command__writes_both_sizes_their_growth_and_the_memory(tmp_path):
    output = tmp_path / "scale.json"
    options = "--only tasks,memory --scale 0.01 --idle-seconds 0.01 --memory-seconds 0.01"
    command = [sys.executable, "-m", "benchmarks.scale", *options.split(), "--output", output]
    subprocess.run(command, cwd=Path(benchmarks.__path__[0]).parent, check=True)
    results = json.loads(output.read_text())
    step = results["steps"]["registered tasks: one task"]
    assert step["growth"]["elapsed"] == step["20"]["elapsed_s"] / step["2"]["elapsed_s"]
    assert results["memory"][0]["rss_mib"].keys() == {"lock", "queue", "cache"}
