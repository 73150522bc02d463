"""The budgets of call counts: the comparison, the report, and the counts' determinism."""

import subprocess
import sys

import pytest

from benchmarks import revisions
from benchmarks.counts import __main__ as command
from benchmarks.counts import budgets, suites
from benchmarks.counts.budgets import Budgets
from benchmarks.counts.results import figures_of, growth


def one_figure(figure, environment=None):
    return Budgets(environment or budgets.current_environment(), {"send": {"nodes calls": figure}})


@pytest.mark.parametrize(
    ("budget", "measured", "increases"),
    [
        (100, 103, []),
        (100, 103.01, [True]),
        (100, 97, []),
        (100, 96.99, [False]),
        (0.2, 0.3, []),
        (0.2, 0.31, [True]),
        (0, 1, [True]),
    ],
)
def test_figure__deviates_beyond_three_percent_and_the_slack(budget, measured, increases):
    found = budgets.deviations(one_figure(budget), one_figure(measured))
    assert [deviation.is_increase for deviation in found] == increases


def test_workload_without_a_budget__is_over_budget():
    (deviation,) = budgets.deviations(Budgets("Python 3.15", {}), one_figure(5))
    assert (deviation.is_increase, str(deviation)) == (True, "send, nodes calls: 0 -> 5")


def test_budget_file__is_as_recorded(tmp_path):
    budgets.write(budgets.read(), tmp_path / "budgets.txt")
    assert (tmp_path / "budgets.txt").read_text() == budgets.PATH.read_text()


def test_growth__ignores_moved_functions_and_iterations():
    before = {"old.py:moved": 5, "a.py:grown": 1, "a.py:removed": 2, "iterations": 1}
    after = {"new.py:moved": 5, "a.py:grown": 2, "a.py:added": 3, "iterations": 9}
    assert growth(before, after) == [("a.py:added", 3), ("a.py:grown", 1), ("a.py:removed", -2)]


@pytest.fixture
def check(monkeypatch, capsys):
    """Return a function that checks a send's calls against a commit at which it had 100."""

    def run(calls, budget=100, environment=None):
        def measure(names, revision=None, seed=0):
            by_name = {"a.py:steady": 90, "a.py:changed": (100 if revision else calls) - 90}
            return {"queues": {"send": {"nodes": by_name}}}

        monkeypatch.setattr(budgets, "read", lambda: one_figure(budget, environment))
        monkeypatch.setattr(suites, "measure", measure)
        return command.main(), capsys.readouterr().out

    monkeypatch.setattr(sys, "argv", ["counts"])
    monkeypatch.setattr(revisions, "last_change", lambda path: "abc123")
    return run


def test_check__fails_and_names_the_functions_that_grew(check):
    code, output = check(104)
    assert code == 1
    assert "send, nodes calls: 100 -> 104 (+4.0%)" in output
    assert "grew since abc123\n    +4.00  a.py:changed\n\n" in output


def test_check__passes_and_asks_for_a_lower_budget_after_a_gain(check):
    code, output = check(95)
    assert code == 0
    assert "lower the budgets" in output


@pytest.mark.parametrize(
    ("calls", "environment", "code"), [(100, None, 1), (100, "other", 0), (104, "other", 1)]
)
def test_check__uses_the_budgets_commit_only_with_other_versions(check, calls, environment, code):
    assert check(calls, budget=80, environment=environment)[0] == code


needs_linux = pytest.mark.skipif(sys.platform != "linux", reason="the counts need Linux")


@needs_linux
def test_counted_node__sees_a_constant_process_size(tmp_path):
    program = (
        "from benchmarks.counts import patches, scheduler;"
        "patches.install(scheduler.Scheduler(), 0);"
        "from dss.server.observe.resources import resident_bytes;"
        "before = resident_bytes(); grown = b'x' * 2**24; print(before, resident_bytes())"
    )
    env = {"PYTHONPATH": str(revisions.ROOT)}
    output = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, env=env)
    before, after = map(int, output.split())
    assert before == after > 0


@pytest.mark.slow
@needs_linux
def test_counts__are_identical_in_two_runs():
    first, second = (suites.measure(["queues"])["queues"] for _ in range(2))
    assert first == second
    assert (
        figures_of(first["send"])["nodes calls"] > figures_of(first["send-64"])["nodes calls"] > 0
    )
