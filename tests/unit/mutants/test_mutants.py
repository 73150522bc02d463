"""`make mutants` draws reproducible samples, and counts only kills that it can reproduce."""

import ast
import sys
import tomllib
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from helpers.manual.examples import ROOT
from tools.mutants.judge import Result, batches, find_killer, score
from tools.mutants.probes import instrument
from tools.mutants.sample import Mutant, draw, exempt
from tools.mutants.sandbox import Case

MUTANTS = [Mutant(f"{a}{n}", a, "", 2, "x\n", "y\n", 2, (1, 3)) for a in "ab" for n in range(20)]
PASSED, FAILED, HUNG = ([Case("test", outcome)] for outcome in ("passed", "failed", "running"))


def test_sample__depends_only_on_the_seed_and_spreads_over_the_areas():
    sample = draw(MUTANTS, 1, 6, set())
    assert sample == draw(MUTANTS[::-1], 1, 6, set()) != draw(MUTANTS, 2, 6, set())
    assert [each.area for each in sample] == list("ababab")
    assert set(draw(MUTANTS, 2, 99, {each.id for each in sample})) == set(MUTANTS) - set(sample)


def test_mutant__changes_only_its_line():
    assert (MUTANTS[0].apply("x\nx\nx\n"), MUTANTS[0].diff()) == ("x\ny\nx\n", "- x\n+ y")


def test_annotations_and_log_calls__are_not_mutated():
    tree = ast.parse("def f(a: A | B) -> C:\n log.info(1)\n _log.info(2)\n send(3)")
    assert set(map(ast.unparse, exempt(tree))) == {"A | B", "C", "log.info(1)", "_log.info(2)"}


def test_probes__record_the_executed_statements(monkeypatch):
    reached = {}
    monkeypatch.setitem(sys.modules, "mutant_probes", SimpleNamespace(_reached=reached))
    exec(instrument("def f(a):\n if a:\n  return 1\n return 2\nf(0)", 100), {})
    assert list(reached) == [102, 104]


@pytest.mark.parametrize(
    ("mutated", "control", "killer"),
    [
        ([FAILED, FAILED], PASSED, "test"),
        ([HUNG, HUNG], PASSED, "test"),
        ([[], []], PASSED, "test"),
        ([PASSED], PASSED, ""),
        ([HUNG, PASSED], PASSED, ""),
        ([FAILED, FAILED], FAILED, ""),
        ([[], []], [], ""),
    ],
)
def test_kill__needs_two_failures_around_a_passing_control_run(mutated, control, killer):
    assert find_killer(PASSED, Mock(side_effect=mutated), lambda cases: control) == killer


def test_selection__runs_cheap_unit_tests_first_and_stops_at_the_budget():
    cases = [
        Case(str(seconds), "passed", seconds, is_slow=seconds == 1) for seconds in (4, 3, 2, 1)
    ]
    assert [[case.id for case in batch] for batch in batches(cases, range(0), 5)] == [
        ["2", "3"],
        ["1"],
    ]


def test_score__omits_only_equivalent_mutants_that_survived():
    results = [Result(MUTANTS[n], killer, 1, 1) for n, killer in enumerate(["test", "", ""])]
    assert score(results, {"a0", "a1"}).startswith("1 of 2 killed (50.0%), besides 1 equivalent")


def test_areas__every_pattern_matches_a_file():
    for area in tomllib.loads((ROOT / "tools/mutants/areas.toml").read_text()).values():
        assert [each for each in area["code"] + area["tests"] if not any(ROOT.glob(each))] == []
