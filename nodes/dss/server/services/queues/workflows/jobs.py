"""Runs a job for each key that needs one, a few at a time, and retries it until it succeeds."""

import asyncio
import heapq
import logging
import math
from collections import deque
from collections.abc import Awaitable, Callable
from itertools import count
from typing import Final

from dss.base.backoff import Backoff
from dss.base.errors import DssError
from dss.base.tasks import TaskSet, essential

log = logging.getLogger("dss.queues")

BACKOFF: Final = Backoff(0.05, 10.0, jitter=True)
WARN_AFTER: Final = 10
"""After this many failures in a row, which take about half a minute, a job's error is logged."""
WARN_EVERY_S: Final = 60.0


class Jobs[Key]:
    """At most one job runs for a key. A key that is added meanwhile gets another one afterwards.

    Args:
        job: does a key's work. It raises DssError to be retried after a backoff.
        name: says in a warning what a job does.
    """

    def __init__(self, job: Callable[[Key], Awaitable[None]], name: str, at_once: int) -> None:
        self._job = job
        self._name = name
        self._at_once = at_once
        self._loop = asyncio.get_running_loop()
        self._ready: deque[Key] = deque()
        self._queued: set[Key] = set()
        """The keys in `_ready`, and the running ones that need another job."""
        self._running: set[Key] = set()
        self._due_s: dict[Key, float] = {}
        self._delayed: list[tuple[float, int, Key]] = []
        """A heap. An item is void if it differs from `_due_s`."""
        self._serial = count()
        self._timer: asyncio.TimerHandle | None = None
        self._timer_s = math.inf
        """When the timer fires. uvloop's handle for a very short delay does not know that."""
        self._failures: dict[Key, int] = {}
        self._warned_s = -WARN_EVERY_S
        self._workers = 0
        self._tasks = TaskSet()

    @property
    def backlog(self) -> int:
        return len(self._ready)

    def stop(self) -> None:
        self._tasks.cancel()
        if self._timer is not None:
            self._timer.cancel()

    def add(self, key: Key) -> None:
        self._due_s.pop(key, None)
        if key not in self._queued:
            self._queued.add(key)
            if key not in self._running:
                self._ready.append(key)
                if self._workers < self._at_once:
                    self._workers += 1
                    self._tasks.spawn(self._work())

    def add_later(self, key: Key, delay_s: float) -> None:
        """Add a key after `delay_s`, unless it is due earlier."""
        due_s = self._loop.time() + delay_s
        if key in self._queued or self._due_s.get(key, due_s + 1) <= due_s:
            return
        self._due_s[key] = due_s
        heapq.heappush(self._delayed, (due_s, next(self._serial), key))
        if due_s < self._timer_s:
            self._set_timer()

    def note_progress(self, key: Key) -> None:
        """Reset the backoff of a job that has done some of its work."""
        self._failures.pop(key, None)

    def _set_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer_s = self._delayed[0][0] if self._delayed else math.inf
        self._timer = self._loop.call_at(self._timer_s, self._add_due) if self._delayed else None

    @essential
    def _add_due(self) -> None:
        now_s = max(self._loop.time(), self._timer_s)
        while self._delayed and self._delayed[0][0] <= now_s:
            due_s, _, key = heapq.heappop(self._delayed)
            if self._due_s.get(key) == due_s:
                self.add(key)
        self._set_timer()

    @essential
    async def _work(self) -> None:
        try:
            while self._ready:
                key = self._ready.popleft()
                self._queued.remove(key)
                self._running.add(key)
                await self._run(key)
                self._running.remove(key)
                if key in self._queued:
                    self._ready.append(key)
                await asyncio.sleep(0)  # A job may return without waiting.
        finally:
            self._workers -= 1

    async def _run(self, key: Key) -> None:
        try:
            await self._job(key)
        except AssertionError:
            raise
        except Exception as error:
            failures = self._failures[key] = self._failures.get(key, 0) + 1
            self.add_later(key, BACKOFF.delay_s(failures - 1))
            is_expected = isinstance(error, DssError)
            if isinstance(error, DssError) and error.code == "backup_running":
                return  # A long backup is no problem.
            is_due = self._loop.time() >= self._warned_s + WARN_EVERY_S
            if is_due and (failures >= WARN_AFTER or not is_expected):
                self._warned_s = self._loop.time()
                log.warning("still trying to %s: %s", self._name, error, exc_info=not is_expected)
        else:
            self._failures.pop(key, None)
