"""The worker's main loop: receives messages, runs their tasks, acks or nacks, and shuts down.

The worker receives only as many messages as it can start at once, so that no message waits behind a
long task while other workers are idle.

A worker has one `QueueRunner` for each of its queues, and they share the task slots of the process
(queues/slots.py).
"""

import asyncio
import logging
import signal
from collections import deque
from collections.abc import Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from functools import partial
from typing import Any, Final, Literal, NamedTuple

from dss.base.errors import DssError, Indeterminate, Invalid, NotFound
from dss.base.heartbeats import OutboxLag, Outcome, unknown_task_reason
from dss.base.limits import QUEUE_DELIVERIES_MAX
from dss.base.task_formats import CANCELLED_REASON
from dss.base.tasks import TaskSet, supervised
from dss.client.cache.cache import Cache
from dss.client.clock import clock_s
from dss.client.errors import RETRYABLE
from dss.client.queues.consumer import reason_of
from dss.client.queues.deferrals import defer, defer_foreign
from dss.client.queues.error_groups import leaves_of
from dss.client.queues.heartbeat import Sample
from dss.client.queues.leases import OUTAGE_S, Leases, retry_during_outage
from dss.client.queues.messages import Message
from dss.client.queues.requests import Ending
from dss.client.queues.settings import apply_settings, create_queue, without_managed
from dss.client.queues.snooze import pauses_in, snooze_in
from dss.client.queues.subscription import Request, Subscription
from dss.client.queues.task_logs import TaskLabel, label_of, log_task, task_id_of
from dss.client.worker.activity import describe
from dss.client.worker.attempts import (
    SHUTDOWN_GRACE_S,
    Attempt,
    current_attempt,
    track_executor_calls,
)
from dss.client.worker.capacity import Capacity
from dss.client.worker.declared_settings import refuse_dead_letters
from dss.client.worker.django_connections import django_has_databases, fresh_connections
from dss.client.worker.errors import Reject, is_rejection, is_retry_request, retry_delay_s
from dss.client.worker.forced_stops import RUN_CANCELLED, ForcedStop, grace_over_reason
from dss.client.worker.hooks import Hooks, TaskCall
from dss.client.worker.options import WorkerOptions
from dss.client.worker.reports import Failure, Reporter, failure_listeners
from dss.client.worker.results import check_may_store, outcome_of, store_error, store_value
from dss.client.worker.sending import SendableTask
from dss.client.worker.shared_leases import SharedLeases
from dss.client.worker.tasks import timeout_reason
from dss.client.worker.threads import Threads

PROGRESS_S: Final = 10.0
"""The interval between progress log lines. A line is logged only if something has changed."""
CLEANUP_S: Final = 5.0
"""How long a task gets to clean up after the shutdown or its timeout has cancelled it."""
THREAD_POLL_S: Final = 0.05
"""How often the worker checks whether the threads of a cancelled task have ended."""

AnyTask = SendableTask[..., Any]

_log = logging.getLogger("dss.worker")


class _Call(NamedTuple):
    name: str
    args: list[Any]
    kwargs: dict[str, Any]
    hints: Any


def _call_of(message: Message) -> _Call | None:
    """Parse a task message. Return None if it is malformed."""
    body = message.body if isinstance(message.body, dict) else {}
    name, args, kwargs = body.get("task"), body.get("args", []), body.get("kwargs", {})
    if isinstance(name, str) and isinstance(args, list) and isinstance(kwargs, dict):
        return _Call(name, args, kwargs, body.get("dss_hints"))
    return None


def _deliveries_for(task: AnyTask) -> int:
    """Return the `max_deliveries` that a task needs.

    A task with results needs one more than its attempts. If its worker dies in the last attempt,
    another worker must receive the message to store the failure.
    """
    policy = task.retry_policy
    return min(1 + policy.retries + (policy.result_ttl is not None), QUEUE_DELIVERIES_MAX)


