"""The `Run` that a `def` workflow gets, from the asyncio or the blocking worker."""

import asyncio
from collections.abc import Callable, Iterable
from datetime import datetime
from typing import Any, Literal, overload

from dss.client.checks import Duration
from dss.client.worker.errors import TaskFailed
from dss.client.worker.prepared_calls import PreparedCall
from dss.client.worker.workflows.errors import InvalidStep
from dss.client.worker.workflows.gathers import Gather
from dss.client.worker.workflows.operations import Operation, check_outside_step
from dss.client.worker.workflows.run import RunBase
from dss.client.worker.workflows.steps import FunctionStep
from dss.client.worker.workflows.waits import SignalWait, Sleep


class Run(RunBase):
    """The first argument of a `def` workflow: the blocking form of `dss.client.Run`.

    A step runs in the thread that calls it, and several threads may use the run at once. Wait for
    all of them: which one ends first may differ when the function is called again.

    Example:
        worker = Worker(client)

        @worker.task("ocr")
        def ocr(page: int) -> str:
            return f"the text of page {page}"

        @worker.workflow("ingest")
        def ingest(run: Run, pages: int) -> None:
            texts = run.gather("pages", [ocr.prepare(page) for page in range(pages)])
            run.signal("approval", timeout=86_400)
            run.step("publish", print, texts)
    """

    def step[**P, T](
        self, name: str, function: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> T:
        """Call a function in this thread, unless its result is recorded, and return that result."""
        result: T = self._perform(FunctionStep(self._execution, name, function, args, kwargs))
        return result

    @overload
    def gather[T](
        self,
        name: str,
        calls: Iterable[PreparedCall[T]],
        *,
        return_exceptions: Literal[False] = False,
    ) -> list[T]: ...

    @overload
    def gather[T](
        self, name: str, calls: Iterable[PreparedCall[T]], *, return_exceptions: bool
    ) -> list[T | TaskFailed]: ...

    def gather(
        self, name: str, calls: Iterable[PreparedCall], *, return_exceptions: bool = False
    ) -> list[Any]:
        """Send tasks or workflows once, wait for their ends, and return their results in order."""
        gather = Gather(self._execution, name, calls, fail_fast=not return_exceptions)
        return self._perform(gather)  # type: ignore[no-any-return]

    def child[T](self, name: str, call: PreparedCall[T]) -> T:
        """Do as `gather` for one task or workflow, and return its result."""
        return self.gather(name, [call])[0]

    @overload
    def signal[T](
        self,
        name: str,
        *,
        type: type[T],
        timeout: Duration | datetime | None = None,
        step: str | None = None,
    ) -> T: ...

    @overload
    def signal(
        self,
        name: str,
        *,
        type: Any = ...,
        timeout: Duration | datetime | None = None,
        step: str | None = None,
    ) -> Any: ...

    def signal(
        self,
        name: str,
        *,
        type: Any = Any,
        timeout: Duration | datetime | None = None,
        step: str | None = None,
    ) -> Any:
        """Wait for the next signal with this name, which may have arrived, and return its value."""
        return self._perform(SignalWait(self._execution, name, type, timeout, step))

    def sleep(self, name: str, duration: Duration | datetime) -> None:
        """Wait for some seconds, for a timedelta or until a datetime, without using a worker."""
        self._perform(Sleep(self._execution, name, duration))

    def _perform(self, operation: Operation) -> Any:
        check_outside_step()
        if asyncio._get_running_loop() is self._execution.attempt.loop:
            raise InvalidStep("the run of a `def` workflow blocks: use it outside the event loop")
        return self._execution.call_from_thread(operation.perform)
