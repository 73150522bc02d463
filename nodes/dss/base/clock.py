"""The clock that measures leases.

Other machines keep counting down a lease while this machine is suspended, so this clock must count
suspended time too. It uses CLOCK_BOOTTIME on Linux, CLOCK_MONOTONIC on macOS, and the performance
counter on Windows.
"""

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
