"""What a move reports about a message. Programs compare these texts."""

from collections.abc import Callable
from typing import Final

Report = Callable[[str, str, int], None]
"""Receives a queue, an outcome and a number of messages, which may be 0 as a sign of progress. It
is never called while a task is in transit, so it may raise to stop the move.
"""

MOVED: Final = "moved"
REVOKED: Final = "dropped, because they are revoked"

OTHER_APPLICATION: Final = "skipped: they have another key prefix or namespace"
TEMPORARY: Final = "skipped: results or broadcasts for a process on the old broker"

ARRIVED: Final = "left: sent during the move. Switch their senders, and try again"
CANCELLED: Final = "left: cancellations that an old worker must record"
DEAD: Final = "left: dead letters. Use `dss queue redrive` or `dss queue drop`"
FULL: Final = "left: the new broker is full. Try again when it has capacity"
HELD: Final = "left: a worker may be running them. If it has exited, add --force"
IN_CHORD: Final = "left: their chord must finish on an old worker"
IN_DOUBT: Final = "left: they may have run since an interrupted move. If not, add --force"
IN_TRANSIT: Final = "left: a move to Redis was interrupted. Run that command again"
LEASED: Final = "left: a worker still holds them. Try again in a minute"
NOT_OWN: Final = "left: possibly another application's. Name your queues with -Q"
SHARED: Final = "left: also routed to other queues. Add those to -Q"
TAKEN: Final = "left: another process took them. Stop it, and try again"
TOO_LARGE: Final = "left: too large for DSS"
UNREADABLE: Final = "left: not tasks of Celery's protocol 2"
UNROUTABLE: Final = "left: no queue is bound to their routing key"


def refused(reason: str) -> str:
    """Return the outcome of tasks that the new broker does not accept."""
    return f"left: the new broker refuses them: {reason}"


def is_unfinished(outcome: str) -> bool:
    """Return True if the outcome means that work remains."""
    return outcome.startswith("left")
