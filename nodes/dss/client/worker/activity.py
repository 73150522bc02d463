"""Describes a worker's attempts in its heartbeats, and interrupts the one that a user cancels."""

import asyncio
from functools import partial
from typing import Final

from dss.base.tasks import TaskSet
from dss.client.queues.heartbeat import Running
from dss.client.worker.attempts import Attempt

_IN_THREAD: Final = (
    "it runs in a thread, which stops only when it calls report_progress. A worker with "
    "`processes` and a `concurrency` of 1 can interrupt any task"
)


def describe(
    attempt: Attempt, job: asyncio.Task[None] | None, can_stop: bool, tasks: TaskSet
) -> Running:
    """Describe an attempt. A request to stop its thread runs in `tasks`."""
    message = attempt.message
    task_id = "" if attempt.task_id == message.id else attempt.task_id
    return Running(
        message, attempt.began_s, partial(_interrupt, attempt, job) if can_stop else _IN_THREAD,
        attempt.name, task_id, attempt.is_cancelled or attempt.is_cleanup,
        progress_json=attempt.progress_json, request_stop=partial(_request_stop, attempt, tasks),
    )  # fmt: skip


def _request_stop(attempt: Attempt, tasks: TaskSet) -> None:
    """Make a task's thread raise when it next reports progress or waits for a subprocess."""
    if not attempt.is_cleanup:
        attempt.is_cancelled = True
        tasks.spawn(attempt.stop_threads())


def _interrupt(attempt: Attempt, job: asyncio.Task[None] | None) -> bool:
    if attempt.is_cleanup:
        return True
    attempt.is_cancelled = job is not None and not attempt.has_returned and job.cancel()
    return attempt.is_cancelled
