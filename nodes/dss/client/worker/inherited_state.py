"""Repairs what a fork changes, so that a task behaves in a child as it does without `processes`.

A pool that the application has created at its import is the worst case. Its threads are missing in
a child, and all children share its pipes, so a task would hang, or get another task's result.
"""

import ast
import gc
import multiprocessing
import os
import subprocess
import sys
import threading
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress
from multiprocessing.pool import RUN, Pool
from queue import SimpleQueue
from types import SimpleNamespace
from typing import Any, Final
from weakref import WeakSet

_POOLS: Final = (ThreadPoolExecutor, ProcessPoolExecutor, Pool)
_READ_PROXIES: Final = "import _scproxy as s; print((s._get_proxies(), s._get_proxy_settings()))"


class InheritedState:
    """Create it in the parent before the first fork, and call `restore` in each child."""

    def __init__(self) -> None:
        self._start_method = multiprocessing.get_start_method(allow_none=True)
        self._has_stdin = sys.stdin is sys.__stdin__ and not (sys.stdin is None or sys.stdin.closed)
        # `isinstance` would evaluate lazy proxies, such as Django's settings.
        objects = gc.get_objects()
        self._pools = WeakSet(found for found in objects if issubclass(type(found), _POOLS))
        self._proxies = _system_proxies() if sys.platform == "darwin" else None

    def restore(self) -> None:
        # `multiprocessing` has selected "fork" in the child, and closed its standard input.
        multiprocessing.set_start_method(self._start_method, force=True)
        if self._has_stdin and (stdin := sys.__stdin__) is not None:
            sys.stdin = open(0, encoding=stdin.encoding, errors=stdin.errors, closefd=False)  # noqa: SIM115
        _forget_fork_server()
        # Unlike `random`, NumPy would generate the same numbers in every child.
        if (numpy_random := sys.modules.get("numpy.random")) is not None:
            numpy_random.seed()
        if self._proxies is not None:
            _use_proxies(*self._proxies)
        for pool in list(self._pools):
            _renew(pool)


def _forget_fork_server() -> None:
    """Have this process start its own fork server. It could not wait for that of its parent."""
    if (module := sys.modules.get("multiprocessing.forkserver")) is not None:
        server = module._forkserver
        if server._forkserver_pid is not None:
            os.close(server._forkserver_alive_fd)
            server._forkserver_pid = server._forkserver_alive_fd = None


def _renew(pool: Any) -> None:
    """Give an open pool its own queues, threads and processes."""
    if isinstance(pool, ThreadPoolExecutor):
        vars(pool).update(
            _work_queue=SimpleQueue(),
            _idle_semaphore=threading.Semaphore(0),
            _shutdown_lock=threading.Lock(),
            _threads=set(),
        )
        return
    state = SimpleNamespace(**vars(pool))
    if isinstance(pool, Pool):
        if state._state == RUN:
            Pool.__init__(
                pool, state._processes, state._initializer, state._initargs,
                state._maxtasksperchild, state._ctx,
            )  # fmt: skip
    elif not getattr(state, "_shutdown_thread", True):
        ProcessPoolExecutor.__init__(
            pool, state._max_workers, state._mp_context, state._initializer, state._initargs,
            max_tasks_per_child=state._max_tasks_per_child,
        )  # fmt: skip


def _system_proxies() -> tuple[Any, Any] | None:
    """Read the proxy settings of macOS in a new process. That call can abort a forked child."""
    with suppress(OSError, subprocess.SubprocessError, SyntaxError, ValueError):
        command = [sys.executable, "-P", "-c", _READ_PROXIES]
        output = subprocess.check_output(command, text=True, timeout=30)  # noqa: S603
        proxies, settings = ast.literal_eval(output)
        return proxies, settings
    return None


def _use_proxies(proxies: dict[str, str], settings: dict[str, Any]) -> None:
    """Have `urllib`, on which `requests` and `httpx` rely, use settings that were read before."""
    import urllib.request

    vars(urllib.request).update(_get_proxies=proxies.copy, _get_proxy_settings=settings.copy)
