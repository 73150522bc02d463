"""Helpers for tests of the blocking client: interruptions, and its pools of connections."""

import gc
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any

from dss.client import sync
from helpers.waiting import wait_until


class TimeLimitError(Exception):
    """An exception raised by a signal handler."""


@contextmanager
def interrupted_at(step: int) -> Iterator[None]:
    """Raise at the `step`th place in the SDK where Python could run a signal handler.

    These are the entry of a function, and the return from a C function. The entry of `__exit__` is
    left out: no Python code can handle an exception there.
    """

    def profile(frame: FrameType, event: str, _: object) -> None:
        nonlocal step
        is_sdk = frame.f_globals["__name__"].startswith("dss.client")
        if is_sdk and event in ("call", "c_return") and frame.f_code.co_name != "__exit__":
            step -= 1
            if step == 0:
                raise TimeLimitError

    gc.disable()  # an exception in a finalizer would not reach the caller
    sys.setprofile(profile)
    try:
        yield
    finally:
        sys.setprofile(None)
        gc.enable()


def pools(client: sync.Client) -> list[Any]:
    """Return the client's pools of blocking connections."""
    return list(client._loop.client._queues.direct._pools.values())


def warm_up(client: sync.Client, call: Callable[[], object]) -> None:
    """Repeat `call` until the client has a free blocking connection, so that the next is direct."""

    def is_warm() -> bool:
        for pool in pools(client):
            pool._paused_until_s = 0.0
        call()
        return any(pool.idle for pool in pools(client))

    wait_until("a blocking connection is open", is_warm)


@contextmanager
def io_thread_stopped(client: sync.Client) -> Iterator[None]:
    """Block the client's I/O thread. Fail if the `with` block cannot finish without that thread."""
    stopped, finished = threading.Event(), threading.Event()
    was_needed = []

    def block() -> None:
        stopped.set()
        if not finished.wait(20):
            was_needed.append(True)

    client._loop._running.post(block)
    assert stopped.wait(20)
    try:
        yield
    finally:
        finished.set()
    assert not was_needed
