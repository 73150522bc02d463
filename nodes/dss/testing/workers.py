"""Runs a worker in a test until it has no tasks left."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Coroutine, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from threading import Event
from typing import Any, Final, overload

from dss.base.errors import Conflict, Invalid, NotFound
from dss.client import Client, Queue, Worker, sync
from dss.client.checks import Duration, check_seconds
from dss.client.clock import clock_s

_POLL_S: Final = 0.01
_FORCE_AFTER_S: Final = 2.0
"""How long a stopping worker gets before its shutdown is forced."""
_REASONS_MAX: Final = 10
_CLOCK_PROBE_S: Final = 0.001
_CLOCK_PROBES_MAX: Final = 100
"""How many times its delay a timer gets to fire. Some clocks tick only every 16 ms."""


@overload
def run_until_empty(
    worker: sync.Worker, *, timeout: Duration = ..., delayed: bool = ..., check: bool = ...
) -> None: ...
@overload
def run_until_empty(
    worker: Worker, *, timeout: Duration = ..., delayed: bool = ..., check: bool = ...
) -> Coroutine[Any, Any, None]: ...
def run_until_empty(
    worker: Worker | sync.Worker,
    *,
    timeout: Duration = 30,
    delayed: bool = True,
    check: bool = True,
) -> Coroutine[Any, Any, None] | None:
    """Run a worker until its queues are empty, including the tasks that its tasks send.

    With an asyncio worker, await the result.

    Args:
        timeout: seconds after which the worker is stopped and TimeoutError is raised.
        delayed: also wait for delayed tasks, which include retries, snoozed tasks, and the tasks
            behind a timed pause.
        check: raise AssertionError if a task became a dead letter during the run.

    Example:
        worker = Worker(client)
        resize = worker.task("resize")(print)
        resize.send("a.png")
        run_until_empty(worker)
    """
    if not isinstance(worker, Worker | sync.Worker):
        raise Invalid(
            f"run_until_empty takes a DSS Worker, not {type(worker).__name__}: for Celery or "
            "Dramatiq, use that library's own test worker"
        )
    monitor = _Monitor(worker.queues, check_seconds("timeout", timeout) / 1_000, delayed, check)
    if isinstance(worker, Worker):
        return _run(worker, monitor)
    _run_blocking(worker, monitor)
    return None


class _Monitor:
    """Observes a worker's queues during one run."""

    def __init__(self, queues: Sequence[str], timeout_s: float, delayed: bool, check: bool) -> None:
        self.worker_ended = Event()
        self._queues = queues
        self._timeout_s = timeout_s
        self._states = ("ready", "leased", "behind", *(("delayed",) if delayed else ()))
        self._check = check
        self._dead_before: dict[str, int] = {}

    async def begin(self, client: Client) -> None:
        await _check_clock()
        stats = await self._stats(client)
        self._dead_before = {name: each["dead_lettered"] for name, each in stats.items()}

    async def until_empty(self, client: Client) -> None:
        """Return when the queues are empty or the worker has ended, or raise TimeoutError.

        The counts of different partitions are not read at one moment, so they can miss a task that
        another task has just sent. The queues must therefore be empty twice, with no send between.
        """
        end_s, sent_when_empty = clock_s() + self._timeout_s, None
        while not self.worker_ended.is_set():
            stats = await self._stats(client)
            left = [
                f"{each[state]} {state} in {name!r}"
                for name, each in stats.items()
                for state in self._states
                if each[state]
            ]
            sent = sum(each["sent"] for each in stats.values())
            if not left and sent == sent_when_empty:
                return
            if left and clock_s() >= end_s:
                raise TimeoutError(
                    f"tasks are left after {self._timeout_s:g} s: {', '.join(left)}. Raise "
                    "`timeout`, or pass delayed=False to leave delayed tasks and retries queued"
                )
            sent_when_empty = None if left else sent
            await asyncio.sleep(_POLL_S)

    async def check_failures(self, client: Client) -> None:
        if not self._check:
            return
        for name, each in (await self._stats(client)).items():
            if count := each["dead_lettered"] - self._dead_before.get(name, 0):
                reasons = [letter.reason async for letter in client.queue(name).dead_letters()]
                raise AssertionError(
                    f"{count} task(s) of queue {name!r} failed; pass check=False to allow that. "
                    f"The queue's dead letters have these reasons: {reasons[-_REASONS_MAX:]}"
                )

    async def _stats(self, client: Client) -> dict[str, dict[str, Any]]:
        stats = {}
        for name in self._queues:
            with suppress(NotFound):
                each = stats[name] = await client.queue(name).stats()
                if "delayed" not in self._states and each["ready"]:
                    each["ready"] = await _count_unpaused(client.queue(name), each)
        return stats


async def _count_unpaused(queue: Queue, stats: dict[str, Any]) -> int:
    """Return how many of a queue's ready messages no timed pause holds back."""
    if stats.get("pause_left_ms"):
        return 0
    paused = 0
    with suppress(Conflict):  # The queue is not fair.
        for override in await queue.key_overrides():
            if override["pause_left_ms"]:
                paused += (await queue.key_stats(override["key"]))["ready"]
    return int(stats["ready"] - paused)


async def _check_clock() -> None:
    """Raise Invalid if the event loop's timers do not fire, so that no timeout could end a run."""
    fired = Event()
    timer = asyncio.get_running_loop().call_later(_CLOCK_PROBE_S, fired.set)
    for _ in range(_CLOCK_PROBES_MAX):
        await asyncio.to_thread(time.sleep, _CLOCK_PROBE_S)
        if fired.is_set():
            return
    timer.cancel()
    raise Invalid(
        "a worker cannot run while the event loop's clock is frozen: with freezegun, use "
        "freeze_time(..., real_asyncio=True)"
    )


async def _run(worker: Worker, monitor: _Monitor) -> None:
    client = worker.connected()
    await monitor.begin(client)
    running = asyncio.create_task(worker.run(signals=False))
    running.add_done_callback(lambda _: monitor.worker_ended.set())
    try:
        await monitor.until_empty(client)
    finally:
        while not running.done():
            worker.stop()
            await asyncio.wait([running], timeout=_FORCE_AFTER_S)
        running.result()
    await monitor.check_failures(client)


def _run_blocking(worker: sync.Worker, monitor: _Monitor) -> None:
    """Run the worker in this thread, which may have to fork, and the monitor in another one."""

    def stop_when_empty() -> None:
        try:
            client.run(monitor.until_empty)
        finally:
            while not monitor.worker_ended.is_set():
                worker.stop()
                monitor.worker_ended.wait(_FORCE_AFTER_S)

    client = worker.connected()
    client.run(monitor.begin)
    with ThreadPoolExecutor(1, thread_name_prefix="dss-testing") as pool:
        stopping = pool.submit(stop_when_empty)
        try:
            worker.run(signals=False)
        finally:
            monitor.worker_ended.set()
        stopping.result()
    client.run(monitor.check_failures)
