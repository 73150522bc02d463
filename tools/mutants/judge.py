"""Selects the tests for a mutant, decides whether they kill it, and computes the score."""

from collections import Counter
from collections.abc import Callable, Container, Iterator, Sequence
from typing import Final

import msgspec

from tools.mutants.sample import Mutant
from tools.mutants.sandbox import Case

FIRST_BATCH: Final = 4
"""Most mutants fail one of their first tests, which saves collecting the files of the others."""

Run = Callable[[Sequence[Case]], list[Case]]


class Result(msgspec.Struct, frozen=True):
    mutant: Mutant
    killed_by: str
    """The id of a test, or "" for a survivor."""
    tests_selected: int
    tests_reaching: int


def batches(cases: Sequence[Case], function: range, budget_s: float) -> Iterator[list[Case]]:
    """Yield the unit tests and then the slow tests, each until they have used `budget_s`.

    Cheap tests come first, but a test ranks lower for each cheaper one in its file that executes
    the same statements of the mutated function.
    """
    similar: Counter[object] = Counter()
    ranks = {}
    for case in sorted(cases, key=lambda case: case.duration_s):
        path = (case.file, case.reached.intersection(function))
        similar[path] += 1
        ranks[case] = case.duration_s * similar[path]
    unit: list[Case] = []
    slow: list[Case] = []
    for case in sorted(cases, key=ranks.__getitem__):
        batch = slow if case.is_slow else unit
        if sum(each.duration_s for each in batch) < budget_s:
            batch.append(case)
    slow.sort(key=lambda case: case.file)  # The tests of a file often share a cluster.
    yield from filter(None, (unit[:FIRST_BATCH], unit[FIRST_BATCH:], slow))


def find_killer(cases: Sequence[Case], mutated: Run, original: Run) -> str:
    """Return a test that fails on the mutant, passes on the original, and fails again, or "".

    The last run's timeout derives from the control run, so it reflects the machine's present load.
    """
    while cases:
        executed = mutated(cases)
        if executed and not executed[-1].has_failed:
            break
        # If the mutant breaks an import, no test starts.
        index = [case.id for case in cases].index(executed[-1].id) if executed else 0
        control = original([cases[index]])
        has_passed = [case.outcome for case in control] == ["passed"]
        if has_passed and all(case.has_failed for case in mutated(control)):
            return cases[index].id
        cases = cases[index + 1 :]
    return ""


def score(results: Sequence[Result], equivalent: Container[str]) -> str:
    killed = sum(bool(each.killed_by) for each in results)
    excused = sum(not each.killed_by and each.mutant.id in equivalent for each in results)
    total = len(results) - excused
    share = f" ({killed / total:.1%})" if total else ""
    return f"{killed} of {total} killed{share}, besides {excused} equivalent (model-labelled)"
