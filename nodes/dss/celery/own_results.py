"""Recognizes the results that DSS stores itself, and whether a new send of the id outdates them.

A sender cannot tell a reused id from a new one, and deleting the result at each send would make
sends slower and dependent on the cache. The reader of such a result asks the queue instead.
"""

from datetime import UTC, datetime
from typing import Any, Final

from celery.exceptions import TaskRevokedError, WorkerLostError

from dss.base.task_ids import fitting_id
from dss.base.task_states import UNFINISHED, TaskState
from dss.client.queues.task_status import TaskStatus

CANCELLED_REASON: Final = "cancelled"
"""The nodes store the same text (base/task_formats.py)."""
MERGED_REASON: Final = "merged into a waiting task with the same name and unique_id"
DEAD_LETTER_START: Final = "the task is a dead letter: "


def is_own(meta: dict[str, Any]) -> bool:
    """Return True if DSS has stored a result. Celery's format keeps only the error's text."""
    error = meta.get("result")
    if isinstance(error, TaskRevokedError):
        return error.args in ((CANCELLED_REASON,), (MERGED_REASON,))
    return isinstance(error, WorkerLostError) and str(error).startswith(DEAD_LETTER_START)


def is_later_run(status: TaskStatus, task_id: str, meta: dict[str, Any]) -> bool:
    """Return True if a status describes a run that began after DSS had stored a result."""
    # The id of a merged send leads to another task, which stores no result under that id.
    if status.task_id not in (task_id, fitting_id(task_id)):
        return False
    if status.state == TaskState.CANCELLED or status.cancelling:
        return False
    if status.state in UNFINISHED and isinstance(meta["result"], TaskRevokedError):
        return True  # A cancelled message never waits or runs again, so no clock is needed.
    stored_at = meta.get("date_done")
    if isinstance(stored_at, str):
        stored_at = datetime.fromisoformat(stored_at)
    if status.sent_at is None or stored_at is None:
        return False
    return bool(status.sent_at > stored_at.astimezone(UTC))
