"""The budget file, and the comparison of measured figures with it."""

from __future__ import annotations

from pathlib import Path
from typing import NamedTuple

from benchmarks.counts.results import COLUMNS, Figures

PATH = Path(__file__).with_name("budgets.txt")
TOLERANCE = 0.03
SLACK = 0.1
"""A smaller change is always tolerated. It can be a timer that fires just outside a measurement."""
HEADER = """\
# Python calls and event loop iterations per operation, or per second for `idle`.
# `make counts` checks them, and `make counts ARGS=--record` writes this file.
"""
NONE = "-"


class Budgets(NamedTuple):
    python: str
    """The Python version that recorded the figures, such as "3.11"."""
    figures: dict[str, Figures]


class Deviation(NamedTuple):
    workload: str
    column: str
    budget: float
    measured: float

    @property
    def is_increase(self) -> bool:
        return self.measured > self.budget

    def __str__(self) -> str:
        share = f" ({self.measured / self.budget - 1:+.1%})" if self.budget else ""
        return f"{self.workload}, {self.column}: {self.budget:g} -> {self.measured:g}{share}"


def deviations(budgets: Budgets, measured: Budgets) -> list[Deviation]:
    """Return the figures that differ from their budgets by more than the tolerance.

    A figure without a budget has the budget 0. Iterations are compared only on the Python version
    that recorded them, because they depend on asyncio's implementation.
    """
    found = []
    for workload, figures in measured.figures.items():
        for column, figure in figures.items():
            if column.endswith("iterations") and measured.python != budgets.python:
                continue
            budget = budgets.figures.get(workload, {}).get(column, 0.0)
            if round(abs(figure - budget), 2) > max(TOLERANCE * budget, SLACK):
                found.append(Deviation(workload, column, budget, figure))
    return found


def table(cells: dict[str, dict[str, str]]) -> str:
    """Format a row for each workload, from its cells by column."""
    rows = [("workload", COLUMNS)]
    rows += [(name, [row.get(column, NONE) for column in COLUMNS]) for name, row in cells.items()]
    return "".join(f"{name:16}{''.join(f'{cell:>20}' for cell in row)}\n" for name, row in rows)


def render(budgets: Budgets) -> str:
    cells = {
        workload: {column: f"{figure:.2f}" for column, figure in figures.items()}
        for workload, figures in budgets.figures.items()
    }
    return f"python {budgets.python}\n{table(cells)}"


def write(budgets: Budgets, path: Path = PATH) -> None:
    path.write_text(HEADER + render(budgets))


def read(path: Path = PATH) -> Budgets:
    lines = [line.split() for line in path.read_text().splitlines() if not line.startswith("#")]
    (_, python), _, *rows = filter(None, lines)
    figures = {
        name: {key: float(cell) for key, cell in zip(COLUMNS, row, strict=True) if cell != NONE}
        for name, *row in rows
    }
    return Budgets(python, figures)
