"""The wall clock of the queue nodes, by which delayed messages become due.

A leader whose clock is a day ahead would deliver a day's delayed messages at once. Each node
therefore uses the median of all queue nodes' clocks. Of two middle values it takes the earlier one,
because an early delivery cannot be undone.

Every clock is kept as its *offset*: its Unix time minus this node's monotonic time.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from functools import partial
from statistics import median_low
from typing import TYPE_CHECKING, Final, NamedTuple

from dss.base.levels import TIMERS_LEVEL
from dss.consensus.monitor import Monitor
from dss.transport.ports import Peer

if TYPE_CHECKING:
    from dss.consensus.host import Host

log = logging.getLogger("dss.raft")

READ_CLOCK: Final = "node.clock"
POLL_INTERVAL_S: Final = 1.0
CALL_TIMEOUT_MS: Final = 10_000
READING_TTL_MS: Final = 600_000
"""How long a node's last reading counts, so that the median survives that node's restart."""
ROUNDING_MS: Final = 2
SKEW_WARNING_MS: Final = 5_000


def unix_ms() -> int:
    return time.time_ns() // 1_000_000


class _Reading(NamedTuple):
    """A clock showed `wall_ms` at some moment between two times of this node's monotonic clock."""

    before_ms: int
    wall_ms: int
    after_ms: int

    def nearest(self, offset_ms: int) -> int:
        """Return the offset nearest to `offset_ms` that the clock may have.

        A slow response therefore never moves the median.
        """
        lowest, highest = self.wall_ms - self.after_ms, self.wall_ms - self.before_ms
        return max(lowest - ROUNDING_MS, min(offset_ms, highest + ROUNDING_MS))


class WallClock(Monitor):
    """Keeps `Host.wall_offset` at the median of the queue nodes' clocks."""

    def __init__(self, host: Host, read_ms: Callable[[], int] = unix_ms) -> None:
        super().__init__(host)
        self._read_ms = read_ms
        self._readings: dict[str, _Reading] = {}
        self._skewed_polls = 0
        self._update()
        host.links.on_call(READ_CLOCK, self._on_call)
        # A link is ordered, so a peer's reading arrives before any vote that makes this node lead.
        host.links.on_link(lambda node_id, up, reason: self._request(node_id))

    async def _run(self) -> None:
        while True:
            for node_id in self._host.links.known:
                self._request(node_id)
            await asyncio.sleep(POLL_INTERVAL_S)
            self._update()
            self._report_skew()

    def _on_call(self, peer: Peer, body: bytes, reply: Callable[[int, bytes], None]) -> None:
        reply(200, b"%d" % self._read_ms())

    def _request(self, node_id: str) -> None:
        links = self._host.links
        peer = links.peer(node_id)
        if peer is not None and peer.role == "queue" and peer.feature_level >= TIMERS_LEVEL:
            record = partial(self._record, node_id, self._host.now_ms())
            links.call(node_id, READ_CLOCK, b"", CALL_TIMEOUT_MS).add_done_callback(record)

    def _record(self, node_id: str, sent_ms: int, response: asyncio.Future[bytes]) -> None:
        if not response.cancelled() and response.exception() is None:
            self._readings[node_id] = _Reading(sent_ms, int(response.result()), self._host.now_ms())
            self._update()

    def _update(self) -> None:
        host = self._host
        own = self._readings[host.node_id] = _Reading(host.now_ms(), self._read_ms(), host.now_ms())
        self._readings = {
            node_id: reading
            for node_id, reading in self._readings.items()
            if own.after_ms - reading.after_ms < READING_TTL_MS
        }
        offsets = (reading.nearest(host.wall_offset) for reading in self._readings.values())
        host.wall_offset = median_low(offsets)

    def _report_skew(self) -> None:
        offset_ms = self._host.wall_offset
        skew_ms = self._readings[self._host.node_id].nearest(offset_ms) - offset_ms
        self._skewed_polls = self._skewed_polls + 1 if abs(skew_ms) > SKEW_WARNING_MS else 0
        # When all clocks jump together, as after a suspend, the peers' readings lag by one poll.
        if self._skewed_polls == 2:
            log.warning(
                "this node's clock is %d s %s the median of the queue nodes' clocks, which times "
                "delayed messages. Synchronize the clocks, for example with NTP",
                round(abs(skew_ms) / 1_000),
                "ahead of" if skew_ms > 0 else "behind",
            )
