"""The janitor: a process that stops the subprocesses of a pool's tasks if the worker is killed.

It is for a pool whose children DSS does not start, so that they cannot have a reaper. Each child
publishes the mark (linux.py) of its running task in a shared file. The janitor sleeps until the
worker's end of a pipe closes.
"""

import mmap
import os
import signal
import subprocess
import sys
import time
from contextlib import suppress

from dss.client_common.processes.helpers import helper_command
from dss.client_common.processes.linux import mark_of
from dss.client_common.processes.table import Table
from dss.client_common.processes.trees import GRACE_S, KILLED_S, POLL_S, ProcessTree


class RunningTasks:
    """The pid and the mark of each child's running task, in memory that the processes share."""

    def __init__(self, cells: memoryview[float]) -> None:
        self._cells = cells

    def publish(self, child: int, mark: int) -> None:
        """Record that this process runs a task, or with a `mark` of 0 that the task has ended."""
        if 2 * child < len(self._cells):
            self._cells[2 * child] = os.getpid()
            self._cells[2 * child + 1] = mark

    def read(self) -> dict[int, int]:
        """Return the marks by pid."""
        pairs = zip(self._cells[::2], self._cells[1::2], strict=True)
        return {int(pid): int(mark) for pid, mark in pairs if mark}


class Janitor:
    """The worker's handle on its janitor. `RunningTasks` fills the file from `offset_bytes`."""

    def __init__(self, path: str, offset_bytes: int) -> None:
        with open(path, "rb") as file:
            self._process = subprocess.Popen(  # noqa: S603 - runs our own module
                [*helper_command(__name__), str(file.fileno()), str(offset_bytes)],
                stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, pass_fds=[file.fileno()],
                start_new_session=True,  # It must survive a SIGKILL to the worker's group.
            )  # fmt: skip
        assert self._process.stdin is not None
        self._pipe = self._process.stdin
        os.register_at_fork(after_in_child=self._pipe.close)  # A copy would keep the pipe open.

    def close(self) -> None:
        """Have the janitor stop what is left, and wait for it. Call this when the worker exits."""
        if not self._pipe.closed:
            self._pipe.close()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(GRACE_S + KILLED_S)


def main() -> None:
    """Wait until the worker and its busy children have ended, and stop their tasks' processes."""
    signal.signal(signal.SIGTERM, signal.SIG_IGN)  # A supervisor may signal the whole service.
    file, offset_bytes = map(int, sys.argv[1:])
    memory = memoryview(mmap.mmap(file, 0, access=mmap.ACCESS_READ))
    tasks = RunningTasks(memory[offset_bytes:].cast("d"))
    sys.stdin.buffer.read()
    # Some versions of Celery let a child outlive the worker, and finish its task.
    while _is_any_running(marks := tasks.read()):
        time.sleep(POLL_S)
    ProcessTree.marked(*marks.values()).stop()


def _is_any_running(marks: dict[int, int]) -> bool:
    children = {pid for pid, mark in marks.items() if mark_of(pid) == mark}
    return bool(children) and not children.isdisjoint(Table().by_pid)
