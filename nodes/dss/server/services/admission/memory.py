"""Counts the memory of a node's client traffic, from a request's first byte to its response's last.

| Stage | At its limit |
|---|---|
| uploads that are still arriving | the node reads only a few at a time |
| requests without a response | large requests are refused |
| unread responses | requests with large responses wait |

While uploads or responses are at their limit, the node closes the connections that hold such memory
and make no progress.
"""

import asyncio
from collections.abc import Callable
from typing import Final

from dss.base.errors import Overloaded
from dss.base.limits import (
    KIB,
    MIB,
    RECEIVE_BYTES_MAX,
    STALLED_TRANSFER_MS,
    STREAM_IN_FLIGHT_BYTES_MAX,
)
from dss.base.overload import MEMORY_REASON
from dss.server.common.internal_limits import SMALL_REQUEST_BYTES
from dss.server.services.admission.flows import OVERHEAD_BYTES, Flow, Job
from dss.server.services.admission.overload import INTERVAL_S

UNREAD_BYTES_MAX: Final = 2 * MIB
"""A stream's further requests wait while its client has more than this to read."""
LIGHT_BYTES: Final = 64 * KIB
"""Any connection may have this much in an upload, in small requests, or in responses."""
UPLOAD_BYTES: Final = 4 * MIB
"""One paused upload may continue for each such amount of the limit on requests."""
RECEIVE_DIVISOR: Final = 8
"""One receive may use this fraction of the free memory for responses."""
CHARGE_S: Final = 0.2
"""How long a receive's estimate counts. By then, its response usually counts as unread instead."""


