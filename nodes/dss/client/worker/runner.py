"""The worker's main loop: receives messages, runs their tasks, acks or nacks, and shuts down.

The worker receives only as many messages as it can start at once, so that no message waits behind a
long task while other workers are idle.
"""

from __future__ import annotations

import asyncio
import logging
import signal
from collections import deque
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any, Final, NamedTuple

from dss.base.errors import DssError, Invalid
from dss.client.clock import clock_s
from dss.client.queues import poison
from dss.client.queues.consumer import reason_of
from dss.client.queues.leases import Leases, retry_during_outage
from dss.client.queues.messages import Message
from dss.client.worker.attempts import Attempt, current_attempt, track_executor_calls
from dss.client.worker.deferrals import defer
from dss.client.worker.tasks import TaskBase
from dss.client.worker.threads import Threads

PROGRESS_S: Final = 10.0
"""The interval between progress log lines. A line is logged only if something has changed."""
CLEANUP_S: Final = 5.0
"""How long tasks that the shutdown cancelled get to clean up and to have their messages nacked."""
THREAD_POLL_S: Final = 0.05
"""How often the worker checks whether the threads of a cancelled task have ended."""

AnyTask = TaskBase[..., Any]

_log = logging.getLogger("dss.worker")


class _Call(NamedTuple):
    name: str
    args: list[Any]
    kwargs: dict[str, Any]


def _call_of(message: Message) -> _Call | None:
    """Parse a task message. Return None if it is malformed."""
    body = message.body if isinstance(message.body, dict) else {}
    name, args, kwargs = body.get("task"), body.get("args", []), body.get("kwargs", {})
    if isinstance(name, str) and isinstance(args, list) and isinstance(kwargs, dict):
        return _Call(name, args, kwargs)
    return None


def cut_off_reason(grace: float) -> str:
    """Return the failure reason to record for a task that did not finish before the shutdown."""
    return f"its worker was stopped, and it did not end in {grace:g} s"


