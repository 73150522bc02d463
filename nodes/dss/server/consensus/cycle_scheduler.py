"""Decides when the engine's next cycle (group commit) starts.

A later start lets more writes share one fsync, and an earlier start lowers the latency. See
docs/internals/decisions.md#group-commit. A cycle normally starts in the next event loop iteration,
after all ready sockets have been read, or LINGER_ITERATIONS later if more proposals are likely.

The cycle also sends the heartbeats, so it lingers for at most one heartbeat interval. An overloaded
node's iterations are slow, and several of them could exceed the followers' election timeout.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from dss.server.engine.engine import Engine

LINGER_FROM_SUBMISSIONS: Final = 4
"""A cycle that completes at least this many client batches delays the next cycle.

The delay lets the next requests of those clients share one fsync.
"""
LINGER_ITERATIONS: Final = 3
"""The number of event loop iterations by which a cycle is delayed to batch more requests."""
LONE_PROPOSALS: Final = 8
"""After this many proposals in a row without another in flight, none is expected to join."""


class CycleScheduler:
    """Calls `run_cycle` once for all the `wake` calls that precede it."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, engine: Engine, run_cycle: Callable[[], None]
    ) -> None:
        self._loop = loop
        self._engine = engine
        self._run_cycle = run_cycle
        self.is_requested = False
        self._linger_iterations = 0
        """The event loop iterations that remain until the requested cycle starts."""
        self._has_lingered = False
        self._lone_proposals = 0
        self._requested_s = 0.0
        self._linger_s_max = engine.settings.heartbeat_ms / 1_000

    def wake(self) -> None:
        """Request a cycle. It never starts during this call."""
        if not self.is_requested:
            self.is_requested, self._requested_s = True, self._loop.time()
            if self._engine.applier.submissions_completed >= LINGER_FROM_SUBMISSIONS:
                self._linger_iterations = LINGER_ITERATIONS
            self._loop.call_soon(self._start)

    def linger(self, overlaps: bool) -> None:
        """Delay the next cycle, so that related proposals join it. Call this before proposing.

        The delay is LINGER_ITERATIONS, once per cycle. After LONE_PROPOSALS, the cycle waits only
        for the tasks that the caller has woken.

        Args:
            overlaps: True if another proposal is still in flight.
        """
        self._lone_proposals = 0 if overlaps else self._lone_proposals + 1
        if self._has_lingered:
            return
        if self._lone_proposals < LONE_PROPOSALS:
            self._has_lingered, self._linger_iterations = True, LINGER_ITERATIONS
        elif self.is_requested and not self._linger_iterations:
            self._linger_iterations = 1  # `_start` is scheduled ahead of the woken tasks.

    def _start(self) -> None:
        if self._linger_iterations and self._loop.time() - self._requested_s < self._linger_s_max:
            self._linger_iterations -= 1
            self._loop.call_soon(self._start)
        else:
            self._linger_iterations = 0
            self.is_requested = self._has_lingered = False
            self._run_cycle()
