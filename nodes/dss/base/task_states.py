"""The states of a task, as every interface names them."""

from enum import StrEnum
from typing import Final


class TaskState(StrEnum):
    """The state of a task. Each member equals its text, as in `status.state == "waiting"`.

    Example:
        def has_succeeded(status: TaskStatus) -> bool:
            return status.state is TaskState.SUCCEEDED
    """

    WAITING = "waiting"
    """The task is in its queue, or a worker has received it and not started it."""
    RUNNING = "running"
    SUCCEEDED = "succeeded"
    FAILED = "failed"
    CANCELLED = "cancelled"
    EXPIRED = "expired"
    """Its TTL or its deadline has passed before it ran."""
    DELETED = "deleted"
    """It was withdrawn or purged."""
    RETRIED = "retried"
    """Its worker has sent it again as a new message."""
    MOVED = "moved"
    """Its dead letter was redriven to another queue."""
    ACKNOWLEDGED = "acknowledged"
    """Its consumer has stated no outcome."""
    UNKNOWN = "unknown"
    """The id was never issued, or the task's retention has ended."""


UNFINISHED: Final = frozenset({TaskState.WAITING, TaskState.RUNNING})
"""The states in which a task's message is still in its queue."""
