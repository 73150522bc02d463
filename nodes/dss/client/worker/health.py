"""Decides whether a worker is live and ready. `health_server.py` reports that over HTTP.

A worker is *live* unless a restart is the cure: one of its event loops is blocked, an essential
background task has ended, or its child processes die while they start. An outage of the cluster,
long tasks and a shutdown do not count.

A worker is *ready* from when each of its processes has run its start hooks and reached its queues,
until it is no longer live or starts to shut down.

The limit for a blocked loop is the worker's `lease`, after which its tasks count as stalled.
"""

import asyncio
import mmap
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from dss.base.tasks import supervised
from dss.client.worker.options import WorkerOptions

CHECK_INTERVAL_S: Final = 0.5
"""How often a thread checks that the event loop of its process runs callbacks."""
FAILED_STARTS_MAX: Final = 3
"""How many children in a row may die before they are ready. One can be a kill by chance."""

_READY_QUEUES, _CHECKED_S, _BLOCKED_S = range(3)


class Health(NamedTuple):
    """What a probe learns. `detail` is a fixed text, because anyone may read it."""

    is_live: bool
    is_ready: bool
    detail: str


READY: Final = Health(True, True, "ready")
STARTING: Final = Health(True, False, "starting, or waiting for the cluster")
STOPPING: Final = Health(True, False, "shutting down")
BLOCKED: Final = Health(False, False, "an event loop is blocked")
BROKEN: Final = Health(False, False, "an essential background task has ended")
CANNOT_START: Final = Health(False, False, "the child processes die while they start")


class ProcessHealth:
    """The state of one process, in shared memory. For a child, create it before the fork."""

    def __init__(self) -> None:
        self._shared = memoryview(mmap.mmap(-1, mmap.PAGESIZE)).cast("d")

    @property
    def ready_queues(self) -> int:
        """How many of its queues the process has reached."""
        return int(self._shared[_READY_QUEUES])

    def count_ready_queue(self) -> None:
        self._shared[_READY_QUEUES] += 1

    def reset_ready_queues(self) -> None:
        self._shared[_READY_QUEUES] = 0

    def is_blocked(self, limit_s: float) -> bool:
        """Return True if the event loop has stalled for that long, while other threads ran."""
        return self._shared[_BLOCKED_S] >= limit_s

    def is_frozen(self, limit_s: float) -> bool:
        """Return True if all threads have stalled for that long, as when a task holds the GIL."""
        checked_s = self._shared[_CHECKED_S]
        return checked_s > 0 and time.monotonic() - checked_s >= limit_s + CHECK_INTERVAL_S

    @supervised
    def watch(self, loop: asyncio.AbstractEventLoop, ended: threading.Event) -> None:
        """Measure for how long `loop` is blocked, until `ended` is set. Call this in a thread."""
        responded = threading.Event()
        responded.set()
        with suppress(RuntimeError):  # the loop is closed
            while not ended.is_set():
                self._shared[_CHECKED_S] = time.monotonic()
                if responded.is_set():
                    responded.clear()
                    self._shared[_BLOCKED_S] = 0
                    loop.call_soon_threadsafe(responded.set)
                else:  # Counting checks leaves out the time in which this thread could not run.
                    self._shared[_BLOCKED_S] += CHECK_INTERVAL_S
                ended.wait(CHECK_INTERVAL_S)
        self._shared[_CHECKED_S] = self._shared[_BLOCKED_S] = 0


class ChildState(NamedTuple):
    """A running child process."""

    health: ProcessHealth
    age_s: float
    has_tasks: bool


class ChildrenState(NamedTuple):
    """What a parent knows about its child processes."""

    running: Sequence[ChildState]
    have_started: bool
    """True once as many children as the worker needs have been ready."""
    failed_starts: int
    is_stopping: bool


class WorkerHealth:
    """The health of one run of a worker.

    Args:
        queues: the number of the worker's queues.
    """

    def __init__(self, options: WorkerOptions, queues: int) -> None:
        self.process = ProcessHealth()
        """The state of the calling process. A child replaces it with its own."""
        self.children: Callable[[], ChildrenState] | None = None
        self.failure = ""
        """Why an essential background task has ended, if one has."""
        self._queues = queues
        self._limit_s = options.lease_s
        self._is_probed = options.health is not None
        self._ended = threading.Event()

    def watch_loop(self) -> None:
        """Watch the running event loop until `close`, if the worker has a health endpoint."""
        self._ended = threading.Event()  # a forked child must not use its parent's locks
        if self._is_probed:
            args = (asyncio.get_running_loop(), self._ended)
            threading.Thread(
                target=self.process.watch, args=args, name="dss-loop-watch", daemon=True
            ).start()

    def close(self) -> None:
        self._ended.set()

    def reset(self) -> None:
        """Become unready, because the worker has failed and may start again within this run."""
        self.close()
        self.process.reset_ready_queues()

    def check(self) -> Health:
        """Return the worker's health. Any thread of its main process may call this."""
        children = self.children() if self.children else None
        if children and children.is_stopping:
            return STOPPING
        if self.process.is_blocked(self._limit_s):
            return BLOCKED
        if children:
            return self._check_children(children)
        return READY if self.process.ready_queues >= self._queues else STARTING

    def _check_children(self, children: ChildrenState) -> Health:
        if children.failed_starts >= FAILED_STARTS_MAX:
            return CANNOT_START
        if any(map(self._is_stalled, children.running)):
            return BLOCKED
        # A worker that replaces a child after `max_tasks` stays ready, unless that takes long.
        is_late = any(
            child.health.ready_queues < self._queues and child.age_s >= self._limit_s
            for child in children.running
        )
        return READY if children.have_started and not is_late else STARTING

    def _is_stalled(self, child: ChildState) -> bool:
        if child.health.is_blocked(self._limit_s):
            return True
        # A child's task may hold the GIL for long, because the parent extends its lease.
        return child.health.is_frozen(self._limit_s) and not child.has_tasks
