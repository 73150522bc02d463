"""Connects a running task to its worker: progress goes to the worker, and a cancellation back.

A task in the worker's own process uses its `Delivery`. A prefork child uses a slot in shared
memory, which the worker reads for each heartbeat.
"""

from __future__ import annotations

import asyncio
import struct
import zlib
from collections.abc import Callable
from contextvars import ContextVar
from functools import cache
from typing import Any, Final, NamedTuple, Protocol

from celery import signals

from dss.base.limits import PROGRESS_BYTES_MAX
from dss.client.queues.task_logs import TaskLabel
from dss.client.worker.progress import progress_sink

_MARK: Final = struct.Struct("Q")
_HEADER: Final = struct.Struct("QII")
"""The task's mark, and the length and the CRC-32 of its progress."""
_TEXT_START: Final = _MARK.size + _HEADER.size
SLOT_BYTES: Final = _TEXT_START + PROGRESS_BYTES_MAX


class Link(Protocol):
    """The state that one attempt shares with its worker."""

    @property
    def is_cancelled(self) -> bool: ...

    def report(self, progress_json: str) -> None: ...


class Slot(NamedTuple):
    """The link of a prefork child's task. The mark tells it from the child's other tasks."""

    memory: memoryview
    mark: int

    @property
    def is_cancelled(self) -> bool:
        return bool(_MARK.unpack_from(self.memory)[0] == self.mark)

    def cancel(self) -> None:
        _MARK.pack_into(self.memory, 0, self.mark)

    def report(self, progress_json: str) -> None:
        text = progress_json.encode()
        record = _HEADER.pack(self.mark, len(text), zlib.crc32(text)) + text
        self.memory[_MARK.size : _MARK.size + len(record)] = record

    def progress_json(self) -> str:
        """Return the last progress, or "" if there is none or the child is just replacing it."""
        mark, length, checksum = _HEADER.unpack_from(self.memory, _MARK.size)
        text = bytes(self.memory[_TEXT_START : _TEXT_START + length])
        return text.decode() if (mark, checksum) == (self.mark, zlib.crc32(text)) else ""


class Attempt(NamedTuple):
    """A task that runs in this process."""

    task: TaskLabel
    link: Link


current: Final[ContextVar[Attempt | None]] = ContextVar("dss_celery_attempt", default=None)


def run(attempt: Attempt, task: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    """Return a task's outcome, or the CancelledError with which it has stopped."""
    _refuse_retries_of_cancelled_tasks()
    outer = current.set(attempt)
    outer_sink = progress_sink.set(_report)
    try:
        return task(*args, **options)
    except asyncio.CancelledError:
        if not attempt.link.is_cancelled:
            raise
        return asyncio.CancelledError()
    finally:
        progress_sink.reset(outer_sink)
        current.reset(outer)


def _report(progress_json: str) -> None:
    if (attempt := current.get()) is not None:
        if attempt.link.is_cancelled:  # A task that its pool cannot interrupt stops here.
            raise asyncio.CancelledError
        attempt.link.report(progress_json)


@cache
def _refuse_retries_of_cancelled_tasks() -> None:
    signals.before_task_publish.connect(_before_publish)


def _before_publish(headers: Any = None, body: Any = None, **_: Any) -> None:
    """Stop a cancelled task if it sends its retry, as after an error in its cleanup."""
    attempt = current.get()
    if attempt is not None and attempt.link.is_cancelled:
        task_id = body.get("id") if isinstance(body, dict) else headers.get("id")  # protocol 1, 2
        if task_id == attempt.task.task_id:
            raise asyncio.CancelledError  # Celery would ignore an `Exception`.
