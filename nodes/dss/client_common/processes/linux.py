"""The features of Linux that keep track of a process whose parent has exited.

Such an orphan is normally adopted by init, and nothing then connects it to its command or task.

* A *subreaper* adopts the orphans among its descendants instead. It has to collect their exit
  codes, so a process that runs tasks cannot be one.
* A *mark* is a random number that a process and all its descendants carry. It is stored as the soft
  RLIMIT_LOCKS, which Linux does not enforce. Unlike a process group or an environment variable, it
  survives `setsid` and `env -i`, and does not affect job control.

On other systems, these functions have no effect.
"""

import os
import signal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import cache
from typing import Final

_PR_SET_PDEATHSIG: Final = 1
_PR_SET_CHILD_SUBREAPER: Final = 36
_RLIMIT_LOCKS: Final = 10


@cache
def load_prctl() -> Callable[[int, int], object]:
    """Return a function that sets an option of prctl(2), or does nothing if that is unavailable."""
    if sys.platform == "linux":
        with suppress(ImportError, OSError, AttributeError):  # a minimal or static build of Python
            import ctypes

            prctl = ctypes.CDLL(None).prctl
            return lambda option, value: prctl(option, ctypes.c_ulong(value), 0, 0, 0)
    return lambda option, value: None


def become_subreaper() -> None:
    """Adopt the orphans among this process's descendants."""
    load_prctl()(_PR_SET_CHILD_SUBREAPER, 1)


def die_with(parent: int) -> None:
    """Have this process killed when its parent ends. A fork's parent calls `load_prctl` first."""
    load_prctl()(_PR_SET_PDEATHSIG, signal.SIGKILL)
    if os.getppid() != parent:  # The parent was killed before that setting took effect.
        os._exit(1)


def new_mark() -> int:
    """Return a unique mark. It is larger than any real limit, and a float holds it exactly."""
    return 1 << 52 | int.from_bytes(os.urandom(7)) >> 4


def mark_of(pid: int) -> int | None:
    """Return a process's mark, or None if the process has ended or belongs to another user."""
    if sys.platform == "linux":
        import resource

        with suppress(OSError):
            return resource.prlimit(pid, _RLIMIT_LOCKS)[0]
    return None


def set_mark(pid: int, mark: int) -> None:
    """Give `mark` to a running process, and to the processes that it starts from now on."""
    if sys.platform == "linux":
        import resource

        with suppress(OSError, ValueError):
            resource.prlimit(pid, _RLIMIT_LOCKS, (mark, resource.RLIM_INFINITY))


def can_mark() -> bool:
    """Return True unless the system or its hard limit rules out marks."""
    if sys.platform == "linux":
        import resource

        return resource.getrlimit(_RLIMIT_LOCKS)[1] == resource.RLIM_INFINITY
    return False


@contextmanager
def marking(mark: int) -> Iterator[None]:
    """Give `mark` to the processes that any thread starts during the block."""
    if not can_mark():
        yield
        return
    import resource

    previous = resource.getrlimit(_RLIMIT_LOCKS)
    resource.setrlimit(_RLIMIT_LOCKS, (mark, resource.RLIM_INFINITY))
    try:
        yield
    finally:
        resource.setrlimit(_RLIMIT_LOCKS, previous)
