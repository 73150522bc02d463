"""The budget file, and the comparison of measured figures with it."""

import sys
from contextlib import suppress
from importlib import metadata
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
DEPENDENCIES = ("aiohttp", "celery", "django", "dramatiq", "kombu")


class Budgets(NamedTuple):
    environment: str
    """The versions with which the figures were measured."""
    figures: dict[str, Figures]


class Deviation(NamedTuple):
    workload: str
    column: str
    budget: float
    measured: float

    @property
    def side(self) -> str:
        return self.column.split()[0]

    @property
    def is_increase(self) -> bool:
        return self.measured > self.budget

    def __str__(self) -> str:
        share = f" ({self.measured / self.budget - 1:+.1%})" if self.budget else ""
        return f"{self.workload}, {self.column}: {self.budget:g} -> {self.measured:g}{share}"


def current_environment() -> str:
    """Return the versions of Python and of the dependencies whose behaviour affects the counts."""
    versions = [f"Python {sys.version_info.major}.{sys.version_info.minor}"]
    for name in DEPENDENCIES:
        with suppress(metadata.PackageNotFoundError):
            versions.append(f"{name} {metadata.version(name)}")
    return ", ".join(versions)


def deviations(budgets: Budgets, measured: Budgets) -> list[Deviation]:
    """Return the figures that differ from their budgets by more than the tolerance.

    A figure without a budget has the budget 0.
    """
    found = []
    for workload, figures in measured.figures.items():
        for column, figure in figures.items():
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
    return f"{budgets.environment}\n{table(cells)}"


def write(budgets: Budgets, path: Path = PATH) -> None:
    path.write_text(HEADER + render(budgets))


def read(path: Path = PATH) -> Budgets:
    lines = [line for line in path.read_text().splitlines() if line and not line.startswith("#")]
    environment, _, *rows = lines
    figures = {
        name: {key: float(cell) for key, cell in zip(COLUMNS, row, strict=True) if cell != NONE}
        for name, *row in map(str.split, rows)
    }
    return Budgets(environment, figures)
