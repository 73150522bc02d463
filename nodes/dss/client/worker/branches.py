"""Tracks where an attempt's code runs: in its asyncio tasks, and in the threads that they await.

An asyncio task inherits its creator's context, but need not work for the same task of the worker.
A library may start a background task at its first use, or share one call between all its callers.
Such a *branch* outlives the stop of the attempt, and so do its threads and subprocesses.
"""

import asyncio
import threading
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary, ref

from dss.client_common.processes.tasks import MAIN, Code, Origin

type _Task = asyncio.Task[Any]


class Branch(Origin):
    """An asyncio task that has inherited an attempt's context."""

    def __init__(self, task: _Task, *, was_awaited: bool) -> None:
        self.was_awaited = was_awaited
        """True if the attempt's function waited for it when it first started a process or call."""
        self.is_claimed = False
        """True if it works only for the attempt, even though it is not cancelled with it."""
        self._task = ref(task)

    @property
    def is_background(self) -> bool:
        task = self._task()
        return not (self.is_claimed or task is None or task.done() or task.cancelling())


class ThreadCall(NamedTuple):
    """A call that runs in a thread with an attempt's context."""

    native_id: int
    is_daemon: bool
    began_s: float
    origin: Origin | None


class Branches(Code):
    """Create it in the asyncio task that calls the attempt's function.

    Args:
        is_stopping: returns True if the caller's attempt is being stopped.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop, is_stopping: Callable[[], bool]) -> None:
        self.calls: dict[int, ThreadCall] = {}
        """The running calls, by `threading.get_ident()`."""
        self._loop = loop
        self._is_stopping = is_stopping
        self._job = asyncio.current_task()
        """None once the function has ended."""
        self._branches: WeakKeyDictionary[_Task, Branch] | None = None

    def origin(self) -> Origin | None:
        if asyncio._get_running_loop() is not self._loop:
            call = self.calls.get(threading.get_ident())
            return MAIN if call is None else call.origin
        if self._job is None:
            return None
        task = asyncio.current_task()
        if task is None or task is self._job:
            return MAIN
        if self._branches is None:
            self._branches = WeakKeyDictionary()
        if task not in self._branches:
            self._branches[task] = Branch(task, was_awaited=self._job in _waiters_of(task))
        return self._branches[task]

    def own_calls(self) -> list[ThreadCall]:
        """Return the running calls, except for those of background branches."""
        return [call for call in self.calls.copy().values() if is_own(call.origin)]

    def threads(self) -> Mapping[int, float]:
        return {call.native_id: call.began_s for call in self.own_calls()}

    def is_interrupted(self) -> bool:
        if asyncio._get_running_loop() is not self._loop:
            return False
        task = asyncio.current_task()
        return task is not None and task.cancelling() > 0 and self._is_stopping()

    def end(self, is_foreign: Callable[[_Task], bool]) -> None:
        """Record that the function has ended, and claim the branches that only it has awaited.

        `asyncio.wait` and `asyncio.shield` do not pass a cancellation on to such a branch.

        Args:
            is_foreign: returns True for an asyncio task that does not belong to the attempt.
        """
        self._job = None
        if self._branches is not None:
            for task, branch in self._branches.items():
                if branch.was_awaited and not any(map(is_foreign, _waiters_of(task))):
                    branch.is_claimed = True

    def claim_all(self) -> None:
        """Treat no branch as a background task, because all tasks are being stopped."""
        for branch in (self._branches or {}).values():
            branch.is_claimed = True


def is_own(origin: Origin | None) -> bool:
    """Return True for code that is stopped with its attempt."""
    return origin is not None and not origin.is_background


def _waiters_of(task: _Task) -> set[_Task]:
    """Return the running asyncio tasks that wait for `task`, directly or through others."""
    # `asyncio.capture_call_graph` has the same data, but would recurse forever in a cycle.
    waiters: set[Any] = set()
    pending: list[Any] = [task]
    while pending:
        new = set(getattr(pending.pop(), "_asyncio_awaited_by", None) or ()) - waiters
        waiters |= new
        pending += new
    return {waiter for waiter in waiters if isinstance(waiter, asyncio.Task) and not waiter.done()}
