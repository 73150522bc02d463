"""Calls a function at exit, after all of the program's `atexit` handlers.

Handlers run in reverse order of registration, so a library cannot register the last one. However,
`atexit` drops its references once every handler has returned, while daemon threads still run. The
finalizer of a registered object therefore runs last.
"""

import atexit
import threading
from collections.abc import Callable
from typing import Final
from weakref import WeakValueDictionary

_hooks: Final[WeakValueDictionary[Callable[[], None], _Hook]] = WeakValueDictionary()


def after_exit_handlers(function: Callable[[], None]) -> None:
    """Register `function`, unless it is registered already."""
    if function not in _hooks:
        hook = _hooks[function] = _Hook(function)
        atexit.register(hook.arm)


class _Hook:
    def __init__(self, function: Callable[[], None]) -> None:
        self._function = function
        # Python does not call a handler that another handler registers.
        self._is_armed = not threading.main_thread().is_alive()

    def arm(self) -> None:
        self._is_armed = True

    def __del__(self) -> None:
        if self._is_armed:  # `multiprocessing` also drops the handlers, when it starts a child
            self._function()
