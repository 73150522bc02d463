"""Runs the threads of this process one at a time, in a fixed order, on a virtual clock.

A thread runs until it waits: for a lock, a socket, a thread or a time. It then passes control to
the next thread, in order of creation, whose wait is over. If there is none, the clock jumps to the
earliest deadline. Computing takes no virtual time, so the machine's speed and load have no effect.
`benchmarks.counts.patches` routes the standard library's waits here.
"""

import math
import sys
import threading
from _thread import allocate_lock
from collections import Counter, defaultdict
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any

START_NS = 1_000 * 10**9
LIMIT_NS = START_NS + 600 * 10**9
"""A run that reaches this time waits for something that will not happen."""


class Usage:
    """What the threads of one node, or of the client, have done since the last `reset`."""

    def __init__(self) -> None:
        self.calls: list[CodeType] = []
        self.iterations = 0

    def reset(self) -> None:
        self.calls.clear()
        self.iterations = 0

    def trace(self, frame: FrameType, event: str, argument: object) -> None:
        self.calls.append(frame.f_code)

    def calls_by_code(self) -> list[tuple[CodeType, int]]:
        # Equal code objects can come from different files, so group them by identity.
        codes = {id(code): code for code in self.calls}
        return [(codes[key], count) for key, count in Counter(map(id, self.calls)).items()]


class _Thread:
    def __init__(self, owner: str) -> None:
        self.owner = owner
        self.is_ready: Callable[[], object] = lambda: True
        self.deadline_ns: float = math.inf
        self.outcome: Any = None
        """The last result of `is_ready`."""
        self.resume = allocate_lock()
        self.resume.acquire()


class Scheduler:
    """The clock and the threads. The thread that creates the scheduler belongs to the client."""

    def __init__(self) -> None:
        self.now_ns = START_NS
        self.usage: dict[str, Usage] = defaultdict(Usage)
        """By owner. A thread has the owner of the thread that started it, until `set_owner`."""
        self.is_tracing = False
        self._current = _Thread("client")
        self._threads = [self._current]

    @property
    def owner(self) -> str:
        return self._current.owner

    def set_owner(self, owner: str) -> None:
        self._current.owner = owner

    def set_tracing(self, is_tracing: bool) -> None:
        """Start or stop recording calls. The other threads follow when they next run."""
        self.is_tracing = is_tracing
        self._trace_current()

    def _trace_current(self) -> None:
        sys.settrace(self.usage[self.owner].trace if self.is_tracing else None)

    def wait(self, is_ready: Callable[[], Any], timeout_s: float | None = None) -> Any:
        """Let other threads run until `is_ready()` is true or the timeout passes, and return it."""
        sys.settrace(None)
        thread = self._current
        thread.is_ready = is_ready
        thread.deadline_ns = math.inf
        if timeout_s is not None:
            thread.deadline_ns = self.now_ns + 1_000 * math.ceil(timeout_s * 1e6)
        successor = self._next_after(self._threads.index(thread))
        if successor is not thread:
            self._switch_to(successor)
            thread.resume.acquire()
        self._trace_current()
        return thread.outcome

    def sleep(self, seconds: float) -> None:
        self.wait(bool, seconds)

    def adopt(self, thread: threading.Thread) -> None:
        """Schedule a thread that is about to start."""
        scheduled = _Thread(self.owner)
        self._threads.append(scheduled)
        bootstrap = thread._bootstrap  # noqa: SLF001

        def run() -> None:
            scheduled.resume.acquire()
            self._trace_current()
            try:
                bootstrap()
            finally:
                sys.settrace(None)
                thread.has_ended = True
                position = self._threads.index(scheduled)
                del self._threads[position]
                self._switch_to(self._next_after(position - 1))

        thread.has_ended = False
        thread._bootstrap = run  # noqa: SLF001

    def _switch_to(self, thread: _Thread) -> None:
        self._current = thread
        thread.resume.release()

    def _next_after(self, position: int) -> _Thread:
        order = self._threads[position + 1 :] + self._threads[: position + 1]
        for thread in order:
            thread.outcome = thread.is_ready()
            if thread.outcome or thread.deadline_ns <= self.now_ns:
                return thread
        earliest = min(order, key=lambda thread: thread.deadline_ns)
        if earliest.deadline_ns > LIMIT_NS:
            raise TimeoutError("the run has reached the limit of its virtual time")
        self.now_ns = int(earliest.deadline_ns)
        return earliest
