"""The attributes of a log record about a Celery or Dramatiq task."""

from __future__ import annotations


def about(task: object, task_id: object, queue: str | None) -> dict[str, object]:
    """Return the `extra` argument of a log call. A value is None if it is not known."""
    return {"task": task, "task_id": task_id, "queue": queue}
