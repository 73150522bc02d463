"""Write the results of the load benchmarks into the manual."""

from __future__ import annotations

from pathlib import Path
from statistics import median
from typing import Any

from benchmarks.load import targets
from benchmarks.load.overload import SERVICES

DOCS = Path(__file__).parents[2] / "docs"
MARKER = "<!-- make bench-load ARGS=--publish writes this table -->\n\n"


def publish(found: dict[str, Any]) -> None:
    """Replace the two plots and the two tables. `found` must have every row but the baseline."""
    from benchmarks.load import plots  # Only this step needs matplotlib.

    plots.draw_overload(found, DOCS / "images/overload.png")
    plots.draw_scale_out(found, DOCS / "images/scale-out.png")
    replace_table(DOCS / "reference/performance.md", goal_table(found))
    replace_table(DOCS / "operations/production.md", _sizing(found))


def goal_table(found: dict[str, Any]) -> list[tuple[str, ...]]:
    """Return the table of goals. The manual has no comparisons with earlier revisions."""
    rows = [
        (goal.title, f"{round(goal.measured, 2):g}", " ".join(goal.describe().split()), goal.mark)
        for goal in targets.evaluate(found | {"baseline": {}})
    ]
    return [("Measure", "Result", "Goal", "Met"), *rows]


def _sizing(found: dict[str, Any]) -> list[tuple[str, ...]]:
    rows = [
        (service.title, max(service.counts), found[f"overload-{role}"]["capacity_per_s"])
        for role, service in SERVICES.items()
    ]
    titles = {"queue": "queue messages in batches of 10, in 12 queues", "cache": "cache reads"}
    for role, title in titles.items():
        rates = next(iter(found[f"scale-{role}"].values()))
        rows += [(title, size, median(rates[str(size)])) for size in targets.SCALING[role][:2]]
    cells = [(title, str(nodes), f"{float(f'{rate:.2g}'):,.0f}") for title, nodes, rate in rows]
    return [("Workload", "Nodes", "Capacity per second"), *sorted(cells)]


def replace_table(page: Path, rows: list[tuple[str, ...]]) -> None:
    """Replace the paragraph after MARKER with a table whose first row is the header."""
    before, after = page.read_text().split(MARKER)
    lines = [f"| {' | '.join(row)} |" for row in rows]
    lines.insert(1, "|---" * len(rows[0]) + "|")
    page.write_text(before + MARKER + "\n".join(lines) + after[after.index("\n\n") :])
