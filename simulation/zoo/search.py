"""The registry of planted bugs, and the search for a seed that detects each one.

`seeds.json` records such a seed for each bug, which saves the search until a code change alters
what that seed does.
"""

import contextlib
import json
import logging
from collections.abc import Callable
from itertools import islice
from pathlib import Path
from typing import Final

from simulation.moving.world import Moving
from simulation.old_data import OldData
from simulation.plan import seeds_with
from simulation.queueing.direct import TaskRun
from simulation.raftsim import Simulation
from simulation.zoo import (
    consensus,
    flow_control,
    history,
    levels,
    lock_modes,
    locks,
    moving,
    old_data,
    payloads,
    queueing,
    tasks,
    timers,
)

SECONDS: Final = 20.0
"""The simulated duration of each seed."""
SEEDS: Final = 500
"""How many seeds are tried before a bug is reported as not found."""
SEEDS_FILE: Final = Path(__file__).with_name("seeds.json")
BROKEN_PATCH_ERRORS: Final = (AttributeError, ImportError, NameError)
"""Errors that show that a planted bug's patch is out of date. They do not count as detection."""

ZOO: dict[str, Callable[[], contextlib.AbstractContextManager[None]]] = {
    bug.__name__: bug
    for bug in (
        *consensus.BUGS,
        *levels.BUGS,
        *locks.BUGS,
        *lock_modes.BUGS,
        *queueing.BUGS,
        *flow_control.BUGS,
        *history.BUGS,
        *tasks.BUGS,
        *tasks.ENGINE_BUGS,
        *payloads.BUGS,
        *moving.BUGS,
        *old_data.BUGS,
        *timers.BUGS,
        *timers.LOCK_BUGS,
        *timers.QUEUE_BUGS,
    )
}
SHOWS_IN: Final = {
    **{bug.__name__: "locks" for bug in (*locks.BUGS, *lock_modes.BUGS, *timers.LOCK_BUGS)},
    **{bug.__name__: "queues" for bug in (*queueing.BUGS, *payloads.BUGS, *timers.QUEUE_BUGS)},
    **{bug.__name__: "flow" for bug in flow_control.BUGS},
    **{bug.__name__: "history" for bug in history.BUGS},
    **{bug.__name__: "tasks" for bug in tasks.ENGINE_BUGS},
}
"""For bugs that only one workload can detect, the name of that workload."""


def recorded_seeds() -> dict[str, int]:
    """Return the recorded seed of each bug that still exists."""
    return {bug: seed for bug, seed in json.loads(SEEDS_FILE.read_text()).items() if bug in ZOO}


def record_seed(bug: str, seed: int) -> None:
    seeds = recorded_seeds() | {bug: seed}
    # The pool's workers read the file meanwhile, so the replacement must be atomic.
    draft = SEEDS_FILE.with_suffix(".tmp")
    draft.write_text(json.dumps(seeds, indent=2, sort_keys=True) + "\n")
    draft.replace(SEEDS_FILE)


def world_of(bug: str) -> type[Moving | Simulation | TaskRun]:
    if ZOO[bug] in tasks.BUGS:
        return TaskRun
    if ZOO[bug] in old_data.BUGS:
        return OldData
    return Moving if ZOO[bug] in moving.BUGS else Simulation


def finds(bug: str, seed: int) -> str | None:
    """Run `seed` with `bug` planted. Return the violation's message, or None if there was none."""
    with ZOO[bug]():
        try:
            world_of(bug)(seed, seconds=SECONDS).run()
        except BROKEN_PATCH_ERRORS:
            raise
        except Exception as error:
            if isinstance(error, TypeError) and "argument" in str(error):
                raise  # The patch no longer has the signature of the function that it replaces.
            return f"{type(error).__name__}: {error}".splitlines()[0]
    return None


def _require_clean(bug: str, seed: int) -> None:
    """Raise if `seed` fails on the real code, because it would then seem to detect any bug."""
    try:
        world_of(bug)(seed, seconds=SECONDS).run()
    except Exception as error:
        raise RuntimeError(f"seed {seed} fails without a planted bug: {error}") from error


def search(bug: str) -> tuple[int, str] | None:
    """Return a seed that detects `bug` and the violation's message, or None.

    The recorded seed comes first. A test checks that it passes without the bug.
    """
    recorded = recorded_seeds().get(bug)
    if recorded is not None and (seen := finds(bug, recorded)):
        return recorded, seen
    for seed in islice(seeds_with(SHOWS_IN.get(bug), 1), SEEDS):
        if seen := finds(bug, seed):
            _require_clean(bug, seed)
            return seed, seen
    return None


def search_quietly(bug: str) -> tuple[str, tuple[int, str] | None]:
    """Run `search` in a pool worker with logging suppressed, and return (bug, result)."""
    logging.getLogger("dss").setLevel(logging.CRITICAL)
    return bug, search(bug)
