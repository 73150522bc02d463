"""Routes SIGTERM and SIGINT to the workers of this process, but not to processes that it forks."""

import os
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

from dss.base.init_process import was_stop_requested
from dss.client.worker.attempts import current_attempt

_DEFAULTS: Final[dict[signal.Signals, Any]] = {
    signal.SIGTERM: signal.SIG_DFL,
    signal.SIGINT: signal.default_int_handler,
}

_stops: Final[list[Callable[[], None]]] = []
_previous_handlers: Final[dict[signal.Signals, Any]] = {}
_forking: Final = threading.local()
"""Thread-local state during a fork. SIGTERM and SIGINT are blocked until the child has reset its
handlers, and `mask` holds the signal mask to restore afterwards.
"""


@contextmanager
def stopped_by_signals(stop: Callable[[], None]) -> Iterator[None]:
    """Call `stop` on each SIGTERM or SIGINT inside the block. Works only in the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    if not _stops:
        for number in _DEFAULTS:
            _previous_handlers[number] = signal.signal(number, _stop_all)
    _stops.append(stop)
    try:
        if was_stop_requested():
            stop()
        yield
    finally:
        if stop in _stops:  # a forked child has already reset its handlers
            _stops.remove(stop)
            if not _stops:
                for number, handler in _previous_handlers.items():
                    signal.signal(number, signal.SIG_DFL if handler is None else handler)


def _stop_all(*_: object) -> None:
    for stop in list(_stops):
        stop()


def _before_fork() -> None:
    # Python discards a signal that reaches the child before its fork hooks have run, as in
    # `process.start(); process.terminate()`. A blocked signal stays pending instead.
    if _stops or current_attempt.get() is not None:
        _forking.mask = signal.pthread_sigmask(signal.SIG_BLOCK, _DEFAULTS)


def _restore_mask() -> None:
    if hasattr(_forking, "mask"):
        signal.pthread_sigmask(signal.SIG_SETMASK, vars(_forking).pop("mask"))


def _reset_in_child() -> None:
    """Restore the default signal handlers in a forked child.

    `Process.terminate()` and `Pool` of `multiprocessing` rely on them.
    """
    if hasattr(_forking, "mask"):
        _stops.clear()
        signal.set_wakeup_fd(-1)  # the parent's event loop would receive the child's signals
        for number, handler in _DEFAULTS.items():
            signal.signal(number, handler)
        _restore_mask()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(
        before=_before_fork, after_in_parent=_restore_mask, after_in_child=_reset_in_child
    )
