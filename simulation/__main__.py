"""Run simulation seeds, optionally in parallel, and report what they covered.

If a check fails, the seed is printed and the exit code is 1. `--seed N` reproduces that seed.
`--twice` runs every seed twice and compares the trace hashes. `--ledger FILE` records each seed's
outcome and skips seeds that are already recorded, so a long run can be resumed.
"""

import argparse
import multiprocessing
import sys
import time
from collections.abc import Iterator, Sequence
from itertools import islice
from pathlib import Path

from simulation.ledger import Ledger, report
from simulation.plan import WORKLOADS, seeds_with
from simulation.runner import Outcome, Work, run_seed

PROGRESS_EVERY_S = 30.0


def outcomes(work: Sequence[Work], jobs: int) -> Iterator[Outcome]:
    """Run the seeds and yield their outcomes, in order of completion."""
    if jobs == 1:
        yield from map(run_seed, work)
        return
    with multiprocessing.get_context("spawn").Pool(jobs) as pool:
        yield from pool.imap_unordered(run_seed, work)


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m simulation", description=__doc__)
    parser.add_argument("--seeds", type=int, default=50, help="number of seeds (default 50)")
    parser.add_argument(
        "--first", "--first-seed", type=int, default=1, help="the first seed (default 1)"
    )
    parser.add_argument("--seed", type=int, help="run only this seed")
    parser.add_argument("--seconds", type=float, default=60.0, help="simulated seconds per seed")
    parser.add_argument(
        "--twice", action="store_true", help="run each seed twice to check determinism"
    )
    parser.add_argument(
        "--moving", action="store_true", help="simulate partitions moving between queue nodes"
    )
    parser.add_argument("--jobs", type=int, default=1, help="worker processes (default 1)")
    parser.add_argument(
        "--ledger", type=Path, help="record seeds in this file, and skip those in it"
    )
    parser.add_argument("--for-s", type=float, help="stop after this many seconds of real time")
    parser.add_argument(
        "--workload", choices=WORKLOADS, help="run and count only seeds with this workload"
    )
    options = parser.parse_args()
    if options.workload and (options.seed or options.moving):
        parser.error("--seed and --moving determine the workload: leave --workload out")
    return options


def main() -> int:
    options = arguments()
    ledger = None
    try:
        ledger = Ledger(options.ledger, options.seconds) if options.ledger else None
    except ValueError as error:
        print(error, file=sys.stderr)
        return 2
    first, count = (options.seed, 1) if options.seed else (options.first, options.seeds)
    known = ledger.outcomes if ledger else {}
    chosen = islice(seeds_with(options.workload, first), max(0, count))
    seeds = [seed for seed in chosen if seed not in known]
    done: list[Outcome] = []
    started = reported = time.perf_counter()
    work = [Work(seed, options.seconds, options.twice, options.moving) for seed in seeds]
    for outcome in outcomes(work, options.jobs):
        done.append(outcome)
        if ledger:
            ledger.add(outcome)
        if outcome.failure:
            print(f"{outcome.failure}seed {outcome.seed} FAILED", file=sys.stderr, flush=True)
            kind = " --moving" if options.moving else ""
            rerun = f"{kind} --seed {outcome.seed} --seconds {options.seconds:g}"
            print(f"  reproduce: python -m simulation{rerun}", flush=True)
        now = time.perf_counter()
        if now - reported > PROGRESS_EVERY_S:
            reported = now
            print(f"{len(done)} of {len(seeds)} seeds, {now - started:.0f} s", flush=True)
        if options.for_s and now - started > options.for_s:
            print("time limit reached; with --ledger, the same command resumes here", flush=True)
            break
    print(ledger.report() if ledger else report(done))
    took_s = time.perf_counter() - started
    print(f"{took_s:.1f} s for {len(done)} seeds of {options.seconds:g} simulated seconds")
    failed = sum(bool(each.failure) for each in (ledger.outcomes.values() if ledger else done))
    passed = (len(ledger.outcomes) if ledger else len(done)) - failed
    print(f"{passed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
