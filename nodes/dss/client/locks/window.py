"""Flow control for a session's sequence numbers, as a sliding window.

To deduplicate retries, the nodes store the results of the SEQUENCE_WINDOW commands above `floor`,
and reject numbers beyond that. A command that waits for a lock would hold the floor down, and so
block every other command. It is therefore sent again under a new number before the window fills.
The node keeps the wait's position, and completes the old number. Commands that find the window full
are queued here, releases first.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from dss.base.errors import Unavailable
from dss.base.limits import SEQUENCE_WINDOW
from dss.client.clock import clock_s

COMMANDS_MAX: Final = SEQUENCE_WINDOW * 3 // 4
"""How many numbers above the floor any command may use."""
RELEASES_MAX: Final = COMMANDS_MAX + SEQUENCE_WINDOW // 16
"""How many numbers releases may use. The rest of the window is reserved for renumbered waits."""
RENUMBER_AT: Final = SEQUENCE_WINDOW // 2
"""When the window is full, waits that are this many numbers old are renumbered."""
STALLED_S: Final = 5.0
"""If the floor has not moved for this long, no node is reachable or there is no leader."""

_QueuedCommand = tuple["asyncio.Future[int]", Callable[[], None] | None]


class Window:
    """Assigns the sequence numbers of one session.

    Attributes:
        floor: the client has the results of all commands up to this number.
        newest: the last number assigned.
    """

    def __init__(self) -> None:
        self.floor = 0
        self.newest = 0
        self._completed: set[int] = set()
        self._latest = 0
        """The highest completed number. An older number that is still open must be waiting for a
        lock.
        """
        self._waits: dict[int, Callable[[], None]] = {}
        """The open numbers of waits, oldest first, each with the callback that renumbers it."""
        self._releases: deque[_QueuedCommand] = deque()
        self._others: deque[_QueuedCommand] = deque()
        self._closed = False

    def take(self, is_release: bool, renumber: Callable[[], None] | None) -> int:
        """Return the next number, or 0 if the caller must queue for one with `wait_for_number`.

        Args:
            is_release: the command frees a lock.
            renumber: for a wait, a callback that is called at most once while its number is open.
                It takes a new number with `follow`, unless the wait has ended.
        """
        if self.newest - self.floor >= COMMANDS_MAX or self._releases or self._others:
            return 0
        return self.follow(renumber)

    def follow(self, renumber: Callable[[], None] | None) -> int:
        """Return the next number, even if the window is full for other commands."""
        self.newest += 1
        if renumber is not None:
            self._waits[self.newest] = renumber
        return self.newest

    async def wait_for_number(
        self, is_release: bool, renumber: Callable[[], None] | None, until_s: float
    ) -> int:
        """Wait until the window has advanced, and return the next number.

        Raises:
            Unavailable: `until_s` has passed, and no command has completed recently.
        """
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        (self._releases if is_release else self._others).append((future, renumber))
        self._serve()
        try:
            while not future.done():
                floor = self.floor
                await asyncio.wait((future,), timeout=STALLED_S)
                if not future.done() and self.floor == floor and clock_s() >= until_s:
                    raise Unavailable(
                        f"{self.newest - floor} earlier requests of this client are still pending"
                    )
        except BaseException:
            if future.done():
                self.done(future.result())
            future.cancel()
            raise
        return future.result()

    def done(self, seq: int) -> None:
        """Mark a number as completed or abandoned, and advance the floor if possible."""
        if seq <= self.floor:
            return
        self._waits.pop(seq, None)
        if seq > self._latest:
            self._latest = seq
        if seq != self.floor + 1:
            self._completed.add(seq)
        else:
            self.floor = seq
            while self.floor + 1 in self._completed:
                self.floor += 1
                self._completed.remove(self.floor)
        if self._releases or self._others:
            self._serve()

    def close(self) -> None:
        """Let all queued commands proceed. The session has ended, so the nodes reject them."""
        self._closed = True
        self._serve()

    def _serve(self) -> None:
        """Assign numbers to queued commands, after renumbering waits that hold the floor down."""
        while self._releases or self._others:
            used = 0 if self._closed else self.newest - self.floor
            oldest = next(iter(self._waits), self.newest)
            if (
                COMMANDS_MAX <= used < SEQUENCE_WINDOW
                and oldest < self._latest
                and self.newest - oldest >= RENUMBER_AT
            ):
                self._waits.pop(oldest)()
            elif self._releases and used < RELEASES_MAX:
                self._give(self._releases.popleft())
            elif self._others and used < COMMANDS_MAX:
                self._give(self._others.popleft())
            else:
                return

    def _give(self, entry: _QueuedCommand) -> None:
        future, renumber = entry
        if not future.done():
            future.set_result(self.follow(renumber))
