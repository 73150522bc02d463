"""The units of admission control: a flow is one client connection, and a job is work from it."""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Final

from dss.base.errors import Overloaded
from dss.base.limits import KIB
from dss.base.sockets import unacknowledged_bytes

BYTES_PER_COST: Final = 4 * KIB
"""Handling this many bytes counts as much work as one small request."""
OVERHEAD_BYTES: Final = 256
"""The memory that is counted for each request, in addition to its own size."""


class Flow:
    """One connection's waiting jobs and memory. Each protocol overrides the hooks that it needs."""

    retries = True
    """False if the client may not retry, so that a refusal would fail a call."""
    deficit = 0
    """The cost that the flow may still start in this round (deficit round robin)."""
    reported_backlog = 0
    """The number of requests that the client has not been able to send."""
    request_bytes = 0
    reserved_bytes = 0
    """The expected size of the responses to running jobs."""
    unread_bytes = 0
    """The size of the responses that the socket has not taken, as of the last measurement."""
    upload_bytes = 0
    """The size so far of a large request that is still arriving."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self.transport = transport
        self.jobs: deque[Job] = deque()

    def measure_unread(self) -> int:
        """Return the size of the responses that are still in this process."""
        transport = self.transport
        if transport.is_closing():
            return 0
        # A TLS transport hides a part of its buffer, which is empty once the kernel's queue is.
        if transport.get_extra_info("ssl_object") is not None and self._kernel_bytes():
            return max(self.unread_bytes, transport.get_write_buffer_size())
        return transport.get_write_buffer_size()

    def position(self) -> object:
        """Return a value that changes whenever a transfer makes progress."""
        return self.upload_bytes, self.unread_bytes, self._kernel_bytes()

    def _kernel_bytes(self) -> int:
        return unacknowledged_bytes(self.transport.get_extra_info("socket"))

    def resume_upload(self) -> None:
        """Continue to read the request for which `TransferMemory.note_upload` returned False."""

    def keep_alive(self) -> None:
        """Keep the connection from timing out while its upload is paused."""


class Job:
    """One or several requests that start together.

    Args:
        size: the size of the requests in bytes.
        on_decision: called once if the job had to wait, with None to start it or with its refusal.
            It must not raise.

    Attributes:
        left: how many of the requests have no response yet.
        response_bytes: the size of the response, if it is known.
        is_sheddable: False if the job must run even under overload.
        requests: for the use of the job's owner.
    """

    __slots__ = (
        "cost", "flow", "generation", "is_sheddable", "left", "on_decision", "queued_s", "requests",
        "response_bytes", "size",
    )  # fmt: skip

    queued_s: float

    def __init__(
        self,
        flow: Flow,
        count: int,
        size: int,
        on_decision: Callable[[Job, Overloaded | None], None],
    ) -> None:
        self.flow = flow
        self.left = count
        self.size = size + count * OVERHEAD_BYTES
        self.cost = count + size // BYTES_PER_COST
        self.on_decision = on_decision
        self.generation = self.response_bytes = 0
        self.is_sheddable = True
        self.requests: Sequence[Any] = ()
