"""Derives the byte limits of a queue node's admission control from its free memory."""

from collections.abc import Callable
from typing import Final

from dss.server.observe.resources import request_budget
from dss.server.services.admission.control import AdmissionControl
from dss.server.services.queues.capacity import Capacity

COPIES: Final = 4
"""Each byte of a response takes up to this many bytes of memory, because encoding copies it."""


def limit_requests(
    admission: AdmissionControl, capacity: Capacity, node_count: Callable[[], int]
) -> None:
    """Let requests and responses use the memory reserved for them, and a part of what is free."""
    resources = capacity.resources

    def requests_max() -> int:
        return max(request_budget(resources.memory_limit) * 2, capacity.own().memory.free) // 3

    def responses_max() -> int:
        budget = request_budget(resources.memory_limit)
        # The next snapshot needs memory for its copy.
        free = resources.memory_limit - budget - capacity.largest_copy - resources.resident
        return max(0, free) // COPIES

    def writes_max() -> int:
        free = min(report.free for report in capacity.reports())
        # All nodes send at once, and a byte in the largest partition counts twice.
        return min(request_budget(resources.memory_limit) // 16, free // (4 * max(1, node_count())))

    admission.memory.requests_max, admission.memory.responses_max = requests_max, responses_max
    admission.writes.bytes_max = writes_max
