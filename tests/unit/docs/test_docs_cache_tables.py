"""The state tables in docs/internals/cache-protocol.md match the code.

A failure prints the table to paste into the page.
"""

from collections.abc import Callable
from typing import Any

import pytest

from dss.server.core.mesi import agent, directory
from dss.server.core.mesi.states import Phase, State
from helpers.manual.examples import ROOT

PAGE = "docs/internals/cache-protocol.md"


def handler_name(handler: Any) -> str:
    """Return a handler's name as the page spells it, or "" if there is no handler."""
    return handler.__name__.strip("_").replace("_", " ") if handler else ""


def copy_table() -> str:
    """Render the agent's transitions. States with the same handlers share a row."""
    events = list(dict.fromkeys(event for _, event in agent.TABLE))
    rows: dict[tuple[str, ...], list[str]] = {}
    for state in State:
        names = tuple(handler_name(agent.TABLE.get((state, event))) for event in events)
        rows.setdefault(names, []).append(f"`{state.name}`")
    head = "| State | " + " | ".join(f"`{event.__name__}`" for event in events) + " |"
    lines = [head, "|---" * (len(events) + 1) + "|"]
    for names, states in rows.items():
        lines.append(f"| {', '.join(states)} |" + "".join(f" {n} |" if n else " |" for n in names))
    return "\n".join(lines)


def transaction_table() -> str:
    """Render the directory's transitions. A phase has few events, so they share one cell."""
    lines = ["| Phase | Event: handler |", "|---|---|"]
    for phase in Phase:
        transitions = [
            f"`{event.__name__}`: {handler_name(handler)}"
            for (at, event), handler in directory.TABLE.items()
            if at is phase
        ]
        if transitions:
            lines.append(f"| `{phase.name}` | {'; '.join(transitions)} |")
    return "\n".join(lines)


@pytest.mark.parametrize("table", [copy_table, transaction_table])
def test_page__has_the_transition_tables_of_the_code(table: Callable[[], str]) -> None:
    page = (ROOT / PAGE).read_text()
    assert table() in page, f"{PAGE} lacks:\n\n{table()}\n"


def test_page__explains_every_handler() -> None:
    page = (ROOT / PAGE).read_text()
    handlers = [*agent.TABLE.values(), *directory.TABLE.values()]
    names = {handler_name(handler) for handler in handlers}
    assert [name for name in sorted(names) if f"\n* *{name}*: " not in page] == []
