"""Finds out whether the threads of a `def` workflow can continue.

A *branch* is the thread of the workflow's function, or any thread that has called the `Run`. Python
does not record which code has started a thread. A thread that is newer than the execution may thus
be a branch too, and gets some time to make its first call.
"""

import asyncio
import sys
import threading
from collections.abc import Collection
from contextvars import ContextVar
from typing import Final

from dss.client.worker.workflows.errors import is_cancellation
from dss.client.worker.workflows.scheduler import Activity
from dss.client_common.thread_contexts import uninherited

SETTLE_S: Final = 0.05
"""How long threads must have been blocked, because one of them may just have been notified."""
FIRST_CALL_S: Final = 2.0
"""How long a new thread that is working delays a suspension."""
_BLOCKING_MODULES: Final = ("threading", "queue", "concurrent.futures.thread")

calling_thread: Final[ContextVar[int | None]] = uninherited(
    ContextVar("dss-workflow-thread", default=None)
)
"""In the asyncio task of a call, the thread that has made the call."""


class ThreadBranches:
    """The branches of one execution. Create it in the thread of the workflow's function."""

    is_single = True
    """The reaction of a thread to a result cannot be awaited, so results have no order."""

    def __init__(self) -> None:
        self.calling: set[int] = set()
        """The threads that are in a method of the `Run`."""
        self._callers = {threading.current_thread()}
        self._first = threading.get_ident()
        self._informed: set[int | None] = set()
        self._earlier = set(threading.enumerate())
        self._outer_error = sys.exception()

    def enter(self) -> None:
        """Record that the current thread calls the `Run`."""
        self._callers.add(threading.current_thread())
        self.calling.add(threading.get_ident())

    def leave(self) -> None:
        self.calling.discard(threading.get_ident())

    def caller(self) -> object:
        return asyncio.current_task()

    def knows_cancellation(self) -> bool:
        # The function's own thread may have handed its cleanup to a pool.
        errors = sys._current_exceptions()
        return any(
            thread in self._informed or is_cancellation(errors.get(thread or 0))
            for thread in (calling_thread.get(), self._first)
        )

    def handles_error(self) -> bool:
        errors = sys._current_exceptions()
        return any(
            isinstance(error, Exception) and error is not self._outer_error
            for error in (errors.get(calling_thread.get() or 0), errors.get(self._first))
        )

    def note_cancellation(self) -> None:
        self._informed.add(calling_thread.get())

    def activity(self, parked: Collection[object], quiet_s: float) -> Activity:
        calling = self.calling.copy()
        if len(calling) != len(parked):
            return Activity.RUNNING
        threads = self._callers.copy()
        if quiet_s < FIRST_CALL_S:
            new = set(threading.enumerate()) - self._earlier
            threads.update(thread for thread in new if not thread.name.startswith("dss"))
        others = [one.ident for one in threads if one.is_alive() and one.ident not in calling]
        if not others:
            return Activity.BLOCKED
        frames = sys._current_frames()
        modules = [frames[ident].f_globals.get("__name__") for ident in others if ident in frames]
        is_blocked = quiet_s >= SETTLE_S and all(name in _BLOCKING_MODULES for name in modules)
        return Activity.PROBABLY_BLOCKED if is_blocked else Activity.RUNNING

    def timeouts_around(self, branch: object) -> list[asyncio.Timeout]:
        return []
