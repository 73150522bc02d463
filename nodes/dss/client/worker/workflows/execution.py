"""One call of a workflow's function, from its start or resumption until it ends or stops early.

Whatever stops an execution, it first lets the running steps finish, and only then unwinds the
function with `Suspended`. The verdict follows from the fields here, not from how the function ends.
"""

import asyncio
import logging
import threading
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, NamedTuple, NoReturn

from dss.base.errors import Conflict, DssError, Forbidden, Invalid, TooLarge
from dss.base.journals import RunState, Step
from dss.base.limits import RUN_STEPS_MAX
from dss.client.queues.requests import QueueRequests
from dss.client.queues.subscription import Subscription
from dss.client.queues.task_logs import label_of, log_task
from dss.client.user_code import run_on_loop, run_user_code
from dss.client.worker.attempts import Attempt
from dss.client.worker.executor import Executor
from dss.client.worker.forced_stops import Shutdown
from dss.client.worker.task_leases import TaskLeases
from dss.client.worker.tasks import RetryPolicy
from dss.client.worker.workflows.errors import InvalidStep, LeaseLost, Suspended, Unreadable
from dss.client.worker.workflows.journal_client import JournalClient
from dss.client.worker.workflows.scheduler import Call, Scheduler, Suspension
from dss.client.worker.workflows.step_arguments import MovedArguments
from dss.client.worker.workflows.task_branches import TaskBranches, scope
from dss.client.worker.workflows.thread_branches import ThreadBranches, calling_thread
from dss.client_common.thread_contexts import uninherited

AT_ONCE: Final = Suspension(until_ms=0)
HALTS_MAX: Final = 2 * RUN_STEPS_MAX
"""More calls than this in a stopped execution show that the workflow's code is in a busy loop."""

_log = logging.getLogger("dss.worker")

current_execution: Final[ContextVar[Execution | None]] = uninherited(
    ContextVar("dss-execution", default=None)
)


class Ended(NamedTuple):
    """How a function has ended. As a value, any exception can cross tasks and threads."""

    value: Any = None
    error: BaseException | None = None

    @staticmethod
    def of(function: Callable[[], Any]) -> Ended:
        try:
            return Ended(function())
        except BaseException as error:
            return Ended(error=error)

    @staticmethod
    async def of_async(function: Callable[[], Coroutine[Any, Any, Any]]) -> Ended:
        try:
            return Ended(await function())
        except GeneratorExit:
            raise
        except BaseException as error:
            return Ended(error=error)

    def result(self) -> Any:
        if self.error is not None:
            raise self.error
        return self.value


class Environment(NamedTuple):
    """What the executions of one queue share."""

    subscription: Subscription
    leases: TaskLeases
    executor: Executor
    shutdown: Shutdown

    def queue_named(self, name: str) -> QueueRequests:
        return QueueRequests(self.subscription.queue.channel, name)


