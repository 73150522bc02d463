"""Decides when the engine's next cycle (group commit) starts.

A later start lets more writes share one fsync, and an earlier start lowers the latency. See
docs/internals/decisions.md#group-commit. A cycle starts at one of three times:

* Normally, in the next event loop iteration, after all ready sockets have been read.
* LINGER_ITERATIONS later, if more proposals are about to arrive.
* At the end of the socket read that requested it, if no other write is likely to join it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from dss.base.limits import KIB
from dss.engine.engine import Engine

LINGER_FROM_SUBMISSIONS: Final = 4
"""A cycle that completes at least this many client batches delays the next cycle.

The delay lets the next requests of those clients share one fsync.
"""
LINGER_ITERATIONS: Final = 3
"""The number of event loop iterations by which a cycle is delayed to batch more requests."""
SHORT_READ_BYTES: Final = 4 * KIB
"""After a longer read, more data from the same socket may follow in the same loop iteration."""


class CycleScheduler:
    """Calls `run_cycle` once for all the `wake` calls that precede it."""

    def __init__(
        self, loop: asyncio.AbstractEventLoop, engine: Engine, run_cycle: Callable[[], None]
    ) -> None:
        self._loop = loop
        self._engine = engine
        self._run_cycle = run_cycle
        self._is_requested = False
        self._is_reading = False
        self._linger_iterations = 0
        """The event loop iterations that remain until the requested cycle starts."""
        self._has_lingered = False
        self._writer = 0
        """The connection of the latest read that contained a write."""
        self._writes_seen = 0
        """The value of `Engine.writes_received` after that read."""

    def wake(self) -> None:
        """Request a cycle. It never starts during this call."""
        if not self._is_requested:
            self._is_requested = True
            if self._engine.applier.submissions_completed >= LINGER_FROM_SUBMISSIONS:
                self._linger_iterations = LINGER_ITERATIONS
            if not self._is_reading:
                self._loop.call_soon(self._start)

    def linger(self) -> None:
        """Delay the next cycle, so that related proposals join it. This works once per cycle."""
        if not self._has_lingered:
            self._has_lingered, self._linger_iterations = True, LINGER_ITERATIONS

    def run_read(self, connection: int, parse: Callable[[bytes], None], data: bytes) -> None:
        """Process the bytes of one socket read, and start or schedule the cycle that they request.

        The cycle starts immediately if the read contains no write, or if the previous write came
        from the same connection. A burst from many connections thus costs at most one extra fsync.
        """
        if self._is_requested:
            parse(data)
            return
        engine = self._engine
        writes_before = engine.writes_received
        self._is_reading = True
        try:
            parse(data)
        finally:
            self._is_reading = False
            should_batch = self._linger_iterations or len(data) > SHORT_READ_BYTES
            if engine.writes_received != writes_before:
                if connection != self._writer or writes_before != self._writes_seen:
                    should_batch = True
                self._writer, self._writes_seen = connection, engine.writes_received
            if self._is_requested:
                if should_batch:
                    self._loop.call_soon(self._start)
                else:
                    self._start()

    def _start(self) -> None:
        if self._linger_iterations:
            self._linger_iterations -= 1
            self._loop.call_soon(self._start)
        else:
            self._is_requested = self._has_lingered = False
            self._run_cycle()
