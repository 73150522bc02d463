"""All planted bugs, and whether a seed finds one.

`tests/sim/test_raftsim.py` replays the recorded seed of each; `make zoo` searches anew.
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
from simulation.zoo import consensus, levels, lock_modes, locks, moving, queueing

SECONDS: Final = 20.0
"""Simulated seconds a seed."""
SEEDS: Final = 500
"""A bug that so many seeds do not find is hidden."""

ZOO: dict[str, Callable[[], contextlib.AbstractContextManager[None]]] = {
    bug.__name__: bug
    for bug in (
        *consensus.BUGS,
        *levels.BUGS,
        *locks.BUGS,
        *lock_modes.BUGS,
        *queueing.BUGS,
        *moving.BUGS,
    )
}
SHOWS_IN: Final = {
    **{bug.__name__: "locks" for bug in (*locks.BUGS, *lock_modes.BUGS)},
    **{bug.__name__: "queues" for bug in queueing.BUGS},
}
"""The workload without which a seed cannot find a bug."""


def finds(bug: str, seed: int) -> str | None:
    """Run `seed` with `bug` planted; the violation in words, or None when it went unnoticed."""
    world = Moving if ZOO[bug] in moving.BUGS else Simulation
    with ZOO[bug]():
        try:
            world(seed, seconds=SECONDS).run()
        except Exception as error:
            return f"{type(error).__name__}: {error}".splitlines()[0]
    return None


def search(bug: str) -> tuple[int, str] | None:
    """The first seed that finds `bug`, and what it saw."""
    for seed in islice(seeds_with(SHOWS_IN.get(bug), 1), SEEDS):
        seen = finds(bug, seed)
        if seen is not None:
            return seed, seen
    return None


def search_quietly(bug: str) -> tuple[str, tuple[int, str] | None]:
    """`search` for a process of a pool, which can import it from here: no log, and the name too."""
    logging.getLogger("dss").setLevel(logging.CRITICAL)
    return bug, search(bug)
