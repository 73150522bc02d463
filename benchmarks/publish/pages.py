"""Put the tables into the pages that publish them."""

import re
from pathlib import Path

from benchmarks.publish import sizing, tables
from benchmarks.publish.results import Results
from benchmarks.publish.tables import Table

PERFORMANCE = "docs/reference/performance.md"
PRODUCTION = "docs/operations/production.md"
GOALS = "benchmarks/README.md"
README = "README.md"
SLOWDOWN = re.compile(r"\d+\.\d(\s+to\s+)\d+\.\d(?=\s+times\s+slower)")
"""The README's range for blocking writes, relative to Redis."""


def render(root: Path, results: Results, setup: dict[str, str]) -> dict[str, str]:
    """Return the new text of each page, by its path below `root`."""
    plan = sizing.budget(results)
    performance = {name: build(results) for name, build in tables.PERFORMANCE.items()}
    performance["setup"] = [["Part", "Setup"], *map(list, setup.items())]
    by_page = {
        PERFORMANCE: performance,
        PRODUCTION: {"sizing": sizing.budget_table(plan), "example": sizing.example_table(plan)},
        GOALS: {"goals": tables.goals(results)},
    }
    texts = {README: with_headlines((root / README).read_text(), results)}
    for page, named in by_page.items():
        texts[page] = (root / page).read_text()
        for name, table in named.items():
            texts[page] = with_table(texts[page], name, table)
    return texts


def with_table(text: str, name: str, table: Table) -> str:
    """Replace the table that follows the marker with this name."""
    marker = f"<!-- bench-publish: {name} -->\n\n"
    lines = [_row(cells) for cells in table]
    lines.insert(1, "|---" * len(table[0]) + "|")
    return _replace(rf"{re.escape(marker)}(?:\|.*\n)+", marker + "\n".join(lines) + "\n", text)


def with_headlines(text: str, results: Results) -> str:
    """Replace the last two cells of the README's performance rows, and the blocking slowdown."""
    locks, messages, caches = results["locks"], results["json"], results["caches"]

    def queue_cells(load: str) -> list[str]:
        return [messages.rate(f"dss-{load}"), f"NATS JetStream: {messages.rate(f'nats-{load}')}"]

    def cache_cells(load: str) -> list[str]:
        pipelined, plain = caches.rate(f"pipeline-{load}"), caches.rate(f"redis-{load}")
        return [caches.rate(f"dss-{load}"), f"redis-py: {pipelined} pipelined, {plain} without"]

    rows = {
        "Lock cycles (acquire and release)": [
            locks.rate("sdk-64"),
            f"etcd: {locks.rate('etcd-64')}",
        ],
        "Queue messages": queue_cells("json"),
        "Queue messages with keys": queue_cells("keys"),
        "Cache hits": cache_cells("get-64"),
        "Cache writes": cache_cells("put-64"),
    }
    for title, cells in rows.items():
        pattern = rf"(?m)^(\| {re.escape(title)} \|[^|]*)\|.*$"
        text = _replace(pattern, rf"\1{_row(cells)}", text)
    slowdowns = [
        1 / results["apps"].ratio(f"dss-{write}-1", f"redis-{write}-1")
        for write in ("set", "lock", "send")
    ]
    return _replace(SLOWDOWN.pattern, rf"{min(slowdowns):.1f}\g<1>{max(slowdowns):.1f}", text)


def _row(cells: list[str]) -> str:
    return "|" + "".join(f" {cell} |" if cell else " |" for cell in cells)


def _replace(pattern: str, replacement: str, text: str) -> str:
    changed, count = re.subn(pattern, replacement, text)
    if count != 1:
        raise ValueError(f"{pattern!r} matches {count} times instead of once: correct the page")
    return changed
