"""Count the Python calls and event loop iterations per operation, and check them against budgets.

The counts are the same in every run. The exit code is 1 if one exceeds its budget by more than 3%.
"""

from __future__ import annotations

import argparse
import sys

from benchmarks import cli, revisions
from benchmarks.counts import budgets, suites
from benchmarks.counts.budgets import Budgets, Deviation
from benchmarks.counts.results import SUITES, Counts, figures_of, growth

PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
RECORD = "make counts ARGS=--record"

BySuite = dict[str, dict[str, Counts]]


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.counts", description=__doc__)
    cli.add_choices(parser, "--only", SUITES, "suites to run")
    add = parser.add_argument
    add("--revision", help="measure this Git revision instead of the working tree")
    add("--top", type=cli.positive(int), default=10, help="the number of functions in each list")
    add("--seed", type=int, default=0, help="the budgets are for the default seed")
    mode = parser.add_mutually_exclusive_group().add_argument
    mode("--record", action="store_true", help="write the counts to the budget file")
    mode("--baseline", metavar="REVISION", help="compare with this Git revision, not the budgets")
    mode("--profile", action="store_true", help="list each workload's most called functions")
    arguments = parser.parse_args()
    if not arguments.only:
        parser.error("--only needs at least one suite")
    if arguments.record and (arguments.revision or arguments.seed):
        parser.error("the budgets are for the working tree and the default seed")
    if arguments.record and set(arguments.only) != set(SUITES):
        parser.error("--record needs every suite: remove --only")
    found = suites.measure(arguments.only, arguments.revision, arguments.seed)
    counts = _by_workload(found)
    measured = Budgets(PYTHON, {name: figures_of(each) for name, each in counts.items()})
    print(budgets.render(measured))
    if arguments.record:
        budgets.write(measured)
    elif arguments.baseline:
        baseline = suites.measure(arguments.only, arguments.baseline, arguments.seed)
        _compare(_by_workload(baseline), counts, arguments.baseline, arguments.top)
    elif arguments.profile:
        for workload, sides in counts.items():
            for side, after in sides.items():
                _print_growth(f"{workload}, {side}", {}, after, arguments.top)
    else:
        return check(budgets.deviations(budgets.read(), measured), found, arguments.top)
    return 0


def _by_workload(found: BySuite) -> dict[str, Counts]:
    return {name: counts for suite in found.values() for name, counts in suite.items()}


def _compare(before: dict[str, Counts], after: dict[str, Counts], revision: str, top: int) -> None:
    cells = {}
    for workload, counts in after.items():
        old, new = figures_of(before[workload]), figures_of(counts)
        cells[workload] = {
            column: f"{new[column] / figure:.2f} of {figure:.2f}"
            for column, figure in old.items()
            if figure > budgets.SLACK
        }
    print(f"As a ratio to {revision}:\n{budgets.table(cells)}")
    for workload, counts in after.items():
        for side in counts:
            title = f"{workload}, {side}: functions that grew"
            _print_growth(title, before[workload][side], counts[side], top)


def check(deviations: list[Deviation], found: BySuite, top: int) -> int:
    """Report the deviations from the budgets, and return the exit code."""
    increases = [deviation for deviation in deviations if deviation.is_increase]
    if decreases := [deviation for deviation in deviations if not deviation.is_increase]:
        print("Below budget:", *decreases, sep="\n  ")
        print(f"To keep the gain, lower the budgets: {RECORD}\n")
    if not increases:
        print("No figure is over its budget.")
        return 0
    print("Over budget:", *increases, sep="\n  ", end="\n\n", flush=True)
    _explain(increases, found, top)
    print(f"Remove the added work. If it is needed, raise the budgets: {RECORD}")
    return 1


def _explain(increases: list[Deviation], found: BySuite, top: int) -> None:
    """List the functions that have grown since the commit that recorded the budgets."""
    revision = revisions.last_change(budgets.PATH)
    if revision is None:
        print("Git has no commit of the budgets. To find the cause, use --baseline or --profile.")
        return
    sides = dict.fromkeys((each.workload, each.column.split()[0]) for each in increases)
    failed = [suite for suite in found if any(workload in found[suite] for workload, _ in sides)]
    before, after = _by_workload(suites.measure(failed, revision)), _by_workload(found)
    for workload, side in sides:
        title = f"{workload}, {side}: functions that grew since {revision}"
        _print_growth(title, before[workload][side], after[workload][side], top)


def _print_growth(title: str, before: dict[str, float], after: dict[str, float], top: int) -> None:
    grown = [f"{change:+9.2f}  {name}" for name, change in growth(before, after) if change > 0]
    if grown:
        print(title, *grown[:top], sep="\n", end="\n\n")


if __name__ == "__main__":
    sys.exit(main())
