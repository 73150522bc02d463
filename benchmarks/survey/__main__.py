"""Time every feature through every interface, beside a peer or a plain baseline.

Each row has a small input and one that is 100 times larger. A ratio is the feature's time divided
by its baseline's, so the worst rows have the largest. The peer is one Redis that syncs every write.
"""

import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

from rich.console import Console
from rich.table import Column, Table

from benchmarks import cli, report
from benchmarks.survey import cache, commands, http, integrations, locks, queues, tasks
from benchmarks.survey.rows import Row
from benchmarks.survey.testbed import Testbed
from benchmarks.survey.timing import Figure, Timer

ROWS = [
    *commands.BACKUP_ROWS,
    *(
        row
        for part in (locks, queues, tasks, cache, http, commands, integrations)
        for row in part.ROWS
    ),
]
OUTPUT = Path(__file__).parents[1] / "results" / "survey.json"
TABLE_COLUMNS = 160


class Result(NamedTuple):
    row: Row
    figures: list[Figure]

    @property
    def worst_ratio(self) -> float:
        return max(figure.ratio for figure in self.figures)


def main() -> int:
    parser = cli.new_parser("benchmarks.survey", __doc__, seconds=0.02, rounds=3, output=OUTPUT)
    parser.add_argument(
        "--only", default="", help="words of the rows' names, as in 'cli,task send'"
    )
    arguments = parser.parse_args()
    wanted = [words.strip() for words in arguments.only.split(",")]
    rows = [row for row in ROWS if any(words in row.name for words in wanted)]
    if not rows:
        parser.error(f"no row's name contains {arguments.only!r}")

    progress = Console(stderr=True)
    report.warn_if_busy(progress)
    results: list[Result] = []
    failures: dict[str, str] = {}
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="dss-survey-")))
        timer = Timer(Testbed(folder, stack), arguments.rounds, arguments.seconds)
        for row in rows:
            progress.print(row.name, highlight=False)
            try:
                results.append(Result(row, timer.measure(row)))
            except Exception as error:  # One broken row must not cost the others' results.
                failures[row.name] = repr(error)

    results.sort(key=lambda result: result.worst_ratio, reverse=True)
    Console(width=TABLE_COLUMNS).print(_table(results))
    for name, error in failures.items():
        print(f"{name} failed: {error}", file=sys.stderr)
    settings = {"rounds": arguments.rounds, "seconds": arguments.seconds}
    documents = {
        row.name: {"baseline": row.baseline.title, "figures": [f._asdict() for f in figures]}
        for row, figures in results
    }
    report.write_json(arguments.output, [], settings, {"rows": documents, "failures": failures})
    return 1 if failures else 0


def _table(results: list[Result]) -> Table:
    titles = ("small", "ms", "baseline", "ratio", "large", "ms", "baseline", "ratio")
    numbers = (Column(title, justify="right") for title in titles)
    table = Table("row", *numbers, "baseline", box=None)
    for row, figures in results:
        cells = [
            cell
            for size, subject_ms, baseline_ms, ratio in figures
            for cell in (f"{size:,}", f"{subject_ms:.2f}", f"{baseline_ms:.2f}", f"{ratio:.1f}")
        ]
        table.add_row(row.name, *cells, row.baseline.title)
    return table


if __name__ == "__main__":
    sys.exit(main())
