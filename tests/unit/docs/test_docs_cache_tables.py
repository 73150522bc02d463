"""The tables in docs/internals/cache-protocol.md match the code. A failure shows what to
paste there."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from manual import ROOT

from dss.core.mesi import agent, directory
from dss.core.mesi.states import Phase, State


def step_name(handler: Any) -> str:
    """As the page calls it."""
    return handler.__name__.strip("_").replace("_", " ") if handler else ""


def copies() -> str:
    """States with the same steps share a row."""
    events = list(dict.fromkeys(event for _, event in agent.TABLE))
    rows: dict[tuple[str, ...], list[str]] = {}
    for state in State:
        steps = tuple(step_name(agent.TABLE.get((state, event))) for event in events)
        rows.setdefault(steps, []).append(f"`{state.name}`")
    head = "| copy | " + " | ".join(f"`{event.__name__}`" for event in events) + " |"
    lines = [head, "|---" * (len(events) + 1) + "|"]
    for steps, states in rows.items():
        lines.append(f"| {', '.join(states)} |" + "".join(f" {s} |" if s else " |" for s in steps))
    return "\n".join(lines)


def transactions() -> str:
    """Few events can come in a phase, so they stand in its row."""
    lines = ["| transaction | event: step |", "|---|---|"]
    for phase in Phase:
        steps = [
            f"`{event.__name__}`: {step_name(handler)}"
            for (at, event), handler in directory.TABLE.items()
            if at is phase
        ]
        if steps:
            lines.append(f"| `{phase.name}` | {'; '.join(steps)} |")
    return "\n".join(lines)


@pytest.mark.parametrize("table", [copies, transactions])
def test_page__draws_the_tables_of_the_code(table: Callable[[], str]) -> None:
    page = (ROOT / "docs/internals/cache-protocol.md").read_text()
    assert table() in page, f"docs/internals/cache-protocol.md lacks:\n\n{table()}\n"


def test_page__says_what_each_step_does() -> None:
    page = (ROOT / "docs/internals/cache-protocol.md").read_text()
    steps = {step_name(step) for table in (agent.TABLE, directory.TABLE) for step in table.values()}
    assert [step for step in sorted(steps) if f"\n* *{step}*: " not in page] == []
