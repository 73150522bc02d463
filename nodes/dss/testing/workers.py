"""Runs a worker in a test until it has no tasks left."""

import asyncio
import math
import time
from collections.abc import Coroutine, Generator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import contextmanager, nullcontext, suppress
from threading import Event
from typing import Any, Final, Literal, overload

from dss.base.errors import Conflict, DssError, Forbidden, Invalid, NotFound
from dss.client import Client, Queue, Worker, sync
from dss.client.checks import Duration, check_seconds
from dss.client.clock import clock_s
from dss.client.errors import Closed
from dss.client.queues.consumer import reason_of
from dss.client.worker.attempts import current_attempt
from dss.client.worker.base import WorkerBase
from dss.client.worker.reports import Failure
from dss.testing.delays import DelaySkipper, Skip, count_chosen_delays
from dss.testing.failures import caused_by, failures_of_children, reported_error, take_failures
from dss.testing.isolation import check_isolated
from dss.testing.outboxes import OutboxMonitor
from dss.testing.runs import RunMonitor
from dss.testing.schedules import send_runs

_POLL_S: Final = 0.01
_FORCE_AFTER_S: Final = 2.0
"""How long a stopping worker gets before its shutdown is forced."""
_REASONS_MAX: Final = 10
_CLOCK_PROBE_S: Final = 0.001
_CLOCK_PROBES_MAX: Final = 100
"""How many times its delay a timer gets to fire. Some clocks tick only every 16 ms."""


class _Run(Coroutine[Any, Any, None]):
    """A run that has ended, for the callers that pass it to an event loop nevertheless.

    It also annotates a pending run, because type checkers demand an `await` for a `Coroutine`.
    """

    def send(self, value: Any) -> Any:
        raise StopIteration

    def throw(self, kind: Any, value: Any = None, traceback: Any = None) -> Any:
        raise kind if value is None else value

    def close(self) -> None:
        pass

    def __await__(self) -> Generator[Any]:
        yield from ()


