"""The clock that measures leases.

A lease expires on other machines while this one is suspended, so its clock must keep running. These
clocks do: CLOCK_BOOTTIME on Linux, CLOCK_MONOTONIC on macOS, and the performance counter on
Windows. (`time.monotonic` on Windows ticks only every 16 ms before Python 3.13, which is too coarse
for the near cache's leases.)
"""

from __future__ import annotations

import time
from typing import Final

LEASE_CLOCK: Final[int | None] = getattr(
    time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None)
)
"""The argument for `time.clock_gettime`. None on Windows, which does not have that function."""


def boottime_ms() -> int:
    """Return the time of the lease clock in milliseconds."""
    if LEASE_CLOCK is None:
        return time.perf_counter_ns() // 1_000_000
    return time.clock_gettime_ns(LEASE_CLOCK) // 1_000_000
