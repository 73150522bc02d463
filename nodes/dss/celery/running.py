"""Connects a running task to its worker: progress goes to the worker, and a cancellation back.

A task in the worker's own process uses its `Delivery`. A prefork child uses a slot in shared
memory, which the worker reads for each heartbeat.
"""

import asyncio
import struct
import zlib
from collections.abc import Callable
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any, Final, NamedTuple, Protocol

from celery import signals
from celery._state import _get_active_apps

from dss.base.limits import PROGRESS_BYTES_MAX
from dss.client.queues.task_logs import TaskLabel
from dss.client.worker.progress import progress_sink
from dss.client_common.thread_contexts import uninherited

_MARK: Final = struct.Struct("Q")
"""A slot begins with the marks of the last task that was cancelled, and of the last to return."""
_HEADER_START: Final = 2 * _MARK.size
_HEADER: Final = struct.Struct("QII")
"""The task's mark, and the length and the CRC-32 of its progress."""
_TEXT_START: Final = _HEADER_START + _HEADER.size
SLOT_BYTES: Final = _TEXT_START + PROGRESS_BYTES_MAX


class Link(Protocol):
    """The state that one attempt shares with its worker."""

    @property
    def is_cancelled(self) -> bool: ...

    @property
    def has_returned(self) -> bool: ...

    def report(self, progress_json: str) -> None: ...

    def set_returned(self) -> None:
        """Record that the task's function has returned or raised, so that it is not interrupted."""


class Slot(NamedTuple):
    """The link of a prefork child's task. The mark tells it from the child's other tasks."""

    memory: memoryview
    mark: int

    @property
    def is_cancelled(self) -> bool:
        return bool(_MARK.unpack_from(self.memory)[0] == self.mark)

    def cancel(self) -> None:
        _MARK.pack_into(self.memory, 0, self.mark)

    @property
    def has_returned(self) -> bool:
        return bool(_MARK.unpack_from(self.memory, _MARK.size)[0] == self.mark)

    def set_returned(self) -> None:
        _MARK.pack_into(self.memory, _MARK.size, self.mark)

    def report(self, progress_json: str) -> None:
        text = progress_json.encode()
        record = _HEADER.pack(self.mark, len(text), zlib.crc32(text)) + text
        self.memory[_HEADER_START : _HEADER_START + len(record)] = record

    def progress_json(self) -> str:
        """Return the last progress, or "" if there is none or the child is just replacing it."""
        mark, length, checksum = _HEADER.unpack_from(self.memory, _HEADER_START)
        text = bytes(self.memory[_TEXT_START : _TEXT_START + length])
        return text.decode() if (mark, checksum) == (self.mark, zlib.crc32(text)) else ""


class Attempt(NamedTuple):
    """A task that runs in this process."""

    task: TaskLabel
    link: Link


current: Final[ContextVar[Attempt | None]] = uninherited(
    ContextVar("dss_celery_attempt", default=None)
)
_uncalled: Final[ContextVar[Attempt | None]] = uninherited(
    ContextVar("dss_celery_uncalled", default=None)
)
"""The current attempt until Celery calls its function, which may then call tasks directly."""


def run(attempt: Attempt, task: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    """Return a task's outcome, or the CancelledError with which it has stopped."""
    _refuse_retries_of_cancelled_tasks()
    _observe_returns(attempt.task.task)
    _uncalled.set(attempt)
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
        _uncalled.set(None)


def has_returned() -> bool:
    """Return True if the current task's function has ended, so that Celery sends its successors."""
    attempt = current.get()
    return attempt is not None and attempt.link.has_returned


@cache
def _observe_returns(name: str) -> None:
    """Celery has no hook between a task's function and the storing of its outcome."""
    for app in list(_get_active_apps()):
        if (task := app._tasks.get(name)) is not None:
            type(task).__call__ = _observed(type(task).__call__)


def _observed(call: Callable[..., Any]) -> Callable[..., Any]:
    @wraps(call)
    def observed(task: Any, /, *args: Any, **kwargs: Any) -> Any:
        attempt = _uncalled.get()
        if attempt is None or attempt.task.task != task.name:
            return call(task, *args, **kwargs)
        _uncalled.set(None)
        try:
            return call(task, *args, **kwargs)
        finally:
            attempt.link.set_returned()

    return observed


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
