"""Decides whether the WAL's fdatasync runs on the event loop or in a thread."""

import time
from collections.abc import Callable
from typing import Final

SYNC_WINDOW: Final = 128
"""The number of fsyncs that are timed before each decision to run them inline or in a thread."""
SYNC_SLOW_NS: Final = 1_000_000
"""An fsync that takes longer than this counts as slow: it is worth moving to a thread."""
SYNC_LONG_NS: Final = 2_000_000
"""If most fsyncs take longer than this, a thread lowers the latency even on an idle event loop,
which can then commit the previous entries during the sync.
"""
SYNC_STALL_MEAN_NS: Final = 4_000_000
"""If the mean sync time exceeds this, syncs move to a thread even if most of them are fast."""
SATURATED_SHARE: Final = 0.8
"""The share of its time that the event loop must spend on computing and syncing for slow fsyncs to
move to a thread. A loop with more idle time has no work that the thread would let it do sooner.
"""
THREADED_WINDOWS: Final = 16
"""Fsyncs return to the event loop after a thread has run THREADED_WINDOWS * SYNC_WINDOW of them.

That tests whether the disk has become fast again. The test is skipped while nearly all are long.
"""


class SyncPolicy:
    """Chooses where fdatasync runs: normally on the event loop, but in a thread on a slow disk.

    The disk counts as slow if some syncs take very long, if most syncs are long, or if most are
    slow and the event loop is saturated.

    A few moderately slow syncs deliberately do not cause a switch to a thread. On a busy machine,
    about one sync in twenty takes several milliseconds only because the process waits for a CPU. A
    thread would make that worse, because both the thread and the event loop would wait for a CPU
    (docs/internals/decisions.md#inline-fsync). The time in a thread includes waiting for the GIL,
    so it is only an upper bound.

    Args:
        wall_ns: a monotonic clock.
        cpu_ns: the CPU time of the event loop's thread.
    """

    def __init__(
        self,
        wall_ns: Callable[[], int] = time.monotonic_ns,
        cpu_ns: Callable[[], int] = time.thread_time_ns,
    ) -> None:
        self.threaded = False
        self._wall_ns = wall_ns
        self._cpu_ns = cpu_ns
        self._start_window()

    def _start_window(self) -> None:
        self._seen = self._slow = self._long = self._sum_ns = 0
        self._started_ns, self._started_cpu_ns = self._wall_ns(), self._cpu_ns()

    def _is_saturated(self) -> bool:
        busy_ns = self._cpu_ns() - self._started_cpu_ns + self._sum_ns
        return busy_ns >= SATURATED_SHARE * (self._wall_ns() - self._started_ns)

    def record(self, ns: int) -> None:
        """Record the duration of one fsync, and periodically decide if fsyncs run in a thread."""
        self._seen += 1
        self._long += ns > SYNC_LONG_NS
        if self.threaded:
            if self._seen == SYNC_WINDOW * THREADED_WINDOWS:
                self.threaded = self._seen - self._long < SYNC_WINDOW
                self._start_window()
            return
        self._sum_ns += ns
        self._slow += ns > SYNC_SLOW_NS
        # A window on a very slow disk would block the event loop for a long time, so end it as soon
        # as its outcome is certain.
        if self._sum_ns > SYNC_WINDOW * SYNC_STALL_MEAN_NS or self._long > SYNC_WINDOW // 2:
            self.threaded = True
            self._start_window()
        elif self._seen == SYNC_WINDOW:
            self.threaded = self._slow > SYNC_WINDOW // 2 and self._is_saturated()
            self._start_window()
