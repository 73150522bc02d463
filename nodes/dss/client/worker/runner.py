"""The worker's main loop: receives messages, runs their tasks, acks or nacks, and shuts down.

The worker receives only as many messages as it can start at once, so that no message waits behind a
long task while other workers are idle.

A worker has one `QueueRunner` for each of its queues, and they share the task slots of the process
(queues/slots.py). For each attempt, the runner gets a verdict from its `Executor`, and passes it to
its `Settler`.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from dss.base.errors import DssError, Invalid, NotFound
from dss.base.heartbeats import OutboxLag, unknown_task_reason
from dss.base.tasks import TaskSet, supervised
from dss.client.clock import clock_s
from dss.client.queues.deferrals import defer, defer_foreign
from dss.client.queues.heartbeat import Sample
from dss.client.queues.leases import retry_during_outage
from dss.client.queues.messages import Message
from dss.client.queues.settings import apply_settings, create_queue, without_managed
from dss.client.queues.subscription import Request, Subscription
from dss.client.queues.task_logs import TaskLabel, label_of, log_task
from dss.client.worker.activity import describe
from dss.client.worker.attempts import (
    SHUTDOWN_GRACE_S,
    THREAD_POLL_S,
    Attempt,
    current_attempt,
    track_executor_calls,
)
from dss.client.worker.capacity import Capacity
from dss.client.worker.declared_settings import refuse_dead_letters
from dss.client.worker.executor import CLEANUP_S, Executor
from dss.client.worker.forced_stops import RUN_CANCELLED, ForcedStop, Shutdown
from dss.client.worker.hooks import Hooks, TaskCall
from dss.client.worker.options import WorkerOptions
from dss.client.worker.reports import Reporter
from dss.client.worker.settler import Settler
from dss.client.worker.task_leases import TaskLeases
from dss.client.worker.tasks import TaskBase
from dss.client.worker.verdicts import Failed, Verdict
from dss.client.worker.workflows.execution import Environment
from dss.client.worker.workflows.executor import RunExecutor

SEPARATE_START_S: Final = 0.25
"""How long the next task waits for the nodes to confirm the start of an `async def` task."""
PROGRESS_S: Final = 10.0
"""The interval between progress log lines. A line is logged only if something has changed."""

AnyTask = TaskBase[..., Any]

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


class WorkerContext(NamedTuple):
    """The state that the queue runners of one process share."""

    tasks: Mapping[str, AnyTask]
    options: WorkerOptions
    hooks: Hooks
    capacity: Capacity
    reporter: Reporter
    framework: str = "worker"
    outbox_lag: Callable[[], OutboxLag | None] = lambda: None
    on_ready: Callable[[], None] = lambda: None
    """Called once for each queue, when its runner starts to receive."""


async def run_queues(
    queues: Sequence[TaskLeases],
    context: WorkerContext,
    stopping: asyncio.Event,
    force_stop: ForcedStop,
) -> None:
    """Process the messages of all queues, with one runner each. An error in one stops them all."""

    async def run(leases: TaskLeases) -> None:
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

    def __init__(self, leases: TaskLeases, context: WorkerContext, *, only_queue: bool) -> None:
        self._queue = leases.queue
        options = context.options
        self._tasks = context.tasks
        self._capacity = context.capacity
        self._outbox_lag = context.outbox_lag
        self._framework = context.framework
        self._on_ready = context.on_ready
        self._concurrency = options.slots
        self._grace = options.grace_s
        self._requeues_on_shutdown = options.requeue_on_shutdown
        self._unknown_retries = options.unknown_retries
        self._settings = options.settings_of(self._queue.name)
        self._leases = leases
        self._stops = TaskSet()
        self._subscription = Subscription(
            leases, self._capacity.slots, self._attempts_of, reads_limits=not only_queue
        )
        self._shutdown = Shutdown(self._grace)
        self._executor = Executor(
            self._subscription, leases, context.hooks, self._shutdown, options.slots
        )
        environment = Environment(self._subscription, leases, self._executor, self._shutdown)
        self._run_executor = RunExecutor(environment, options.unknown_retries)
        self._settler = Settler(self._subscription, context.reporter, self._shutdown)
        self._jobs: dict[asyncio.Task[None], Message] = {}
        self._running: dict[str, Attempt] = {}
        """The task attempts in progress, by their message's receipt. This includes cancelled
        attempts whose threads have not ended.
        """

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
                self._shutdown.reason = RUN_CANCELLED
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
        needed = 1 + max([task.retry_policy.retries for task in self._tasks.values()], default=0)
        raised = {"max_deliveries": needed} if settings["max_deliveries"] < needed else {}
        if without_managed(self._queue.name, settings, raised):
            await self._queue.create(max_deliveries=needed)
            _log.info("queue %r: max_deliveries is %d now, for retries", self._queue.name, needed)

    async def _receive_messages(self) -> None:
        installation = self._queue.installation
        resets = installation.resets
        await retry_during_outage(self._queue.name, self._prepare)
        await self._subscription.check_nodes(None)
        self._subscription.heartbeats.start(self._sample)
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
        """Start a job for each message, and record the starts that need not wait for the node.

        An `async def` task may block the loop or crash before the next one starts. Each such start
        is therefore sent separately, together with the acks of the tasks that have finished.
        """
        are_nodes_quick = may_check = True
        while messages and not self._capacity.is_recycled:
            message = messages[0]
            call = _call_of(message)
            task = None if call is None else self._tasks.get(call.name)
            is_async = task is not None and task.is_async
            is_fresh = self._leases.is_fresh(message, clock_s())
            if is_async and not is_fresh and may_check and len(messages) > 1:
                is_fresh = await self._refresh(messages)
                # If the nodes are too slow for that, a further check would only add a delay.
                may_check = is_fresh or message not in self._leases
            messages.popleft()
            self._capacity.received -= 1
            # Waiting for each last attempt's start would cost `async def` tasks a log write each.
            is_recorded = (
                task is not None
                and message.tries <= task.retry_policy.retries + is_async
                and is_fresh
            )
            start = None
            if is_recorded and not (is_async and self._subscription.attempt_start(message)):
                start = self._subscription.record_start(message)
            begun = None
            if is_async and are_nodes_quick and not is_recorded:
                begun = asyncio.get_running_loop().create_future()
            self._start(message, self._process_message(message, call, start, is_recorded, begun))
            if begun is not None:
                # Slow nodes would stall the worker, so the remaining starts then share a request.
                await asyncio.wait((begun,), timeout=SEPARATE_START_S)
                are_nodes_quick = begun.done()
            elif is_async:
                await asyncio.sleep(0)

    async def _refresh(self, messages: deque[Message]) -> bool:
        """Check the rest of a batch for cancellations. Return True if its first message is fresh.

        Otherwise each of these tasks would wait for a log write of its own, one after another.
        """
        check = self._subscription.spawn(self._leases.check_cancellations(list(messages)))
        await asyncio.wait((check,), timeout=SEPARATE_START_S)
        return self._leases.is_fresh(messages[0], clock_s())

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
                self._shutdown.reason = force_stop.reason
        self._shutdown.is_grace_over = True
        for attempt in self._running.values():
            was_ending = attempt.is_cancelled or attempt.has_timed_out
            attempt.is_requeued = self._requeues_on_shutdown and not was_ending
            attempt.cut_off()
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
            if attempt.is_requeued and not self._leases.has_parent:
                release = partial(self._release_running, attempt.message)
                self._queue.channel.last_requests.append(release)
        await self._subscription.end(running=self._running.keys())
        self._executor.close()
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
                "release", [message], True, delay_ms=delay_ms, reason=self._shutdown.reason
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
        self,
        message: Message,
        call: _Call | None,
        start: Request | None,
        is_recorded: bool,
        begun: asyncio.Future[None] | None,
    ) -> None:
        """Run a message's task, and settle the message.

        Args:
            start: the request that records the start, unless `attempt_start` has queued it.
            is_recorded: False if the start is yet to be recorded.
            begun: gets its result when the task is about to run, or will not run.
        """
        try:
            if is_recorded and not self._subscription.write_now():
                start = start or self._subscription.record_start(message)
                if start is not None:
                    await asyncio.shield(start)
            if not await self._subscription.is_leased(message):
                self._leases.drop(message)
                return
            prepared = await self._prepare_call(message, call)
            if not isinstance(prepared, TaskCall):
                if prepared is not None:
                    await self._settler.settle(message, prepared, None)
                return
            # Validators and other tasks take time, in which a user may have cancelled this one.
            may_start = is_recorded and self._leases.is_fresh(message, clock_s())
            if not (may_start or await self._subscription.start(message)):
                return
        except DssError as error:
            text = "%s of queue %r was not started: %s"
            log_task(_log, logging.ERROR, self._label(message), text, self._queue.name, error)
            self._leases.drop(message)
            return
        finally:
            if begun is not None:
                begun.set_result(None)
        task = self._tasks[prepared.name]
        attempt = self._running[message.receipt] = Attempt(
            task.name, prepared.queue, message, self._subscription.heartbeats.hurry
        )
        current_attempt.set(attempt)
        executor = self._run_executor if task.is_workflow else self._executor
        verdict = await executor.run(task, prepared, attempt)
        if attempt.is_left_running:
            self._settle_after_threads(attempt, verdict)
            return
        self._end_attempt(message)
        await self._settler.settle(message, verdict, attempt)
        if attempt.is_ctrl_c:
            raise KeyboardInterrupt from None

    async def _prepare_call(self, message: Message, call: _Call | None) -> TaskCall | Failed | None:
        """Convert a message's arguments. Return None if it has been left for another worker."""
        if call is None:
            if await defer_foreign(self._leases, message, "Worker or Django"):
                return None
            schema = '{"task": "name", "args": […], "kwargs": {…}}'
            return Failed(f"not a task: its body is not {schema}")
        try:
            task = self._task_named(call.name)
            if task.is_async or not task.arguments_run_user_code:
                args, kwargs = task.arguments(call.args, call.kwargs, call.hints)
            else:
                args, kwargs = await self._executor.in_thread(
                    task.arguments, call.args, call.kwargs, call.hints
                )
        except Invalid as error:
            return await self._defer(message, call.name, error)
        if self._subscription.is_exhausted(message):
            return Failed(
                f"{task.name}: its worker crashed, was stopped or lost the lease in the last of "
                f"{message.tries - 1} attempts",
                is_exhausted=True,
            )
        return TaskCall(task.name, args, kwargs, self._queue.name, message)

    async def _defer(self, message: Message, name: str, error: Invalid) -> Failed | None:
        """Leave a call that this worker cannot make to others, unless they have had their turn."""
        self._subscription.undo_start(message)
        problem = unknown_task_reason(name)
        remedy = "Start a worker that runs it"
        if name in self._tasks:
            problem = f"wrong arguments: {error!s:.500}"
            remedy = (
                "If the arguments are invalid or out of date, send the task again with "
                "others. If other code accepts them, start a worker with that code"
            )
        if await defer(self._leases, message, problem, self._unknown_retries):
            return None
        return Failed(
            f"{error!s:.500}. {remedy}, then: dss queue redrive {self._queue.name}",
            is_exhausted=self._subscription.is_exhausted(message),
        )

    def _task_named(self, name: str) -> AnyTask:
        if name not in self._tasks:
            known = ", ".join(self._tasks)
            raise Invalid(f"no task {name!r:.100} in this worker, which has {known:.380}")
        return self._tasks[name]

    def _end_attempt(self, message: Message) -> None:
        del self._running[message.receipt]
        self._capacity.count_attempt()

    def _settle_after_threads(self, attempt: Attempt, verdict: Verdict) -> None:
        """Settle the message of a task that was cut off, once no thread runs the task's code.

        That may be after the worker's main loop has returned.
        """
        if attempt.has_threads:
            attempt.loop.call_later(THREAD_POLL_S, self._settle_after_threads, attempt, verdict)
            return

        async def settle() -> None:
            await attempt.stop_subprocesses(SHUTDOWN_GRACE_S)  # The threads may have started more.
            self._end_attempt(attempt.message)
            await self._settler.settle(attempt.message, verdict, attempt)

        self._start(attempt.message, settle())

    # --- progress ---------------------------------------------------------------------------

    def _sample(self) -> Sample:
        jobs = {message.receipt: job for job, message in self._jobs.copy().items()}
        running = [
            describe(
                one,
                jobs.get(receipt),
                self._executor.has_own_process or self._tasks[one.name].is_async,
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
        settler = self._settler
        state = f"{settler.done:,} done, {settler.failed:,} failed, {len(self._running)} running"
        oldest = min(self._running.values(), key=lambda attempt: attempt.began_s, default=None)
        if oldest is None:
            return state
        return f"{state}, the longest for {clock_s() - oldest.began_s:.0f} s: {oldest.name}"