class WorkerContext(NamedTuple):
    """The state that the queue runners of one process share."""

    tasks: Mapping[str, AnyTask]
    options: WorkerOptions
    hooks: Hooks
    capacity: Capacity
    cache: Cache
    reporter: Reporter
    framework: str = "worker"
    outbox_lag: Callable[[], OutboxLag | None] = lambda: None
    on_ready: Callable[[], None] = lambda: None
    """Called once for each queue, when its runner starts to receive."""


async def run_queues(
    queues: Sequence[Leases],
    context: WorkerContext,
    stopping: asyncio.Event,
    force_stop: ForcedStop,
) -> None:
    """Process the messages of all queues, with one runner each. An error in one stops them all."""

    async def run(leases: Leases) -> None:
        try:
            runner = QueueRunner(leases, context, only_queue=len(queues) == 1)
            await runner.until(stopping, force_stop)
        finally:
            stopping.set()

    if len(queues) == 1:
        await run(queues[0])
        return
    for error in await asyncio.gather(*map(run, queues), return_exceptions=True):
        if error is not None:
            raise error


class QueueRunner:
    """One run of a worker on one queue, from its start to the end of its graceful shutdown."""

    def __init__(self, leases: Leases, context: WorkerContext, *, only_queue: bool) -> None:
        self._queue = leases.queue
        self._tasks, options, self._hooks, self._capacity, self._cache, self._reporter, *_ = context
        self._outbox_lag = context.outbox_lag
        self._framework = context.framework
        self._on_ready = context.on_ready
        self._has_own_process = isinstance(leases, SharedLeases) and options.slots == 1
        """True if killing a task's process affects no other task."""
        self._concurrency = options.slots
        self._grace = options.grace_s
        self._requeues_on_shutdown = options.requeue_on_shutdown
        self._unknown_retries = options.unknown_retries
        self._settings = options.settings_of(self._queue.name)
        self._leases = leases
        leases.usual_ending = Ending("succeeded")
        self._stops = TaskSet()
        self._subscription = Subscription(
            leases, self._capacity.slots, self._attempts_of, reads_limits=not only_queue
        )
        self._threads = Threads()
        self._jobs: dict[asyncio.Task[None], Message] = {}
        self._running: dict[str, Attempt] = {}
        """The task attempts in progress, by their message's receipt. This includes cancelled
        attempts whose threads have not ended.
        """
        self._grace_over = False
        """True once the grace period is over, so a cancellation now comes from the shutdown."""
        self._cut_off_reason = grace_over_reason(self._grace)
        self._done = 0
        self._failed = 0

    async def until(self, stopping: asyncio.Event, force_stop: ForcedStop) -> None:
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
            self._capacity.slots.drain()
            if cancelled:
                self._cut_off_reason = RUN_CANCELLED
            try:
                await self._finish(0.0 if cancelled else self._grace, force_stop)
                if not cancelled:
                    await self._wait_for_executors(force_stop)
            finally:
                progress.cancel()
                await self._end()
        if not receiving.cancelled():
            receiving.result()
        elif not stopping.is_set():  # Returning would look like a graceful shutdown.
            raise DssError(f"other code has cancelled the worker of queue {self._queue.name!r}")

    async def _prepare(self) -> None:
        """Create the queue if necessary, and increase its `max_deliveries` to allow all retries."""
        try:  # unlike `create`, this works while the lock nodes are unavailable
            settings = await self._queue.settings()
        except NotFound:
            await create_queue(self._queue, self._settings)
            settings = await self._queue.settings()
        needed = max(map(_deliveries_for, self._tasks.values()), default=1)
        raised = {"max_deliveries": needed} if settings["max_deliveries"] < needed else {}
        if without_managed(self._queue.name, settings, raised):
            await self._queue.create(max_deliveries=needed)
            _log.info("queue %r: max_deliveries is %d now, for retries", self._queue.name, needed)

    async def _receive_messages(self) -> None:
        installation = self._queue.installation
        resets = installation.resets
        await retry_during_outage(self._queue.name, self._prepare)
        self._subscription.heartbeats.start(self._sample)
        own_tasks = [task for task in self._tasks.values() if task.queue == self._queue.name]
        if any(task.retry_policy.result_ttl is not None for task in own_tasks):
            await check_may_store(self._cache, self._queue.name)
        _log.info(
            "worker of queue %r: up to %d at a time of %s",
            self._queue.name, self._concurrency, ", ".join(self._tasks) or "no tasks",
        )  # fmt: skip
        self._on_ready()
        while True:
            try:
                if resets != installation.resets:
                    resets = installation.resets
                    await retry_during_outage(self._queue.name, self._prepare_after_reset)
                await self._start_jobs(await self._subscription.receive(self._concurrency, None))
            except NotFound:
                if resets == installation.resets:  # The queue was deleted on purpose.
                    raise

    async def _prepare_after_reset(self) -> None:
        """Set up the queue as at the worker's start. A producer may have created it already."""
        await apply_settings(self._queue, self._settings or {})
        await self._prepare()

    async def _start_jobs(self, received: list[Message]) -> None:
        messages, capacity = deque(received), self._capacity
        capacity.received += len(messages)
        try:
            refuse_dead_letters(self._queue.name, messages)
            async with capacity.starting:
                await capacity.prepare_to_start()
                await self._start_each(messages)
        finally:
            if messages:  # the process is stopping
                capacity.received -= len(messages)
                self._subscription.undo_start(messages[0])
                self._subscription.release(*messages)

    async def _start_each(self, messages: deque[Message]) -> None:
        """Start each message's task, and record the attempts at the node.

        An `async def` task may block the loop or crash before the next one starts. Each start is
        therefore sent separately, together with the acks of the tasks that have finished.
        """
        while messages and not self._capacity.is_recycled:
            call = _call_of(messages[0])
            task = None if call is None else self._tasks.get(call.name)
            start = None
            if task is not None and not self._subscription.is_exhausted(messages[0]):
                start = self._subscription.record_start(messages[0])
            is_async = task is not None and task.is_async
            if is_async and await self._subscription.flush():
                start = None
            if not self._capacity.is_recycled:
                message = messages.popleft()
                self._capacity.received -= 1
                self._start(message, self._process_message(message, call, start))
            if is_async:
                await asyncio.sleep(0)

    def _start(self, message: Message, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        job = asyncio.create_task(work)
        self._jobs[job] = message
        self._capacity.occupy(job)
        job.add_done_callback(self._on_job_done)
        return job

    def _on_job_done(self, job: asyncio.Task[None]) -> None:
        del self._jobs[job]
        self._capacity.release(job)

    def _task_of(self, message: Message) -> AnyTask | None:
        call = _call_of(message)
        return None if call is None else self._tasks.get(call.name)

    def _attempts_of(self, message: Message) -> int:
        task = self._task_of(message)
        return 0 if task is None else 1 + task.retry_policy.retries

    async def _finish(self, grace: float, force_stop: ForcedStop) -> None:
        if self._jobs and grace:
            _log.info("stopping: %d tasks have %g s to end", len(self._jobs), grace)
            all_done = asyncio.create_task(asyncio.wait(self._jobs))
            forced = asyncio.create_task(force_stop.wait())
            await asyncio.wait(
                (all_done, forced), timeout=grace, return_when=asyncio.FIRST_COMPLETED
            )
            all_done.cancel()
            forced.cancel()
            if force_stop.is_set():
                self._cut_off_reason = force_stop.reason
        self._grace_over = True
        for attempt in self._running.values():
            was_ending = attempt.is_cancelled or _has_timed_out(attempt)
            attempt.is_requeued = self._requeues_on_shutdown and not was_ending
        self._cancel(settling=False)
        await self._wait_for_jobs()
        # The client closes after this, which releases the locks that the tasks hold.
        while any(attempt.is_stopping_subprocesses for attempt in self._running.values()):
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
        for attempt in attempts:
            text = "waiting for the threads of %s, which was cut off; signal again to exit"
            log_task(_log, logging.WARNING, self._label(attempt.message), text)
        while not force_stop.is_set() and any(  # noqa: ASYNC110 (threads have no event to await)
            one.message.receipt in self._running for one in attempts
        ):
            await asyncio.sleep(THREAD_POLL_S)
        await self._wait_for_jobs()

    async def _end(self) -> None:
        self._cancel(settling=True)  # `Leases.end` retries their settlements once
        for attempt in self._running.values():
            # A child's parent requeues the message as soon as the child has ended.
            if attempt.is_requeued and not isinstance(self._leases, SharedLeases):
                release = partial(self._release_running, attempt.message)
                self._queue.channel.last_requests.append(release)
        await self._subscription.end(running=self._running.keys())
        self._threads.close()
        _log.info("worker of queue %r has stopped: %s", self._queue.name, self._progress())
        for attempt in self._running.values():
            log_task(
                _log, logging.WARNING, self._label(attempt.message),
                "%s is still running. It is redelivered when it has ended, or at most %g s after "
                "this process has exited or closed its client",
                self._leases.seconds,
            )  # fmt: skip

    async def _release_running(self, message: Message) -> None:
        """Release the message of a task that still runs when the client closes.

        Its lease would expire, and that uses an attempt. The delay takes the place of the lease: it
        gives this process as much time to exit before the task starts elsewhere.
        """
        if message.receipt not in self._running:
            return
        self._leases.drop(message)
        delay_ms = round(1_000 * self._leases.seconds)
        with suppress(DssError):
            await self._queue.settle(
                "release", [message], True, delay_ms=delay_ms, reason=self._cut_off_reason
            )

    def _cancel(self, *, settling: bool) -> None:
        """Cancel the asyncio tasks that process messages and are in the phase given by `settling`.

        If `settling` is True, cancel the tasks that are waiting for a node to confirm an ack, nack
        or reject. If it is False, cancel the tasks that have not reached that phase.
        """
        for job, message in self._jobs.items():
            if self._leases.is_settling(message) == settling:
                job.cancel()

    # --- one task ---------------------------------------------------------------------------

    def _label(self, message: Message) -> TaskLabel:
        return label_of(self._queue.name, message)

    async def _process_message(
        self, message: Message, call: _Call | None, start: Request | None
    ) -> None:
        """Run a message's task, once the request `start` has recorded the attempt."""
        try:
            if call is not None and start is not None:
                is_last = message.tries == 1 + self._tasks[call.name].retry_policy.retries
                if is_last or not await self._subscription.flush():
                    await asyncio.shield(start)
            if not await self._subscription.is_leased(message):
                return
        except DssError as error:
            text = "%s of queue %r was not started: %s"
            log_task(_log, logging.ERROR, self._label(message), text, self._queue.name, error)
            self._leases.drop(message)
            return
        if call is None:
            if await defer_foreign(self._leases, message, "Worker or Django"):
                return
            schema = '{"task": "name", "args": […], "kwargs": {…}}'
            await self._dead_letter(message, f"not a task: its body is not {schema}")
            return
        try:
            task = self._task_named(call.name)
            if task.is_async or not task.arguments_run_user_code:
                args, kwargs = task.arguments(call.args, call.kwargs, call.hints)
            else:
                args, kwargs = await self._in_thread(
                    task.arguments, call.args, call.kwargs, call.hints
                )
                if not await self._subscription.is_leased(message):  # Validators may be slow.
                    return
        except Invalid as error:
            self._subscription.undo_start(message)
            problem = unknown_task_reason(call.name)
            remedy = "Start a worker that runs it"
            if call.name in self._tasks:
                problem = f"wrong arguments: {error!s:.500}"
                remedy = (
                    "If the arguments are invalid or out of date, send the task again with "
                    "others. If other code accepts them, start a worker with that code"
                )
            if not await defer(self._leases, message, problem, self._unknown_retries):
                advice = f"{remedy}, then: dss queue redrive {self._queue.name}"
                await self._dead_letter(message, f"{error!s:.500}. {advice}")
            return
        if self._subscription.is_exhausted(message):
            await self._dead_letter(
                message,
                f"{task.name}: its worker crashed, was stopped or lost the lease in the last of "
                f"{message.tries - 1} attempts",
            )
            return
        await self._attempt(task, TaskCall(task.name, args, kwargs, self._queue.name, message))

    async def _in_thread[T](self, function: Callable[..., T], *args: Any) -> T:
        """Call a function that runs validators or serializers, which may block or use Django."""

        def call() -> T:
            with fresh_connections() if django_has_databases() else nullcontext():
                return function(*args)

        return await self._threads.run(call)  # type: ignore[no-any-return]

    def _task_named(self, name: str) -> AnyTask:
        if name not in self._tasks:
            known = ", ".join(self._tasks)
            raise Invalid(f"no task {name!r:.100} in this worker, which has {known:.380}")
        return self._tasks[name]

    async def _attempt(self, task: AnyTask, call: TaskCall) -> None:
        message = call.message
        attempt = self._running[message.receipt] = Attempt(
            task.name, call.queue, message, self._subscription.heartbeats.hurry
        )
        current_attempt.set(attempt)
        try:
            if isinstance(self._leases, SharedLeases):
                self._leases.publish_start(message)
            subprocesses = attempt.subprocesses
            with (
                self._time_limit(task, message),
                subprocesses.tracking(),
                subprocesses.marking() if self._has_own_process else nullcontext(),
            ):
                value = await self._hooks.run_task(task, call, attempt, self._threads)
            if attempt.is_cancelled:
                attempt.raise_if_interrupted()
        except BaseException as error:  # PyO3's panics and gevent's Timeout are no Exception
            if asyncio._get_running_loop() is not attempt.loop:
                raise  # the loop has closed, and this coroutine is being garbage-collected
            if attempt.is_cancelled:
                await self._end_cancelled(attempt, task)
                return
            if self._grace_over:
                attempt.abandon()
                await attempt.stop_subprocesses(SHUTDOWN_GRACE_S)
                if attempt.has_threads:
                    self._fail_after_threads(attempt, task)
                    return
            elif _has_timed_out(attempt):
                await attempt.stop_subprocesses()
            self._end_attempt(message)
            snooze = snooze_in(error)
            for other in pauses_in(error):
                if other is not snooze:
                    pausing = self._subscription.try_pause(message, other)
                    await self._confirmed(self._subscription.spawn(pausing))
            if snooze:
                self._count(attempt, "snoozed", str(snooze))
                await self._confirmed(self._subscription.snooze(message, snooze))
                return
            await self._fail_or_requeue(attempt, task, error)
            if task.is_async and (interrupt := _ctrl_c_in(error)):
                raise interrupt from None
        else:
            self._end_attempt(message)
            await self._succeed(attempt, task, value)

    async def _end_cancelled(self, attempt: Attempt, task: AnyTask) -> None:
        """Store the failure of a task that a user has cancelled. Ack it once its code has ended."""
        message = attempt.message
        log_task(_log, logging.WARNING, self._label(message), "%s was cancelled")
        attempt.abandon()
        self._count(attempt, "cancelled")
        with suppress(asyncio.CancelledError):  # A shutdown must not requeue it.
            if attempt.has_threads and self._has_own_process:
                assert isinstance(self._leases, SharedLeases)
                await self._subscription.heartbeats.end()
                await self._leases.await_kill(message, task.name, task.retry_policy.result_ttl)
            await attempt.stop_subprocesses()
            await self._store_failure(message, CANCELLED_REASON)
            while attempt.has_threads:  # noqa: ASYNC110 (threads have no event to await)
                await asyncio.sleep(THREAD_POLL_S)
        await attempt.stop_subprocesses()  # Its threads may have started further ones.
        self._end_attempt(message)
        self._leases.end_as(message, Ending("cancelled"))
        await self._settle("ack", message)

    def _time_limit(self, task: AnyTask, message: Message) -> AbstractContextManager[None]:
        """Return a context in which the parent process enforces the timeout of a `def` task.

        The timeout of an `async def` task excludes its hooks, so its `Attempt` gets the context.
        """
        if task.retry_policy.timeout is None:
            return nullcontext()
        if isinstance(self._leases, SharedLeases):
            if not task.is_async:
                return self._leases.time_limit(message, task.name, task.retry_policy)
            limit = self._leases.time_limit(message, task.name, task.retry_policy, CLEANUP_S)
            self._running[message.receipt].time_limit = limit
        elif not task.is_async:
            text = "%s runs without its timeout, which needs `processes`"
            log_task(_log, logging.WARNING, self._label(message), text)
        return nullcontext()

    def _end_attempt(self, message: Message) -> None:
        del self._running[message.receipt]
        self._capacity.count_attempt()

    async def _succeed(self, attempt: Attempt, task: AnyTask, value: Any) -> None:
        """Store the result before the ack, so that a crash in between cannot lose it."""
        message = attempt.message
        if (ttl_s := task.retry_policy.result_ttl) is not None:
            try:
                if task.is_async or not task.result_runs_user_code(value):
                    outcome = outcome_of(task, value)
                else:
                    outcome = await self._in_thread(outcome_of, task, value)
                await self._store(message, store_value, outcome, ttl_s)
            except Exception as error:  # a retry would repeat the task's effects, and fail again
                failure = Reject(f"the task ran, but its result was not stored: {reason_of(error)}")
                await self._fail(attempt, task, failure.with_traceback(error.__traceback__))
                return
        self._done += 1
        self._count(attempt, "succeeded")
        await self._settle("ack", message)

    async def _store(
        self, message: Message, store: Callable[..., Awaitable[None]], outcome: Any, ttl_s: float
    ) -> None:
        """Store an outcome. While the cache is unavailable, keep the message leased and retry."""
        delay_s = 0.0
        while True:
            try:
                await asyncio.sleep(delay_s)
                return await store(self._cache, self._queue.name, message.id, outcome, ttl_s)
            except (Indeterminate, *RETRYABLE) as outage:
                text = "waiting for the cache, to store the result of %s: %s"
                log_task(_log, logging.WARNING, self._label(message), text, outage)
                delay_s = OUTAGE_S
            except asyncio.CancelledError:  # see `_settle`
                if self._grace_over:
                    raise

    def _fail_after_threads(self, attempt: Attempt, task: AnyTask) -> None:
        """Settle a cancelled task's message, once no thread runs the task's code.

        That may be after the worker's main loop has returned.
        """
        if attempt.has_threads:
            attempt.loop.call_later(THREAD_POLL_S, self._fail_after_threads, attempt, task)
            return

        async def fail() -> None:
            await attempt.stop_subprocesses(SHUTDOWN_GRACE_S)  # The threads may have started more.
            self._end_attempt(attempt.message)
            await self._fail_or_requeue(attempt, task, asyncio.CancelledError())

        self._start(attempt.message, fail())

    async def _fail_or_requeue(self, attempt: Attempt, task: AnyTask, error: BaseException) -> None:
        if not attempt.is_requeued or is_rejection(error):
            await self._fail(attempt, task, error)
            return
        message, reason = attempt.message, self._cut_off_reason
        self._count(attempt, "retried", reason)
        text = "%s is requeued without using up an attempt: %s"
        log_task(_log, logging.WARNING, self._label(message), text, reason)
        await self._settle("release", message, reason=reason)

    async def _fail(self, attempt: Attempt, task: AnyTask, error: BaseException) -> None:
        self._failed += 1
        message = attempt.message
        tries, attempts = message.tries, 1 + task.retry_policy.retries
        reason = self._reason(task, error)
        if tries >= attempts or is_rejection(error):
            self._count(attempt, "failed", reason)
            await self._dead_letter(message, reason, error)
            return
        self._count(attempt, "retried", reason)
        requested = is_retry_request(error)
        usual_s = 0.0 if self._grace_over else task.retry_policy.backoff_s(tries)
        backoff_s = retry_delay_s(error, usual_s)
        log_task(
            _log, logging.INFO if requested else logging.WARNING, self._label(message),
            "%s failed, attempt %d of %d, retry in %.1f s: %s", tries, attempts, backoff_s, reason,
            error=None if requested else error,
        )  # fmt: skip
        self._notify(message, reason, error, is_final=False)
        report = self._reporter.report(error)
        await self._settle("nack", message, delay=backoff_s, reason=reason, report=report)

    def _reason(self, task: AnyTask, error: BaseException) -> str:
        if self._grace_over:
            return self._cut_off_reason
        attempt = current_attempt.get()
        if attempt and _has_timed_out(attempt) and _is_timeout(error) and task.retry_policy.timeout:
            return timeout_reason(task.retry_policy.timeout)
        return reason_of(error) + task.advice_for(error)

    async def _dead_letter(
        self, message: Message, reason: str, error: BaseException | None = None
    ) -> None:
        log_task(
            _log, logging.ERROR, self._label(message),
            "%s is a dead letter of queue %r now: %s", self._queue.name, reason, error=error,
        )  # fmt: skip
        self._notify(message, reason, error, is_final=True)
        await self._store_failure(message, reason)
        if error is None and self._subscription.is_exhausted(message):
            report = {"exhausted": True}  # the last attempt has failed in another process
        else:
            is_exhausted = error is not None and not is_rejection(error)
            report = self._reporter.report(error, exhausted=is_exhausted)
        await self._settle("reject", message, reason=reason, report=report)

    def _notify(
        self, message: Message, reason: str, error: BaseException | None, *, is_final: bool
    ) -> None:
        for listener in failure_listeners:
            listener(Failure(self._queue.name, message.id, reason, error, is_final))

    async def _store_failure(self, message: Message, reason: str) -> None:
        task = self._task_of(message)
        if task is not None and (ttl_s := task.retry_policy.result_ttl) is not None:
            try:
                await self._store(message, store_error, reason, ttl_s)
            except DssError as refusal:
                text = "the failure of %s was not stored: %s"
                log_task(_log, logging.ERROR, self._label(message), text, refusal)

    async def _settle(
        self, outcome: Literal["ack", "nack", "reject", "release"], message: Message, **more: Any
    ) -> None:
        """Settle the message. Keep waiting if cancelled, until the shutdown deadline.

        User code may cancel its own asyncio task, and the cancellation may arrive after the task
        function has returned. The message must keep its slot until a node has responded.
        """
        if outcome == "ack":
            request = self._subscription.ack(message)
        else:
            request = self._subscription.fail(outcome, message, **more)
        await self._confirmed(request)

    async def _confirmed(self, request: Request) -> None:
        while not request.done():
            try:
                await asyncio.shield(request)
            except asyncio.CancelledError:
                if self._grace_over:
                    raise

    # --- progress ---------------------------------------------------------------------------

    def _count(self, attempt: Attempt, outcome: Outcome, reason: str = "") -> None:
        self._subscription.heartbeats.finish(
            attempt.name, task_id_of(attempt.message), attempt.began_s, outcome, reason
        )

    def _sample(self) -> Sample:
        jobs = {message.receipt: job for job, message in self._jobs.copy().items()}
        running = [
            describe(
                one,
                jobs.get(receipt),
                self._has_own_process or self._tasks[one.name].is_async,
                self._stops,
            )
            for receipt, one in self._running.copy().items()
        ]
        used, is_stopping = len(self._capacity.jobs), self._capacity.slots.is_draining
        return Sample(
            self._framework, self._concurrency, used, is_stopping, running, self._tasks,
            self._outbox_lag(),
        )  # fmt: skip

    @supervised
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


def _has_timed_out(attempt: Attempt) -> bool:
    return attempt.timeout is not None and attempt.timeout.expired()


def _is_timeout(error: BaseException) -> bool:
    """Return True if an expired timeout explains `error`. It converts no group's cancellation."""
    return any(isinstance(leaf, TimeoutError | asyncio.CancelledError) for leaf in leaves_of(error))


def _ctrl_c_in(error: BaseException) -> KeyboardInterrupt | None:
    """Return a KeyboardInterrupt in `error` that Python's SIGINT handler may have raised.

    Such an error must end the program, unlike one that a task raised itself.
    """
    if signal.getsignal(signal.SIGINT) is not signal.default_int_handler:
        return None
    return next((leaf for leaf in leaves_of(error) if isinstance(leaf, KeyboardInterrupt)), None)
