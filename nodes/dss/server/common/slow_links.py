"""The rule by which a slow link prolongs the timeout of a request to a peer."""

from typing import Final

PEER_TRANSFER_MS_MAX: Final = 120_000
"""How long a slow link may prolong the timeout of a request to a peer. The bytes that keep moving
may belong to other requests.
"""


def extension_ms(overdue_ms: float, stalled_ms: float, stall_limit_ms: float) -> float:
    """Return how much longer an overdue request may wait, or 0 if it must fail now.

    Args:
        overdue_ms: the time since the request's original deadline.
        stalled_ms: the time since delayed bytes last moved on the link.
        stall_limit_ms: the request fails once the link has stalled for this long.
    """
    return max(0, min(PEER_TRANSFER_MS_MAX - overdue_ms, stall_limit_ms - stalled_ms))
