"""Decides whether a series of samples keeps growing."""

from collections.abc import Sequence

TOLERANCE = {"MiB": 2.0, "descriptors": 4, "connections": 4, "threads": 2, "sessions": 10}
"""By how much each measure may rise from one quarter of the run to the next, as noise."""


def levels(samples: Sequence[float]) -> list[float]:
    """Return the level of each quarter of the run, except the first, which is the warm-up.

    The level is the lower quartile, because churn and snapshots cause peaks.
    """
    count = len(samples)
    quarters = [sorted(samples[count * n // 4 : count * (n + 1) // 4]) for n in (1, 2, 3)]
    return [quarter[len(quarter) // 4] for quarter in quarters]


def keeps_growing(measure: str, samples: Sequence[float]) -> bool:
    """Return True if the level rises twice. A single step, as after an election, is no leak."""
    second, third, fourth = levels(samples)
    return min(third - second, fourth - third) > TOLERANCE[measure]
