"""Extends a task's time limits by the time that the task has waited for the cluster.

Celery's limits include storing the result and sending the successors, so an outage would otherwise
fail a task that has done its work. Only the prefork and gevent pools enforce time limits.
"""

import time
from array import array
from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from itertools import chain
from typing import Any, Final

STALLED_S: Final = 0.5
"""The duration from which a request counts as waiting. Faster requests count as the task's own
work, or a task that sends in an endless loop would outlast its limit.
"""
RESUME_S: Final = 1.0
"""The extra time for a task that has waited, because its next requests have to reconnect."""
POLL_S: Final = 0.1
"""How often an overdue task is checked while it has a request in flight."""

_STARTED, _WAITED = range(2)


class WaitClock:
    """Measures how long one task has waited. Each request runs in a `with` block of the clock.

    Args:
        cells: two floats, which may be shared with another process: the start of the current
            request or 0, and the seconds waited before that request.
    """

    def __init__(self, cells: memoryview[float] | None = None) -> None:
        self._cells = array("d", (0.0, 0.0)) if cells is None else cells
        self._depth = 0

    def reset(self) -> None:
        """Start measuring a new task."""
        self._cells[_STARTED] = self._cells[_WAITED] = 0.0

    def __enter__(self) -> None:
        self._depth += 1
        if self._depth == 1:
            self._cells[_STARTED] = time.monotonic()

    def __exit__(self, *_: object) -> None:
        self._depth -= 1
        if not self._depth:
            if (elapsed_s := time.monotonic() - self._cells[_STARTED]) >= STALLED_S:
                self._cells[_WAITED] += elapsed_s
            self._cells[_STARTED] = 0.0

    def extensions(self, deadline_s: float) -> Iterator[float]:
        """Yield the delays after which a limit that fell due at `deadline_s` is enforced."""
        cells = self._cells
        while True:
            # A request in flight may be the first of an outage, which only its end shows.
            started_s = cells[_STARTED]
            while started_s and cells[_STARTED] == started_s:
                yield POLL_S
            left_s = deadline_s + cells[_WAITED] + RESUME_S - time.monotonic()
            if not cells[_WAITED] or left_s <= 0:
                return
            yield left_s


def extend_in_prefork(
    pool: Any,
    timer: Any,
    clock_of: Callable[[int], WaitClock],
    before_kill: Callable[[Any], Iterator[float]],
) -> None:
    """Extend the limits in a billiard pool.

    Args:
        clock_of: takes the index of a child process.
        before_kill: takes a child that has reached its hard limit, and yields further delays.
    """

    def on_due(enforce: Callable[[Any], None], limit: str, job: Any) -> None:
        child, _ = pool._process_by_pid(job._worker_pid)
        clock = WaitClock() if child is None else clock_of(child.index)
        delays = clock.extensions(job._time_accepted + (getattr(job, limit) or 0))
        if child is not None and limit == "_timeout":
            delays = chain(delays, before_kill(child))
        check(enforce, job, delays)

    def check(enforce: Callable[[Any], None], job: Any, delays: Iterator[float]) -> None:
        if job.ready():
            return
        if (delay_s := next(delays, None)) is None:
            enforce(job)
        else:
            timer.call_after(delay_s, check, (enforce, job, delays))

    # The handler enforces the limits during a shutdown, when the pool's event loop has ended.
    for owner in (pool, pool._timeout_handler):
        if hasattr(owner, "on_hard_timeout"):  # A pool may have no handler, or no event loop.
            owner.on_soft_timeout = partial(on_due, owner.on_soft_timeout, "_soft_timeout")
            owner.on_hard_timeout = partial(on_due, owner.on_hard_timeout, "_timeout")


def run_in_gevent(
    limit_s: float, clock: WaitClock, on_timeout: Callable[..., None], task: Callable[[], Any]
) -> Any:
    """Return the result of `task`, or call `on_timeout` and return None at its extended limit."""
    gevent = import_module("gevent")
    greenlet, deadline_s = gevent.getcurrent(), time.monotonic() + limit_s
    running = True

    def interrupt() -> None:
        if running:
            greenlet.throw(gevent.Timeout(limit_s))

    def watch() -> None:
        for delay_s in clock.extensions(deadline_s):
            gevent.sleep(delay_s)
        gevent.get_hub().loop.run_callback(interrupt)

    watcher = gevent.spawn_later(limit_s, watch)
    try:
        return task()
    except gevent.Timeout:
        pass
    finally:
        running = False
        watcher.kill(block=False)
    on_timeout(False, limit_s)
    return None
