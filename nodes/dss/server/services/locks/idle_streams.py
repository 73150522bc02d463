"""The event streams that have sent every lock event so far, and wait for one that they select.

Each new event is looked up once by its lock's prefixes. The cost of a change therefore depends on
the streams that it concerns, and not on all open streams.
"""

import asyncio
from collections import Counter

from dss.server.core.locks.journal import Journal, lock_name


class IdleStreams:
    """Wakes each waiting stream with the number of the last event that it may skip."""

    def __init__(self) -> None:
        self.by_prefix: dict[str, dict[asyncio.Future[int], None]] = {}
        self._prefix_lengths = Counter[int]()
        self._scanned = 0
        """The number of the last event that was compared with the waiting streams."""

    async def wait(self, prefix: str, newest: int, timeout_s: float) -> int:
        """Wait for an event after `newest` whose lock has `prefix`, for at most `timeout_s`.

        Return an event number up to which no event after `newest` has that prefix.
        """
        if not self.by_prefix:
            self._scanned = newest
        if prefix not in self.by_prefix:
            self.by_prefix[prefix] = {}
            self._prefix_lengths[len(prefix)] += 1
        woken: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        streams = self.by_prefix[prefix]
        streams[woken] = None
        try:
            await asyncio.wait((woken,), timeout=timeout_s)
        finally:
            del streams[woken]
            if not streams and not woken.done():
                self._forget(prefix)
        return woken.result() if woken.done() else self._scanned

    def scan(self, journal: Journal) -> None:
        """Wake the streams that the journal's new events concern."""
        if self._scanned < journal.oldest - 1:
            self.wake_all()  # The missing events may concern any stream.
            return
        for event in journal.since(self._scanned, journal.newest - self._scanned):
            name = lock_name(event)
            for length in list(self._prefix_lengths):
                if name[:length] in self.by_prefix:
                    self._wake(name[:length])
            if not self.by_prefix:
                return
            self._scanned += 1

    def wake_all(self) -> None:
        for prefix in list(self.by_prefix):
            self._wake(prefix)

    def _wake(self, prefix: str) -> None:
        for woken in self.by_prefix[prefix]:
            woken.set_result(self._scanned)
        self._forget(prefix)

    def _forget(self, prefix: str) -> None:
        del self.by_prefix[prefix]
        self._prefix_lengths[len(prefix)] -= 1
        if not self._prefix_lengths[len(prefix)]:
            del self._prefix_lengths[len(prefix)]
