"""The ways in which an attempt can end. `executor.py` returns one, and `settler.py` reports it."""

from dataclasses import dataclass

from dss.client.queues.requests import StoredResult
from dss.client.queues.snooze import Snooze


@dataclass(slots=True)
class Succeeded:
    """The function has returned."""

    result: StoredResult | None = None


@dataclass(slots=True)
class Retried:
    """The attempt has failed, and the task has another."""

    reason: str
    error: BaseException
    delay_s: float
    tries: int
    """How many attempts the task has used."""
    attempts: int
    """How many attempts the task is allowed."""


@dataclass(slots=True)
class Snoozed:
    """The task runs again later, without using an attempt."""

    snooze: Snooze


@dataclass(slots=True)
class Failed:
    """The message becomes a dead letter."""

    reason: str
    error: BaseException | None = None
    """None if the function was not called."""
    is_exhausted: bool = False
    """True if the task has used all of its attempts."""


@dataclass(slots=True)
class Cancelled:
    """A user has cancelled the task, and its code has ended."""


@dataclass(slots=True)
class Requeued:
    """A shutdown has cut the task off, and the attempt does not count."""

    reason: str


@dataclass(slots=True)
class Suspended:
    """A workflow's run waits, and this worker no longer has its lease."""


@dataclass(slots=True)
class Deferred:
    """A workflow's run is left for another worker, and the attempt does not count."""

    reason: str
    delay_s: float
    is_first: bool = True
    """False if an earlier attempt has logged the same problem."""


type Verdict = Succeeded | Retried | Snoozed | Failed | Cancelled | Requeued | Suspended | Deferred
