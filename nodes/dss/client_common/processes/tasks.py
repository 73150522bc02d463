"""Decides which processes belong to a task that shares its process with other tasks.

A task owns the processes that its code has started, and their descendants. It does not own what it
has only happened to start for all tasks: the fork server and the resource tracker of
`multiprocessing`, and the workers of a pool or manager. Only an executor that the task has opened
in a `with` statement is certain to be its own.
"""

import os
import sys
import threading
from asyncio import CancelledError, _get_running_loop
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Any, Final

from dss.client_common.processes.linux import can_mark, marking, new_mark, set_mark
from dss.client_common.processes.starts import (
    observer,
    own_mark,
    pooled_pids,
    wrap_standard_library,
)
from dss.client_common.processes.table import (
    Process,
    Table,
    children_of,
    is_multiprocessing_helper,
)
from dss.client_common.processes.trees import GRACE_S, ProcessTree


class Origin:
    """The part of a task's code that has started a process."""

    @property
    def is_background(self) -> bool:
        """True if that code outlives a stop of the task, and so may work for other tasks."""
        return False


MAIN: Final = Origin()
"""The task's function itself."""


class Code:
    """Where a task's code runs. This default is for a task that has ended before its stop."""

    def origin(self) -> Origin | None:
        """Return the origin of the caller, or None if that no longer works for the task."""
        return MAIN

    def threads(self) -> Mapping[int, float]:
        """Return the native id of each thread that runs the code, and since when (`clock_s`)."""
        return {}

    def is_interrupted(self) -> bool:
        """Return True if the caller runs on a shared event loop, and its task is being stopped."""
        return False


