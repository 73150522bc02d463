"""The names of the suites, and the counts that they produce."""

import math
from collections import Counter
from collections.abc import Mapping

SUITES = {
    "locks": ("lock",),
    "queues": ("queue",),
    "cache": ("cache",),
    "tasks": ("queue",),
    "models": ("queue",),
    "idle": ("lock", "queue", "cache"),
}
"""The roles whose nodes each suite counts. The other nodes would add only their timers."""

Counts = dict[str, dict[str, float]]
"""By side ("nodes" or "client"): the calls of each "path:function", and the loop ITERATIONS."""
ITERATIONS = "iterations"

Figures = dict[str, float]
"""A workload's totals, by column. A column that does not apply to the workload is missing."""
COLUMNS = ("nodes calls", "nodes iterations", "client calls", "client iterations")


def figures_of(counts: Counts) -> Figures:
    figures = {}
    for side, by_name in counts.items():
        calls = math.fsum(count for name, count in by_name.items() if name != ITERATIONS)
        figures[f"{side} calls"] = _rounded(calls)
        if ITERATIONS in by_name:
            figures[f"{side} iterations"] = _rounded(by_name[ITERATIONS])
    return figures


def _rounded(count: float) -> float:
    """Round a total. Subtracting the idle period can leave one that is slightly negative."""
    return max(0.0, round(count, 2))


def growth(before: Mapping[str, float], after: Mapping[str, float]) -> list[tuple[str, float]]:
    """Return how each function's calls have changed, largest increase first.

    Functions are matched by name, so one that has moved to another module is no change.
    """
    changes: Counter[str] = Counter()
    labels = {}
    for sign, counts in ((-1, before), (1, after)):
        for label, count in sorted(counts.items(), key=lambda item: item[1]):
            if label != ITERATIONS:
                name = label.partition(":")[2]
                changes[name] += sign * count
                labels[name] = label
    return [(labels[name], change) for name, change in changes.most_common() if round(change, 2)]
