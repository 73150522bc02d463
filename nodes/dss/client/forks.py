"""What has to be put right in a forked process, before anything else runs there.

Threads do not come along, and the sockets are the parent's.
"""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Final
from weakref import WeakMethod

_methods: Final[set[WeakMethod[Callable[[], None]]]] = set()


def in_child(method: Callable[[], None]) -> None:
    """Call `method` in each process that this one forks, as long as its object lives.

    Only one thread is there then, and no event loop runs: `method` may wait for nothing.
    """
    _methods.add(WeakMethod(method, _methods.discard))


def _forked() -> None:
    for weak in list(_methods):
        method = weak()
        if method is not None:
            method()


if hasattr(os, "register_at_fork"):  # Windows has no fork
    os.register_at_fork(after_in_child=_forked)
