"""Measure overload, scale-out, large transfers, slow links and idle traffic, and compare the other
benchmarks with an earlier revision.

The result file keeps the rows of earlier runs, so one row can be measured again. A missed goal does
not change the exit code, because the results depend on the machine's load.
"""

import argparse
import gc
import json
import logging
from pathlib import Path
from typing import Any

import msgspec
import uvloop
from rich.console import Console

from benchmarks import cli, goals, report
from benchmarks.load import baseline, large_transfers, network, overload, scale_out, targets

RESULTS = Path(__file__).parents[1] / "results" / "load.json"
ROWS = (
    *(f"overload-{role}" for role in overload.SERVICES),
    *(f"scale-{role}" for role in targets.SCALING),
    *("memory", "slow-link", "idle", "cache-writes", "baseline"),
)
LOADS = (0.25, 0.5, 1.0, 2.0, 3.0)
CORES = 0.1
RELEASE = "0d4205d5"
"""The default baseline: the revision of DSS 0.4.0."""

console = Console(highlight=False, soft_wrap=True)


def main() -> None:
    parser = cli.new_parser("benchmarks.load", __doc__, seconds=None, rounds=None, output=RESULTS)
    cli.add_choices(parser, "--only", ROWS, "rows to measure")
    add = parser.add_argument
    add("--cores", type=cli.positive(float), default=CORES, help="the CPU limit of each node")
    add("--baseline", default=RELEASE, metavar="REVISION", help="the Git revision to compare with")
    cli.add_choices(parser, "--workloads", targets.COMPARISONS, "what to compare with the baseline")
    add("--clusters", type=cli.positive(int), default=3, help="new clusters for each revision")
    add("--quick", action="store_true", help="measure only the points that the goals need")
    arguments = parser.parse_args()
    output, only = arguments.output, arguments.only
    settings = {name: getattr(arguments, name) for name in ("cores", "baseline", "quick")}
    earlier = json.loads(output.read_text()) if output.exists() else {}
    found = earlier["found"] if earlier.get("settings") == settings else {}
    report.warn_if_busy(console)
    logging.getLogger("dss.client").setLevel(logging.ERROR)  # It warns of so many clients.
    gc.set_threshold(200_000)  # Collections would delay the load generator's schedule.
    for row in only:
        console.rule(row)
        found[row] = msgspec.to_builtins(uvloop.run(_measure(row, arguments)), str_keys=True)
        goals.write(output, [], list(targets.evaluate(found)), found, settings)
    goals.show(console, [], list(targets.evaluate({row: found[row] for row in only})))
    console.print(f"Results written to {output}")


async def _measure(row: str, arguments: argparse.Namespace) -> Any:
    seconds, rounds, cores, log = (
        arguments.seconds,
        arguments.rounds,
        arguments.cores,
        console.print,
    )
    match row.split("-"):
        case ["overload", role]:
            loads = LOADS[-1:] if arguments.quick else LOADS
            return await overload.measure_curve(role, loads, cores, seconds or 5, log)
        case ["scale", role]:
            small, large, *_ = targets.SCALING[role]
            sizes = (small, large) if arguments.quick else (small, small + 1, large)
            return await scale_out.measure_sizes(
                role, sizes, cores, seconds or 1.5, rounds or 5, log
            )
        case ["memory"]:
            return await large_transfers.peak_memory()
        case ["slow", "link"]:
            return await network.slow_link()
        case ["idle"]:
            return await network.idle_traffic()
        case ["cache", "writes"]:
            return await baseline.cache_writes(seconds or 0.7, rounds or 5)
        case _:
            return await baseline.compare(
                arguments.baseline, arguments.workloads, seconds or 0.5, rounds or 3,
                arguments.clusters, log,
            )  # fmt: skip


if __name__ == "__main__":
    main()
