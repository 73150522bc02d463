"""The user's hooks around tasks and processes. Each hook is stored as a context manager factory."""

import asyncio
import inspect
from collections.abc import AsyncIterator, Callable, Iterator, Mapping, Sequence
from contextlib import (
    AbstractAsyncContextManager,
    AsyncExitStack,
    ExitStack,
    asynccontextmanager,
    contextmanager,
)
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

from dss.base.errors import Invalid
from dss.client.queues.messages import Message
from dss.client.queues.task_logs import task_id_of
from dss.client.signatures import signature_of
from dss.client.worker.attempts import Attempt, with_task_id
from dss.client.worker.django_connections import (
    django_has_databases,
    fresh_connections,
    own_connections,
)
from dss.client.worker.tasks import TaskBase
from dss.client.worker.threads import Threads

Hook = Callable[..., Any]


@dataclass(frozen=True, slots=True)
class TaskCall:
    """One attempt to run a task, as passed to the hooks of `Worker.around_task`.

    Example:
        @Worker(client).around_task
        def announce(call: TaskCall):
            print(call.name, call.args, "attempt", call.message.tries)
            yield
    """

    name: str
    """The task's name."""
    args: Sequence[Any]
    """The positional arguments that the task's function gets."""
    kwargs: Mapping[str, Any]
    """The keyword arguments that the task's function gets."""
    queue: str
    """The name of the queue that the message came from."""
    message: Message
    """The queue message, as `Worker.message` returns it."""

    @property
    def task_id(self) -> str:
        """The id that the task's sender got."""
        return task_id_of(self.message)


class Hooks:
    """The hooks of one worker.

    Args:
        may_await: True if the worker has an event loop on which `async def` hooks can run.
    """

    def __init__(self, *, may_await: bool) -> None:
        self._may_await = may_await
        self._process: list[Hook] = []
        self._task: list[Hook] = []
        self._async_task: list[Hook] = []

    def add_task_hook(self, hook: Hook) -> None:
        """Register a generator function that takes a TaskCall, or raise Invalid."""
        self._check(hook, "around_task", "one argument, the TaskCall", None)
        if inspect.isasyncgenfunction(hook):
            self._async_task.append(asynccontextmanager(hook))
        elif inspect.isgeneratorfunction(hook):
            self._task.append(contextmanager(hook))
        else:
            raise Invalid("an around_task hook must have a `yield` where the task is to run")

    def add_process_hook(self, hook: Hook) -> None:
        """Register a function or generator function without arguments, or raise Invalid."""
        self._check(hook, "on_process_start", "no arguments")

        def start() -> Iterator[None]:
            hook()
            yield

        async def start_async() -> AsyncIterator[None]:
            await hook()
            yield

        if inspect.isasyncgenfunction(hook):
            self._process.append(asynccontextmanager(hook))
        elif inspect.iscoroutinefunction(hook):
            self._process.append(asynccontextmanager(start_async))
        else:
            self._process.append(
                contextmanager(hook if inspect.isgeneratorfunction(hook) else start)
            )

    def _check(self, hook: Hook, kind: str, expected: str, *args: Any) -> None:
        try:
            signature_of(hook).bind(*args)
        except TypeError:
            raise Invalid(f"an {kind} hook is a function with {expected}") from None
        is_async = inspect.iscoroutinefunction(hook) or inspect.isasyncgenfunction(hook)
        if is_async and not self._may_await:
            raise Invalid(
                f"this {kind} hook is `async def`, and this is the client for code that blocks: "
                "use `def`, or dss.client.Worker"
            )

    @contextmanager
    def process(self) -> Iterator[None]:
        """Run the process hooks of a blocking worker around the block."""
        with ExitStack() as stack:
            for hook in self._process:
                stack.enter_context(hook())
            yield

    @asynccontextmanager
    async def process_async(self) -> AsyncIterator[None]:
        """Run the process hooks of an asyncio worker around the block."""
        async with AsyncExitStack() as stack:
            for hook in self._process:
                manager = hook()
                if isinstance(manager, AbstractAsyncContextManager):
                    await stack.enter_async_context(manager)
                else:
                    stack.enter_context(manager)
            yield

    async def run_task(
        self, task: TaskBase[..., Any], call: TaskCall, attempt: Attempt, threads: Threads
    ) -> Any:
        """Run the task inside its hooks. Return its result, or None if a hook caught its error.

        The `async def` hooks run on the event loop, outside the `def` hooks. The `def` hooks run
        where the task's function runs, so they can use its thread-local state.
        """
        if self._task or self._async_task:
            call = replace(call, message=with_task_id(call.message))
        in_thread = partial(self._run_in_thread, task, call)
        if not (task.is_async or self._async_task):
            return await task.finish(await threads.run(attempt.tracked(in_thread)))
        needs_connections = task.is_async and django_has_databases()
        has_context = needs_connections or self._async_task or self._task
        if not has_context and task.retry_policy.timeout is None:
            return await task.finish(task._run(*call.args, **call.kwargs))
        async with AsyncExitStack() as stack:
            if needs_connections:
                await stack.enter_async_context(own_connections())
            for hook in self._async_task:
                await stack.enter_async_context(hook(call))
            if not task.is_async:
                return await task.finish(await threads.run(attempt.tracked(in_thread)))
            for hook in self._task:
                stack.enter_context(hook(call))
            stack.enter_context(attempt.time_limit)
            async with asyncio.timeout(task.retry_policy.timeout) as attempt.timeout:
                return await task.finish(task._run(*call.args, **call.kwargs))
        return None

    def _run_in_thread(self, task: TaskBase[..., Any], call: TaskCall) -> Any:
        needs_connections = django_has_databases()
        if not (needs_connections or self._task):
            return task._run(*call.args, **call.kwargs)
        with ExitStack() as stack:
            if needs_connections:
                stack.enter_context(fresh_connections())
            for hook in self._task:
                stack.enter_context(hook(call))
            return task._run(*call.args, **call.kwargs)
        return None
