"""Replaces the standard library's sources of variation, for the rest of the process's life.

Call `install` before importing asyncio or DSS, which keep references to the original functions.
"""

# ruff: noqa: SLF001

import _socket
import _thread
import gc
import itertools
import os
import queue
import random
import select
import selectors
import shutil
import socket
import sys
import threading
import time
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path
from typing import Any

from benchmarks.counts.scheduler import Scheduler

EPOCH_NS = 1_800_000_000 * 10**9
HOST = "127.0.0.1"
DISK_BYTES = 2**40
MEMORY_PAGES = 2**21
PROC_FILES = {"/proc/self/statm": "0 16384 0", "/proc/self/cgroup": ""}
"""The process has a constant size, and no container limits it."""


def install(scheduler: Scheduler, seed: int) -> None:
    gc.disable()  # A collection would run finalizers in whichever thread triggers it.
    sys.modules["gevent"] = None  # Dramatiq would import it, and it cannot extend these sockets.
    _patch_clocks(scheduler)
    _patch_randomness(scheduler, seed)
    _patch_threads(scheduler)
    _patch_polling(scheduler)
    _patch_sockets(scheduler)
    _patch_disk()
    _patch_memory()
    _patch_event_loops(scheduler)


def _patch_clocks(scheduler: Scheduler) -> None:
    for name in ("monotonic", "perf_counter", "clock_gettime"):
        setattr(time, name, lambda *_: scheduler.now_ns / 1e9)
        setattr(time, f"{name}_ns", lambda *_: scheduler.now_ns)
    for name in ("process_time", "thread_time"):
        setattr(time, name, lambda: 0.0)
        setattr(time, f"{name}_ns", lambda: 0)
    time.time = lambda *_: (EPOCH_NS + scheduler.now_ns) / 1e9
    time.time_ns = lambda *_: EPOCH_NS + scheduler.now_ns
    time.sleep = scheduler.sleep
    threading._time = queue.time = time.monotonic


def _patch_randomness(scheduler: Scheduler, seed: int) -> None:
    # Each owner and calling function has a generator of its own. Otherwise, a new draw in unrelated
    # code could change which node leads, or which node the client chooses.
    generator_of = cache(lambda owner, caller: random.Random(f"{seed} {owner} {caller}"))

    def urandom(size: int) -> bytes:
        return generator_of(scheduler.owner, sys._getframe(1).f_code.co_qualname).randbytes(size)

    os.urandom = random._urandom = urandom
    seed_with = random.Random.seed
    random.Random.seed = lambda self, a=None, version=2: seed_with(
        self, os.urandom(16) if a is None else a, version
    )
    random.seed(seed)


def _patch_threads(scheduler: Scheduler) -> None:
    class Lock:
        def __init__(self) -> None:
            self._is_held = False

        def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
            if self._is_held and blocking:
                scheduler.wait(lambda: not self._is_held, None if timeout < 0 else timeout)
            was_held, self._is_held = self._is_held, True
            return not was_held

        def release(self, *_: object) -> None:
            if not self._is_held:
                raise RuntimeError("release unlocked lock")
            self._is_held = False

        def locked(self) -> bool:
            return self._is_held

        def _at_fork_reinit(self) -> None:
            self._is_held = False

        __enter__ = acquire
        __exit__ = release

    start_thread = threading.Thread.start

    def start(thread: threading.Thread) -> None:
        scheduler.adopt(thread)
        start_thread(thread)

    def join(thread: threading.Thread, timeout: float | None = None) -> None:
        scheduler.wait(lambda: thread.has_ended, timeout)

    _thread.allocate_lock = threading._allocate_lock = threading.Lock = Lock
    threading._CRLock = None  # Selects the Python implementation, which is built on `Lock`.
    queue.SimpleQueue = queue._PySimpleQueue
    threading.Thread.start = start
    threading.Thread.join = join
    threading.Thread.is_alive = lambda thread: (
        thread.ident is not None and not getattr(thread, "has_ended", False)
    )


