"""The `Run` that an `async def` workflow gets."""

from collections.abc import Callable, Coroutine, Iterable
from datetime import datetime
from hashlib import blake2b
from typing import Any, Literal, overload
from uuid import UUID

from dss.client.checks import Duration
from dss.client.queues.signals import check_name
from dss.client.worker.errors import TaskFailed
from dss.client.worker.prepared_calls import PreparedCall
from dss.client.worker.workflows.errors import InvalidStep
from dss.client.worker.workflows.execution import Execution
from dss.client.worker.workflows.gathers import Gather
from dss.client.worker.workflows.operations import Operation, check_outside_step
from dss.client.worker.workflows.steps import FunctionStep
from dss.client.worker.workflows.waits import SignalWait, Sleep


class RunBase:
    """What the asyncio and the blocking `Run` share."""

    def __init__(self, execution: Execution) -> None:
        self._execution = execution

    @property
    def id(self) -> str:
        """The run's task id, which its sender got."""
        return self._execution.attempt.task_id

    def idempotency_key(self, step: str) -> str:
        """Return a UUID that is the same in each attempt of this run's step, and in no other step.

        A step can run twice before it is recorded. Pass the key to a service that deduplicates.
        """
        check_name(step, "step", InvalidStep)
        digest = blake2b(f"{self.id} {step}".encode(), digest_size=16).digest()
        return str(UUID(bytes=digest, version=4))


class Run(RunBase):
    """The first argument of a workflow. Its methods record their results under a step's name.

    After each wait or failure, a worker calls the workflow's function again from its start, and the
    recorded steps return their results at once. So put all effects into steps, and also whatever
    can change, such as the time. Each name may occur once in a run, in any order. Concurrent steps
    work with `asyncio.gather`, `asyncio.wait` and `TaskGroup`.

    Example:
        worker = Worker(client)

        @worker.task("ocr")
        async def ocr(page: int) -> str:
            return f"the text of page {page}"

        def split(document: int) -> list[int]:
            return [1, 2, 3]

        @worker.workflow("ingest")
        async def ingest(run: Run, document: int) -> str:
            pages = await run.step("split", split, document)
            texts = await run.gather("pages", [ocr.prepare(page) for page in pages])
            reviewer = await run.signal("approval", type=str, timeout=86_400)
            await run.sleep("cooling off", 3_600)
            return f"{len(texts)} pages, approved by {reviewer}"
    """

    @overload
    async def step[**P, T](
        self,
        name: str,
        function: Callable[P, Coroutine[Any, Any, T]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> T: ...

    @overload
    async def step[**P, T](
        self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T: ...

    async def step(
        self, name: str, function: Callable[..., Any], /, *args: Any, **kwargs: Any
    ) -> Any:
        """Call a function in this worker, unless its result is recorded, and return that result.

        A `def` function runs in a thread. The result is stored as a task's is, so annotate the
        return type unless it is plain JSON. If the function raises, the run is retried from this
        step. Each step has all of the workflow's `retries`.

        Raises:
            TaskFailed: the step has failed in its last attempt, or has raised `Reject`.
        """
        return await _perform(FunctionStep(self._execution, name, function, args, kwargs))

    @overload
    async def gather[T](
        self,
        name: str,
        calls: Iterable[PreparedCall[T]],
        *,
        return_exceptions: Literal[False] = False,
    ) -> list[T]: ...

    @overload
    async def gather[T](
        self, name: str, calls: Iterable[PreparedCall[T]], *, return_exceptions: bool
    ) -> list[T | TaskFailed]: ...

    async def gather(
        self, name: str, calls: Iterable[PreparedCall], *, return_exceptions: bool = False
    ) -> list[Any]:
        """Send tasks or workflows once, wait for their ends, and return their results in order.

        The children run on their own queues, with their own retries, and need no `result_ttl`.
        A child without a `key` inherits the run's, unless its queue is ordered or partitioned.

        Args:
            calls: up to 100,000 results of `Task.prepare`, the same in each execution. For many,
                pass a generator, which does not block the event loop.
            return_exceptions: let all children run, and return a `TaskFailed` for each that has
                not succeeded. By default, the first failure cancels the others.

        Raises:
            TaskFailed: a child has not succeeded, and the others have ended.
        """
        gather = Gather(self._execution, name, calls, fail_fast=not return_exceptions)
        return await _perform(gather)  # type: ignore[no-any-return]

    async def child[T](self, name: str, call: PreparedCall[T]) -> T:
        """Do as `gather` for one task or workflow, and return its result."""
        return (await self.gather(name, [call]))[0]

    @overload
    async def signal[T](
        self,
        name: str,
        *,
        type: type[T],
        timeout: Duration | datetime | None = None,
        step: str | None = None,
    ) -> T: ...

    @overload
    async def signal(
        self,
        name: str,
        *,
        type: Any = ...,
        timeout: Duration | datetime | None = None,
        step: str | None = None,
    ) -> Any: ...

    async def signal(
        self,
        name: str,
        *,
        type: Any = Any,
        timeout: Duration | datetime | None = None,
        step: str | None = None,
    ) -> Any:
        """Wait for the next signal with this name, which may have arrived, and return its value.

        A value of the wrong type is left for other workers, and then makes the run a dead letter.
        A redrive skips that signal.

        Args:
            type: the value's type. By default, it is plain JSON.
            timeout: how many seconds or until when to wait, from the first time that the run does.
            step: the name of this wait, if the run waits for such a signal more than once.

        Raises:
            TimeoutError: no signal has arrived in time. A later one remains for another wait.
        """
        return await _perform(SignalWait(self._execution, name, type, timeout, step))

    async def sleep(self, name: str, duration: Duration | datetime) -> None:
        """Wait for some seconds, for a timedelta or until a datetime, without using a worker."""
        await _perform(Sleep(self._execution, name, duration))


def _perform(operation: Operation) -> Coroutine[Any, Any, Any]:
    check_outside_step()
    return operation.perform()