@overload
def run_until_empty(
    worker: sync.Worker,
    *,
    timeout: Duration = ...,
    delayed: bool = ...,
    check: bool = ...,
    skip: Literal["backoffs", "all", "nothing"] = ...,
    schedules: bool | Sequence[str] = ...,
    timers: bool | Sequence[str] = ...,
) -> None: ...
@overload
def run_until_empty(
    worker: Worker,
    *,
    timeout: Duration = ...,
    delayed: bool = ...,
    check: bool = ...,
    skip: Literal["backoffs", "all", "nothing"] = ...,
    schedules: bool | Sequence[str] = ...,
    timers: bool | Sequence[str] = ...,
) -> _Run: ...
def run_until_empty(
    worker: Worker | sync.Worker,
    *,
    timeout: Duration = 30,
    delayed: bool = True,
    check: bool = True,
    skip: Literal["backoffs", "all", "nothing"] = "nothing",
    schedules: bool | Sequence[str] = False,
    timers: bool | Sequence[str] = False,
) -> Coroutine[Any, Any, None] | None:
    """Run a worker until its queues are empty, including the tasks that its tasks send.

    In an `async def` test, await the result for an asyncio worker. Without a running event loop,
    the call blocks. A worker that is already running is only observed, and keeps running.

    A workflow runs until it has ended, or waits only for signals and for timers that are not
    skipped. Send the signal, and call this function again.

    Args:
        timeout: seconds after which TimeoutError is raised. Skipped backoffs count towards it,
            unless `skip` is "all".
        delayed: also wait for delayed tasks, which include retries, snoozed tasks, and the tasks
            that a pause or a delayed task holds back. With False, they stay queued,
            except for the retries that `skip="backoffs"` runs.
        check: raise AssertionError if a task became a dead letter. The error is also an instance
            of the task's own exception, which is its `__cause__`.
        skip: which delays end as soon as no task can run: the "backoffs" after errors, or "all",
            which adds those that your code has chosen, with `delay`, `at`, `Retry` or `Snooze`.
        schedules: the names of schedules to send once, now. With True, the worker's own run
            by the clock, as stored ones always do.
        timers: the names of the workflows' sleeps to end, and of their waits for a signal to time
            out, as soon as nothing else can run. With True, all of them, in the order of time.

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
    if skip == "all" and not delayed:
        raise Invalid('skip="all" runs delayed tasks, and delayed=False leaves them: pass only one')
    if current_attempt.get() is not None and worker._is_running:
        raise Invalid("a task cannot wait until its own queue is empty: call this in the test")
    timeout_s = check_seconds("timeout", timeout) / 1_000
    monitor = _Monitor(worker, timeout_s, delayed, check, skip, schedules, timers)
    if isinstance(worker, Worker):
        return _run_on_client_loop(worker, monitor)
    _run_blocking(worker, monitor)
    return None


class _Monitor:
    """Observes a worker's queues during one run."""

    def __init__(
        self,
        worker: WorkerBase[Any],
        timeout_s: float,
        delayed: bool,
        check: bool,
        skip: Skip,
        schedules: bool | Sequence[str],
        timers: bool | Sequence[str],
    ) -> None:
        self.worker_ended = Event()
        self.runs_schedules = schedules is True
        self._worker = worker
        self._queues = worker.queues
        self._timeout_s = timeout_s
        self._waits_for_delays = delayed
        self._check = check
        self._skips_nothing = skip == "nothing"
        self._skipper = DelaySkipper(skip, timeout_s, only_backoffs=not delayed)
        self._schedules = schedules
        self._outboxes = OutboxMonitor(worker)
        self.runs = RunMonitor(worker, timers)
        self._dead_before: dict[str, int] = {}
        self._timeout_text: str | None = None
        """Why the run has timed out, if it has."""
        self._ended_s = math.inf

    async def begin(self, client: Client) -> None:
        check_isolated(client)
        await _check_clock()
        stats = await self._stats(client)
        self._dead_before = {name: each["dead_lettered"] for name, each in stats.items()}
        await send_runs(self._worker, self._schedules, client)
        await self._outboxes.drain(client)

    async def until_empty(self, client: Client) -> None:
        """Return when the queues are empty, the worker has ended, or the run has timed out.

        The counts of different partitions are not read at one moment, so they can miss a task that
        another task has just sent. The queues must therefore be empty twice, with no send between.
        """
        end_s, sent_when_empty = clock_s() + self._timeout_s, None
        while not self.worker_ended.is_set():
            stats = await self._stats(client)
            left = await self.runs.discount(client, stats, has_delays=self._waits_for_delays)
            self._skipper.ignored = self.runs.suspended
            left += [
                f"{each[state]} {state} in {name!r}"
                for name, each in stats.items()
                for state in ("ready", "leased", "behind", "delayed")
                if each[state]
            ]
            left = left or await self._outboxes.drain(client)
            sent = sum(each["sent"] for each in stats.values())
            if not left and sent == sent_when_empty:
                if (timer := await self.runs.skip_next_timer(client)) is None:
                    return
                left = [timer]
            if left and (why := await self._skip_or_give_up(client, stats, end_s)):
                self._timeout_text = f"tasks are left {why}: {', '.join(left)}"
                self._ended_s = clock_s()
                return
            sent_when_empty = None if left else sent
            await asyncio.sleep(_POLL_S)

    async def _skip_or_give_up(
        self, client: Client, stats: dict[str, dict[str, Any]], end_s: float
    ) -> str | None:
        """Skip delays. Return the reason if the run is to time out."""
        if clock_s() >= end_s:
            return f"after {self._timeout_s:g} s"
        if futility := await self._skipper.advance(client, stats):
            return f"with a timeout of {self._timeout_s:g} s, and {futility}"
        return None

    async def check_failures(self, client: Client) -> None:
        """Raise the error of a run that has timed out, or in which a task has failed."""
        # The tasks that are cut off after a timeout are not its cause.
        failures = take_failures(self._queues, self._worker._started_s, self._ended_s)
        if self._timeout_text is not None:
            cause = next((one.error for one in reversed(failures) if one.error), None)
            cause = cause or await self._reported_retry(client)
            last = "" if cause is None else f" The last failure was {reason_of(cause)}"
            text = (
                f'{self._timeout_text}. Raise `timeout`, pass skip="all" to skip delays, or pass '
                f"delayed=False to leave delayed tasks and retries queued.{last}"
            )
            raise caused_by(TimeoutError(text), cause)
        if self._check:
            self._outboxes.check()
            has_waited = self._skips_nothing and any(not one.is_final for one in failures)
            advice = '. To fail without waiting for retries, pass skip="backoffs"' * has_waited
            for name, each in (await self._stats(client)).items():
                count = each["dead_lettered"] - self._dead_before.get(name, 0)
                final = [one for one in failures if one.is_final and one.queue == name]
                await _check_dead_letters(client.queue(name), count, final, advice)

    async def _reported_retry(self, client: Client) -> BaseException | None:
        """Return the failure of a delayed task, as its queue has recorded it."""
        for name in self._queues:
            with suppress(DssError):
                queue = client.queue(name)
                for message in await queue.peek(state="delayed"):
                    if error := reported_error(await queue.status(message.id)):
                        return error
        return None

    async def _stats(self, client: Client) -> dict[str, dict[str, Any]]:
        stats = {}
        for name in self._queues:
            with suppress(NotFound):
                queue = client.queue(name)
                stats[name] = await queue.stats()
                if not self._waits_for_delays:
                    stats[name] |= await self._without_delays(queue, stats[name])
        return stats

    async def _without_delays(self, queue: Queue, stats: dict[str, Any]) -> dict[str, int]:
        """Return the counts of the messages that a run with `delayed=False` waits for."""
        backoffs = 0
        if stats["delayed"] and not self._skips_nothing:
            # A subtraction also counts a retry that has become due since `stats` was read.
            backoffs = max(0, stats["delayed"] - await count_chosen_delays(queue))
        ready = await _count_unpaused(queue, stats) if stats["ready"] else 0
        # A message that is behind another one needs no count. That one is counted if it can run.
        return {"ready": ready, "behind": 0, "delayed": backoffs}


