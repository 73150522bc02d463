"""A monotonic clock for tests that run clients and servers in one process.

These tests use leases and timeouts of a few milliseconds, which a busy machine would let expire at
random. The clock replaces `time.monotonic` and its relatives, and it has two modes:

* Virtual, while one event loop does all the work. Time advances only when the loop is idle, and
  then up to ten times faster than real time. So `await asyncio.sleep(0.2)` means "finish all
  pending work and advance the clock by 0.2 s", however loaded the machine is.
* Real, while another thread or a server process takes part, because the loop cannot tell whether
  they are idle. Time then follows the real clock, but omits periods in which the operating system
  did not schedule this process.

The wall clock (`time.time`) is never changed.
"""

import asyncio
import os
import selectors
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, Final

import pytest

from dss.client.clock import now_s
from dss.server.common import periodic

TICK_S: Final = 0.01
"""The interval at which a thread records that the process is being scheduled."""
GAP_MAX_NS: Final = 30_000_000
"""While the test clock follows real time, it advances by at most this much between two readings.

A background thread reads the clock every TICK_S, so a longer gap means that the operating system
did not schedule the process.
"""
IDLE_S: Final = 0.001
IDLE_STEP_S: Final = 0.01
"""The most that virtual time advances each time the event loop has had no I/O for IDLE_S.

A jump straight to the next timer could overtake bytes that the kernel has not delivered yet.
"""
ITERATION_S: Final = 0.000_02
"""The virtual duration of a loop iteration, so that timers also fire on a loop that never idles."""
STORE_THREAD: Final = "memory-sqlite"
"""The name of a SQLite backing store's thread, which only works on the event loop's requests.

Time stays virtual beside it, or a stalled loop would let the cache nodes' leases expire. But it
runs no faster than real time, because the thread may be busy, and TTLs follow the wall clock.
"""

_real_ns = time.clock_gettime_ns
_real_sleep = time.sleep
_external_servers = 0
_lock = threading.RLock()  # reentrant, because a finalizer may read the clock at any point
os.register_at_fork(
    before=_lock.acquire, after_in_parent=_lock.release, after_in_child=_lock.release
)


@contextmanager
def external_server() -> Iterator[None]:
    """Make the test clock follow real time while a server runs in another process."""
    global _external_servers
    _external_servers += 1
    try:
        yield
    finally:
        _external_servers -= 1


