"""The reasons for which a stopping worker cuts off its running tasks."""

import asyncio
from typing import Final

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
