"""Limits how many of a client's lock requests wait in the nodes' wait queues at once.

Each waiting request occupies one of its session's sequence numbers, and counts against the
WebSocket's limit on in-flight requests. Without a limit, waits would starve releases and
keepalives. A request must therefore take a "wait slot" before it waits at a node. A request that
gets no slot is queued in the client, and periodically tries to acquire its lock without waiting.
"""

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
"""The most lock requests of one session that may wait at the nodes: half of the sequence numbers
that the session may have in use at once.

Whenever other commands have used up the remaining numbers, every waiting request is resent under a
new number (window.py). With this limit, the resends cost at most twice as much as those other
commands.
"""
MOVABLE_WAITS: Final = SESSION_WAITS * 3 // 4
"""Once a session has this many waiting lock requests, a new request uses another session if it
can.
"""
CLIENT_WAITS: Final = STREAM_IN_FLIGHT_MAX * 3 // 4
"""The most lock requests that may wait at the nodes, over all sessions of a client."""
POLL_INTERVAL_S: Final = 1.0
"""The shortest polling interval of a lock request that cannot join the wait queue, because too many
of the client's requests already wait at the nodes. With many such requests the interval grows, so
that a client polls at most TRIES_PER_S times per second.
"""
TRIES_PER_S: Final = 50


def size_of(names: Sequence[str]) -> int:
    """Return how much a wait for these locks counts toward the limit on waiting lock requests.

    A wait for many locks counts as more than one request, because its response is larger.
    """
    return 1 + len(names) * (RESULT_ITEM_BYTES + NAME_BYTES_MAX) // KIB


class ClientSlots:
    """Counts a client's waiting lock requests, to limit how many wait at the nodes at once.

    Requests over the limit wait in the client instead, and are counted in `without_slot`.
    """

    def __init__(self) -> None:
        self.size = 0
        self.without_slot = 0

    @property
    def is_full(self) -> bool:
        return self.size >= CLIENT_WAITS


class SessionSlots:
    """A semaphore that limits how many lock requests of one session wait at the nodes.

    Its permits are called slots. Requests that get none are queued in FIFO order.
    """

    def __init__(self, client_slots: ClientSlots) -> None:
        self._client_slots = client_slots
        self._taken = 0
        self._queue: deque[tuple[asyncio.Future[None], int]] = deque()

    @property
    def has_capacity(self) -> bool:
        """True if both this session and the client have room for another waiting lock request."""
        return self._taken < MOVABLE_WAITS and not self._client_slots.is_full

    @property
    def are_half_free(self) -> bool:
        return self._taken < MOVABLE_WAITS // 2

    def take(self, size: int, *, movable: bool = False) -> bool:
        """Try to reserve `size` slots: permits for a lock request to wait at a node.

        Return False if no slot is free, or if other requests are already queued for slots.
        """
        most = MOVABLE_WAITS if movable else SESSION_WAITS
        if self._queue or self._taken >= most or self._client_slots.size >= CLIENT_WAITS:
            return False
        self.add(size)
        return True

    def add(self, size: int) -> None:
        """Reserve `size` slots even beyond the limits, for a request that is already waiting."""
        self._taken += size
        self._client_slots.size += size

    @property
    def _has_any(self) -> bool:
        return self._taken < SESSION_WAITS and not self._client_slots.is_full

    def leave(self, size: int) -> None:
        """Free `size` slots (permits to wait at a node), and give them to queued lock requests."""
        self._taken -= size
        self._client_slots.size -= size
        while self._queue and self._has_any:
            future, needs = self._queue.popleft()
            self.add(needs)
            future.set_result(None)

    async def wait_for_slots(self, size: int, within_s: float) -> bool:
        """Wait to reserve `size` slots: permits for a lock request to wait at a node.

        Returns True once the slots are reserved. Returns False after a short time, at most
        `within_s`, so that the caller can poll the lock with a request that does not wait.
        """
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
