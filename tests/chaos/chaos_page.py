"""Write the last run of the failure matrix to its page in the manual (`make chaos-page`)."""

import json
import os
import platform
import sys
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[2]
RESULTS = ROOT / "build/chaos/results.json"
PAGE = ROOT / "docs/reference/failure-matrix.md"


def table_of(cell: str) -> str:
    """Return the name that the page's markers give to the table of a cell."""
    return "pair's results" if "-pair-" in cell else "results"


def describe_machine() -> str:
    return (
        f"one {platform.system()} machine with {os.cpu_count()} cores and Python "
        f"{platform.python_version()}, starting at a load average of {os.getloadavg()[0]:.1f}"
    )


def figures(row: dict[str, Any]) -> dict[str, str]:
    """Format a cell's result, by column."""
    named_s = row["named_after_s"]
    return {
        "Pause": f"{row['pause_s']:.1f} s",
        "Throughput": f"{row['throughput']:.2f}",
        "Errors": str(row["errors"]),
        "Lost locks": str(row["lost_locks"]),
        "Work lost/repeated": f"{row['lost']}/{row['repeated']}",
        "Late": f"{row['late_s']:.1f} s",
        "Named": "no" if named_s is None else f"{named_s:.0f} s",
        "Limits": "MISSED" if row["failures"] else "met",
    }


def with_results(page: str, results: dict[str, Any]) -> str:
    """Return the page with new tables. A table of which no cell has run stays as it is."""
    for name in set(map(table_of, results["cells"])):
        page = _with_table(page, results, name)
    return page


def _with_table(page: str, results: dict[str, Any], name: str) -> str:
    begin, end = f"<!-- make chaos-page writes the {name} -->", f"<!-- end of the {name} -->"
    total = results["cells_total"][name]
    rows = [
        {"Fault": row["fault"], "Where": row["target"]} | figures(row)
        for cell, row in results["cells"].items()
        if table_of(cell) == name
    ]
    lines = [rows[0].keys(), ["---"] * len(rows[0]), *(row.values() for row in rows)]
    table = "\n".join(f"| {' | '.join(line)} |" for line in lines)
    source = (
        f"One run of `make chaos` measured these {len(rows)} of {total} cases on\n"
        f"{results['machine']}."
    )
    return f"{page[: page.index(begin)]}{begin}\n\n{source}\n\n{table}\n\n{page[page.index(end) :]}"


if __name__ == "__main__":
    if not RESULTS.exists():
        sys.exit(f"{RESULTS} does not exist: run make chaos first")
    PAGE.write_text(with_results(PAGE.read_text(), json.loads(RESULTS.read_text())))
