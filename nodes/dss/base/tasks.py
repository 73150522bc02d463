"""Background tasks that belong to one object and end with it."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Iterator
from typing import Any, TypeVar

T = TypeVar("T")


class TaskSet:
    """Holds running tasks, which the event loop itself references only weakly.

    A task's exception goes to the loop's exception handler as soon as the task ends. That handler
    logs it, and on a node it also stops the process if an assertion has failed. Work whose
    exception a caller awaits and handles therefore does not belong in a TaskSet.
    """

    __slots__ = ("_tasks",)

    def __init__(self) -> None:
        # A dict keeps the order of creation, so that a simulation is reproducible.
        self._tasks: dict[asyncio.Task[Any], None] = {}

    def __len__(self) -> int:
        return len(self._tasks)

    def __iter__(self) -> Iterator[asyncio.Task[Any]]:
        return iter(tuple(self._tasks))

    def spawn(self, work: Coroutine[Any, Any, T], name: str | None = None) -> asyncio.Task[T]:
        """Run `work` in a new task on the running loop."""
        task = asyncio.get_running_loop().create_task(work, name=name)
        self._tasks[task] = None
        task.add_done_callback(self._on_done)
        return task

    def is_running(self, name: str) -> bool:
        """Return True if a task with this name has not ended yet. This scans all tasks."""
        return any(task.get_name() == name and not task.done() for task in self._tasks)

    def cancel(self) -> None:
        """Cancel all tasks without waiting for them."""
        for task in self._tasks:
            task.cancel()

    async def wait(self, timeout_s: float | None = None) -> None:
        """Wait until the current tasks have ended or `timeout_s` has passed. Do not cancel."""
        if self._tasks:
            await asyncio.wait(self._tasks, timeout=timeout_s)

    async def stop(self) -> None:
        """Cancel all tasks, and wait until they have ended."""
        self.cancel()
        await self.wait()

    def _on_done(self, task: asyncio.Task[Any]) -> None:
        del self._tasks[task]
        if not task.cancelled() and (error := task.exception()) is not None:
            task.get_loop().call_exception_handler(
                {"message": "a background task failed", "exception": error, "task": task}
            )


class BackgroundService:
    """A node service that runs `_run` in a task from `start` until `stop`."""

    def __init__(self) -> None:
        self._tasks = TaskSet()

    async def start(self) -> None:
        self._tasks.spawn(self._run(), type(self).__name__)

    async def stop(self) -> None:
        await self._tasks.stop()

    def readiness(self) -> str | None:
        """Return None: by default, a background task does not affect readiness."""
        return None

    async def _run(self) -> None:
        raise NotImplementedError
