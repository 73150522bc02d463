"""What is in no hurry waits a moment for the next write of the log, and shares its sync."""

from __future__ import annotations

import asyncio
from typing import Final

WAIT_S: Final = 0.002
"""Where writes are further apart, the disks have time for one more."""


class Rides:
    """See the module."""

    def __init__(self) -> None:
        self._waiting: list[asyncio.Future[None]] = []
        self._timer: asyncio.TimerHandle | None = None

    def next(self) -> asyncio.Future[None]:
        """Done when somebody else proposes something, or after WAIT_S."""
        loop = asyncio.get_running_loop()
        if self._timer is None:
            self._timer = loop.call_later(WAIT_S, self.leave)
        self._waiting.append(loop.create_future())
        return self._waiting[-1]

    def leave(self) -> None:
        """Call it before proposing: who waits goes on before the cycle which that schedules."""
        if self._timer is None:
            return
        self._timer.cancel()
        self._timer = None
        waiting, self._waiting = self._waiting, []
        for future in waiting:
            if not future.done():
                future.set_result(None)