def _patch_polling(scheduler: Scheduler) -> None:
    class Poller:
        """A `select.poll` or `select.epoll` object, whose timeouts have the unit `unit_s`."""

        def __init__(self, create: Callable[[], Any], unit_s: float) -> None:
            self._poller = create()
            self._unit_s = unit_s

        def __getattr__(self, name: str) -> Any:
            return getattr(self._poller, name)

        def poll(self, timeout: float | None = None, *_: int) -> list[tuple[int, int]]:
            timeout_s = None if timeout is None or timeout < 0 else timeout * self._unit_s
            return scheduler.wait(partial(self._poller.poll, 0), timeout_s)

    select_now = select.select

    def wait_for_any(readers: Any, writers: Any, errors: Any, timeout: float | None = None) -> Any:
        poll = partial(select_now, readers, writers, errors, 0)
        scheduler.wait(lambda: any(poll()), timeout)
        return poll()

    select.poll = partial(Poller, select.poll, 0.001)
    select.epoll = partial(Poller, select.epoll, 1)
    select.select = wait_for_any
    selectors.EpollSelector._selector_cls = staticmethod(select.epoll)


def _patch_sockets(scheduler: Scheduler) -> None:
    """Turn each TCP socket into a Unix socket in the current directory, named after its port.

    Data on a Unix socket is readable as soon as it is sent. A busy kernel may delay TCP.
    """
    native = _socket.socket
    client_ports = itertools.count(40_000)

    class UnixSocket(socket.socket):
        def __init__(self, family: int = -1, type: int = -1, proto: int = -1, fileno: Any = None):
            super().__init__(socket.AF_UNIX, socket.SOCK_STREAM, 0, fileno)

        family = socket.AF_INET

        def bind(self, address: tuple[str, int]) -> None:
            super().bind(str(address[1]))

        def connect(self, address: tuple[str, int]) -> None:
            self.bind((HOST, next(client_ports)))
            try:
                super().connect(str(address[1]))
            except FileNotFoundError:
                raise ConnectionRefusedError from None

        def accept(self) -> tuple[socket.socket, tuple[str, int]]:
            accepted, port = super().accept()
            return accepted, (HOST, int(port))

        def getsockname(self) -> tuple[str, int]:
            return HOST, int(super().getsockname() or 0)

        def getpeername(self) -> tuple[str, int]:
            return HOST, int(super().getpeername() or 0)

        def setsockopt(self, *_: Any) -> None:
            pass

        def recv(self, *arguments: int) -> bytes:
            timeout_s = self.gettimeout()
            if timeout_s != 0 and not select.select([self], [], [], timeout_s)[0]:
                raise TimeoutError
            return super().recv(*arguments)

    socket.socket = UnixSocket
    # `socket.socket.__init__` looks up the native class in `_socket`, so it keeps a copy.
    socket._socket = type(_socket)("_socket")
    vars(socket._socket).update(vars(_socket), socket=native)
    _socket.socket = UnixSocket


def _patch_disk() -> None:
    os.fsync = os.fdatasync = lambda descriptor: None
    usage = type(shutil.disk_usage("."))(DISK_BYTES, 0, DISK_BYTES)
    shutil.disk_usage = lambda path: usage


def _patch_memory() -> None:
    read_text, open_descriptor, sysconf = Path.read_text, os.open, os.sysconf
    copies = {path: Path(Path(path).name).absolute() for path in PROC_FILES}
    for path, copy in copies.items():
        copy.write_text(PROC_FILES[path])

    def redirected(function: Callable[..., Any]) -> Callable[..., Any]:
        return lambda path, *rest, **options: function(
            copies.get(str(path), path), *rest, **options
        )

    Path.read_text, os.open = redirected(read_text), redirected(open_descriptor)
    os.sysconf = lambda name: MEMORY_PAGES if name == "SC_PHYS_PAGES" else sysconf(name)


def _patch_event_loops(scheduler: Scheduler) -> None:
    """Count the iterations of asyncio's loop, and use it instead of uvloop, which waits in C."""
    import asyncio

    import uvloop

    run_once = asyncio.BaseEventLoop._run_once

    def counted(loop: asyncio.BaseEventLoop) -> None:
        run_once(loop)
        scheduler.usage[scheduler.owner].iterations += 1

    asyncio.BaseEventLoop._run_once = counted
    asyncio.SelectorEventLoop.add_signal_handler = lambda *_: None  # It needs the main thread.
    uvloop.run = asyncio.run
