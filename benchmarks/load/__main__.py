"""Measure goodput and latency under overload, with a CPU limit on each node."""

from __future__ import annotations

import gc

import uvloop

from benchmarks import cli
from benchmarks.load import overload


def main() -> None:
    parser = cli.new_parser("benchmarks.load", __doc__, seconds=6.0, rounds=None)
    cli.add_choices(parser, "--only", [f"overload-{role}" for role in overload.SERVICES], "rows")
    parser.add_argument("--cores", type=cli.positive(float), default=0.1, help="CPU per node")
    parser.add_argument("--quick", action="store_true", help="offer only three times the capacity")
    arguments = parser.parse_args()
    gc.set_threshold(200_000)
    loads = (3.0,) if arguments.quick else (0.25, 0.5, 0.75, 1.0, 2.0, 3.0)
    for row in arguments.only:
        role = row.removeprefix("overload-")
        uvloop.run(overload.measure_curve(role, loads, arguments.cores, arguments.seconds, print))


if __name__ == "__main__":
    main()
