"""Decides whether the WAL's fdatasync runs on the event loop or in a thread."""

from __future__ import annotations

from typing import Final

SYNC_WINDOW: Final = 128
"""The number of fsyncs that are timed before each decision to run them inline or in a thread."""
SYNC_SLOW_NS: Final = 1_000_000
"""An fsync that takes longer than this counts as slow: it is worth moving to a thread."""
SYNC_STALL_MEAN_NS: Final = 4_000_000
"""If the mean sync time exceeds this, syncs move to a thread even if most of them are fast."""
THREADED_WINDOWS: Final = 16
"""Fsyncs return to the event loop after a thread has run THREADED_WINDOWS * SYNC_WINDOW of them.

That tests whether the disk has become fast again.
"""


class SyncPolicy:
    """Chooses where fdatasync runs: normally on the event loop, but in a thread on a slow disk.

    The disk counts as slow if most syncs are slow, or if some take very long.

    A few moderately slow syncs deliberately do not cause a switch to a thread. On a busy machine,
    about one sync in twenty takes several milliseconds only because the process waits for a CPU. A
    thread would make that worse, because both the thread and the event loop would wait for a CPU
    (docs/internals/decisions.md#inline-fsync). Only syncs on the event loop are timed, because the
    time in a thread includes waiting for the GIL.
    """

    def __init__(self) -> None:
        self.threaded = False
        self._seen = 0
        self._slow = 0
        self._sum_ns = 0

    def record(self, ns: int) -> None:
        """Record the duration of one fsync, and periodically decide if fsyncs run in a thread."""
        self._seen += 1
        if self.threaded:
            if self._seen == SYNC_WINDOW * THREADED_WINDOWS:
                self.threaded = False
                self._seen = self._slow = self._sum_ns = 0
            return
        self._sum_ns += ns
        self._slow += ns > SYNC_SLOW_NS
        if self._seen == SYNC_WINDOW:
            stalls = self._sum_ns > SYNC_WINDOW * SYNC_STALL_MEAN_NS
            self.threaded = stalls or self._slow > SYNC_WINDOW // 2
            self._seen = self._slow = self._sum_ns = 0
