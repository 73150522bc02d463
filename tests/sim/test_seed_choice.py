"""Tests how `python -m simulation` selects the seeds to run."""

import subprocess
import sys
from pathlib import Path

import pytest

from simulation.ledger import Ledger
from simulation.raftsim import Simulation


def simulate(*words: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "simulation", "--seconds", "1", *words]
    return subprocess.run(command, capture_output=True, text=True, cwd=Path(__file__).parents[2])


@pytest.mark.slow
@pytest.mark.smoke
def test_workload_option__counts_only_its_seeds_and_resumes_from_the_ledger(tmp_path: Path) -> None:
    path = tmp_path / "ledger"
    wanted = [seed for seed in range(1, 50) if "queues" in Simulation(seed).plan.workloads]
    for count in (1, 3):
        done = simulate("--workload", "queues", "--seeds", str(count), "--ledger", str(path))
        assert done.returncode == 0, done.stderr
        assert list(Ledger(path, 1).outcomes) == wanted[:count]
        assert len(path.read_text().splitlines()) == count


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("other", ["--moving", "--seed=3"])
def test_workload_with_seed_or_moving__is_rejected(other: str) -> None:
    done = simulate("--workload", "queues", other)
    assert done.returncode == 2
    assert "leave --workload out" in done.stderr
