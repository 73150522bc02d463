"""The client's clock: leases elsewhere go on while this machine is suspended, and so does it."""

from __future__ import annotations

import time
from functools import partial
from typing import Final

from dss.base.clock import LEASE_CLOCK


def clock_s() -> float:
    """Seconds that go on while the machine is suspended: leases elsewhere do, too.

    Example:
        async with client.lock("orders/42") as held:
            assert held.safe_until > clock_s()
    """
    return time.perf_counter() if LEASE_CLOCK is None else time.clock_gettime(LEASE_CLOCK)


now_s: Final = (
    partial(time.perf_counter) if LEASE_CLOCK is None else partial(time.clock_gettime, LEASE_CLOCK)
)
"""`clock_s` without the cost of a Python call, for the near cache's hot path."""
