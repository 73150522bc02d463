"""Limits how many of a client's requests wait in the nodes' wait queues at once.

Each waiting request occupies one of its session's sequence numbers and one of the stream's
in-flight requests. Without a limit, waits would starve releases and keepalives. A request that gets
no slot is queued in the client, and periodically tries to acquire its lock without waiting.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Sequence
from typing import Final

from dss.base.limits import (
    KIB,
    NAME_BYTES_MAX,
    RESULT_ITEM_BYTES,
    SEQUENCE_WINDOW,
    STREAM_IN_FLIGHT_MAX,
)

SESSION_WAITS: Final = SEQUENCE_WINDOW // 2
"""The wait slots of one session. Waits are renumbered as the other half of the window is used
(window.py), so at this limit they cost at most twice as much as all other commands.
"""
MOVABLE_WAITS: Final = SESSION_WAITS * 3 // 4
"""The number of used slots from which a wait moves to another session if it can."""
CLIENT_WAITS: Final = STREAM_IN_FLIGHT_MAX * 3 // 4
"""The wait slots of all sessions of a client together."""
POLL_INTERVAL_S: Final = 1.0
"""The least interval between the attempts of a request that has no slot. It grows so that a client
makes at most TRIES_PER_S such attempts per second.
"""
TRIES_PER_S: Final = 50


def size_of(names: Sequence[str]) -> int:
    """Return the slots that a wait for these locks takes. Larger results take more slots."""
    return 1 + len(names) * (RESULT_ITEM_BYTES + NAME_BYTES_MAX) // KIB


class ClientSlots:
    """Counts the used wait slots, and the requests without one, over all sessions of a client."""

    def __init__(self) -> None:
        self.size = 0
        self.without_slot = 0

    @property
    def is_full(self) -> bool:
        return self.size >= CLIENT_WAITS


class SessionSlots:
    """The wait slots of one session, with a FIFO queue of the requests that need one."""

    def __init__(self, client_slots: ClientSlots) -> None:
        self._client_slots = client_slots
        self._taken = 0
        self._queue: deque[tuple[asyncio.Future[None], int]] = deque()

    @property
    def has_capacity(self) -> bool:
        """True if the session should take a wait that another session could take as well."""
        return self._taken < MOVABLE_WAITS and not self._client_slots.is_full

    @property
    def are_half_free(self) -> bool:
        return self._taken < MOVABLE_WAITS // 2

    def take(self, size: int, *, movable: bool = False) -> bool:
        """Take slots and return True, unless none are free or other requests are queued."""
        most = MOVABLE_WAITS if movable else SESSION_WAITS
        if self._queue or self._taken >= most or self._client_slots.size >= CLIENT_WAITS:
            return False
        self._taken += size
        self._client_slots.size += size
        return True

    @property
    def _has_any(self) -> bool:
        return self._taken < SESSION_WAITS and not self._client_slots.is_full

    def leave(self, size: int) -> None:
        """Free slots, and grant them to the queued requests in order."""
        self._taken -= size
        self._client_slots.size -= size
        while self._queue and self._has_any:
            future, needs = self._queue.popleft()
            self._taken += needs
            self._client_slots.size += needs
            future.set_result(None)

    async def wait_for_slots(self, size: int, within_s: float) -> bool:
        """Queue for slots. Return True once granted, or False when the next attempt is due."""
        entry = asyncio.get_running_loop().create_future(), size
        self._queue.append(entry)
        self._client_slots.without_slot += 1
        delay_s = min(within_s, max(POLL_INTERVAL_S, self._client_slots.without_slot / TRIES_PER_S))
        try:
            await asyncio.wait(entry[:1], timeout=delay_s)
        except asyncio.CancelledError:
            if entry[0].done():
                self.leave(size)
            raise
        finally:
            self._client_slots.without_slot -= 1
            if not entry[0].done():
                self._queue.remove(entry)
        return entry[0].done()
