"""The registry of planted bugs, and the search for a seed that detects each one.

`tests/sim/test_raftsim.py` replays the recorded seed for each bug. `make zoo` repeats the search.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable
from itertools import islice
from typing import Final

from simulation.moving.world import Moving
from simulation.plan import seeds_with
from simulation.raftsim import Simulation
from simulation.zoo import (
    consensus,
    flow_control,
    levels,
    lock_modes,
    locks,
    moving,
    payloads,
    queueing,
    timers,
)

SECONDS: Final = 20.0
"""The simulated duration of each seed."""
SEEDS: Final = 500
"""How many seeds are tried before a bug is reported as not found."""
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
        *payloads.BUGS,
        *moving.BUGS,
        *timers.LOCK_BUGS,
        *timers.QUEUE_BUGS,
    )
}
SHOWS_IN: Final = {
    **{bug.__name__: "locks" for bug in (*locks.BUGS, *lock_modes.BUGS, *timers.LOCK_BUGS)},
    **{bug.__name__: "queues" for bug in (*queueing.BUGS, *payloads.BUGS, *timers.QUEUE_BUGS)},
    **{bug.__name__: "flow" for bug in flow_control.BUGS},
}
"""For bugs that only one workload can detect, the name of that workload."""


def finds(bug: str, seed: int) -> str | None:
    """Run `seed` with `bug` planted. Return the violation's message, or None if there was none."""
    world = Moving if ZOO[bug] in moving.BUGS else Simulation
    with ZOO[bug]():
        try:
            world(seed, seconds=SECONDS).run()
        except BROKEN_PATCH_ERRORS:
            raise
        except Exception as error:
            return f"{type(error).__name__}: {error}".splitlines()[0]
    return None


def search(bug: str) -> tuple[int, str] | None:
    """Return the first seed that detects `bug` and the violation's message, or None."""
    for seed in islice(seeds_with(SHOWS_IN.get(bug), 1), SEEDS):
        seen = finds(bug, seed)
        if seen is not None:
            return seed, seen
    return None


def search_quietly(bug: str) -> tuple[str, tuple[int, str] | None]:
    """Run `search` in a pool worker with logging suppressed, and return (bug, result)."""
    logging.getLogger("dss").setLevel(logging.CRITICAL)
    return bug, search(bug)
