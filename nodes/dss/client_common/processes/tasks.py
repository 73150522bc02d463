"""Tracks the subprocesses of a task that shares its process with other tasks.

A mark (linux.py) applies to all threads of a process, and Python has no hook around the start of a
subprocess. This module therefore wraps `subprocess.Popen`, which asyncio uses too. The wrappers
have no effect outside tasks, so they are never removed.
"""

import os
import subprocess
import sys
import threading
from asyncio import CancelledError
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar
from functools import cache, wraps
from typing import Any, Final

from dss.client_common.processes.linux import can_mark, mark_of, marking, new_mark
from dss.client_common.processes.table import Process
from dss.client_common.processes.trees import GRACE_S, ProcessTree

_current: Final[ContextVar[Subprocesses | None]] = ContextVar("dss-subprocesses", default=None)
_spawn_mutexes: Final[dict[int, threading.RLock]] = {}
"""By pid, the mutex under which a subprocess starts, so that it cannot get another task's mark. A
forked child needs its own, because another thread may have held the parent's.
"""


class Subprocesses:
    """The processes that one attempt of a task has started, and their descendants.

    Args:
        before_kill: called when the task kills a subprocess, as `subprocess.run` does for any
            exception. It can stop the processes first, so that their cleanup runs.
    """

    def __init__(self, before_kill: Callable[[], None] = lambda: None) -> None:
        self.before_kill = before_kill
        self.may_exist = False
        """False if the task has started no process, so that a stop is unnecessary."""
        self._mark = 0
        self.children: set[int] = set()
        """The pids of the direct subprocesses, on a system without marks."""
        self._terminated: set[Process] = set()
        self._stopping = threading.Lock()

    def tracking(self) -> AbstractContextManager[None]:
        """Track what this asyncio task starts with `Popen` during the block."""
        _wrap_popen()
        return _Tracking(self)

    def call[T](self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        """Call a blocking function, and track what it starts with `Popen`."""
        _wrap_popen()
        outer = _current.set(self)
        try:
            return function(*args, **kwargs)
        finally:
            _current.reset(outer)

    def marking(self) -> AbstractContextManager[None]:
        """Return a context that tracks what any thread starts, and by any means."""
        self.may_exist = True
        self._mark = self._mark or new_mark()
        return marking(self._mark)

    def stop(
        self, grace_s: float = GRACE_S, is_own_child: Callable[[Process], bool] = lambda _: False
    ) -> None:
        """Stop the processes, and wait until they have ended. Thread-safe.

        Args:
            is_own_child: recognizes the task's untracked processes among this process's children.
        """

        def is_root(process: Process, parent: int) -> bool:
            if self._mark and mark_of(process.pid) == self._mark:
                return True
            is_child = parent == os.getpid()
            return is_child and (process.pid in self.children or is_own_child(process))

        with self._stopping:
            tree = ProcessTree(is_root)
            tree.terminated = self._terminated
            tree.stop(grace_s)

    def after_wait(self, pid: int) -> None:
        """Cancel a thread whose subprocess was stopped, once the other processes have ended too.

        The thread would otherwise release its locks early, or go on to its next step.
        """
        is_stopped = any(process.pid == pid for process in self._terminated.copy())
        is_unwinding = not isinstance(sys.exception(), Exception | None)
        if is_stopped and not is_unwinding:
            with self._stopping:
                raise CancelledError


class _Tracking:
    """Sets `_current` for a block. Every task pays for it, and a generator would cost far more."""

    def __init__(self, subprocesses: Subprocesses) -> None:
        self._subprocesses = subprocesses

    def __enter__(self) -> None:
        self._token = _current.set(self._subprocesses)

    def __exit__(self, *_: object) -> None:
        try:
            _current.reset(self._token)
        except ValueError:  # A coroutine is garbage-collected in another context.
            return


@cache
def _wrap_popen() -> None:
    popen: Any = subprocess.Popen
    if not (hasattr(os, "fork") and hasattr(popen, "_execute_child")):  # Windows, or a test's mock
        return
    spawn, wait, kill = popen._execute_child, popen.wait, popen.kill  # noqa: SLF001

    @wraps(spawn)
    def spawn_marked(process: Any, *args: Any, **options: Any) -> None:
        task = _current.get()
        mutex = _spawn_mutexes.setdefault(os.getpid(), threading.RLock())
        with mutex, nullcontext() if task is None else task.marking():
            spawn(process, *args, **options)
        if task is not None and not can_mark():
            task.children.add(process.pid)

    @wraps(wait)
    def wait_for_stop(process: Any, *args: Any, **options: Any) -> Any:
        code = wait(process, *args, **options)
        if (task := _current.get()) is not None:
            task.after_wait(process.pid)
        return code

    @wraps(kill)
    def kill_after_stop(process: Any) -> None:
        if (task := _current.get()) is not None:
            task.before_kill()
        kill(process)

    popen._execute_child = spawn_marked  # noqa: SLF001
    popen.wait = wait_for_stop
    popen.kill = kill_after_stop
