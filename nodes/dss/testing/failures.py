"""Keeps the exceptions of failed tasks, so that a test can fail with them.

Recording starts when this module is imported. A worker in a web application can fail a task before
the test calls `run_until_empty`.
"""

import os
import pickle
import traceback
from collections import deque
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from types import MemberDescriptorType
from typing import Final, NamedTuple

from dss.client import TaskFailed, TaskStatus
from dss.client.clock import clock_s
from dss.client.queues.error_groups import leaves_of
from dss.client.worker.reports import Failure, failure_listeners

_FAILURES_MAX: Final = 100
"""How many dead letters, and how many retries, a process keeps. Each refers to its stack frames."""


class _Recorded(NamedTuple):
    at_s: float
    failure: Failure


_dead_letters: Final[deque[_Recorded]] = deque(maxlen=_FAILURES_MAX)
_retries: Final[deque[_Recorded]] = deque(maxlen=_FAILURES_MAX)


def _record(failure: Failure, at_s: float | None = None) -> None:
    kept = _dead_letters if failure.is_final else _retries
    kept.append(_Recorded(clock_s() if at_s is None else at_s, failure))


failure_listeners.append(_record)


def take_failures(queues: Collection[str], since_s: float, until_s: float) -> list[Failure]:
    """Forget the failures in these queues. Return those of a period on `clock_s`, in order."""
    taken: list[_Recorded] = []
    for kept in (_dead_letters, _retries):
        for _ in range(len(kept)):  # A running worker may append meanwhile.
            recorded = kept.popleft()
            (taken if recorded.failure.queue in queues else kept).append(recorded)
    taken.sort(key=lambda recorded: recorded.at_s)
    return [recorded.failure for recorded in taken if since_s <= recorded.at_s <= until_s]


@contextmanager
def failures_of_children() -> Iterator[None]:
    """Record, at the end of the block, the failures in the processes that it has forked."""
    parent, written = os.getpid(), 0

    def write(failure: Failure) -> None:
        nonlocal written
        if os.getpid() != parent and failure.error is not None:
            written += 1
            name = f"{os.getpid()}-{failure.is_final}-{written % _FAILURES_MAX}"
            with suppress(Exception):  # Not every exception can be pickled.
                stack = "".join(traceback.format_exception(failure.error))
                Path(folder, name).write_bytes(pickle.dumps((clock_s(), failure, stack)))

    with TemporaryDirectory(prefix="dss-failures-") as folder:
        failure_listeners.append(write)
        try:
            yield
        finally:
            failure_listeners.remove(write)
        for path in Path(folder).iterdir():
            with suppress(Exception):  # Nor can every one be restored.
                at_s, failure, stack = pickle.loads(path.read_bytes())  # noqa: S301 - our children's
                failure.error.add_note(f"In the worker's child process:\n{stack}")
                _record(failure, at_s)


def reported_error(status: TaskStatus) -> TaskFailed | None:
    """Return a substitute for a task's last exception, of which only its status is known."""
    if not (status.error_type or status.error):
        return None
    error = TaskFailed(": ".join(filter(None, [status.error_type, status.error])))
    if status.traceback:
        error.add_note(status.traceback)
    return error


def caused_by(verdict: Exception, cause: BaseException | None) -> Exception:
    """Return `verdict` with `cause` chained. If possible, it is also an instance of that class.

    A test can then expect either the task's own exception or the class of the verdict.
    """
    error = None if cause is None else leaves_of(cause)[0]
    # A coroutine cannot raise StopIteration, and an exit or a cancellation would end the test run.
    if isinstance(error, Exception) and not isinstance(error, StopIteration):
        with suppress(Exception):  # The class may be final, as pydantic's ValidationError is.
            verdict = _combined(verdict, error)
    verdict.__cause__ = cause
    return verdict


def _combined(verdict: Exception, error: Exception) -> Exception:
    kind, text = type(error), str(verdict)
    bases = (kind,) if isinstance(error, type(verdict)) else (kind, type(verdict))
    members = {"__module__": kind.__module__, "__str__": lambda _: text}
    both: type[Exception] = type(kind.__name__, bases, members)
    combined = both.__new__(both)
    combined.args = error.args
    vars(combined).update(vars(error))
    vars(combined).pop("__notes__", None)  # The cause shows them.
    for name in dir(kind):
        if isinstance(getattr(kind, name, None), MemberDescriptorType):  # such as OSError.errno
            with suppress(AttributeError):
                setattr(combined, name, getattr(error, name))
    return combined
