"""Piggybacked acks: an ack that is not urgent waits for the next log write, to share its fsync."""

from __future__ import annotations

import asyncio
from typing import Final

LINGER_S: Final = 0.002
"""The longest that an ack waits to share another command's log write. If writes are rarer than
this, the disk is idle enough for the ack to have a write of its own.
"""


class Piggyback:
    """Delays acks until another command is proposed, so that both share one log write.

    The delay is at most LINGER_S.
    """

    def __init__(self) -> None:
        self._waiting: list[asyncio.Future[None]] = []
        self._timer: asyncio.TimerHandle | None = None

    def wait(self) -> asyncio.Future[None]:
        """Return a future that an ack can await in order to share another command's log write.

        The future completes when this node next proposes a command, or after LINGER_S at most.
        """
        loop = asyncio.get_running_loop()
        if self._timer is None:
            self._timer = loop.call_later(LINGER_S, self.flush)
        self._waiting.append(loop.create_future())
        return self._waiting[-1]

    def flush(self) -> None:
        """Wake all tasks that are delaying an ack so that it can share a log write.

        Call this just before proposing a command. The woken tasks then propose their acks in time
        to be written together with that command.
        """
        if self._timer is None:
            return
        self._timer.cancel()
        self._timer = None
        waiting, self._waiting = self._waiting, []
        for future in waiting:
            if not future.done():
                future.set_result(None)
