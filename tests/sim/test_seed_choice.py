"""Which seeds `python -m simulation` runs."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from simulation.ledger import Ledger
from simulation.raftsim import Simulation


def simulate(*words: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "simulation", "--seconds", "1", *words]
    return subprocess.run(command, capture_output=True, text=True, cwd=Path(__file__).parents[2])


def test_one_workload__its_seeds_are_counted_and_a_ledger_goes_on(tmp_path: Path) -> None:
    path = tmp_path / "ledger"
    wanted = [seed for seed in range(1, 50) if "queues" in Simulation(seed).plan.workloads]
    for count in (1, 3):
        done = simulate("--workload", "queues", "--seeds", str(count), "--ledger", str(path))
        assert done.returncode == 0, done.stderr
        assert list(Ledger(path, 1).outcomes) == wanted[:count]
        assert len(path.read_text().splitlines()) == count


@pytest.mark.parametrize("other", ["--moving", "--seed=3"])
def test_workload_that_is_settled_otherwise__refused(other: str) -> None:
    done = simulate("--workload", "queues", other)
    assert done.returncode == 2
    assert "leave --workload out" in done.stderr
