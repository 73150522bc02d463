"""Count the Python calls and event loop iterations per operation, and check them against budgets.

The counts are the same in every run. The exit code is 1 if one exceeds its budget by more than 3%.
"""

import argparse
import sys

from benchmarks import cli, revisions
from benchmarks.counts import budgets, suites
from benchmarks.counts.budgets import Budgets
from benchmarks.counts.results import SUITES, Counts, figures_of, growth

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
    measured = _totals(counts)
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
        return _check(found, arguments.top)
    return 0


def _by_workload(found: BySuite) -> dict[str, Counts]:
    return {name: counts for suite in found.values() for name, counts in suite.items()}


def _totals(counts: dict[str, Counts]) -> Budgets:
    figures = {workload: figures_of(each) for workload, each in counts.items()}
    return Budgets(budgets.current_environment(), figures)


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


def _check(found: BySuite, top: int) -> int:
    """Report the deviations from the budgets, and return the exit code."""
    recorded, after = budgets.read(), _by_workload(found)
    measured = _totals(after)
    deviations = budgets.deviations(recorded, measured)
    over = {deviation.workload for deviation in deviations if deviation.is_increase}
    revision = revisions.last_change(budgets.PATH) if over else None
    before = {}
    if revision:
        before = _by_workload(suites.measure([s for s in found if over & set(found[s])], revision))
    if recorded.environment != measured.environment:
        # Other versions can move the figures, so the commit of the budgets replaces them.
        print(f"The budgets are for other versions: {recorded.environment}")
        if before:
            print(f"Figures over their budgets are compared with {revision} instead.")
            deviations = budgets.deviations(_totals(before), measured)
        deviations = [each for each in deviations if each.workload in over and each.is_increase]
    if decreases := [deviation for deviation in deviations if not deviation.is_increase]:
        print("Below budget:", *decreases, sep="\n  ")
        print(f"To keep the gain, lower the budgets: {RECORD}\n")
    increases = [deviation for deviation in deviations if deviation.is_increase]
    if not increases:
        print("No figure is over its budget.")
        return 0
    print("Over budget:", *increases, sep="\n  ", end="\n\n")
    for workload, side in dict.fromkeys((each.workload, each.side) for each in increases):
        if workload in before:
            title = f"{workload}, {side}: functions that grew since {revision}"
            _print_growth(title, before[workload][side], after[workload][side], top)
    print(f"Remove the added work. If it is needed, raise the budgets: {RECORD}")
    return 1


def _print_growth(title: str, before: dict[str, float], after: dict[str, float], top: int) -> None:
    grown = [f"{change:+9.2f}  {name}" for name, change in growth(before, after) if change > 0]
    if grown:
        print(title, *grown[:top], sep="\n", end="\n\n")


if __name__ == "__main__":
    sys.exit(main())
