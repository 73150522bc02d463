"""`make zoo`: check that the simulator detects every planted bug, or the named ones.

Exit with code 1 if a bug goes undetected.
"""

from __future__ import annotations

import multiprocessing
import os
import sys

from simulation.zoo.search import SEEDS, ZOO, search_quietly


def main() -> int:
    hidden = 0
    bugs = sys.argv[1:] or list(ZOO)
    with multiprocessing.get_context("spawn").Pool(os.cpu_count()) as pool:
        for bug, found in pool.imap_unordered(search_quietly, bugs):
            hidden += found is None
            seed, seen = found or (0, f"NOT FOUND within {SEEDS} seeds")
            print(f"{bug:36} seed {seed:<4} {seen[:120]}", flush=True)
    print(f"{len(bugs) - hidden} passed, {hidden} failed")
    return 1 if hidden else 0


if __name__ == "__main__":
    sys.exit(main())
