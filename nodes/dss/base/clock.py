"""The clock that measures leases."""

from __future__ import annotations

import time
from typing import Final

LEASE_CLOCK: Final[int] = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
"""A lease expires on other machines while this one is suspended, so its clock must keep running.
Linux has CLOCK_BOOTTIME for that. macOS lacks it, but its CLOCK_MONOTONIC includes suspension."""


def boottime_ms() -> int:
    """Return the time of LEASE_CLOCK in milliseconds."""
    return time.clock_gettime_ns(LEASE_CLOCK) // 1_000_000
