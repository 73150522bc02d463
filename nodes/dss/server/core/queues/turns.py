"""The order in which a fair queue serves its keys while its rate is the bottleneck.

Serving the key with the fewest leases would then give every token to the keys with short jobs.
This is start-time fair queueing instead: each key has a virtual time, which a delivery advances and
a refund sets back, and the earliest key goes first.

A key gets its virtual time when its rank next changes, so adding a rate needs no pass over the
keys. Until then the key goes first, and it is ahead of all others in its rank.
"""

from collections.abc import Iterator
from typing import Any, Final

from dss.server.core.queues.keys import insert_sorted, remove_sorted

STEP: Final = 2
"""The virtual time of a delivery. A new key starts half a step ahead of the clock. It thus precedes
the keys that were just served, but a stream of new keys cannot stop the clock.
"""
DRIFT_MAX: Final = 32
"""The most deliveries that a key can save up or owe. A smaller burst lowers this bound."""
REFUNDS_MIN: Final = 32
"""While the clock stands still, this many refunds plus one per key restore a turn. Without a bound,
a key with a backlog of expired tasks would hold up all others.
"""

_BITS: Final = 64
_MASK: Final = 2**_BITS - 1

SavedTurn = tuple[int, int, int]
"""A virtual time, a serial number that breaks ties, and a key."""


class Turns:
    """The keys' virtual times. `rank` arguments are a `Rank.number`, or None for no candidate."""

    def __init__(self, clock: int = 0, serial: int = 0, refunds: int = 0) -> None:
        self.clock, self.serial, self.refunds = clock, serial, refunds
        self.of: dict[int, int] = {}
        """Each key's `SavedTurn`, packed into one integer."""
        self._ranks: dict[int, list[Any]] = {}
        """The turns of each rank's candidates, in sorted chunks."""
        self.is_scarce, self.burst = False, 1
        """The state of the queue's rate. Each receive sets it."""

    def first(self, rank: int) -> int:
        """Return the key with the earliest turn in a rank."""
        return int(self._ranks[rank][0][0]) & _MASK

    def move(self, key: int, old: int | None, new: int | None) -> None:
        if (turn := self.of.get(key)) is None:
            if new is not None:
                self._set(key, self.clock + STEP // 2, new)
            return
        if old is not None:
            remove_sorted(self._ranks[old], turn)
            if not self._ranks[old]:
                del self._ranks[old]
        if new in self._ranks:
            insert_sorted(self._ranks[new], turn)
        elif new is not None:
            self._ranks[new] = [[turn]]

    def serve(self, key: int, rank: int | None) -> None:
        drift = STEP * min(self.burst + 1, DRIFT_MAX)
        time = max(self.of.get(key, 0) >> 2 * _BITS, self.clock - drift)
        if self.is_scarce and time > self.clock:
            self.clock, self.refunds = time, 0
        self._set(key, min(time + STEP, self.clock + drift), rank)

    def refund(self, key: int, rank: int | None) -> None:
        if key in self.of and self.refunds < REFUNDS_MIN + len(self.of):
            self.refunds += 1
            self._set(key, max(0, (self.of[key] >> 2 * _BITS) - STEP), rank)

    def _set(self, key: int, time: int, rank: int | None) -> None:
        self.move(key, rank, None)
        self.serial += 1
        self.load((time, self.serial, key), rank)

    def load(self, saved: SavedTurn, rank: int | None) -> None:
        time, serial, key = saved
        self.of[key] = (time << _BITS | serial) << _BITS | key
        self.move(key, None, rank)

    def save(self) -> Iterator[SavedTurn]:
        return ((turn >> 2 * _BITS, turn >> _BITS & _MASK, key) for key, turn in self.of.items())
