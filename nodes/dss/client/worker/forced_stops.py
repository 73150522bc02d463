"""The reasons for which a stopping worker cuts off its running tasks."""

import asyncio
from typing import Any, Final

SECOND_SIGNAL: Final = "its worker was forced to stop by a second signal or call of stop()"
RUN_CANCELLED: Final = "its worker's run was cancelled, which leaves no grace period"
CHILD_ENDED: Final = "its process has ended while the worker was stopping"
PARENT_ENDED: Final = "its worker's parent process has ended"


def grace_over_reason(grace_s: float) -> str:
    """Return the failure reason to record for a task that has outlasted the grace period."""
    return f"its worker was stopped, and it did not end in {grace_s:g} s"


class ForcedStop(asyncio.Event):
    """Ends the grace period of a stopping worker when it is set."""

    reason = SECOND_SIGNAL
    """The failure reason to record for the tasks that are cut off."""


class Shutdown:
    """How far the shutdown of one queue's runner has come."""

    def __init__(self, grace_s: float) -> None:
        self.is_grace_over = False
        """True once the grace period is over, so a cancellation now comes from the shutdown."""
        self.reason = grace_over_reason(grace_s)
        """The failure reason to record for the tasks that are cut off."""

    async def confirmed(self, request: asyncio.Task[Any]) -> None:
        """Wait for a request. Keep waiting if cancelled, until the grace period is over.

        User code may cancel its own asyncio task, and the cancellation may arrive after the task
        function has returned. The message must keep its slot until a node has responded.
        """
        while not request.done():
            try:
                await asyncio.shield(request)
            except asyncio.CancelledError:
                if self.is_grace_over:
                    raise
