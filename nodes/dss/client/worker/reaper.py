"""The reaper: a process between a worker's parent and each child, which leaves no work running.

A process that gets SIGKILL cannot clean up, and a child whose task holds the GIL cannot notice that
its parent has died. The reaper runs no tasks, so it can act in both cases:

* When the parent dies or the child's run ends, the reaper gives the child KILL_S seconds to exit,
  and then kills it.
* When the child dies, the reaper stops the child's subprocesses. It is a subreaper
  (dss/client_common/processes/linux.py), so it finds them on Linux. On other systems, they keep
  running.

To kill the child, the reaper suspends it and stops its subprocesses first. A dead child would break
the pipes to which their cleanup writes.
"""

import math
import mmap
import os
import signal
import sys
import time
from contextlib import suppress
from typing import Final

from dss.client_common.processes.linux import become_subreaper, die_with, load_prctl
from dss.client_common.processes.trees import ProcessTree, collect_children, send_signal

KILL_S: Final = 4.0
"""How long a child gets to requeue its messages after the grace period or its parent's death,
before it is killed. With the default grace period, this is within the 30 s that Kubernetes allows.
"""
POLL_INTERVAL_S: Final = 0.1
"""How often the reaper checks that the parent is alive."""

_PID, _EXIT_CODE, _IS_CONDEMNED, _IS_EXITING = range(4)


class Reaper:
    """The reaper of one child. Create it in the parent, fork, and call `fork_child` in the fork."""

    def __init__(self) -> None:
        self._parent = os.getpid()
        load_prctl()
        self._shared = memoryview(mmap.mmap(-1, mmap.PAGESIZE)).cast("i")

    @property
    def child_pid(self) -> int:
        """The child's process id, or 0 if the child has not started."""
        return self._shared[_PID]

    @property
    def child_exit_code(self) -> int:
        """The child's exit code or negated signal number, or 0 if the reaper has seen neither."""
        return self._shared[_EXIT_CODE]

    def kill_child(self, reaper: int) -> None:
        """Suspend the child, and have its reaper kill it. Call this in the parent."""
        self._shared[_IS_CONDEMNED] = 1
        if self.child_pid:
            send_signal(self.child_pid, signal.SIGSTOP)
        send_signal(reaper, signal.SIGCONT)  # a suspended reaper would never exit
        send_signal(reaper, signal.SIGALRM)

    def expect_exit(self) -> None:
        """Have the reaper kill this child after KILL_S seconds. Call this in the child.

        Python could otherwise wait forever at exit for threads that tasks have started.
        """
        self._shared[_IS_EXITING] = 1

    def fork_child(self) -> None:
        """Fork, and return in the child. The calling process becomes the reaper."""
        reaper = os.getpid()
        become_subreaper()
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, _awaited_signals())
        if child := os.fork():
            try:
                self._supervise(child)
            finally:
                os._exit(0)
        die_with(reaper)
        self._shared[_PID] = os.getpid()
        signal.pthread_sigmask(signal.SIG_SETMASK, mask)

    def _supervise(self, child: int) -> None:
        for awaited in _awaited_signals():
            # A thread that a fork hook has started may get the signal, which must not be fatal.
            signal.signal(awaited, lambda *_: None)
        signal.setitimer(signal.ITIMER_REAL, POLL_INTERVAL_S, POLL_INTERVAL_S)
        kill_at_s = math.inf
        while (code := collect_children().get(child)) is None:
            number, sender = _wait_for_signal()
            if self._shared[_IS_EXITING]:
                kill_at_s = min(kill_at_s, time.monotonic() + KILL_S)
            if self._shared[_IS_CONDEMNED] or time.monotonic() >= kill_at_s:
                os.kill(child, signal.SIGSTOP)
                ProcessTree.below(os.getpid(), child).stop(pause=_wait_for_signal)
                os.kill(child, signal.SIGKILL)
            elif os.getppid() != self._parent:
                kill_at_s = min(kill_at_s, time.monotonic() + KILL_S)
            elif sender == child and number != signal.SIGCHLD:  # a task signals `os.getppid()`
                with suppress(OSError):  # the parent has just died
                    os.kill(self._parent, number)
            elif number == signal.SIGTERM:
                os.kill(child, number)
        self._shared[_EXIT_CODE] = code
        # After an orderly exit, finished tasks may have left processes running on purpose.
        if code or os.getppid() != self._parent:
            ProcessTree.below(os.getpid()).stop(pause=_wait_for_signal)
            collect_children()


def _awaited_signals() -> set[signal.Signals]:
    """Return the signals that wake the reaper, and those for its group that it must survive."""
    names = ("CHLD", "ALRM", "TERM", "INT", "HUP", "QUIT", "USR1", "USR2")
    return {signal.Signals[f"SIG{name}"] for name in names}


def _wait_for_signal() -> tuple[int, int | None]:
    """Return the next signal's number, and its sender's process id if the system reports it."""
    if sys.platform == "linux":
        info = signal.sigwaitinfo(_awaited_signals())
        return info.si_signo, info.si_pid
    return signal.sigwait(_awaited_signals()), None
