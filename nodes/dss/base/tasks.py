"""Background work: tasks that end with their owner, and loops that survive an error.

Every long-lived task, thread and timer uses one of these:

* `@supervised` calls a loop again after an error, and `PeriodicTimer` does so for a callback.
* `@essential` is for work that cannot safely continue after an error, such as a thread that owns a
  database. If it fails, the process learns that through `on_essential_failure`, and exits.

tests/unit/base/test_loop_inventory.py finds the loops that use neither.
"""

import asyncio
import functools
import inspect
import logging
import math
import os
import time
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, Final, cast

from dss.base.backoff import Backoff

RESTART_BACKOFF: Final = Backoff(0.1, 5.0)
"""The first retry comes soon, because the loop may renew a lease."""
LOG_INTERVAL_S: Final = 60.0
"""A loop logs each type of error at most this often. This long without one resets its backoff."""

_log = logging.getLogger("dss")
_listeners: Final[list[Callable[[str], object]]] = []

if hasattr(os, "register_at_fork"):  # Windows has no fork.
    os.register_at_fork(after_in_child=_listeners.clear)


@contextmanager
def on_essential_failure(listener: Callable[[str], object]) -> Iterator[None]:
    """Call `listener(reason)`, from any thread, if essential work fails in this process."""
    _listeners.append(listener)
    try:
        yield
    finally:
        if listener in _listeners:  # A forked child has dropped its parent's listeners.
            _listeners.remove(listener)


def essential[F: Callable[..., Any]](function: F) -> F:
    """Make any error of a task's, thread's or timer's function end the process."""

    @functools.wraps(function)
    async def in_task(*args: Any, **kwargs: Any) -> Any:
        with _fatal_errors(function.__qualname__):
            return await function(*args, **kwargs)

    @functools.wraps(function)
    def in_thread(*args: Any, **kwargs: Any) -> Any:
        with _fatal_errors(function.__qualname__):
            return function(*args, **kwargs)

    return cast(F, in_task if inspect.iscoroutinefunction(function) else in_thread)


def supervised[F: Callable[..., Any]](function: F) -> F:
    """Call a coroutine function, or a thread's function, again after each error until it returns.

    The function starts from its first line, so it must keep what it cannot lose outside its local
    variables. It is also `essential`, which matters for errors that are not an `Exception`.
    """

    @functools.wraps(function)
    async def in_task(*args: Any, **kwargs: Any) -> Any:
        run = functools.partial(function, *args, **kwargs)
        return await _supervise_task(function.__qualname__, run)

    @functools.wraps(function)
    def in_thread(*args: Any, **kwargs: Any) -> Any:
        run = functools.partial(function, *args, **kwargs)
        return _supervise_thread(function.__qualname__, run)

    return cast(F, in_task if inspect.iscoroutinefunction(function) else in_thread)


async def _supervise_task[T](name: str, run: Callable[[], Awaitable[T]]) -> T:
    failures = _Failures(name)
    with _fatal_errors(name):
        while True:
            try:
                return await run()
            except (Exception, asyncio.CancelledError) as error:
                if _is_own_cancellation(error):
                    raise
                failures.report(error)
                if _is_cancelling():  # The cleanup after a cancellation has failed.
                    raise asyncio.CancelledError from error
            await asyncio.sleep(failures.backoff_s())


def _supervise_thread[T](name: str, run: Callable[[], T]) -> T:
    failures = _Failures(name)
    with _fatal_errors(name):
        while True:
            try:
                return run()
            except Exception as error:
                failures.report(error)
            time.sleep(failures.backoff_s())


@contextmanager
def _fatal_errors(name: str) -> Iterator[None]:
    try:
        yield
    except GeneratorExit:  # The task was destroyed together with its event loop.
        raise
    except BaseException as error:
        # asyncio passes these two on to the program that runs the event loop.
        ends_loop = isinstance(error, KeyboardInterrupt | SystemExit) and _current_task()
        if not ends_loop and not _is_own_cancellation(error):
            _report_end(name, error)
        raise


def _report_end(name: str, error: BaseException) -> None:
    for listener in tuple(_listeners):
        listener(f"the background task {name} has ended with {type(error).__name__}")


def _running_loop() -> asyncio.AbstractEventLoop | None:
    try:
        return asyncio.get_running_loop()
    except RuntimeError:
        return None


def _current_task() -> asyncio.Task[Any] | None:
    return asyncio.current_task() if _running_loop() else None


def _is_cancelling() -> bool:
    task = _current_task()
    return task is not None and task.cancelling() > 0


def _is_own_cancellation(error: BaseException) -> bool:
    """Return True if this task was cancelled, and not just a future that it awaited."""
    return isinstance(error, asyncio.CancelledError) and _is_cancelling()


