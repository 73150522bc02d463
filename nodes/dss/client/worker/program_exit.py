"""Ends a program that is only a worker, although its pools may still run calls of stopped tasks.

Python waits for every call of an executor before it exits. Such a call belongs to no task, so
stopping a task has spared it.
"""

import atexit
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import suppress
from functools import cache, partial
from typing import Final, NoReturn

from dss.client.worker.attempts import SHUTDOWN_GRACE_S, Attempt, stop_abandoned_subprocesses
from dss.client_common.processes.starts import pooled_pids, stopped_at_exit
from dss.client_common.processes.table import Process, Table, children_of
from dss.client_common.processes.trees import ProcessTree

WAIT_S: Final = 1.0
"""How long the remaining threads get before each step of the exit."""

_log = logging.getLogger("dss.worker")


@cache
def supervise_exit() -> None:
    """Keep the process's exit from hanging silently. Call this when the worker has stopped."""
    # `atexit` would be too late, because it runs after the wait for the threads.
    threading._register_atexit(_on_exit)  # type: ignore[attr-defined]  # noqa: SLF001


def exit_now() -> NoReturn:
    """Exit the process without waiting for the threads of cancelled tasks.

    They would otherwise keep running while their messages are redelivered to other workers.
    """
    _stop_calls()
    stop_abandoned_subprocesses()
    logging.shutdown()
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):  # absent or closed
            stream.flush()
    os._exit(0)


def _on_exit() -> None:
    if _blocking_threads():
        is_urgent = threading.Event()
        # A stop ends the blocking threads early, and must then still reach all its processes.
        stopping = threading.Lock()
        atexit.register(stopping.acquire)
        for number in (signal.SIGTERM, signal.SIGINT):
            signal.signal(number, lambda *_: is_urgent.set())
        end_wait = partial(_end_wait, is_urgent, stopping)
        threading.Thread(target=end_wait, name="dss-exit", daemon=True).start()


def _end_wait(is_urgent: threading.Event, stopping: threading.Lock) -> None:
    is_urgent.wait(WAIT_S)
    # Unless the grace period is over, the calls of finished tasks may complete.
    if _blocking_threads() and not (Attempt.any_was_cut_off or is_urgent.is_set()):
        names = ", ".join(thread.name for thread in _blocking_threads())
        _log.warning("waiting for the threads %.200s; signal again to exit", names)
        is_urgent.wait()
    if _blocking_threads():
        with stopping:
            _stop_calls()
        time.sleep(WAIT_S)  # A normal exit also settles the messages, and runs `atexit` handlers.
    if _blocking_threads():
        exit_now()


def _blocking_threads() -> list[threading.Thread]:
    # An executor's thread is a daemon if a task's thread has started it, but Python still joins it.
    joined = [
        getattr(sys.modules.get(f"concurrent.futures.{module}"), registry, ())
        for module, registry in (("thread", "_threads_queues"), ("process", "_threads_wakeups"))
    ]
    return [
        thread
        for thread in threading.enumerate()
        if thread is not threading.main_thread()
        and (not thread.daemon or any(thread in registry for registry in joined))
    ]


def _stop_calls() -> None:
    """Stop the workers of process pools, and the commands of the threads that block the exit."""
    pids = pooled_pids().union(
        *(children_of(os.getpid(), thread.native_id or 0) for thread in _blocking_threads())
    )
    stopped_at_exit.update(pids)

    def roots(table: Table) -> Iterator[Process]:
        for process in filter(None, map(table.by_pid.get, pids)):
            # A pool's worker may have ended long ago, and another program may have its pid now.
            if table.parents[table.lineage(process)[-1]] == os.getpid():
                yield process

    ProcessTree(roots).stop(SHUTDOWN_GRACE_S)