class Subprocesses:
    """The processes of one attempt of a task. It is an `Observer` of starts.py.

    Args:
        before_kill: called when the task kills a subprocess, as `subprocess.run` does for any
            exception. It can stop the processes first, so that their cleanup runs.
        mark: the mark that this whole process has carried during the task, if any.
    """

    def __init__(
        self,
        code: Code = Code(),  # noqa: B008 - it has no state
        before_kill: Callable[[], None] = lambda: None,
        mark: int = 0,
    ) -> None:
        self.before_kill = before_kill
        self.may_exist = False
        """False if the task has started no process, so that a stop is unnecessary."""
        self.has_new = False
        """True if the task has started a process since the last stop began."""
        self.is_shutdown = False
        """True if all tasks are being stopped, so that nothing is spared for their sake."""
        self._code = code
        self._mark = mark
        self._marks_all = mark != 0
        self._commands: dict[int, Origin] = {}
        """The pids of `subprocess.Popen`."""
        self._functions: dict[int, Origin] = {}
        """The pids of `multiprocessing.Process`."""
        self._joined: set[int | None] = set()
        """Those of `_functions` for which a thread waits in `join`."""
        self._pooled: set[int] = set()
        """The pids of executors' workers."""
        self._executors: dict[object, tuple[Mapping[int, object], Origin]] = {}
        """The open executors of `with` statements, each with its workers by pid."""
        self._was_stopped = False
        self._terminated: set[Process] = set()
        self._stopping = threading.Lock()

    def track(self) -> None:
        """Track what the current context starts from now on."""
        wrap_standard_library()
        observer.set(self)

    def call[T](self, function: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
        """Call a blocking function, and track what it starts."""
        wrap_standard_library()
        outer = observer.set(self)
        try:
            return function(*args, **kwargs)
        finally:
            observer.reset(outer)

    def marking_all(self) -> AbstractContextManager[None]:
        """Return a context that tracks what any thread starts, and by any means."""
        self._marks_all = True
        return self.marking()

    def stop(self, grace_s: float = GRACE_S) -> None:
        """Stop the processes, and wait until they have ended. Thread-safe."""
        self._was_stopped = True
        with self._stopping:
            self.has_new = False
            tree = ProcessTree(self._roots)
            tree.terminated = self._terminated
            tree.stop(grace_s)

    @property
    def has_stopped_any(self) -> bool:
        """True if a stop has signalled a process."""
        return bool(self._terminated)

    def thread_children(self) -> dict[int, float]:
        """Return the pids of the children of the task's threads, each with its thread's time."""
        return {
            pid: since_s
            for thread, since_s in self._code.threads().items()
            if thread != os.getpid()  # Under gevent, all tasks share the main thread.
            for pid in children_of(os.getpid(), thread)
        }

    # --- the task's calls of the standard library -------------------------------------------

    def marking(self) -> AbstractContextManager[None]:
        self.may_exist = self.has_new = True
        self._mark = self._mark or new_mark()
        return marking(self._mark)

    def on_popen(self, pid: int) -> None:
        if (origin := self._code.origin()) is not None:
            self._commands[pid] = origin

    def on_start(self, pid: int, *, is_pooled: bool) -> None:
        if (origin := self._code.origin()) is None:
            return
        self.may_exist = self.has_new = True
        if is_pooled:
            self._pooled.add(pid)
        else:
            self._functions[pid] = origin
            self._mark = self._mark or new_mark()
            set_mark(pid, self._mark)  # A fork server's child does not inherit from this process.

    def on_enter(self, executor: object) -> None:
        workers = getattr(executor, "_processes", None)
        if isinstance(workers, dict) and (origin := self._code.origin()) is not None:
            self.may_exist = True
            self._executors[executor] = workers, origin

    def is_interrupted(self) -> bool:
        return self._code.is_interrupted()

    def on_shut_down(self, executor: object) -> None:
        self._executors.pop(executor, None)

    def before_join(self, pid: int | None) -> None:
        if pid in self._functions:
            self._joined.add(pid)
            if self._was_stopped and _get_running_loop() is None:
                self.stop()

    def after_wait(self, pid: int | None) -> None:
        """Cancel a thread whose subprocess was stopped, once the other processes have ended too.

        The thread would otherwise release its locks early, or go on to its next step.
        """
        self._joined.discard(pid)
        is_stopped = any(process.pid == pid for process in self._terminated.copy())
        is_unwinding = not isinstance(sys.exception(), Exception | None)
        if is_stopped and not is_unwinding:
            with self._stopping:
                raise CancelledError

    # --- ownership --------------------------------------------------------------------------

    def _roots(self, table: Table) -> Iterator[Process]:
        inherited_mark = own_mark()  # This also waits until a new subprocess has been recorded.
        workers = self._own_workers()
        is_own = self._ownership() | dict.fromkeys(workers, True)
        # `os.system` and `os.fork` are not wrapped. A child that is older than the thread's call,
        # or has another mark, belongs to an earlier task in the same thread.
        unwrapped = {
            process
            for pid, since_s in self.thread_children().items()
            if (process := table.by_pid.get(pid))
            and table.marks[process] in (inherited_mark, self._mark)
            and (int(process.started) + 1) / os.sysconf("SC_CLK_TCK") >= since_s
        }
        unmarked = filter(None, map(table.by_pid.get, workers if can_mark() else is_own))
        marked = table.marked(self._mark) if self._mark else []
        for process in {*marked, *unwrapped, *unmarked}:
            lineage = table.lineage(process)
            top = lineage[-1]
            known = [is_own[ancestor.pid] for ancestor in lineage if ancestor.pid in is_own]
            if table.parents[top] != os.getpid():  # It is an orphan, or has reused a pid.
                is_root = table.marks[process] == self._mark
            elif known:
                is_root = known[0]
            else:
                # Another task's process inherits the mark if it starts during this one's `Popen`.
                # Process 1 is also the parent of all orphans.
                is_plausible = self._marks_all or top in unwrapped or os.getpid() == 1
                is_root = is_plausible and not _serves_all_tasks(top)
            if is_root:
                yield process

    def _ownership(self) -> dict[int, bool]:
        """Return for each process that the task has started whether it is to be stopped now."""
        # A thread that waits for a function's result in a `Queue` would never notice its end.
        is_safe = self.is_shutdown or bool(self._joined) or not self._code.threads()
        commands = {pid: self._owns(origin) for pid, origin in self._commands.copy().items()}
        return commands | {
            pid: is_safe and self._owns(origin) for pid, origin in self._functions.copy().items()
        }

    def _own_workers(self) -> set[int]:
        pids = self._pooled & pooled_pids() if self.is_shutdown and self._pooled else set()
        for workers, origin in self._executors.copy().values():
            if self._owns(origin):
                pids.update(list(workers))
        return pids

    def _owns(self, origin: Origin) -> bool:
        return self.is_shutdown or not origin.is_background


def _serves_all_tasks(child: Process) -> bool:
    return is_multiprocessing_helper(child, "forkserver") or child.pid in pooled_pids()