async def _count_unpaused(queue: Queue, stats: dict[str, Any]) -> int:
    """Return how many of a queue's ready messages no pause holds back."""
    if stats.get("pause_left_ms") or (await queue.settings())["paused"]:
        return 0
    paused = 0
    with suppress(Conflict):  # The queue is not fair.
        for override in await queue.key_overrides():
            if override["pause_left_ms"] or override["paused"]:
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


async def _check_dead_letters(
    queue: Queue, count: int, failures: list[Failure], advice: str
) -> None:
    """Raise AssertionError for the new dead letters of a queue.

    Args:
        count: the number of dead letters since the call of `run_until_empty`.
        failures: the recorded ones. A worker that was already running may have earlier ones.
    """
    failures = [failure for failure in failures if await _is_dead_letter(queue, failure)]
    if count <= 0 and not failures:
        return
    reasons: list[str | None] = [failure.reason for failure in failures]
    cause = next((failure.error for failure in failures if failure.error), None)
    if len(failures) < count:  # as after a crash of a child process
        letters = [letter async for letter in queue.dead_letters()]
        newest = sorted(letters, key=lambda letter: letter.dead or 0.0)[:count]
        reasons = [letter.reason for letter in newest] or reasons
        if cause is None and newest:
            with suppress(DssError):
                cause = reported_error(await queue.status(newest[-1].id))
    text = (
        f"{max(count, len(failures))} task(s) of queue {queue.name!r} failed; pass check=False to "
        f"allow that. The queue's dead letters have these reasons: {reasons[:_REASONS_MAX]}"
    )
    raise caused_by(AssertionError(text + advice), cause)


async def _is_dead_letter(queue: Queue, failure: Failure) -> bool:
    """Return False if the task has been redriven, or the cluster has been reset since."""
    with suppress(Conflict, Forbidden):  # The nodes or the token do not allow the lookup.
        return (await queue.status(failure.message_id)).state == "failed"
    return True


