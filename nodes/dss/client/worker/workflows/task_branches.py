"""Finds out whether the asyncio tasks of an `async def` workflow can continue.

A *branch* is the task of the workflow's function, or a task that a branch has created outside a
step. A library may create a background task in that way too. So only those branches count that have
called the `Run`, or for which such a branch waits.
"""

import asyncio
import gc
import sys
from collections import defaultdict
from collections.abc import Callable, Collection, Coroutine, Iterator
from contextvars import ContextVar, copy_context
from types import CoroutineType
from typing import Any, Final, Literal

from dss.client.worker.workflows.errors import is_cancellation
from dss.client.worker.workflows.scheduler import Activity
from dss.client_common.thread_contexts import uninherited

type _Task = asyncio.Task[Any]

scope: Final[ContextVar[TaskBranches | Literal["step"] | None]] = uninherited(
    ContextVar("dss-workflow-scope", default=None)
)
"""The branches to which a new asyncio task belongs, or "step" inside a step's function."""

_SYNCHRONIZATION: Final = ("asyncio.locks", "asyncio.queues")


class _TaskFactory:
    """Wraps an event loop's task factory, because asyncio has no other hook for a new task."""

    def __init__(self, inner: Callable[..., Any] | None) -> None:
        self._inner = inner

    def __call__(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        if self._inner is None:
            task = asyncio.Task(coroutine, loop=loop, **options)
        else:
            task = self._inner(loop, coroutine, **options)
        if isinstance(branches := scope.get(), TaskBranches):
            branches.add(task)
        return task


class TaskBranches:
    """The branches of one execution. Create it on the event loop.

    Args:
        on_change: called when a branch starts or ends.
        on_error: called with the exception that has ended a branch.
    """

    def __init__(
        self, on_change: Callable[[], None], on_error: Callable[[BaseException], None]
    ) -> None:
        self._on_change = on_change
        self._on_error = on_error
        self._tasks: set[_Task] = set()
        self._callers: set[_Task] = set()
        self._informed: set[_Task | None] = set()
        """The branches that know of a cancellation, and those that they have started since."""
        self._handlers: set[_Task | None] = set()
        """The branches that were started while their creator handled an error."""
        self._outer_error = sys.exception()
        """The error that the code around the event loop handles, which every task sees."""

    def start[T](self, function: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run the workflow's function as the first branch."""
        loop = asyncio.get_running_loop()
        if not isinstance(factory := loop.get_task_factory(), _TaskFactory):
            loop.set_task_factory(_TaskFactory(factory))
        context = copy_context()
        context.run(scope.set, self)
        task = loop.create_task(function, context=context)
        self.add(task)
        self._callers.add(task)
        return task

    def add(self, task: _Task) -> None:
        if task not in self._tasks:
            self._tasks.add(task)
            if self.knows_cancellation():
                self._informed.add(task)
            if self.handles_error():
                self._handlers.add(task)
            task.add_done_callback(self._on_done)
            self._on_change()

    def _on_done(self, task: _Task) -> None:
        self._tasks.discard(task)
        self._callers.discard(task)
        self._informed.discard(task)
        self._handlers.discard(task)
        # `exception()` would keep asyncio from logging an error that no code retrieves.
        if not task.cancelled() and (error := getattr(task, "_exception", None)) is not None:
            self._on_error(error)
        self._on_change()

    def caller(self) -> _Task | None:
        task = asyncio.current_task()
        if task is not None and task not in self._callers:
            self.add(task)
            self._callers.add(task)
        return task

    def knows_cancellation(self) -> bool:
        return asyncio.current_task() in self._informed or is_cancellation(sys.exception())

    def handles_error(self) -> bool:
        error = sys.exception()
        is_handling = isinstance(error, Exception) and error is not self._outer_error
        return is_handling or asyncio.current_task() in self._handlers

    def note_cancellation(self) -> None:
        self._informed.add(asyncio.current_task())

    @property
    def is_single(self) -> bool:
        return len(self._tasks) <= 1

    def counted(self) -> set[_Task]:
        """Return the unfinished branches, without background tasks."""
        children: defaultdict[object, list[_Task]] = defaultdict(list)
        for task in self._tasks:
            for waiter in _direct_waiters(task):
                children[waiter].append(task)
        found = set(self._callers)
        pending = list(found)
        while pending:
            new = set(children[pending.pop()]) - found
            found |= new
            pending += new
        return {task for task in found if not task.done()}

    def activity(self, parked: Collection[object], quiet_s: float) -> Activity:
        others = self.counted().difference(parked)
        return max(map(self._activity_of, others), default=Activity.BLOCKED)

    def _activity_of(self, task: _Task) -> Activity:
        awaited = getattr(task, "_fut_waiter", None)
        frames = [coroutine.cr_frame for coroutine in _stack_of(task)]
        if awaited is None or awaited.done() or not frames or frames[-1] is None:
            return Activity.RUNNING
        module, function = frames[-1].f_globals.get("__name__"), frames[-1].f_code.co_name
        if module in _SYNCHRONIZATION:
            return Activity.PROBABLY_BLOCKED
        if module == "asyncio.tasks" and function == "_wait":
            names = frames[-1].f_locals
            is_blocked = names["timeout"] is None and all(map(self._is_own, names["fs"]))
        else:
            is_blocked = module == "asyncio.taskgroups" or self._is_own(awaited)
        return Activity.BLOCKED if is_blocked else Activity.RUNNING

    def _is_own(self, future: Any) -> bool:
        """Return True if only the end of branches can complete a future."""
        if future.done() or future in self._tasks:
            return True
        if (gathered := getattr(future, "_children", None)) is not None:
            return all(map(self._is_own, gathered))
        callbacks = getattr(future, "_callbacks", None) or ()
        return any(
            getattr(callback, "__qualname__", "").startswith("shield.") for callback, _ in callbacks
        )

    def timeouts_around(self, branch: Any) -> list[asyncio.Timeout]:
        """Return the timeouts that would cancel a blocked branch, or one that waits for it."""
        found: list[asyncio.Timeout] = []
        seen = {branch}
        pending = [branch]
        while pending:
            task = pending.pop()
            found += _timeouts_in(task)
            waiters = self._tasks.intersection(_direct_waiters(task)) - seen
            seen |= waiters
            pending += waiters
        return found


def _direct_waiters(task: _Task) -> Collection[Any]:
    return getattr(task, "_asyncio_awaited_by", None) or ()


def _stack_of(task: _Task) -> Iterator[CoroutineType[Any, Any, Any]]:
    """Yield the coroutines of a blocked task, outermost first."""
    coroutine: Any = task.get_coro()
    while isinstance(coroutine, CoroutineType):
        yield coroutine
        coroutine = coroutine.cr_await


def _timeouts_in(task: _Task) -> Iterator[asyncio.Timeout]:
    """Yield the pending timeouts that a blocked task has entered. asyncio keeps no such list."""
    for coroutine in _stack_of(task):
        for value in gc.get_referents(coroutine):  # They include the managers of `async with`.
            if (
                isinstance(value, asyncio.Timeout)
                and getattr(value, "_timeout_handler", None) is not None
                and getattr(value, "_task", None) is task
            ):
                yield value
