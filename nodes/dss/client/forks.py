"""Resets the SDK's state in a forked child process.

The parent's threads do not exist there, and the sockets still belong to the parent.
"""

import logging
import os
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from types import MethodType
from typing import Final
from weakref import WeakValueDictionary

LOG_WAIT_S: Final = 1.0
"""How long a fork waits for a log handler. Its stream may be blocked, so the wait is limited."""

_methods: Final = WeakValueDictionary[tuple[Callable[..., None], int], object]()
"""The objects to reset, by their method and id. A `WeakMethod` would print an error at exit if its
object lives until the interpreter clears the modules.
"""
_pid = os.getpid()
"""The id of the process whose SDK state is current. If `os.getpid()` differs, the process was
forked and the reset callbacks in `_methods` have yet to run.
"""
_mutexes: Final[dict[int, threading.Lock]] = {}
"""By process id, the mutex that guards the reset after a fork. A child needs its own, because
another thread may have held the parent's mutex at the moment of the fork.
"""


def in_child(method: Callable[[], None]) -> None:
    """Register a bound method to be called in the child process after each fork.

    The registration ends when the method's object is garbage-collected.

    The parent's event loops do not run in the child, so `method` must not wait for anything.
    """
    detect_fork()  # an object that was created in the child must not be reset later
    assert isinstance(method, MethodType)
    _methods[method.__func__, id(method.__self__)] = method.__self__


def detect_fork() -> None:
    """If this process is a newly forked child, call the methods registered with `in_child`.

    uWSGI forks in C and does not run Python's fork hooks, so the blocking client calls this before
    each use.
    """
    global _pid
    pid = os.getpid()
    if pid == _pid:
        return
    with _mutexes.setdefault(pid, threading.Lock()):
        if pid == _pid:
            return
        for (function, _), instance in list(_methods.items()):
            function(instance)
        _pid = pid


@contextmanager
def logging_paused() -> Iterator[None]:
    """Keep other threads from writing log records, around a fork whose child never returns.

    Python resets the locks of handlers in a child, but not those of their streams. If another
    thread were writing to standard error, the child would hang at its first log record.
    """
    loggers = [logging.root, *logging.root.manager.loggerDict.copy().values()]
    handlers = [one for logger in loggers for one in getattr(logger, "handlers", ())]
    with ExitStack() as stack:
        for handler in filter(None, [*handlers, logging.lastResort]):
            if handler.lock is not None and handler.lock.acquire(timeout=LOG_WAIT_S):
                stack.callback(handler.lock.release)
        yield


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=detect_fork)
