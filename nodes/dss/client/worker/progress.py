"""`report_progress`, which passes a value from a running task to its worker's heartbeats."""

import asyncio
import os
import threading
from collections.abc import Callable
from contextvars import ContextVar
from typing import Any, Final

from dss.base.errors import TooLarge
from dss.base.limits import PROGRESS_BYTES_MAX
from dss.client.json_text import json_text
from dss.client.worker.attempts import current_attempt
from dss.client.worker.branches import is_own
from dss.client_common.thread_contexts import uninherited

progress_sink: Final[ContextVar[Callable[[str], None] | None]] = uninherited(
    ContextVar("dss-progress", default=None)
)
"""Takes the JSON text from a task of Celery or Dramatiq, which has no `Attempt`."""


def report_progress(value: Any) -> None:
    """Publish the progress of the running task, for `status` and `watch`.

    The call does not block, and works in a task of any of the four APIs. The worker sends the
    latest value up to five times a second. Outside a worker, the call does nothing.

    Args:
        value: any JSON value of up to 1 KiB.

    Raises:
        asyncio.CancelledError: the `Worker` or Django task has been cancelled. That is how a task
            in a thread stops.

    Example:
        @Worker(client).task("export")
        def export(pages: int) -> None:
            for page in range(pages):
                report_progress({"done": page, "of": pages})
    """
    text = json_text(value, "progress")
    if len(text) > PROGRESS_BYTES_MAX:
        raise TooLarge(
            f"the progress has {len(text):,} bytes as JSON, and at most {PROGRESS_BYTES_MAX:,} are "
            "allowed. Store the details elsewhere",
            limit=PROGRESS_BYTES_MAX,
        )
    if (attempt := current_attempt.get()) is not None:
        # An `async def` task gets its cancellation at an `await`, and may report as it cleans up.
        # A fork, such as the worker of a shared pool, has only a stale copy of the attempt.
        if (
            attempt.is_cancelled
            and threading.get_ident() != attempt.loop_thread
            and attempt.pid == os.getpid()
            and is_own(attempt.branches.origin())
        ):
            raise asyncio.CancelledError
        attempt.progress_json = text.decode()
        attempt.on_progress()
    elif (sink := progress_sink.get()) is not None:
        sink(text.decode())
