"""Measures how long the syncs of a node's disk take, even while the node is idle or blocked."""

import contextlib
import os
import tempfile
import threading
from collections import deque
from collections.abc import Callable
from time import perf_counter_ns
from typing import Final

from dss.base.tasks import supervised
from dss.server.common.internal_limits import DISK_CHECK_MS
from dss.server.storage.files import OsFile, OsFiles
from dss.server.storage.wal import Wal

SAMPLES: Final = 5
"""The number of syncs whose median is the usual sync time."""
IDLE_PROBE_MS: Final = 3_000
"""A disk without syncs is probed this often. `keep_fresh` shortens the interval."""
DOUBT_MS: Final = 2_000


def _since_ms(ns: int) -> int:
    return (perf_counter_ns() - ns) // 1_000_000


class DiskMeter:
    """Samples the WAL's syncs from a thread, which syncs a file of its own when there are none.

    The methods may be called from any thread.

    Args:
        on_space: called with each new value of `space`, usually from the meter's thread.

    Attributes:
        space: the total and the free bytes of the disk.
    """

    def __init__(self, wal: Wal, path: str, *, on_space: Callable[[int, int], None]) -> None:
        self._wal = wal
        self._path = path
        self._durations_ns = deque([0] * SAMPLES, maxlen=SAMPLES)
        self._finished_ns = perf_counter_ns()
        self._probe_started_ns = self._doubted_ns = 0
        self._stopped = threading.Event()
        self._files = OsFiles(path)
        self._on_space = on_space
        self._measure_space()

    def start(self) -> None:
        threading.Thread(target=self._run, name="disk-meter", daemon=True).start()

    def stop(self) -> None:
        self._stopped.set()

    def keep_fresh(self) -> None:
        """Probe often for the next DOUBT_MS, because this disk is being compared with others."""
        self._doubted_ns = perf_counter_ns()

    def running_ms(self) -> int:
        """Return how long the running disk operation has taken so far, or 0 if there is none."""
        started = (self._wal.sync_started_ns, self._probe_started_ns)
        return max((_since_ms(ns) for ns in started if ns), default=0)

    def age_ms(self) -> int:
        """Return the time since a sync last finished, to within DISK_CHECK_MS."""
        return _since_ms(self._finished_ns)

    def sync_ms(self) -> tuple[int, int]:
        """Return a low and a high estimate of the sync time: the usual and the latest, in order."""
        durations = list(self._durations_ns)
        low_ns, high_ns = sorted((sorted(durations)[SAMPLES // 2], durations[-1]))
        return low_ns // 1_000_000, high_ns // 1_000_000

    @supervised
    def _run(self) -> None:
        wal, syncs = self._wal, self._wal.syncs
        with contextlib.ExitStack() as stack:
            probe: OsFile | None = None
            while not self._stopped.wait(DISK_CHECK_MS / 1_000):
                if wal.syncs != syncs:
                    syncs = wal.syncs
                    self._record(wal.last_sync_ns)
                started_ns = self._probe_started_ns = perf_counter_ns()
                with contextlib.suppress(OSError):  # The WAL reports a broken disk.
                    self._measure_space()
                    if self._is_probe_due():
                        probe = probe or stack.enter_context(contextlib.closing(self._open()))
                        probe.pwrite(b"\1", 0)
                        probe.datasync()
                        self._record(perf_counter_ns() - started_ns)
                self._probe_started_ns = 0

    def _measure_space(self) -> None:
        self.space = self._files.space()
        self._on_space(*self.space)

    def _is_probe_due(self) -> bool:
        every_ms = DISK_CHECK_MS if _since_ms(self._doubted_ns) < DOUBT_MS else IDLE_PROBE_MS
        return self.age_ms() >= every_ms and not self._wal.sync_started_ns

    def _open(self) -> OsFile:
        """Create a file without a name, which thus never outlasts the process."""
        with tempfile.TemporaryFile(dir=self._path) as file:
            return OsFile(os.dup(file.fileno()))

    def _record(self, duration_ns: int) -> None:
        self._durations_ns.append(duration_ns)
        self._finished_ns = perf_counter_ns()
