"""Read a benchmark's JSON result file."""

import json
from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.goals import Goal


class Result:
    """The contents of a file that `report.write_json` has written."""

    def __init__(self, path: Path) -> None:
        document = json.loads(path.read_text())
        self._workloads: dict[str, Any] = document["workloads"]
        self.found: dict[str, Any] = document.get("found", {})
        self.goals = [
            Goal(
                *(goal[name] for name in ("title", "measured", "goal", "unit", "at_most", "floor"))
            )
            for goal in document.get("goals", [])
        ]

    def per_s(self, key: str) -> float:
        return float(self._workloads[key]["median"]["per_s"])

    def rate(self, key: str) -> str:
        """Format a workload's throughput."""
        return f"{self.per_s(key):,.0f}"

    def cell(self, key: str) -> str:
        """Format a workload's throughput, with its p50 and p99 latency."""
        middle = self._workloads[key]["median"]
        return f"{self.rate(key)} ({_ms(middle['p50_ms'])}/{_ms(middle['p99_ms'])})"

    def ratio(self, numerator: str, denominator: str) -> float:
        """Return the median of the rounds' ratios of two workloads' throughputs."""
        rounds = (self._workloads[key]["rounds"] for key in (numerator, denominator))
        return float(median(a["per_s"] / b["per_s"] for a, b in zip(*rounds, strict=True)))


def _ms(value: float) -> str:
    return f"{value:.{2 if value < 10 else 1 if value < 100 else 0}f}"


Results = dict[str, Result]
"""The results of a run, by step."""
