"""The goals of the load benchmarks, evaluated on their results as stored in JSON."""

from collections.abc import Iterator
from statistics import geometric_mean, median
from typing import Any, NamedTuple

from benchmarks.goals import Goal
from benchmarks.load.large_transfers import BUDGET_MIB
from benchmarks.load.overload import SERVICES

SCALING = {"cache": (2, 4, 1.9, 1.6), "queue": (3, 6, 1.8, 1.4)}
"""By role: the two cluster sizes to compare, the ratio to reach, and the lowest acceptable one."""


class Comparison(NamedTuple):
    """A result as a ratio to the baseline's: the ratio to reach, and the one that is required."""

    title: str
    goal: float = 1.1
    required: float = 0.95
    at_most: bool = False

    def evaluate(self, ratio: float) -> Goal:
        return Goal(f"{self.title} ÷ baseline", ratio, self.goal, "", self.at_most, self.required)


THROUGHPUTS = {
    "cache-get-1": Comparison("cache reads, 1 in flight"),
    "cache-get-64": Comparison("cache reads, 64 in flight"),
    "cache-put-64": Comparison("cache writes, 64 in flight"),
    "messages-1": Comparison("messages, 1 in flight"),
    "messages-64": Comparison("messages, 64 in flight"),
    "messages-batches": Comparison("messages, batches"),
    "locks-1": Comparison("lock cycles, 1 in flight"),
    "locks-64": Comparison("lock cycles, 64 in flight"),
    "locks-http-64": Comparison("lock cycles over HTTP, 64 in flight"),
    "app-django-get-1": Comparison("Django cache.get"),
    "app-django-get-8": Comparison("Django cache.get, 8 threads"),
    "app-django-get-many-1": Comparison("Django cache.get_many of 20"),
    "app-django-set-1": Comparison("Django cache.set"),
    "app-lock-1": Comparison("blocking lock"),
    "app-dramatiq-send-1": Comparison("Dramatiq send"),
    "app-dramatiq-8": Comparison("Dramatiq tasks"),
    "app-celery-2": Comparison("Celery tasks"),
}
"""The workloads of the geometric mean."""
MEAN = Comparison(f"geometric mean of {len(THROUGHPUTS)} workloads", 1.15, 1.0)
COMPARISONS = THROUGHPUTS | {
    "set-get-1": Comparison("a write, then a read, 1 in flight"),
    "set-get-64": Comparison("a write, then a read, 64 in flight"),
    "app-django-set-get-1": Comparison("a write, then a read, Django"),
    "calls-lock": Comparison("the nodes' Python calls per lock cycle", 1.0, 1.1, at_most=True),
    "calls-send": Comparison("the nodes' Python calls per send", 1.0, 1.1, at_most=True),
    "idle-cpu": Comparison("CPU of an idle default cluster", 1.0, 1.1, at_most=True),
}


def evaluate(found: dict[str, Any]) -> Iterator[Goal]:
    """Yield the goals of the rows that `found` has."""
    curves = {role: curve for role in SERVICES if (curve := found.get(f"overload-{role}"))}
    for role, curve in curves.items():
        share = curve["steps"]["3.0"]["goodput_per_s"] / curve["capacity_per_s"]
        yield Goal(
            f"{SERVICES[role].title}: goodput at 3x load ÷ capacity", share, 0.9, "", floor=0.6
        )
    if curves:
        lost = sum(curve["lost"] for curve in curves.values())
        yield Goal("locks and leases lost under overload", lost, 0, "", at_most=True)
    for role, (small, large, goal, floor) in SCALING.items():
        for title, rates in found.get(f"scale-{role}", {}).items():
            ratio = median(a / b for a, b in zip(rates[str(large)], rates[str(small)], strict=True))
            yield Goal(f"{title}: {large} ÷ {small} nodes", ratio, goal, "", floor=floor)
    if memory := found.get("memory"):
        for role, mib in BUDGET_MIB.items():
            title = f"large transfers: a {role} node's peak memory ÷ {mib} MiB"
            yield Goal(title, memory[role], 1, "", at_most=True)
        yield Goal("large transfers: share that succeeds", memory["succeeded"], 1, "", floor=0.5)
    if link := found.get("slow-link"):
        yield Goal("slow links: elections", link["elections"], 0, "", at_most=True)
        yield Goal("slow links: failed sends", link["failed"], 0, "", at_most=True)
    if idle := found.get("idle"):
        for path, goal, floor in (("to Redis", 5, 20), ("between nodes", 20, 100)):
            yield Goal(
                f"idle traffic {path}, MB/h", idle[path], goal, "", at_most=True, floor=floor
            )
    if ratio := found.get("cache-writes"):
        yield Goal("cache writes, 64 in flight ÷ pipelined redis-py", ratio, 0.8, "", floor=0.45)
    yield from _compared(found.get("baseline", {}))


def _compared(rounds: dict[str, list[float]]) -> Iterator[Goal]:
    ratios = {key: median(rounds[key]) for key in COMPARISONS if key in rounds}
    for key, ratio in ratios.items():
        yield COMPARISONS[key].evaluate(ratio)
    if ratios.keys() >= THROUGHPUTS.keys():
        yield MEAN.evaluate(geometric_mean(ratios[key] for key in THROUGHPUTS))
