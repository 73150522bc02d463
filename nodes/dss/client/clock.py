"""The client's monotonic clock, which keeps counting while this machine is suspended.

Suspended time must count, because the client's leases on the nodes can expire during a suspend.
"""

import time
from functools import partial
from typing import Final

from dss.base.clock import LEASE_CLOCK


def clock_s() -> float:
    """Return monotonic seconds that include time during which the machine was suspended.

    Example:
        async with client.lock("orders/42") as held:
            assert held.safe_until > clock_s()
    """
    return time.perf_counter() if LEASE_CLOCK is None else time.clock_gettime(LEASE_CLOCK)


now_s: Final = (
    partial(time.perf_counter) if LEASE_CLOCK is None else partial(time.clock_gettime, LEASE_CLOCK)
)
"""The same clock as `clock_s`, without the cost of a Python call.

It is for code that runs for each request or each hit in the near cache.
"""