@contextmanager
def _configured(worker: WorkerBase[Any], monitor: _Monitor) -> Iterator[None]:
    """Adapt an idle worker to a test for the duration of the block."""
    options = worker._options
    worker._runs_schedules = monitor.runs_schedules
    worker.configure(health=None)  # Parallel tests would compete for the port.
    if isinstance(worker, Worker) and options.processes:  # An event loop cannot fork.
        worker.configure(processes=None, concurrency=options.slots)
    try:
        yield
    finally:
        worker._options, worker._runs_schedules = options, True


def _run_on_client_loop(worker: Worker, monitor: _Monitor) -> Coroutine[Any, Any, None]:
    """Return the run as a coroutine if the caller can await it. Otherwise complete it now."""
    if asyncio._get_running_loop() is not None:
        return _run_from_any_loop(worker, monitor)
    loop = _loop_of(worker)
    if not loop.is_running():
        loop.run_until_complete(_run(worker, monitor))
        return _Run()
    running = asyncio.run_coroutine_threadsafe(_run(worker, monitor), loop)
    try:
        while not wait([running], _FORCE_AFTER_S).done:
            if not loop.is_running():  # Nothing else would end this wait.
                raise Closed("the event loop of the worker's client has stopped during the run")
        running.result()
    finally:
        with suppress(RuntimeError):  # The loop has closed.
            running.cancel()
    return _Run()


async def _run_from_any_loop(worker: Worker, monitor: _Monitor) -> None:
    loop = _loop_of(worker)
    if loop is asyncio.get_running_loop() or not loop.is_running():
        await _run(worker, monitor)  # A client of an idle loop raises Closed, with advice.
    else:
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(_run(worker, monitor), loop))


def _loop_of(worker: Worker) -> asyncio.AbstractEventLoop:
    """Return the event loop of the worker's client, or raise Closed if it has disconnected."""
    affinity = worker.connected()._locks.affinity
    if not affinity.open or affinity.loop.is_closed():
        raise Closed(
            "the worker's client is closed: call run_until_empty while it is connected, such as "
            "inside `with TestClient(app)`"
        )
    return affinity.loop


async def _run(worker: Worker, monitor: _Monitor) -> None:
    client = worker.connected()
    await monitor.begin(client)
    with monitor.runs.skipping_timers():
        if worker._is_running:
            await monitor.until_empty(client)
        else:
            with _configured(worker, monitor):
                await _start_and_stop(worker, monitor)
    await monitor.check_failures(client)


async def _start_and_stop(worker: Worker, monitor: _Monitor) -> None:
    running = asyncio.create_task(worker.run(signals=False))
    running.add_done_callback(lambda _: monitor.worker_ended.set())
    try:
        await monitor.until_empty(worker.connected())
    finally:
        while not running.done():
            worker.stop()
            await asyncio.wait([running], timeout=_FORCE_AFTER_S)
        running.result()


def _run_blocking(worker: sync.Worker, monitor: _Monitor) -> None:
    client, forks = worker.connected(), worker._options.processes is not None
    if forks:  # The earlier failures in a running worker's children would go unnoticed.
        worker._check_idle()
    client.run(monitor.begin)
    with monitor.runs.skipping_timers():
        if worker._is_running:
            client.run(monitor.until_empty)
        else:
            with _configured(worker, monitor), failures_of_children() if forks else nullcontext():
                _start_and_stop_blocking(worker, monitor)
    client.run(monitor.check_failures)


def _start_and_stop_blocking(worker: sync.Worker, monitor: _Monitor) -> None:
    """Run the worker in this thread, which may have to fork, and the monitor in another one."""

    def stop_when_empty() -> None:
        try:
            worker.connected().run(monitor.until_empty)
        finally:
            while not monitor.worker_ended.is_set():
                worker.stop()
                monitor.worker_ended.wait(_FORCE_AFTER_S)

    with ThreadPoolExecutor(1, thread_name_prefix="dss-testing") as pool:
        stopping = pool.submit(stop_when_empty)
        try:
            worker.run(signals=False)
        finally:
            monitor.worker_ended.set()
        stopping.result()