class Execution:
    """Create it in the asyncio task that runs the attempt."""

    def __init__(self, environment: Environment, attempt: Attempt, policy: RetryPolicy) -> None:
        self.environment = environment
        self.attempt = attempt
        self.policy = policy
        self.client = JournalClient(
            environment.subscription, attempt.message, self._on_progress, self._on_request
        )
        self.journal = self.client.journal
        self.scheduler = Scheduler(self.client, attempt.loop)
        self.is_blocking = False
        self.names: set[str] = set()
        """The names of the steps that this execution has reached."""
        self.moved_arguments = MovedArguments()
        self.handler_steps: set[str] = set()
        """The steps of a cancelled run that are part of an error's handler."""
        self.has_progressed = False
        self.cancelled_at: int | None = None
        """The position in the journal at which the run's cancellation has reached the workflow."""
        self.unseen_failures: set[str] = set()
        """The steps whose recorded failure has not been raised in the workflow."""
        self.branch_errors: list[BaseException] = []
        self.step_errors: list[BaseException] = []
        """The errors of the steps that have attempts left."""
        self.problem: Exception | None = None
        """Why the execution cannot continue, whatever its steps do."""
        self.ended: Ended | None = None
        """How the function has ended, unless the execution has stopped before."""
        self.is_aborted = False
        """True if the running steps are being cancelled."""
        self._halts = 0

    # --- calling the function -----------------------------------------------------------------

    async def run_async(self, function: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        """Run an `async def` workflow in its own asyncio task, and wait for all its branches."""

        async def main() -> None:
            self._on_end(await Ended.of_async(function))

        branches = TaskBranches(self.scheduler.notify, self.branch_errors.append)
        self.scheduler.start(branches)
        if await self._load():
            first = branches.start(main())
            try:
                await asyncio.wait([first, self.scheduler.idle], return_when="FIRST_COMPLETED")
                if not self.scheduler.idle.done():
                    self._on_end(Ended(error=asyncio.CancelledError()))  # if it has never started
                    await asyncio.wait([self.scheduler.idle])
            except asyncio.CancelledError:
                self.is_aborted = True
                raise
            finally:
                await self._unwind(branches)
        return self._result()

    async def _unwind(self, branches: TaskBranches) -> None:
        """Stop all branches, and wait for their ends. A cancellation is passed on to them."""
        tasks = branches.counted()
        # A branch that waits for a parked one must not mistake its end for a result.
        for task in tasks - self.scheduler.unwind():
            task.cancel()
        cancellation = None
        while tasks:
            try:
                await asyncio.wait(tasks)
            except asyncio.CancelledError as error:
                cancellation = error
                for task in tasks:
                    task.cancel()
            tasks = {task for task in tasks if not task.done()}
        if cancellation is not None:
            raise cancellation

    def run_blocking(self, function: Callable[[], Any]) -> Any:
        """Run a `def` workflow in this thread, and wait for the steps of its other threads."""

        async def load() -> bool:
            self.scheduler.start(self._threads)
            self.scheduler.idle.add_done_callback(lambda _: self.scheduler.unwind())
            return await self._load()

        async def finish(ended: Ended) -> None:
            self._on_end(ended)
            await self.scheduler.idle

        self.is_blocking = True
        self._threads = ThreadBranches()
        if run_on_loop(load(), self.attempt.loop):
            ended = Ended.of(function)
            run_on_loop(finish(ended), self.attempt.loop)
        if self.is_interrupted and self.ended is None:
            raise asyncio.CancelledError
        return self._result()

    def call_from_thread(self, function: Callable[[], Coroutine[Any, Any, Any]]) -> Any:
        """Run an operation on the event loop, and its application's code in this thread."""

        async def call(thread: int) -> Ended:
            calling_thread.set(thread)
            return await Ended.of_async(function)

        self._threads.enter()
        try:
            return run_on_loop(call(threading.get_ident()), self.attempt.loop).result()
        finally:
            self._threads.leave()

    async def _load(self) -> bool:
        """Read the journal. Return False if the function must not be called."""
        if not self.client.is_loaded:
            await asyncio.shield(self.client.refresh())
            self.scheduler.must_cancel = self.attempt.is_cleanup = self.journal.is_cancelled
        return self.problem is None

    def _on_end(self, ended: Ended) -> None:
        if not self.scheduler.is_stopping:
            self.ended = ended
            self.scheduler.stop()

    def _result(self) -> Any:
        """Return or raise what the task's hooks are to see."""
        if self.is_left_to_others:
            self.attempt.is_unfinished = True
            return None
        if self.problem is not None:
            raise self.problem
        if len(self.step_errors) > 1:
            raise BaseExceptionGroup("concurrent steps have failed", self.step_errors)
        if self.step_errors:
            raise self.step_errors[0]
        if self.ended is None:
            self.attempt.is_unfinished = True
            return None
        return self.ended.result()

    @property
    def is_left_to_others(self) -> bool:
        return isinstance(self.problem, LeaseLost | Unreadable)

    # --- stopping early -----------------------------------------------------------------------

    @property
    def is_interrupted(self) -> bool:
        """True if a user, a timeout or a shutdown is stopping the running steps."""
        return (
            self.is_aborted or self.attempt.is_cancelled or self.environment.shutdown.is_grace_over
        )

    def suspend_at_once(self) -> None:
        """Stop, and let any worker continue the run."""
        if not self.scheduler.is_stopping:
            self.scheduler.suspension = AT_ONCE
            self.scheduler.stop()

    def fail(self, problem: Exception) -> None:
        """Stop because of an error that the workflow's code must not handle."""
        if isinstance(problem, Conflict | Forbidden | Invalid | TooLarge) and (
            problem.code not in ("journal_changed", "feature_level")
        ):
            problem = InvalidStep(f"the nodes have refused the run's request: {problem.message}")
        if self.problem is None or isinstance(problem, LeaseLost):
            self.problem = problem
        self.scheduler.stop()

    def fail_attempt(self, error: BaseException) -> None:
        """Stop because a step is to be retried."""
        self.step_errors.append(error)
        self.scheduler.stop()

    async def halt(self, call: Call) -> NoReturn:
        """Park a call of a stopping execution until the running steps have finished."""
        await self.scheduler.park(call)
        self._halts += 1
        if self._halts == HALTS_MAX:
            label = label_of(self.attempt.queue, self.attempt.message)
            text = (
                "%s cannot be suspended, because a loop in it swallows the exception that stops "
                "it: catch Exception, not BaseException or CancelledError"
            )
            log_task(_log, logging.ERROR, label, text)
        if self._halts >= HALTS_MAX:
            await asyncio.sleep(1)
        raise Suspended

    def _on_progress(self) -> None:
        if not self.has_progressed:
            self.environment.leases.reset_attempts(self.attempt.message, self.policy)
        self.has_progressed = True
        self.attempt.tries = 1

    def _on_request(self, error: Exception | None) -> None:
        if error is not None:
            self.fail(error)
        self.check_interruption()
        self.scheduler.notify()

    def check_interruption(self) -> None:
        """Stop if the run has been cancelled since this execution began, or is being cut off."""
        is_cancelled = self.journal.is_cancelled and not self.attempt.is_cleanup
        if self.is_interrupted or (is_cancelled and self.names):
            self.suspend_at_once()

    # --- for the operations -------------------------------------------------------------------

    async def record(
        self, call: Call, steps: list[Step], more: dict[str, Any] | None = None
    ) -> RunState:
        """Write to the journal. If the nodes refuse that, stop the execution."""
        response = await self.client.record(steps, more)
        if isinstance(response, Exception):
            self.fail(response)
            await self.halt(call)
        return response

    async def check_lease(self, call: Call) -> None:
        """Stop the execution unless this worker certainly has the run."""
        problem: Exception = LeaseLost()
        try:
            if await self.environment.leases.is_leased(self.attempt.message):
                return
        except DssError as error:
            problem = error
        self.fail(problem)
        await self.halt(call)

    async def convert[T](self, function: Callable[[], T], *, is_slow: bool = False) -> T:
        """Call a function that may run the application's validators, serializers or generators.

        That happens in the workflow's own thread. For an `async def` workflow, it is the event
        loop's, unless the function `is_slow`.
        """
        if self.is_blocking:
            return (await run_user_code(Ended.of, function)).result()  # type: ignore[no-any-return]
        if not is_slow:
            return function()
        return await self.environment.executor.in_thread(function)

    async def call_blocking(self, function: Callable[[], Ended]) -> Ended:
        """Call a step's `def` function. A cancellation does not stop its thread."""
        if self.is_blocking:
            return await run_user_code(function)
        in_thread = self.attempt.tracked(function)
        token = scope.set(None)  # This asyncio task is no branch.
        try:
            work = partial(self.environment.executor.in_thread, in_thread)
            thread = asyncio.create_task(Ended.of_async(work))
        finally:
            scope.reset(token)
        try:
            return (await asyncio.shield(thread)).result()  # type: ignore[no-any-return]
        except asyncio.CancelledError:
            self.scheduler.keep_busy(thread)  # type: ignore[arg-type]
            raise

    async def keep_run(self) -> None:
        """Make a write, because the partition gives no cleanup to a run without one."""
        if self.client.is_loaded:
            self.client.record([])
            await self.flush()

    async def flush(self) -> None:
        """Wait for the pending writes, unless the worker's grace period is over."""
        shutdown = self.environment.shutdown
        if self.client.requests is not None and not shutdown.is_grace_over:
            with suppress(asyncio.CancelledError):
                await shutdown.confirmed(self.client.requests)
