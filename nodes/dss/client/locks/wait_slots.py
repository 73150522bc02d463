"""How many requests of a client stand in line at the servers at once.

Each one keeps a number of its session open, and a place among the stream's unanswered requests: too
many would leave no room for anything else. Who finds no place tries without waiting, stands in line
here, and tries again now and then.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Final

from dss.base.limits import (
    ANSWER_ITEM_BYTES,
    KIB,
    NAME_BYTES_MAX,
    SEQUENCE_WINDOW,
    STREAM_IN_FLIGHT_MAX,
)

SESSION_WAITS: Final = SEQUENCE_WINDOW // 2
"""Of one session. Each is asked again while the rest of the numbers is used (window.py), so as many
waits as this cost at most twice as much as all other commands."""
MOVABLE_WAITS: Final = SESSION_WAITS * 3 // 4
"""Beyond, who can as well wait with another session does: see locks/session_pool.py."""
CLIENT_WAITS: Final = STREAM_IN_FLIGHT_MAX * 3 // 4
"""Of all sessions together."""
LOOK_S: Final = 1.0
"""Between two tries of one that has no place, but no more than TRIES_PER_S of a client."""
TRIES_PER_S: Final = 50


def size_of(names: Sequence[str]) -> int:
    """Slots that a wait for these locks takes: the servers keep room for its answer."""
    return 1 + len(names) * (ANSWER_ITEM_BYTES + NAME_BYTES_MAX) // KIB


class ClientSlots:
    """Of all sessions of a client."""

    def __init__(self) -> None:
        self.size = 0
        self.without_slot = 0

    @property
    def is_full(self) -> bool:
        return self.size >= CLIENT_WAITS


class SessionSlots:
    """Of one session's waits."""

    def __init__(self, client_slots: ClientSlots) -> None:
        self._client_slots = client_slots
        self._taken = 0
        self._line: deque[tuple[asyncio.Future[None], int]] = deque()

    @property
    def has_room(self) -> bool:
        """For a wait that another session could have as well."""
        return self._taken < MOVABLE_WAITS and not self._client_slots.is_full

    @property
    def are_half_free(self) -> bool:
        return self._taken < MOVABLE_WAITS // 2

    def take(self, size: int, *, movable: bool = False) -> bool:
        """Whether there is room for a wait, and nobody stands in line for it; then `leave` it."""
        most = MOVABLE_WAITS if movable else SESSION_WAITS
        if self._line or self._taken >= most or self._client_slots.size >= CLIENT_WAITS:
            return False
        self._taken += size
        self._client_slots.size += size
        return True

    @property
    def _has_any(self) -> bool:
        return self._taken < SESSION_WAITS and not self._client_slots.is_full

    def leave(self, size: int) -> None:
        """The wait is over: the next ones in line have theirs."""
        self._taken -= size
        self._client_slots.size -= size
        while self._line and self._has_any:
            future, needs = self._line.popleft()
            self._taken += needs
            self._client_slots.size += needs
            future.set_result(None)

    async def turn(self, size: int, within_s: float) -> bool:
        """Stand in line; whether it has a place now, else it is time to try without one."""
        turn = asyncio.get_running_loop().create_future(), size
        self._line.append(turn)
        self._client_slots.without_slot += 1
        pause_s = min(within_s, max(LOOK_S, self._client_slots.without_slot / TRIES_PER_S))
        try:
            await asyncio.wait(turn[:1], timeout=pause_s)
        except asyncio.CancelledError:
            if turn[0].done():
                self.leave(size)
            raise
        finally:
            self._client_slots.without_slot -= 1
            if not turn[0].done():
                self._line.remove(turn)
        return turn[0].done()