class Run:
    """One run of a worker, from its start to the end of its graceful shutdown.

    Args:
        grace: seconds that running tasks get to finish after a stop.
        unknown_retries: how many times to requeue a message that this worker cannot run, so that
            other workers can try it.
    """

    def __init__(
        self,
        leases: Leases,
        tasks: Mapping[str, AnyTask],
        concurrency: int,
        grace: float,
        unknown_retries: int,
    ) -> None:
        self._queue = leases.queue
        self._tasks = tasks
        self._concurrency = concurrency
        self._grace = grace
        self._unknown_retries = unknown_retries
        self._leases = leases
        self._poison = poison.PoisonDetector(leases.queue)
        self._threads = Threads()
        self._jobs: dict[asyncio.Task[None], Message] = {}
        self._running: dict[str, Attempt] = {}
        """The task attempts in progress, by their message's receipt. This includes cancelled
        attempts whose threads have not ended.
        """
        self._grace_over = False
        """True once the grace period is over, so a cancellation now comes from the shutdown."""
        self._done = 0
        self._failed = 0

    async def until(self, stopping: asyncio.Event, force_stop: asyncio.Event) -> None:
        """Process messages until `stopping` is set, then shut down gracefully.

        Running tasks get `grace` seconds to finish, or less if `force_stop` is set first.

        Raises:
            DssError: the queue's nodes refuse this worker, or the queue was deleted.
        """
        track_executor_calls(asyncio.get_running_loop())
        receiving = asyncio.create_task(self._receive_messages())
        stopped = asyncio.create_task(stopping.wait())
        progress = asyncio.create_task(self._log_progress())
        cancelled = True
        try:
            await asyncio.wait((receiving, stopped), return_when=asyncio.FIRST_COMPLETED)
            cancelled = False
        finally:
            for task in (receiving, stopped):
                task.cancel()
            await asyncio.wait((receiving, stopped))  # messages that arrive late are released
            try:
                await self._finish(0.0 if cancelled else self._grace, force_stop)
                if not cancelled:
                    await self._wait_for_executors(force_stop)
            finally:
                progress.cancel()
                await self._end()
        if not receiving.cancelled():
            receiving.result()

    async def _prepare(self) -> None:
        """Create the queue if necessary, and increase its `max_deliveries` to allow all retries."""
        await self._queue.create()
        needed = 1 + max((task.rules.retries for task in self._tasks.values()), default=0)
        if (await self._queue.settings())["max_deliveries"] < needed:
            await self._queue.create(max_deliveries=needed)
            _log.info("queue %r: max_deliveries is %d now, for retries", self._queue.name, needed)

    async def _receive_messages(self) -> None:
        await retry_during_outage(self._queue, self._prepare)
        _log.info(
            "worker of queue %r: up to %d at a time of %s",
            self._queue.name, self._concurrency, ", ".join(self._tasks) or "no tasks",
        )  # fmt: skip
        self._leases.start()
        while True:
            while len(self._jobs) >= self._concurrency:
                await asyncio.wait(self._jobs, return_when=asyncio.FIRST_COMPLETED)
            free = self._concurrency - len(self._jobs)
            await self._start_jobs(deque(await self._leases.receive(free, None)))

    async def _start_jobs(self, messages: deque[Message]) -> None:
        """Start each message's task, yielding to the event loop after each one.

        Yielding lets the acks of finished tasks be sent even if the task functions block the loop.
        """
        try:
            suspect = None
            if self._concurrency > 1:
                suspect = await self._poison.select(messages, self._attempts_of)
            if suspect is not None:
                await self._run_alone(suspect, messages)
            while messages:
                message = messages.popleft()
                self._start(message, self._process_message(message))
                await asyncio.sleep(0)
        finally:
            await self._leases.release(*messages)  # the worker stopped before it could start these

    def _start(self, message: Message, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        job = asyncio.create_task(work)
        self._jobs[job] = message
        job.add_done_callback(self._jobs.pop)
        return job

    def _attempts_of(self, message: Message) -> int:
        call = _call_of(message)
        task = self._tasks.get(call.name) if call else None
        return 0 if task is None else 1 + task.rules.retries

    async def _run_alone(self, suspect: Message, messages: deque[Message]) -> None:
        """Run `suspect`, a message that may have crashed a worker, with no other task running.

        First requeue the other `messages`, and wait for the running tasks to finish.
        """
        _log.info("message %s runs alone, because it may have crashed a worker", suspect.id)
        await self._leases.release(*[one for one in messages if one is not suspect])
        messages.clear()
        messages.append(suspect)  # the caller releases it if the worker stops now
        if self._jobs:
            await asyncio.wait(self._jobs, timeout=poison.DRAIN_S)
        messages.clear()
        await asyncio.wait(
            [self._start(suspect, self._process_message(suspect))], timeout=poison.ALONE_S
        )

    async def _finish(self, grace: float, force_stop: asyncio.Event) -> None:
        if self._jobs and grace:
            _log.info("stopping: %d tasks have %g s to end", len(self._jobs), grace)
            all_done = asyncio.create_task(asyncio.wait(self._jobs))
            forced = asyncio.create_task(force_stop.wait())
            await asyncio.wait(
                (all_done, forced), timeout=grace, return_when=asyncio.FIRST_COMPLETED
            )
            all_done.cancel()
            forced.cancel()
        self._grace_over = True
        self._cancel(settling=False)
        await self._wait_for_jobs()

    async def _wait_for_jobs(self) -> None:
        if self._jobs:
            await asyncio.wait(self._jobs, timeout=CLEANUP_S)

    async def _wait_for_executors(self, force_stop: asyncio.Event) -> None:
        """Wait for the threads that cancelled tasks started with `asyncio.to_thread`.

        The tasks' messages stay leased meanwhile, so that they are not redelivered while the
        threads run. The wait does not delay the process's exit, because Python waits for these
        threads anyway.
        """
        attempts = [one for one in self._running.values() if one.blocks_exit]
        if not attempts or force_stop.is_set():
            return
        _log.warning(
            "waiting for the threads of %d cancelled tasks, such as %s; signal again to exit",
            len(attempts), attempts[0].name,
        )  # fmt: skip
        while not force_stop.is_set() and any(  # noqa: ASYNC110 (threads have no event to await)
            one.message.receipt in self._running for one in attempts
        ):
            await asyncio.sleep(THREAD_POLL_S)
        await self._wait_for_jobs()

    async def _end(self) -> None:
        self._cancel(settling=True)  # `Leases.end` retries their settlements once
        await self._leases.end(running=self._running.keys())
        self._threads.close()
        _log.info("worker of queue %r has stopped: %s", self._queue.name, self._progress())
        if self._running:
            _log.warning(
                "%d tasks are still running. They are redelivered when they have ended, or at most "
                "%g s after this process has exited or closed its client",
                len(self._running), self._leases.seconds,
            )  # fmt: skip

    def _cancel(self, *, settling: bool) -> None:
        """Cancel the asyncio tasks that process messages and are in the phase given by `settling`.

        If `settling` is True, cancel the tasks that are waiting for a node to confirm an ack, nack
        or reject. If it is False, cancel the tasks that have not reached that phase.
        """
        for job, message in self._jobs.items():
            if self._leases.is_settling(message) == settling:
                job.cancel()

    # --- one task ---------------------------------------------------------------------------

    async def _process_message(self, message: Message) -> None:
        try:
            if not await self._leases.is_leased(message):
                return
        except DssError as error:
            _log.error("%s of queue %r was not started: %s", message.id, self._queue.name, error)
            self._leases.drop(message)
            return
        call = _call_of(message)
        if call is None:
            schema = '{"task": "name", "args": […], "kwargs": {…}}'
            await self._dead_letter(message, f"not a task: its body is not {schema}")
            return
        try:
            task = self._task_named(call.name)
            args, kwargs = task.arguments(call.args, call.kwargs)
        except Invalid as error:
            if not await defer(self._leases, message, str(error), self._unknown_retries):
                advice = f"Start a worker that runs it, then: dss queue redrive {self._queue.name}"
                await self._dead_letter(message, f"{error!s:.500}. {advice}")
            return
        if message.tries > 1 + task.rules.retries:
            await self._dead_letter(
                message,
                f"{task.name}: its worker crashed, was stopped or lost the lease in the last of "
                f"{message.tries - 1} attempts",
            )
            return
        await self._attempt(message, task, partial(task.function, *args, **kwargs))

    def _task_named(self, name: str) -> AnyTask:
        if name not in self._tasks:
            known = ", ".join(self._tasks)
            raise Invalid(f"no task {name!r:.100} in this worker, which has {known:.380}")
        return self._tasks[name]

    async def _attempt(self, message: Message, task: AnyTask, function: Callable[[], Any]) -> None:
        attempt = self._running[message.receipt] = Attempt(task.name, message)
        current_attempt.set(attempt)
        try:
            async with asyncio.timeout(task.rules.timeout):
                if task.is_async:
                    await task.finish(function())
                else:
                    await task.finish(await self._threads.run(attempt.tracked(function)))
        except BaseException as error:  # PyO3's panics and gevent's Timeout are no Exception
            if asyncio._get_running_loop() is not attempt.loop:
                raise  # the loop has closed, and this coroutine is being garbage-collected
            if self._grace_over:
                attempt.abandon()
                if attempt.has_threads:
                    self._fail_after_threads(attempt, task)
                    return
            del self._running[message.receipt]
            await self._fail(message, task, error)
            if task.is_async and _may_be_ctrl_c(error):
                raise
        else:
            del self._running[message.receipt]
            self._done += 1
            await self._settle(self._queue.ack, message)

    def _fail_after_threads(self, attempt: Attempt, task: AnyTask) -> None:
        """Nack or dead-letter a cancelled task's message, once no thread runs the task's code.

        That may be after the worker's main loop has returned.
        """
        if attempt.has_threads:
            attempt.loop.call_later(THREAD_POLL_S, self._fail_after_threads, attempt, task)
            return

        async def fail() -> None:
            del self._running[attempt.message.receipt]
            await self._fail(attempt.message, task, asyncio.CancelledError())

        self._start(attempt.message, fail())

    async def _fail(self, message: Message, task: AnyTask, error: BaseException) -> None:
        self._failed += 1
        tries, attempts = message.tries, 1 + task.rules.retries
        reason = self._reason(task, error)
        if tries >= attempts:
            await self._dead_letter(message, reason, error)
            return
        backoff_s = 0.0 if self._grace_over else task.rules.backoff_s(tries)
        _log.warning(
            "%s %s failed, attempt %d of %d, retry in %.1f s: %s",
            task.name, message.id, tries, attempts, backoff_s, reason, exc_info=error,
        )  # fmt: skip
        await self._settle(self._queue.nack, message, delay=backoff_s, reason=reason)

    def _reason(self, task: AnyTask, error: BaseException) -> str:
        if self._grace_over:
            return cut_off_reason(self._grace)
        if isinstance(error, TimeoutError) and task.rules.timeout and not str(error):
            return f"it took longer than its timeout of {task.rules.timeout:g} s"
        return reason_of(error)

    async def _dead_letter(
        self, message: Message, reason: str, error: BaseException | None = None
    ) -> None:
        _log.error(
            "message %s is a dead letter of queue %r now: %s",
            message.id, self._queue.name, reason, exc_info=error,
        )  # fmt: skip
        await self._settle(self._queue.reject, message, reason=reason)

    async def _settle(self, settle: Callable[..., Any], message: Message, **more: Any) -> None:
        """Ack, nack or reject the message. Retry if cancelled, until the shutdown deadline.

        User code may cancel its own asyncio task, and the cancellation may arrive after the task
        function has returned. Without the retry, the message would stay leased until the worker
        stops.
        """
        while True:
            try:
                return await self._leases.settle(settle, message, **more)
            except asyncio.CancelledError:
                if self._grace_over:
                    raise

    # --- progress ---------------------------------------------------------------------------

    async def _log_progress(self) -> None:
        logged = self._progress()
        while True:
            await asyncio.sleep(PROGRESS_S)
            state = self._progress()
            if state != logged:
                logged = state
                _log.info("queue %r: %s", self._queue.name, state)

    def _progress(self) -> str:
        state = f"{self._done:,} done, {self._failed:,} failed, {len(self._running)} running"
        oldest = min(self._running.values(), key=lambda attempt: attempt.began_s, default=None)
        if oldest is None:
            return state
        return f"{state}, the longest for {clock_s() - oldest.began_s:.0f} s: {oldest.name}"


def _may_be_ctrl_c(error: BaseException) -> bool:
    """Return True if `error` is a KeyboardInterrupt that Python's SIGINT handler may have raised.

    Such an error must end the program, unlike one that a task raised itself.
    """
    handler = signal.getsignal(signal.SIGINT)
    return isinstance(error, KeyboardInterrupt) and handler is signal.default_int_handler
