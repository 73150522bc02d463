"""The goals of the load benchmarks, evaluated on their results as stored in JSON."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import geometric_mean, median
from typing import Any

from benchmarks.goals import Goal
from benchmarks.load.large_transfers import BUDGET_MIB
from benchmarks.load.overload import SERVICES

SCALING = {"cache": (2, 4, 1.9, 1.6), "queue": (3, 6, 1.8, 1.4)}
"""By role: the two cluster sizes to compare, the ratio to reach, and the lowest acceptable one."""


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
    if ratios := {title: median(each) for title, each in found.get("baseline", {}).items()}:
        ratios["geometric mean"] = geometric_mean(ratios.values())
        for title, ratio in ratios.items():
            yield Goal(f"{title} ÷ baseline", ratio, 1.1, "", floor=0.95)
