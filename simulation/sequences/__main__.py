"""Check a service's availability and safety under generated sequences of faults.

A failing sequence is shrunk and printed as a command that replays it, and the exit code is 1.
"""

import argparse
import multiprocessing
import sys
import time
from collections.abc import Iterator
from functools import partial

from simulation.sequences.events import parse, to_text
from simulation.sequences.runner import SERVICES, Outcome, load, prepare, replay, run_seed

PROGRAM = "python -m simulation.sequences"
PROGRESS_EVERY_S = 30.0


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=PROGRAM, description=__doc__)
    add = parser.add_argument
    add("--service", choices=SERVICES, required=True)
    add("--seeds", type=int, default=50, help="number of sequences (default 50)")
    add("--first", type=int, default=1, help="the first seed (default 1)")
    add("--jobs", type=int, default=1, help="worker processes (default 1)")
    add("--shrink-runs", type=int, default=300, help="runs to shrink a failure (default 300)")
    add("--failures", type=int, default=3, help="stop after this many failures (default 3)")
    add("--replay", metavar="EVENTS", help="run these events on the first seed's cluster")
    options = parser.parse_args()
    if min(options.seeds, options.jobs, options.failures) < 1:
        parser.error("--seeds, --jobs and --failures must be at least 1")
    if options.replay is not None:
        try:
            options.replay = parse(options.replay)
            load(options.service).initial_state(options.first).after(options.replay)
        except ValueError as error:
            parser.error(str(error))
    return options


def outcomes(options: argparse.Namespace) -> Iterator[Outcome]:
    seeds = range(options.first, options.first + options.seeds)
    run = partial(run_seed, options.service, shrink_runs=options.shrink_runs)
    if options.replay is not None:
        yield replay(options.service, options.first, options.replay)
    elif options.jobs == 1:
        prepare(options.service)
        yield from map(run, seeds)
    else:
        with multiprocessing.get_context("spawn").Pool(
            options.jobs, prepare, [options.service]
        ) as pool:
            yield from pool.imap_unordered(run, seeds)


def summary(done: list[Outcome]) -> str:
    checks = sorted((ms, each.seed) for each in done for ms in each.recoveries_ms)
    text = (
        f"{sum(len(each.events) for each in done)} events, "
        f"{len(checks)} checks that required progress, "
        f"{sum(each.cpu_s for each in done) / len(done):.2f} CPU seconds per sequence"
    )
    if checks:
        text += (
            f"\nrecovery: 99th percentile {checks[len(checks) * 99 // 100][0]:.0f} ms, "
            f"longest {checks[-1][0]:.0f} ms (seed {checks[-1][1]})"
        )
    return text


def main() -> int:
    options = arguments()
    done: list[Outcome] = []
    failed = 0
    started = reported = time.perf_counter()
    for outcome in outcomes(options):
        done.append(outcome)
        if outcome.failure:
            failed += 1
            command = f"{PROGRAM} --service {options.service} --first {outcome.seed}"
            print(f"{outcome.failure}seed {outcome.seed} FAILED")
            print(f"  reproduce: {command} --replay '{to_text(outcome.events)}'", flush=True)
            if failed == options.failures:
                break
        if (now := time.perf_counter()) - reported > PROGRESS_EVERY_S:
            reported = now
            print(f"{len(done)} of {options.seeds} sequences, {now - started:.0f} s", flush=True)
    print(summary(done))
    print(f"{len(done) - failed} passed, {failed} failed in {time.perf_counter() - started:.0f} s")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
