"""`make zoo`: check that the simulator detects every planted bug, or the named ones.

Exit with code 1 if a bug goes undetected.
"""

import argparse
import multiprocessing
import sys

from simulation.zoo.search import SEEDS, ZOO, record_seed, search_quietly


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m simulation.zoo", description=__doc__)
    parser.add_argument("bugs", nargs="*", metavar="BUG", help="a bug's name; default: all bugs")
    parser.add_argument("--jobs", type=int, help="worker processes (default: one per core)")
    parser.add_argument("--record", action="store_true", help="save the seeds in seeds.json")
    options = parser.parse_args()
    bugs = options.bugs or list(ZOO)
    if unknown := [bug for bug in bugs if bug not in ZOO]:
        parser.error(
            f"no planted bug is named {unknown[0]!r}. Choose from: {', '.join(sorted(ZOO))}"
        )
    hidden = 0
    with multiprocessing.get_context("spawn").Pool(options.jobs) as pool:
        for bug, found in pool.imap_unordered(search_quietly, bugs):
            hidden += found is None
            seed, seen = found or (0, f"NOT FOUND within {SEEDS} seeds")
            if found and options.record:
                record_seed(bug, seed)
            print(f"{bug:36} seed {seed:<4} {seen[:120]}", flush=True)
    print(f"{len(bugs) - hidden} passed, {hidden} failed")
    return 1 if hidden else 0


if __name__ == "__main__":
    sys.exit(main())