class _Failures:
    """The errors of one loop."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._count = 0
        self._failed_s = -math.inf
        self._logged_s: dict[type[BaseException], float] = {}

    def report(self, error: BaseException) -> None:
        now_s = time.monotonic()
        self._count = self._count + 1 if now_s - self._failed_s < LOG_INTERVAL_S else 1
        self._failed_s = now_s
        if now_s - self._logged_s.get(type(error), -math.inf) < LOG_INTERVAL_S:
            return
        self._logged_s[type(error)] = now_s
        message = f"the background task {self._name} failed, and will run again"
        if self._count > 1:
            message += f" ({self._count} recent failures)"
        if loop := _running_loop():
            # The handler logs the error. A failed assertion also stops a node, and any error
            # fails a simulation.
            loop.call_exception_handler({"message": message, "exception": error})
        else:
            _log.error("%s", message, exc_info=error)

    def backoff_s(self) -> float:
        return RESTART_BACKOFF.delay_s(self._count - 1)


class PeriodicTimer:
    """Calls `work` on an event loop from `start` until `stop`, even after it has raised an error.

    It is cheaper than a task, and leaves nothing pending when its event loop closes.

    Args:
        delay_s: returns the time until the next call. It is called after `work`.
        loop: by default, the loop that runs when the timer starts.
    """

    __slots__ = ("_delay_s", "_failures", "_handle", "_loop", "_name", "_work")

    def __init__(
        self,
        work: Callable[[], object],
        delay_s: Callable[[], float],
        loop: asyncio.AbstractEventLoop | None = None,
    ) -> None:
        self._name = work.__qualname__
        self._work = work
        self._delay_s = delay_s
        self._loop = loop
        self._failures: _Failures | None = None
        self._handle: asyncio.TimerHandle | None = None

    @property
    def is_running(self) -> bool:
        return self._handle is not None

    def start(self, first_delay_s: float | None = None) -> None:
        """Start the timer, unless it is running."""
        if self._handle is None:
            loop = self._loop or asyncio.get_running_loop()
            delay_s = self._delay_s() if first_delay_s is None else first_delay_s
            self._handle = loop.call_later(delay_s, self._fire)

    def stop(self) -> None:
        """Stop the timer until the next `start`. `work` may call this."""
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None

    def _fire(self) -> None:
        fired = self._handle
        try:
            self._work()
        except (Exception, asyncio.CancelledError) as error:
            self._failures = self._failures or _Failures(self._name)
            self._failures.report(error)
        finally:
            if self._handle is fired:  # Otherwise `work` has stopped or restarted the timer.
                self._handle = None
                try:
                    self.start()
                except Exception as error:
                    _report_end(self._name, error)
                    raise


class TaskSet:
    """Holds running tasks, which the event loop itself references only weakly.

    A task's exception goes to the loop's exception handler as soon as the task ends. That handler
    logs it, and on a node it also stops the process if an assertion has failed. Work whose
    exception a caller awaits and handles therefore does not belong in a TaskSet.
    """

    __slots__ = ("_tasks",)

    def __init__(self) -> None:
        # A dict keeps the order of creation, so that a simulation is reproducible.
        self._tasks: dict[asyncio.Task[Any], None] = {}

    def __len__(self) -> int:
        return len(self._tasks)

    def __iter__(self) -> Iterator[asyncio.Task[Any]]:
        return iter(tuple(self._tasks))

    def spawn[T](self, work: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
        """Run `work` in a new task on the running loop."""
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._tasks[task] = None
        task.add_done_callback(self._on_done)
        return task

    def is_running(self, name: str) -> bool:
        """Return True if a task with this name has not ended yet. This scans all tasks."""
        return any(task.get_name() == name and not task.done() for task in self._tasks)

    def cancel(self) -> None:
        """Cancel all tasks without waiting for them."""
        for task in self._tasks:
            task.cancel()

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait until the current tasks have ended or `timeout_s` has passed. Do not cancel."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout_s)

    async def stop(self) -> None:
        """Cancel all tasks, and wait until they have ended."""
        self.cancel()
        await self.wait()

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            task.get_loop().call_exception_handler(
                {"message": "a background task failed", "exception": error, "task": task}
            )


class BackgroundService:
    """A node service that runs `_run` in a task from `start` until `stop`.

    A subclass marks its `_run` as `supervised` or `essential`.
    """

    def __init__(self) -> None:
        self._tasks = TaskSet()

    async def start(self) -> None:
        self._tasks.spawn(self._run(), type(self).__name__)

    async def stop(self) -> None:
        await self._tasks.stop()

    def readiness(self) -> str | None:
        """Return None: by default, a background task does not affect readiness."""
        return None

    async def _run(self) -> None:
        raise NotImplementedError
