"""What the asyncio and the blocking `Workflow` share."""

import inspect
from collections.abc import Callable
from functools import partial
from typing import Any, NoReturn, Protocol

from dss.base.errors import Invalid
from dss.client.signatures import signature_of
from dss.client.worker.sending import SendableTask
from dss.client.worker.task_owner import TaskOwner
from dss.client.worker.tasks import RetryPolicy
from dss.client.worker.workflows import blocking_run
from dss.client.worker.workflows.execution import current_execution
from dss.client.worker.workflows.run import Run


class _Registry(TaskOwner, Protocol):
    """A worker."""

    def add(self, task: SendableTask[..., Any]) -> None: ...


class _WithoutRun(partial[Any]):
    """A workflow's function with the signature that its senders see."""

    original: Callable[..., Any]


def _without_run(name: str, function: Callable[..., Any]) -> Callable[..., Any]:
    """Return the `function` of a workflow's task, or raise Invalid."""
    try:
        signature_of(function).bind_partial(None)
    except TypeError:
        raise Invalid(
            f"workflow {name!r} needs a first parameter for its Run, as in `def ingest(run, id)`"
        ) from None
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise Invalid(f"workflow {name!r} is a generator, which is never run: remove `yield`")
    bound = _WithoutRun(function, None)
    bound.original = function
    bound.__doc__ = function.__doc__
    return bound


class WorkflowBase[**P, R](SendableTask[P, R]):
    """A task whose `function` comes from `_without_run`."""

    is_workflow = True

    @classmethod
    def _decorator(
        cls, worker: _Registry, name: str, *, queue: str | None = None, **options: Any
    ) -> Callable[[Callable[..., Any]], Any]:
        """Return the result of `Worker.workflow`."""
        retry_policy = RetryPolicy.of(name, **options)
        send_options: dict[str, Any] = {} if queue is None else {"queue": queue}

        def add(function: Callable[..., Any]) -> WorkflowBase[P, R]:
            workflow = cls(name, _without_run(name, function), retry_policy, worker, **send_options)
            worker.add(workflow)
            return workflow

        return add

    def _entry_point(self) -> Callable[..., Any]:
        return self._execute

    def __call__(self, *args: P.args, **kwargs: P.kwargs) -> NoReturn:
        """Raise Invalid, because only a worker can give the function its `Run`."""
        raise Invalid(
            f"workflow {self.name!r} runs only in a worker: use `send`, or `run.child` in another "
            "workflow. In a test, call dss.testing.run_until_empty after the send"
        )

    def _execute(self, /, *args: Any, **kwargs: Any) -> Any:
        execution = current_execution.get()
        assert execution is not None
        assert isinstance(self.function, _WithoutRun)
        function = self.function.original
        if self.is_async:
            return execution.run_async(partial(function, Run(execution), *args, **kwargs))
        run = blocking_run.Run(execution)
        return execution.run_blocking(lambda: self._checked(function(run, *args, **kwargs)))

    def _checked(self, result: Any) -> Any:
        if inspect.iscoroutine(result):
            result.close()
            raise TypeError(
                f"workflow {self.name!r} is `async def` under a `def` decorator: make the "
                "decorator's wrapper `async def` too"
            )
        return result