class TransferMemory:
    """The byte accounts of `AdmissionControl`.

    Args:
        watch: makes the owner call `measure`, `resume_uploads` and `close_stalled` periodically.

    Attributes:
        requests_max, responses_max: return the limits. A service may replace them.
    """

    def __init__(self, bytes_max: int, watch: Callable[[], None]) -> None:
        self.requests_max: Callable[[], int] = lambda: bytes_max
        self.responses_max: Callable[[], int] = lambda: bytes_max // 4
        self.upload_bytes = self.request_bytes = self.response_bytes = 0
        self.is_backlogged = False
        """True if requests take much memory while the node is behind, so that uploads must wait."""
        self._uploads_max = bytes_max // 4
        self._resumed_max = max(2, bytes_max // UPLOAD_BYTES)
        self._watch = watch
        self._unread: set[Flow] = set()
        self._paused: dict[Flow, None] = {}
        self._resumed: set[Flow] = set()
        self._stalls: dict[Flow, tuple[object, int]] = {}
        self._charged, self._charged_until_s = 0, 0.0

    @property
    def needs_watching(self) -> bool:
        return bool(self._unread or self._paused)

    # --- uploads ------------------------------------------------------------------------------

    def note_upload(self, flow: Flow, size: int) -> bool:
        """Count an incomplete request. Return False if reading must pause until `resume_upload`."""
        if size <= LIGHT_BYTES:
            return True
        self.upload_bytes += size - flow.upload_bytes
        flow.upload_bytes = size
        is_full = self.is_backlogged or self.upload_bytes > self._uploads_max
        if not is_full or flow in self._resumed:
            return True
        self._paused[flow] = None
        self._watch()
        return False

    def end_upload(self, flow: Flow) -> None:
        """Stop counting a request that has arrived, or whose connection has ended."""
        self.upload_bytes -= flow.upload_bytes
        flow.upload_bytes = 0
        self._resumed.discard(flow)
        if flow in self._paused:
            del self._paused[flow]
            flow.resume_upload()

    def resume_uploads(self) -> None:
        """Let the uploads that have been paused longest run to their end."""
        while self._paused and len(self._resumed) < self._resumed_max:
            self._resumed.add(self._resume_next())
        while self._paused and self.upload_bytes <= self._uploads_max:
            self._resume_next()

    def resume_one_more(self) -> None:
        """Keep a backlog, or slow uploads that hold little memory, from pausing others forever."""
        if self._paused and sum(flow.upload_bytes for flow in self._resumed) < self._uploads_max:
            self._resumed.add(self._resume_next())

    def _resume_next(self) -> Flow:
        flow = next(iter(self._paused))
        del self._paused[flow]
        flow.resume_upload()
        return flow

    # --- requests -----------------------------------------------------------------------------

    def fits(self, job: Job) -> bool:
        """Return True if the node can hold the job's requests."""
        own, used = job.flow.request_bytes, self.request_bytes
        if own > STREAM_IN_FLIGHT_BYTES_MAX:
            return False
        if job.size <= job.left * (SMALL_REQUEST_BYTES + OVERHEAD_BYTES):
            return own <= LIGHT_BYTES or used <= self.requests_max() + STREAM_IN_FLIGHT_BYTES_MAX
        limit = self.requests_max()
        # The extra quarter keeps a few connections from taking all the memory.
        return not used or used + job.size <= (limit if own > LIGHT_BYTES else limit + limit // 4)

    def release(self, job: Job, size: int) -> None:
        """Stop counting `size` of the job's bytes."""
        job.size -= size
        job.flow.request_bytes -= size
        self.request_bytes -= size

    # --- responses ----------------------------------------------------------------------------

    def is_congested(self, flow: Flow) -> bool:
        """Return True if the client must read its responses before it gets any more."""
        unread = flow.unread_bytes
        return unread > UNREAD_BYTES_MAX or (unread > LIGHT_BYTES and self._is_full())

    def may_respond(self, flow: Flow, size: int) -> bool:
        """Return True if the flow may get a response. The last one may exceed the limits."""
        own = flow.unread_bytes + flow.reserved_bytes
        if own + size <= LIGHT_BYTES:
            return True
        # As much again is reserved for the clients that keep up, so that slow ones cannot take all.
        return own <= UNREAD_BYTES_MAX and not self._is_full(1 if own else 2)

    def _is_full(self, factor: int = 1) -> bool:
        used = self.response_bytes // factor
        return used > UNREAD_BYTES_MAX and used >= self.responses_max()

    def reserve(self, flow: Flow, size: int) -> None:
        """Count a response that is being built. A negative size ends the reservation."""
        flow.reserved_bytes += size
        self.response_bytes += size

    def set_unread(self, flow: Flow, size: int) -> None:
        """Count the flow's unread responses, until `measure` finds that they have left."""
        self.response_bytes += size - flow.unread_bytes
        flow.unread_bytes = size
        if size:
            self._unread.add(flow)
            self._watch()
        else:
            self._unread.discard(flow)

    def allowance(self) -> int:
        """Return how many bytes of messages the next receive may lease."""
        free = self.responses_max() - self._used_or_charged()
        return max(LIGHT_BYTES, min(RECEIVE_BYTES_MAX, free // RECEIVE_DIVISOR))

    def is_exhausted(self) -> bool:
        """Return True if a receive must not lease even one large message at the moment."""
        if self.response_bytes + self._charged <= RECEIVE_BYTES_MAX:
            return False
        return self._used_or_charged() > max(RECEIVE_BYTES_MAX, self.responses_max())

    async def wait_for_receive(self, is_large: Callable[[], bool]) -> None:
        """Wait until a receive may lease. Raise Overloaded after STALLED_TRANSFER_MS."""
        for _ in range(round(STALLED_TRANSFER_MS / 1_000 / CHARGE_S)):
            if not (self.is_exhausted() and is_large()):
                return
            await asyncio.sleep(CHARGE_S)
        raise Overloaded(
            "this node's memory for large responses is full; nothing was received. Retry later",
            retry_after_ms=round(1_000 * CHARGE_S),
            reason=MEMORY_REASON,
        )

    def _used_or_charged(self) -> int:
        if self._charged and asyncio.get_running_loop().time() >= self._charged_until_s:
            self._charged = 0
        return self.response_bytes + self._charged

    def charge(self, size: int) -> None:
        """Record that a receive is leasing about `size` bytes, for a client or for another node."""
        if not self._charged:
            self._charged_until_s = asyncio.get_running_loop().time() + CHARGE_S
        self._charged += size

    # --- periodic work ------------------------------------------------------------------------

    def measure(self) -> None:
        """Stop counting the responses that the sockets have taken."""
        for flow in list(self._unread):
            self.set_unread(flow, flow.measure_unread())

    def close_stalled(self) -> int:
        """Close the stalled connections that hold up others, and return their number.

        Call this every INTERVAL_S. A pause of the node thus does not count against its clients.
        """
        holders = set(self._resumed) if self._paused else set()
        if self._is_full():
            holders |= self._unread
        before, self._stalls, closed = self._stalls, {}, 0
        for flow in holders:
            position = flow.position()
            last, intervals = before.get(flow, (None, 0))
            intervals = intervals + 1 if position == last else 0
            if intervals * INTERVAL_S * 1_000 < STALLED_TRANSFER_MS:
                self._stalls[flow] = position, intervals
            else:
                flow.transport.abort()
                closed += 1
        for flow in self._paused:
            flow.keep_alive()
        return closed
