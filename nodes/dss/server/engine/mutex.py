"""A mutex for jobs that run on callbacks instead of coroutines."""

from collections import deque
from collections.abc import Callable


class Mutex:
    """A FIFO mutex. Each job calls `release` when it has finished."""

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
        assert self.busy, "the mutex was released twice"
        if self._waiting:
            self._waiting.popleft()()
        else:
            self.busy = False
