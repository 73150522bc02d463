"""Tracking of send commands that have been proposed to Raft but not yet applied.

Knowing about these messages lets the node propose a receive command for them immediately. The send
command and the receive command then share one log write.
"""

from __future__ import annotations

from collections import deque
from typing import Final

from dss.services.queues.partitions import ResultFuture

STALL_TIMEOUT_S: Final = 0.05
"""A send with no result after this long is considered stalled, and no longer counts as in flight.
"""


class _Send:
    __slots__ = ("count", "future", "until_s")

    def __init__(self, count: int, until_s: float) -> None:
        self.count = count
        self.until_s = until_s
        self.future: ResultFuture | None = None


class InFlightSends:
    """Tracks the send commands for one queue and partition that are proposed but not yet applied.

    The commands complete roughly in order, so they are kept in a FIFO queue. A completed command is
    still counted until all older commands have completed or timed out.
    """

    def __init__(self) -> None:
        self._sends: deque[_Send] = deque()
        self._total = 0

    def expect(self, count: int, now_s: float) -> _Send:
        """Record a send of `count` messages. The caller sets its `future` after proposing it."""
        send = _Send(count, now_s + STALL_TIMEOUT_S)
        self._sends.append(send)
        self._total += count
        return send

    def total(self, now_s: float) -> int:
        """Return the number of messages in the send commands that are still awaiting a result.

        A command that has had no result for STALL_TIMEOUT_S is no longer counted.
        """
        sends = self._sends
        while sends:
            first = sends[0]
            if now_s < first.until_s and not (first.future and first.future.done()):
                break
            self._total -= sends.popleft().count
        return self._total
