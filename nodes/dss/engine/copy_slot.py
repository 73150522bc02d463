"""A mutex for jobs that hold an in-memory copy of a large state machine.

Saving a snapshot, exporting one for a backup and installing one from the leader each need about as
much memory as the state itself. Because only one such job runs at a time, a node needs spare memory
for only one copy of its largest Raft group's state.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable


class CopySlot:
    """A FIFO mutex for jobs that copy a large state machine in memory.

    Each job calls `release` once it has freed its copy.
    """

    def __init__(self) -> None:
        self.busy = False
        self._waiting: deque[Callable[[], None]] = deque()

    def acquire(self, start: Callable[[], None]) -> None:
        """Acquire the mutex and call `start`: now if it is free, or else after all earlier jobs."""
        if self.busy:
            self._waiting.append(start)
        else:
            self.busy = True
            start()

    def release(self) -> None:
        assert self.busy, "the copy slot was released twice"
        if self._waiting:
            self._waiting.popleft()()
        else:
            self.busy = False
