"""A session's numbers, in turn: the servers take a number only near those that are answered.

They keep the answers of SEQUENCE_WINDOW commands above `floor`, up to which the client has all of
them. A command that waits for a lock would hold the floor down, and with it every other command. So
it is asked again under a new number before the window is full: the server lets the wait go on,
with its place, and answers the old number. What finds no room stands in line here: first what gives
something back.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from dss.base.errors import Unavailable
from dss.base.limits import SEQUENCE_WINDOW
from dss.client.clock import clock_s

OTHERS: Final = SEQUENCE_WINDOW * 3 // 4
"""Numbers above the floor for everything."""
GIVE_BACKS: Final = OTHERS + SEQUENCE_WINDOW // 16
"""For what gives a lock back. The rest is for waits that are asked again: each finds a number."""
ASK_AGAIN_AT: Final = SEQUENCE_WINDOW // 2
"""Once there is no room, the waits that are so many numbers old are asked again."""
STILL_S: Final = 5.0
"""Nothing was answered for so long: no node can be reached, or none has a leader."""

_Turn = tuple["asyncio.Future[int]", Callable[[], None] | None]


class Window:
    """The numbers of one session.

    Attributes:
        floor: the client has the answers of all commands up to here.
        newest: the number given last.
    """

    def __init__(self) -> None:
        self.floor = 0
        self.newest = 0
        self._answered: set[int] = set()
        self._latest = 0
        """The largest number that was answered: an older one that was not does wait."""
        self._waits: dict[int, Callable[[], None]] = {}
        """Open numbers of waits, in order, and how to ask again."""
        self._give_backs: deque[_Turn] = deque()
        self._others: deque[_Turn] = deque()
        self._closed = False

    def take(self, gives_back: bool, ask_again: Callable[[], None] | None) -> int:
        """The next number; 0: there is none now, see `turn`.

        Args:
            gives_back: it makes room for others.
            ask_again: of a wait: called at most once, while the number has no answer. It takes
                another one by `follow`, unless the wait is over.
        """
        if self.newest - self.floor >= OTHERS or self._give_backs or self._others:
            return 0
        return self.follow(ask_again)

    def follow(self, ask_again: Callable[[], None] | None) -> int:
        """The next number, without standing in line for it."""
        self.newest += 1
        if ask_again is not None:
            self._waits[self.newest] = ask_again
        return self.newest

    async def turn(
        self, gives_back: bool, ask_again: Callable[[], None] | None, until_s: float
    ) -> int:
        """The next number, as soon as there is room.

        Raises:
            Unavailable: none by `until_s`, and nothing was answered lately.
        """
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        (self._give_backs if gives_back else self._others).append((future, ask_again))
        self._serve()
        try:
            while not future.done():
                floor = self.floor
                await asyncio.wait((future,), timeout=STILL_S)
                if not future.done() and self.floor == floor and clock_s() >= until_s:
                    raise Unavailable(
                        f"{self.newest - floor} earlier requests of this client have no answer yet"
                    )
        except BaseException:
            if future.done():
                self.done(future.result())
            future.cancel()
            raise
        return future.result()

    def done(self, seq: int) -> None:
        """It has its answer, or nobody will ask for it."""
        if seq <= self.floor:
            return
        self._waits.pop(seq, None)
        if seq > self._latest:
            self._latest = seq
        if seq != self.floor + 1:
            self._answered.add(seq)
        else:
            self.floor = seq
            while self.floor + 1 in self._answered:
                self.floor += 1
                self._answered.remove(self.floor)
        if self._give_backs or self._others:
            self._serve()

    def close(self) -> None:
        """The session has ended: whatever is asked is refused, under any number."""
        self._closed = True
        self._serve()

    def _serve(self) -> None:
        """Give numbers in turn while there is room: first to waits that hold the floor down."""
        while self._give_backs or self._others:
            used = 0 if self._closed else self.newest - self.floor
            oldest = next(iter(self._waits), self.newest)
            if (
                OTHERS <= used < SEQUENCE_WINDOW
                and oldest < self._latest
                and self.newest - oldest >= ASK_AGAIN_AT
            ):
                self._waits.pop(oldest)()
            elif self._give_backs and used < GIVE_BACKS:
                self._give(self._give_backs.popleft())
            elif self._others and used < OTHERS:
                self._give(self._others.popleft())
            else:
                return

    def _give(self, turn: _Turn) -> None:
        future, ask_again = turn
        if not future.done():
            future.set_result(self.follow(ask_again))
