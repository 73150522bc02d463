"""Check every message order of the named cache scenarios, or of all scenarios.

Exit code 1 means that an invariant was violated, and the shortest trace to it is printed. Exit code
2 means an unknown scenario.
"""

import argparse
import sys
import time

from simulation.cache.scenarios import LONG, QUICK
from simulation.cache.search import search


def progress(seen: int, waiting: int) -> None:
    print(f"  {seen:,} worlds, {waiting:,} in the next level", flush=True)


def main() -> int:
    scenarios = {scenario.name: scenario for scenario in (*QUICK, *LONG)}
    parser = argparse.ArgumentParser(prog="python -m simulation.cache", description=__doc__)
    parser.add_argument("name", nargs="*", help=f"one of: {'; '.join(scenarios)}")
    names = parser.parse_args().name or list(scenarios)
    unknown = [name for name in names if name not in scenarios]
    if unknown:
        print(f"no scenario {unknown[0]!r}; choose from: {'; '.join(scenarios)}", file=sys.stderr)
        return 2
    worlds = failed = 0
    for name in names:
        started = time.process_time()
        try:
            found = search(scenarios[name], progress=progress)
        except AssertionError as error:
            failed += 1
            print(f"FAILED: {error}", flush=True)
            continue
        worlds += found.worlds
        took_s = time.process_time() - started
        print(f"{name}: {found.worlds:,} worlds, {found.ends:,} ends, {took_s:.0f} s", flush=True)
    print(f"{len(names) - failed} passed, {failed} failed; {worlds:,} worlds")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
