"""The wall clock of the queue nodes, by which delayed messages become due.

A leader whose clock is a day ahead would deliver a day's delayed messages at once. One whose clock
is a day behind would give new messages deadlines that the next leader finds expired. A node
therefore uses the median of the queue nodes' clocks, and only if a majority agrees with it. Without
such a majority, the node continues from the last agreed time, or has no wall-clock time at all.

Every clock is kept as its *offset*: its Unix time minus this node's monotonic time.
"""

import asyncio
import logging
import time
from collections.abc import Callable
from functools import partial
from statistics import median_low
from typing import TYPE_CHECKING, Final, NamedTuple

from dss.base.tasks import supervised
from dss.server.common.internal_limits import CLOCK_SKEW_MS_MAX
from dss.server.common.periodic import aligned_delay_s
from dss.server.consensus.monitor import Monitor
from dss.server.transport.ports import Peer

if TYPE_CHECKING:
    from dss.server.consensus.host import Host

log = logging.getLogger("dss.raft")

READ_CLOCK: Final = "node.clock"
POLL_INTERVAL_S: Final = 1.0
CALL_TIMEOUT_MS: Final = 10_000
READING_TTL_MS: Final = 60_000
ROUNDING_MS: Final = 2


def _unix_ms() -> int:
    return time.time_ns() // 1_000_000


class _Reading(NamedTuple):
    """A clock showed `wall_ms` at some moment between two times of this node's monotonic clock."""

    before_ms: int
    wall_ms: int
    after_ms: int

    def ahead_of(self, offset_ms: int) -> int:
        """Return how far the clock is certainly ahead of `offset_ms`, or behind it if negative.

        A slow response makes the reading less certain, and therefore never moves the median.
        """
        lowest = self.wall_ms - self.after_ms - ROUNDING_MS
        highest = self.wall_ms - self.before_ms + ROUNDING_MS
        return max(lowest, min(offset_ms, highest)) - offset_ms


class WallClock(Monitor):
    """Polls the queue nodes' clocks, and provides the time on which a majority agrees.

    Args:
        node_count: returns the number of queue nodes, including this one.
    """

    def __init__(
        self, host: Host, node_count: Callable[[], int], read_ms: Callable[[], int] = _unix_ms
    ) -> None:
        super().__init__(host)
        self._node_count = node_count
        self._read_ms = read_ms
        self._readings = {host.node_id: self._read_own()}
        self._agreed_ms: int | None = None
        self._reported: list[str] = []
        self._update()
        host.links.on_call(READ_CLOCK, self._on_call)
        host.links.on_link(lambda node_id, up, reason: self._request(node_id))

    def offset_ms(self) -> int | None:
        """Return the agreed Unix time minus the monotonic time, or None if there is none."""
        own = self._readings[self._host.node_id]
        if abs(own.ahead_of(self._read_ms() - self._host.now_ms())) > CLOCK_SKEW_MS_MAX:
            # Either this node's wall clock was stepped, or its monotonic clock stood still during a
            # suspend. In the second case, all offsets are out of date.
            self._readings, self._agreed_ms = {self._host.node_id: self._read_own()}, None
            self._update()
            self._host.loop.call_soon(self._request_all)
        return self._agreed_ms

    @supervised
    async def _run(self) -> None:
        while True:
            self._request_all()
            await asyncio.sleep(aligned_delay_s(POLL_INTERVAL_S))
            self._update()
            self._report_skew()

    def _read_own(self) -> _Reading:
        return _Reading(self._host.now_ms(), self._read_ms(), self._host.now_ms())

    def _on_call(self, peer: Peer, body: bytes, reply: Callable[[int, bytes], None]) -> None:
        reply(200, b"%d" % self._read_ms())

    def _request_all(self) -> None:
        for node_id in self._host.links.known:
            self._request(node_id)

    def _request(self, node_id: str) -> None:
        links = self._host.links
        peer = links.peer(node_id)
        if peer is not None and peer.role == "queue":
            record = partial(self._record, node_id, self._host.now_ms())
            links.call(node_id, READ_CLOCK, b"", CALL_TIMEOUT_MS).add_done_callback(record)

    def _record(self, node_id: str, sent_ms: int, response: asyncio.Future[bytes]) -> None:
        if not response.cancelled() and response.exception() is None:
            self._readings[node_id] = _Reading(sent_ms, int(response.result()), self._host.now_ms())
            self._update()

    def _update(self) -> None:
        start_ms = self._best_ms()
        own = self._readings[self._host.node_id] = self._read_own()
        self._readings = {
            node_id: reading
            for node_id, reading in self._readings.items()
            if own.after_ms - reading.after_ms < READING_TTL_MS
        }
        median_ms = start_ms + median_low(one.ahead_of(start_ms) for one in self._readings.values())
        if 2 * (len(self._readings) - len(self._skews(median_ms))) > self._node_count():
            self._agreed_ms = median_ms

    def _best_ms(self) -> int:
        """Return the agreed offset, or else that of this node's own clock."""
        agreed_ms, own = self.offset_ms(), self._readings[self._host.node_id]
        return own.wall_ms - own.after_ms if agreed_ms is None else agreed_ms

    def _skews(self, offset_ms: int) -> dict[str, int]:
        """Return how far ahead each clock is that does not agree with `offset_ms`, by node id."""
        skews = {node_id: one.ahead_of(offset_ms) for node_id, one in self._readings.items()}
        return {node_id: ms for node_id, ms in sorted(skews.items()) if abs(ms) > CLOCK_SKEW_MS_MAX}

    def _report_skew(self) -> None:
        skews = self._skews(self._best_ms())
        for node_id in skews.keys() - self._reported:
            log.warning(
                "the clock of %s is %d s %s %s. Synchronize the queue nodes' clocks, for example "
                "with NTP: delays count downtime only while most of them agree",
                node_id,
                round(abs(skews[node_id]) / 1_000),
                "ahead of" if skews[node_id] > 0 else "behind",
                "this node's clock" if self._agreed_ms is None else "the agreed time",
            )
        self._reported = list(skews)
