"""Wraps `Popen`, `Process` and `Executor`, so that a task learns which processes it starts.

A mark (linux.py) applies to all threads of a process, and Python has no hook around the start of a
process. asyncio uses `subprocess.Popen` too. The wrappers change nothing outside tasks, so they are
never removed.
"""

import os
import subprocess
import threading
from asyncio import CancelledError
from concurrent.futures import Executor
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from functools import cache, wraps
from multiprocessing.process import BaseProcess
from typing import Any, Final, Protocol
from weakref import WeakKeyDictionary

from dss.client_common.processes.linux import mark_of
from dss.client_common.processes.trees import GRACE_S
from dss.client_common.thread_contexts import uninherited

_SELF_STOPPING: Final = ("multiprocessing.pool", "multiprocessing.managers")
"""The modules whose processes end with their object. A `Pool` hangs if one of them is killed."""
_EXECUTORS: Final = ("concurrent.futures.process", "loky.process_executor")


class Observer(Protocol):
    """The task whose code calls the standard library."""

    def marking(self) -> AbstractContextManager[None]: ...

    def on_popen(self, pid: int) -> None: ...

    def on_start(self, pid: int, *, is_pooled: bool) -> None: ...

    def on_enter(self, executor: Executor) -> None: ...

    def is_interrupted(self) -> bool: ...

    def on_shut_down(self, executor: Executor) -> None: ...

    def before_join(self, pid: int | None) -> None: ...

    def after_wait(self, pid: int | None) -> None: ...

    def before_kill(self) -> None: ...


observer: Final[ContextVar[Observer | None]] = uninherited(
    ContextVar("dss-subprocesses", default=None)
)
_spawn_mutexes: Final[dict[int, threading.RLock]] = {}
"""By pid, the mutex under which a subprocess starts, so that it cannot get another task's mark. A
forked child needs its own, because another thread may have held the parent's.
"""
_starting: Final[set[threading.Event]] = set()
"""An event for each call of `Process.start` in progress."""
_pooled: Final[WeakKeyDictionary[BaseProcess, int]] = WeakKeyDictionary()
"""The pids of the processes that pools and managers have started."""
stopped_at_exit: Final[set[int]] = set()
"""The pids of commands that a worker's exit stops. Their threads must not go on to a next step."""


def pooled_pids() -> set[int]:
    """Wait for the starts in progress, and return the pids of all pools' and managers' workers."""
    for started in _starting.copy():
        started.wait(GRACE_S)
    return set(_pooled.copy().values())


def own_mark() -> int | None:
    """Return the mark that a process inherits if it is not started with `Popen`."""
    with _spawn_mutex():
        return mark_of(os.getpid())


@cache
def wrap_standard_library() -> None:
    """Install the wrappers."""
    if hasattr(os, "fork"):
        # A fork during a spawn would inherit its mark, and a pipe for whose closing it waits.
        os.register_at_fork(
            before=lambda: _spawn_mutex().acquire(),
            after_in_parent=lambda: _spawn_mutex().release(),
            after_in_child=_starting.clear,
        )
        _wrap_multiprocessing()
        _wrap_executor()
        if hasattr(subprocess.Popen, "_execute_child"):  # A test may have replaced it with a mock.
            _wrap_popen()


def _spawn_mutex() -> threading.RLock:
    return _spawn_mutexes.setdefault(os.getpid(), threading.RLock())


def _wrap_popen() -> None:
    popen: Any = subprocess.Popen
    spawn, wait, kill = popen._execute_child, popen.wait, popen.kill  # noqa: SLF001

    @wraps(spawn)
    def spawn_marked(process: Any, *args: Any, **options: Any) -> None:
        task = observer.get()
        with _spawn_mutex(), nullcontext() if task is None else task.marking():
            spawn(process, *args, **options)
            if task is not None:
                task.on_popen(process.pid)

    @wraps(wait)
    def wait_for_stop(process: Any, *args: Any, **options: Any) -> Any:
        code = wait(process, *args, **options)
        if (task := observer.get()) is not None:
            task.after_wait(process.pid)
        if process.pid in stopped_at_exit:
            raise CancelledError
        return code

    @wraps(kill)
    def kill_after_stop(process: Any) -> None:
        if (task := observer.get()) is not None:
            task.before_kill()
        kill(process)

    popen._execute_child = spawn_marked  # noqa: SLF001
    popen.wait = wait_for_stop
    popen.kill = kill_after_stop


def _wrap_multiprocessing() -> None:
    process_class: Any = BaseProcess
    start, join = process_class.start, process_class.join

    @wraps(start)
    def start_observed(process: Any) -> None:
        module = str(getattr(getattr(process, "_target", None), "__module__", ""))
        is_pooled = module.endswith(_SELF_STOPPING + _EXECUTORS)
        started = threading.Event()
        try:
            _starting.add(started)
            start(process)
            if is_pooled:
                _pooled[process] = process.pid
            if module not in _SELF_STOPPING and (task := observer.get()) is not None:
                task.on_start(process.pid, is_pooled=is_pooled)
        finally:
            started.set()
            _starting.discard(started)

    @wraps(join)
    def join_observed(process: Any, timeout: float | None = None) -> None:
        if (task := observer.get()) is not None:
            task.before_join(process.pid)
        join(process, timeout)
        if task is not None:
            task.after_wait(process.pid)

    process_class.start = start_observed
    process_class.join = join_observed


def _wrap_executor() -> None:
    executor_class: Any = Executor
    enter, leave = executor_class.__enter__, executor_class.__exit__

    @wraps(enter)
    def enter_observed(executor: Executor) -> Any:
        if (task := observer.get()) is not None:
            task.on_enter(executor)
        return enter(executor)

    @wraps(leave)
    def leave_observed(executor: Executor, *error: Any) -> Any:
        if (task := observer.get()) is None:
            return leave(executor, *error)
        if error[0] is not None and task.is_interrupted():
            # Waiting for the calls would block the event loop, and with it all other tasks.
            executor.shutdown(wait=False, cancel_futures=True)
            return False
        result = leave(executor, *error)
        task.on_shut_down(executor)
        return result

    executor_class.__enter__ = enter_observed
    executor_class.__exit__ = leave_observed