class Clock:
    def __init__(self) -> None:
        start_ns = _real_ns(time.CLOCK_MONOTONIC)
        clocks = (time.CLOCK_MONOTONIC, getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
        self._offsets_ns = {clock: _real_ns(clock) - start_ns for clock in clocks}
        self._real_ns = self._now_ns = start_ns
        self._virtual = False
        self.gap_max_ns = GAP_MAX_NS
        self.executor_jobs = 0
        self.idle_threads = set(threading.enumerate())
        """The threads that may exist while the test clock runs on virtual time.

        Any other thread, except STORE_THREAD, makes the clock follow real time. An executor thread
        does so only while that thread runs a job.
        """

    def loop_is_alone(self) -> bool:
        others_work = _external_servers or self.executor_jobs
        return not others_work and self.other_threads() <= {STORE_THREAD}

    def other_threads(self) -> set[str]:
        return {each.name for each in threading.enumerate() if each not in self.idle_threads}

    def advance(self, seconds: float = 0, *, virtual: bool | None = None) -> int:
        """Advance the clock by `seconds`, and return the new time in nanoseconds.

        In real-time mode, the real time since the last call is added too. Pass `virtual=True` to
        stop following real time from now on, or `virtual=False` to resume.
        """
        with _lock:
            real_ns = _real_ns(time.CLOCK_MONOTONIC)
            # Like a real clock, the virtual one never returns the same value twice.
            passed_ns = 1 if self._virtual else min(real_ns - self._real_ns, self.gap_max_ns)
            self._real_ns = real_ns
            self._now_ns += passed_ns + round(seconds * 1e9)
            if virtual is not None:
                self._virtual = virtual
            return self._now_ns

    def clock_gettime_ns(self, clock: int) -> int:
        offset_ns = self._offsets_ns.get(clock)
        return _real_ns(clock) if offset_ns is None else offset_ns + self.advance()

    def clock_gettime(self, clock: int) -> float:
        return self.clock_gettime_ns(clock) / 1e9

    def monotonic_ns(self) -> int:
        return self.advance()

    def monotonic(self) -> float:
        return self.advance() / 1e9

    def sleep(self, seconds: float) -> None:
        """Block until this clock has advanced by `seconds`.

        That takes longer in real time if the operating system stalls the process.
        """
        end_ns = self.advance(virtual=False) + round(seconds * 1e9)
        _real_sleep(min(seconds, TICK_S))
        while (left_ns := end_ns - self.advance()) > 0:
            _real_sleep(min(left_ns / 1e9, TICK_S))


def _selector_class(clock: Clock) -> type[selectors.BaseSelector]:
    class Selector(selectors.DefaultSelector):
        """Advances the clock when the event loop waits for I/O."""

        def select(self, timeout: float | None = None) -> Any:
            virtual = clock.loop_is_alone()
            clock.advance(ITERATION_S * virtual, virtual=virtual)
            if not virtual or timeout == 0:
                return super().select(timeout)
            step_s = min(timeout or IDLE_STEP_S, IDLE_STEP_S)
            events = super().select(step_s if clock.other_threads() else IDLE_S)
            if not events:
                clock.advance(step_s)
            return events

        def close(self) -> None:
            clock.advance(virtual=False)
            super().close()

    return Selector


def _counting_run_in_executor(clock: Clock) -> Callable[..., asyncio.Future[Any]]:
    run_in_executor = asyncio.BaseEventLoop.run_in_executor

    def counted(loop: Any, executor: Any, function: Any, *args: Any) -> asyncio.Future[Any]:
        def job() -> Any:
            clock.idle_threads.add(threading.current_thread())
            return function(*args)

        def done(_: object) -> None:
            clock.executor_jobs -= 1

        future = run_in_executor(loop, executor, job)
        clock.executor_jobs += 1
        future.add_done_callback(done)
        return future

    return counted


def _rebind_now_s(clock_gettime: Callable[[int], float]) -> None:
    """Make the SDK's `now_s` function read the time from `clock_gettime`.

    `now_s` is a `functools.partial`. It is modified in place, because replacing it would not affect
    the modules that have already imported it.
    """
    now_s.__setstate__((clock_gettime, now_s.args, None, None))


@contextmanager
def controlled_clock() -> Iterator[Clock]:
    """Replace `time.monotonic` and its relatives with the test clock, also for asyncio."""
    clock, ended = Clock(), threading.Event()

    def tick() -> None:
        # The loop may start a thread and block on it, so this thread ends virtual mode, too.
        while not ended.wait(TICK_S):
            clock.advance(virtual=None if clock.loop_is_alone() else False)

    ticker = threading.Thread(target=tick, name="controlled-clock", daemon=True)
    clock.idle_threads.add(ticker)
    ticker.start()
    try:
        with pytest.MonkeyPatch.context() as patch:
            for name in ("clock_gettime", "clock_gettime_ns", "monotonic", "monotonic_ns", "sleep"):
                patch.setattr(time, name, getattr(clock, name))
            patch.setattr(selectors, "DefaultSelector", _selector_class(clock))
            patch.setattr(
                asyncio.BaseEventLoop, "run_in_executor", _counting_run_in_executor(clock)
            )
            # A node's periodic work then has the same phase in every run of a test.
            start_ms, now_ms = clock.monotonic_ns() // 1_000_000, periodic._now_ms
            patch.setattr(periodic, "_now_ms", lambda: now_ms() - start_ms)
            _rebind_now_s(clock.clock_gettime)
            yield clock
    finally:
        _rebind_now_s(time.clock_gettime)
        ended.set()
        ticker.join()
        # A module that was imported during the test may have kept one of the clock's functions.
        clock.advance(virtual=False)
        clock.gap_max_ns = sys.maxsize
