"""Flow control for the sequence numbers of a lock session's commands, as a sliding window.

The window starts after `floor`, the sequence number up to which the client has received all
results. To deduplicate retries, the nodes store the results of the SEQUENCE_WINDOW commands that
follow `floor`, and reject commands with higher numbers.

A command that waits for a lock has no result yet, so it would keep the window from advancing and
eventually block every other command. The client therefore resends a waiting command under a new
number when the window is nearly full. The node keeps the command's position in the lock's wait
queue, and returns a result for the old number. While the window is full, new commands are queued in
the client, and lock releases leave that queue first.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any, Final

from dss.base.errors import Unavailable
from dss.base.limits import SEQUENCE_WINDOW
from dss.client.clock import clock_s
from dss.client.locks.mutex import Mutex

COMMANDS_MAX: Final = SEQUENCE_WINDOW * 3 // 4
"""How much of a session's window of sequence numbers ordinary commands may use. The rest is
reserved for releases and for resending lock waits.
"""
RELEASES_MAX: Final = COMMANDS_MAX + SEQUENCE_WINDOW // 16
"""How much of a session's window of sequence numbers lock releases may use. The rest is reserved
for resending lock waits under new numbers.
"""
RENUMBER_AT: Final = SEQUENCE_WINDOW // 2
"""When the window of sequence numbers is full, a waiting lock request that is this many numbers
behind the newest is resent under a new number, so that the window can advance.
"""
STALLED_S: Final = 5.0
"""If the window of sequence numbers has not advanced for this long, the client assumes that no node
is reachable or that there is no leader.
"""

_QueuedCommand = tuple["asyncio.Future[int]", Callable[[], None] | None]


class Window:
    """Assigns the sequence numbers by which the nodes deduplicate a lock session's commands.

    Any thread may use `settle`, `has_queue`, and `try_number` without `renumber`.

    Attributes:
        floor: the client has the results of all commands up to this number.
        newest: the last number assigned.
    """

    def __init__(self) -> None:
        self.floor = 0
        self.newest = 0
        self._completed: dict[int, None] = {}
        self._latest = 0
        """The highest sequence number whose command has completed. An unfinished command with a
        lower number is taken to be waiting for a lock.
        """
        self._waits: dict[int, Callable[[], None]] = {}
        """The sequence numbers of unfinished lock waits, oldest first, each with the callback that
        resends the wait under a new number.
        """
        self._releases: deque[_QueuedCommand] = deque()
        self._others: deque[_QueuedCommand] = deque()
        self._closed = False
        self.mutex = Mutex()
        """Guards the numbers. fast_path.py has the rules for its use."""

    def take(self, is_release: bool, renumber: Callable[[], None] | None) -> int:
        """Return the next sequence number, or 0 if the session has too many unfinished commands.

        After 0, the caller must get its number from `wait_for_number`.

        Args:
            is_release: True if the command frees a lock.
            renumber: for a command that waits for a lock, a callback that resends it under a new
                number. It is called at most once, if the unfinished command holds up later ones.
        """
        if self.newest - self.floor >= COMMANDS_MAX or self._releases or self._others:
            return 0
        return self.follow(renumber)

    def follow(self, renumber: Callable[[], None] | None) -> int:
        """Return the next sequence number, without the limit on unfinished commands in `take`."""
        with self.mutex:
            seq = self.newest = self.newest + 1
        if renumber is not None:
            self._waits[seq] = renumber
        return seq

    def try_number(self, args: dict[str, Any], renumber: Callable[[], None] | None = None) -> bool:
        """Store the next sequence number in `args`, or return False where `take` would return 0.

        A signal handler cannot run between taking the number and storing it, so none is lost.
        """
        with self.mutex:
            if self.newest - self.floor >= COMMANDS_MAX or self._releases or self._others:
                return False
            seq = args["seq"] = self.newest = self.newest + 1
        if renumber is not None:
            self._waits[seq] = renumber
        return True

    def add_wait(self, seq: int, renumber: Callable[[], None]) -> None:
        """Register the `renumber` callback (see `take`) of a command that already has a number."""
        is_newest = seq >= next(reversed(self._waits), 0)
        self._waits[seq] = renumber
        if not is_newest:
            self._waits = dict(sorted(self._waits.items()))
        self.serve()

    def forget_wait(self, seq: int) -> None:
        """Remove the `renumber` callback of a command."""
        self._waits.pop(seq, None)

    def has_queue(self) -> bool:
        """Return True if commands are waiting for a sequence number."""
        return bool(self._releases or self._others)

    async def wait_for_number(
        self, is_release: bool, renumber: Callable[[], None] | None, until_s: float
    ) -> int:
        """Wait until the session may send another command, and return its sequence number.

        Raises:
            Unavailable: `until_s` has passed, and the session's oldest unfinished command has not
                completed within the last STALLED_S seconds.
        """
        future: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        (self._releases if is_release else self._others).append((future, renumber))
        self.serve()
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
        """Record that command `seq` has completed or was abandoned.

        Commands that are waiting for a sequence number may then get one.
        """
        self._waits.pop(seq, None)
        if self.settle(seq):
            self.serve()

    def settle(self, seq: int) -> bool:
        """Advance the window past a completed command. After an interruption, call this again.

        Returns True if commands are waiting for a number, so that `serve` must be called.
        """
        completed = self._completed
        with self.mutex:
            if seq > self._latest:
                self._latest = seq
            if seq == self.floor + 1:
                self.floor = seq
            elif seq > self.floor:
                completed[seq] = None
        while self.floor + 1 in completed:
            with self.mutex:
                if self.floor + 1 in completed:
                    self.floor += 1
                    del completed[self.floor]
        return bool(self._releases or self._others)

    def close(self) -> None:
        """Unblock the commands that wait for a sequence number, because the session has ended.

        Each command gets a number and is sent. It then fails with the node's error for the ended
        session.
        """
        self._closed = True
        self.serve()

    def serve(self) -> None:
        """Assign sequence numbers to queued commands, as far as the sliding window allows.

        The window is the range of numbers that the nodes accept. It starts at the oldest unfinished
        command, so a long wait for a lock keeps it from advancing. If the window is full, the
        oldest waits are first resent under new numbers.
        """
        while self._releases or self._others:
            used = 0 if self._closed else self.newest - self.floor
            oldest = next(iter(self._waits), self.newest)
            # The last number is reserved for the command that holds up the window. That may be a
            # calling thread's wait, which `add_wait` has yet to register.
            used_max = SEQUENCE_WINDOW if oldest == self.floor + 1 else SEQUENCE_WINDOW - 1
            if (
                COMMANDS_MAX <= used < used_max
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
