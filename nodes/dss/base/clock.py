"""The clock that measures leases.

While this machine is suspended, its leases still expire on other machines, so the clock must keep
running during a suspend. The clocks that keep running are CLOCK_BOOTTIME on Linux, CLOCK_MONOTONIC
on macOS, and the performance counter on Windows. (`time.monotonic` on Windows ticks only every 16
ms before Python 3.13, which is too coarse for the leases of a client's in-process cache.)
"""

from __future__ import annotations

import time
from typing import Final

LEASE_CLOCK: Final[int | None] = getattr(
    time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None)
)
"""The argument for `time.clock_gettime`. None on Windows, which does not have that function."""


def boottime_ms() -> int:
    """Return a monotonic time in ms for timing leases. It also advances during a system suspend."""
    if LEASE_CLOCK is None:
        return time.perf_counter_ns() // 1_000_000
    return time.clock_gettime_ns(LEASE_CLOCK) // 1_000_000
