"""Backpressure for consumers: responses get smaller as a node's free memory shrinks.

A response is copied several times while it is encoded, and it stays in a socket buffer until its
client has read it. The process's resident memory includes those buffers, but is sampled only
periodically. The size of the responses built since the last sample is therefore added to the
sampled value. A receive may always take one message, however little memory is free.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from dss.base.limits import KIB, RECEIVE_BYTES_MAX
from dss.observe.resources import Resources, request_budget

COPIES: Final = 4
"""Each byte of a response takes up to this many bytes of memory, because encoding copies it."""
SHARE_DIVISOR: Final = 32
"""One receive may use at most the free memory divided by this number."""
RECEIVE_BYTES_MIN: Final = 64 * KIB


class ReceiveBudget:
    """Limits the size of receive responses according to the node's free memory."""

    def __init__(self, resources: Resources, largest_copy: Callable[[], int]) -> None:
        self._resources = resources
        self._largest_copy = largest_copy
        self._charged = 0
        self._sample = resources.samples

    def allowance(self) -> int:
        """Return how many bytes of messages the next receive request may lease."""
        resources = self._resources
        if self._sample != resources.samples:
            self._sample, self._charged = resources.samples, 0
        # Reserve memory for the copy that the next snapshot makes, for sends, and for replication.
        reserve = request_budget(resources.memory_limit) + self._largest_copy()
        free = resources.memory_limit - reserve - resources.resident - COPIES * self._charged
        return max(RECEIVE_BYTES_MIN, min(RECEIVE_BYTES_MAX, free // SHARE_DIVISOR))

    def charge(self, size: int) -> None:
        """Record that a response with `size` bytes of messages is being built."""
        self._charged += size
