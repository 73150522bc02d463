"""The README's headline figures are those of the performance page."""

import re

from helpers.manual.examples import ROOT

NUMBER = re.compile(r"\d[\d,]*")
QUEUES = ("DSS SDK", "NATS JetStream")
CACHES = ("DSS SDK", "pipelined redis-py", "redis-py")
SOURCES = {
    "Lock cycles": [("Locks", "DSS SDK", "64"), ("Locks", "etcd", "64")],
    "Queue messages": [("Queues", "without options", column) for column in QUEUES],
    "Queue messages with keys": [("Queues", "with 1,000 keys", column) for column in QUEUES],
    "Cache hits": [("Cache", row, "reads, 64") for row in CACHES],
    "Cache writes": [("Cache", row, "writes, 64") for row in CACHES],
}
"""For each README row, the (section, row, column) of its DSS figure and of its peers' figures."""


def table(page: str, section: str) -> list[dict[str, str]]:
    """Return the rows of a section's tables, each by column name. "" names the first column."""
    text = (ROOT / page).read_text().split(f"\n## {section}\n")[1].split("\n## ")[0]
    rows = []
    for block in re.findall(r"(?:^\|.*\n)+", text, re.MULTILINE):
        lines = [line.strip("|").split("|") for line in block.splitlines()]
        columns = ["", *(name.strip() for name in lines[0][1:])]
        rows += [dict(zip(columns, map(str.strip, cells), strict=True)) for cells in lines[2:]]
    return rows


def measured(section: str, system: str, column: str) -> str:
    rows = table("docs/reference/performance.md", section)
    return NUMBER.search(next(row for row in rows if row[""].startswith(system))[column])[0]


def test_readme__repeats_the_figures_of_the_performance_page() -> None:
    rows = table("README.md", "Performance")
    assert len(rows) == len(SOURCES)
    for row, (title, sources) in zip(rows, SOURCES.items(), strict=True):
        assert row[""].startswith(title)
        shown = NUMBER.findall(row["DSS"]) + NUMBER.findall(row["Compared with"])
        assert shown == [measured(*source) for source in sources], title
