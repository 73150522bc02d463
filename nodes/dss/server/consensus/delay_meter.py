"""Condenses samples of a process's stalls and round trips into figures that ignore outliers."""

from collections import deque
from collections.abc import Iterable
from statistics import median_high
from typing import Final

WINDOW_S: Final = 10
STALL_RANKS: Final = ((4, 1.0), (8, 2.5))
"""Pairs of (seconds, weight): a stall counts with the weight if it recurs in that many seconds of
the window. A CPU limit causes stalls of less than 100 ms, but causes them all the time.
"""
ROUND_TRIPS: Final = 8
"""The number of samples of which the shortest is the round-trip time."""
LAG_SAMPLES: Final = 25


class DelayMeter:
    """Keeps the recent samples. No I/O."""

    def __init__(self) -> None:
        self._stalls_ms: dict[int, int] = {}
        """The longest stall that ended in each second."""
        self._lags_ms = deque([0], maxlen=LAG_SAMPLES)
        self._round_trips_ms: dict[str, deque[int]] = {}

    def record_timer(self, now_ms: int, late_ms: int, cpu_ms: int) -> None:
        """Record how late a timer fired, and the CPU time that the process used since it was set.

        The process's own work is no stall, because a successor would have to do the same work.
        """
        second = now_ms // 1_000
        if second not in self._stalls_ms:
            kept = {at: ms for at, ms in self._stalls_ms.items() if at > second - WINDOW_S}
            self._stalls_ms = kept | {second: 0}
        self._stalls_ms[second] = max(self._stalls_ms[second], late_ms - cpu_ms)
        self._lags_ms.append(max(0, late_ms))

    def stall_ms(self) -> int:
        """Return the length of the recurring stalls. A single pause does not count."""
        longest = sorted(self._stalls_ms.values(), reverse=True) + [0] * WINDOW_S
        return int(max([longest[seconds - 1] * weight for seconds, weight in STALL_RANKS]))

    def lag_ms(self) -> int:
        """Return how late the event loop usually is, for any reason."""
        return median_high(self._lags_ms)

    def record_round_trip(self, peer: str, took_ms: int) -> None:
        self._round_trips_ms.setdefault(peer, deque(maxlen=ROUND_TRIPS)).append(took_ms)

    def longest_round_trip_ms(self) -> int:
        """Return an upper bound on all peers' round-trip times."""
        return max(map(min, self._round_trips_ms.values()), default=0)

    def forget(self, peer: str) -> None:
        self._round_trips_ms.pop(peer, None)

    def round_trips_ms(self, peers: Iterable[str], less_ms: int = 0) -> dict[str, int | None]:
        """Return each peer's round-trip time minus `less_ms`, or None if samples are lacking."""
        samples = {peer: self._round_trips_ms.get(peer, ()) for peer in peers}
        return {
            peer: max(0, min(times_ms) - less_ms) if len(times_ms) == ROUND_TRIPS else None
            for peer, times_ms in samples.items()
        }
