"""Threads and wake-ups for the blocking client, with and without gevent's monkey patching.

The client's I/O thread, which runs its event loop, is always an operating system thread, even
though gevent turns `threading.Thread` into a greenlet. An event loop in a greenlet would cause two
problems. Every other greenlet would appear to run inside that loop, so Django would refuse their
database queries. The loop would also stop renewing leases whenever another greenlet is busy
computing.
"""

import importlib
import os
import select
import sys
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from contextvars import copy_context
from functools import partial
from types import BuiltinFunctionType
from typing import Any, Final

from dss.client.errors import Closed

_SIGNAL_CHECK_S: Final = 0.2
"""How often a waiting main thread wakes up, so that Python can run signal handlers in it.

A signal does not interrupt the wait on Windows, or if the kernel delivers it to another thread.
"""


def _gevent() -> Any:
    """Return the gevent package if it has patched `threading`, and None otherwise."""
    monkey = sys.modules.get("gevent.monkey")
    return sys.modules["gevent"] if monkey and monkey.is_module_patched("threading") else None


def _native(name: str) -> Any:
    """Return a function of `_thread` as it was before gevent patched it."""
    gevent = _gevent()
    if gevent is None:
        return getattr(sys.modules["_thread"], name)
    return gevent.monkey.get_original("_thread", name)


class Wakeup:
    """A signal from any thread to a waiting thread. Each wait consumes the signals so far.

    It uses a bare lock instead of a `threading.Event`. An exception from a signal handler can leave
    an Event's inner lock held, and the client's I/O thread would then block forever in `set`.
    """

    def __init__(self) -> None:
        self._lock = _native("allocate_lock")()
        self._lock.acquire()

    def set(self) -> None:
        if self._lock.locked():  # Otherwise a signal is pending. Only one thread signals at a time.
            self._lock.release()

    def wait(self) -> None:
        timeout_s = _SIGNAL_CHECK_S
        while not self._lock.acquire(timeout=timeout_s):
            if threading.get_ident() != threading.main_thread().ident:
                timeout_s = -1


class _GreenletWakeup(Wakeup):
    """A signal to a waiting greenlet. The thread's other greenlets run during the wait."""

    def __init__(self, gevent: Any) -> None:
        self._loop = gevent.get_hub().loop
        self._event = gevent.event.Event()
        self._timeout_s = _SIGNAL_CHECK_S if gevent.getcurrent().parent is None else None

    def set(self) -> None:
        self._loop.run_callback_threadsafe(self._event.set)

    def wait(self) -> None:
        # Without an active watcher, the hub would conclude that nothing can wake this greenlet.
        with self._loop.async_() as watcher:
            watcher.start(lambda: None)
            while not self._event.wait(self._timeout_s):
                pass
        self._event.clear()


def new_wakeup() -> Wakeup:
    """Return a signal for which the calling thread or greenlet can wait."""
    gevent = _gevent()
    return Wakeup() if gevent is None else _GreenletWakeup(gevent)


class _NotReadyError(Exception):
    """Ends a greenlet's wait for a socket. A TimeoutError could be the application's own."""


def waits_block_thread() -> bool:
    """Return False if a wait for a socket must let the thread's other greenlets run."""
    return _gevent() is None and isinstance(getattr(select, "poll", None), BuiltinFunctionType)


def socket_waiter(descriptor: int, *, writing: bool = False) -> Callable[[float], object]:
    """Return a function that waits until a socket is readable, or else writable.

    The function takes a timeout in seconds, and returns a false value if the timeout has passed.
    Under gevent, the thread's other greenlets run during the wait.
    """
    if _gevent() is not None:
        return partial(_wait_in_greenlet, descriptor, writing)
    if not hasattr(select, "poll"):
        return partial(_wait_with_select, descriptor, writing)
    poller = select.poll()
    poller.register(descriptor, select.POLLOUT if writing else select.POLLIN)
    poll = poller.poll
    return lambda timeout_s: poll(1_000 * timeout_s)


def _wait_in_greenlet(descriptor: int, writing: bool, timeout_s: float) -> bool:
    sockets = importlib.import_module("gevent.socket")
    pid = os.getpid()
    try:
        (sockets.wait_write if writing else sockets.wait_read)(
            descriptor, timeout_s, _NotReadyError()
        )
    except _NotReadyError:
        return False
    finally:
        if pid != os.getpid():  # greenlets survive a fork, but the socket is the parent's
            raise Closed("this call belongs to the parent process")
    return True


def _wait_with_select(descriptor: int, writing: bool, timeout_s: float) -> bool:
    readers, writers = ([], [descriptor]) if writing else ([descriptor], [])
    end_s = time.monotonic() + timeout_s
    while (left_s := end_s - time.monotonic()) > 0:
        if any(select.select(readers, writers, [], min(left_s, _SIGNAL_CHECK_S))):
            return True
    return False


def start_os_thread(function: Callable[[], None], name: str) -> Callable[[], None]:
    """Call `function` in an operating system thread; return a function that waits for its end."""
    gevent = _gevent()
    if gevent is None:
        thread = threading.Thread(target=function, name=name, daemon=True)
        thread.start()
        return thread.join

    # Destroying the hub leaks the frame of `main`, so that frame must not refer to `function`.
    pending = [function]

    def main() -> None:
        try:
            pending.pop()()
            gevent.get_hub().destroy(destroy_loop=True)
        finally:
            ended.set()

    ended = Wakeup()
    _native("start_new_thread")(main, ())
    return ended.wait


class DaemonExecutor(ThreadPoolExecutor):
    """Runs each of asyncio's DNS lookups in a daemon thread of its own.

    Python joins the threads of an ordinary pool at exit. A forked uWSGI worker would hang there,
    waiting for threads that exist only in the master process.
    """

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        def run() -> None:
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(function(*args, **kwargs))
                except BaseException as error:
                    future.set_exception(error)

        future: Future[Any] = Future()
        threading.Thread(target=run, name="dss-lookup", daemon=True).start()
        return future


def in_background(callback: Callable[[], None]) -> Callable[[], None]:
    """Return a function that the client's I/O thread can call to start `callback` elsewhere.

    The callback runs in a new thread, or under gevent in a new greenlet of the current thread. The
    I/O thread does not wait for it.
    """
    run = partial(copy_context().run, callback)
    gevent = _gevent()
    if gevent is not None:
        return partial(gevent.get_hub().loop.run_callback_threadsafe, gevent.spawn, run)
    return lambda: threading.Thread(target=run, name="dss-callback", daemon=False).start()
