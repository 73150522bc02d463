"""One run of a worker: takes tasks, carries them out, says what became of them, and ends in time.

It receives only what it can begin at once, so nothing waits behind a long task while other workers
are free.
"""

from __future__ import annotations

import asyncio
import logging
from collections import deque
from collections.abc import Mapping
from contextvars import ContextVar
from functools import partial
from typing import Any, Final, NamedTuple

from dss.base.errors import DssError
from dss.client.clock import clock_s
from dss.client.consumer import reason_of
from dss.client.leases import Leases, patiently
from dss.client.messages import Message
from dss.client.queues import Queue
from dss.client.tasks import TaskBase
from dss.client.threads import Threads

PROGRESS_S: Final = 10.0
"""Between two lines on the log, if something has happened."""
CUT_S: Final = 5.0
"""For tasks that were cancelled, to clean up, and for nodes to hear what became of each."""

AnyTask = TaskBase[..., Any]

current: Final[ContextVar[Message | None]] = ContextVar("dss-task", default=None)
"""The message of the task that runs here."""

_log = logging.getLogger("dss.worker")


class _Call(NamedTuple):
    task: AnyTask
    args: list[Any]
    kwargs: dict[str, Any]
    began_s: float


class Run:
    """See the module.

    Args:
        grace: seconds that tasks have to end in after a stop.
    """

    def __init__(
        self, queue: Queue, tasks: Mapping[str, AnyTask], concurrency: int, grace: float
    ) -> None:
        self._queue = queue
        self._tasks = tasks
        self._concurrency = concurrency
        self._grace = grace
        self._leases = Leases(queue)
        self._threads = Threads()
        self._jobs: dict[asyncio.Task[None], Message] = {}
        self._calls: dict[str, _Call] = {}
        """What runs, by receipt."""
        self._cut = False
        """Who is cancelled now is out of time."""
        self._done = 0
        self._failed = 0

    async def until(self, stopping: asyncio.Event, hurrying: asyncio.Event) -> None:
        """Work until `stopping`. Then nothing new begins, and `grace` or `hurrying` ends the rest.

        Raises:
            DssError: the queue's nodes refuse this worker, or somebody has deleted the queue.
        """
        taking = asyncio.create_task(self._take())
        stopped = asyncio.create_task(stopping.wait())
        telling = asyncio.create_task(self._tell())
        grace = 0.0  # when this is cancelled
        try:
            await asyncio.wait((taking, stopped), return_when=asyncio.FIRST_COMPLETED)
            grace = self._grace
        finally:
            for task in (taking, stopped):
                task.cancel()
            await asyncio.wait((taking, stopped))  # what is on its way to us goes back
            await self._finish(grace, hurrying)
            telling.cancel()
            await self._leases.end()
            self._threads.close()
            _log.info("worker of queue %r has stopped: %s", self._queue.name, self._state())
        if not taking.cancelled():
            taking.result()

    async def _prepare(self) -> None:
        """Make the queue, if nobody has; it must not give up before the tasks do."""
        await self._queue.create()
        needed = 1 + max((task.rules.retries for task in self._tasks.values()), default=0)
        if (await self._queue.settings())["max_deliveries"] < needed:
            await self._queue.create(max_deliveries=needed)
            _log.info("queue %r: max_deliveries is %d now, for retries", self._queue.name, needed)

    async def _take(self) -> None:
        await patiently(self._queue, self._prepare)
        _log.info(
            "worker of queue %r: up to %d at a time of %s",
            self._queue.name, self._concurrency, ", ".join(self._tasks) or "no tasks",
        )  # fmt: skip
        self._leases.begin()
        while True:
            while len(self._jobs) >= self._concurrency:
                await asyncio.wait(self._jobs, return_when=asyncio.FIRST_COMPLETED)
            free = self._concurrency - len(self._jobs)
            await self._begin(deque(await self._leases.receive(free, None)))

    async def _begin(self, messages: deque[Message]) -> None:
        """In each round of the event loop one job: in between, requests leave that keep or settle
        the others, also when functions block."""
        try:
            while messages:
                message = messages.popleft()
                job = asyncio.create_task(self._do(message))
                self._jobs[job] = message
                job.add_done_callback(self._jobs.pop)
                await asyncio.sleep(0)
        finally:
            await self._leases.release(*messages)  # a stop came in between

    async def _finish(self, grace: float, hurrying: asyncio.Event) -> None:
        if self._jobs and grace:
            _log.info("stopping: %d tasks have %g s to end", len(self._jobs), grace)
            all_done = asyncio.create_task(asyncio.wait(self._jobs))
            hurried = asyncio.create_task(hurrying.wait())
            await asyncio.wait(
                (all_done, hurried), timeout=grace, return_when=asyncio.FIRST_COMPLETED
            )
            all_done.cancel()
            hurried.cancel()
        self._cut = True
        self._cancel(settling=False)
        if self._jobs:
            await asyncio.wait(self._jobs, timeout=CUT_S)
        self._cancel(settling=True)  # the end of the leases tries once more

    def _cancel(self, *, settling: bool) -> None:
        """Those whose function has ended and whose node has yet to say so, or all others."""
        for job, message in self._jobs.items():
            if self._leases.settles(message) == settling:
                job.cancel()

    # --- one task ---------------------------------------------------------------------------

    async def _do(self, message: Message) -> None:
        try:
            if not await self._leases.has(message):
                return
        except DssError as error:
            _log.error("%s of queue %r is not begun: %s", message.id, self._queue.name, error)
            return
        found = self._call_of(message)
        if isinstance(found, str):
            await self._bury(message, found)
            return
        current.set(message)
        self._calls[message.receipt] = found
        try:
            async with asyncio.timeout(found.task.rules.timeout):
                await self._carry_out(found)
        except (Exception, SystemExit, asyncio.CancelledError) as error:
            await self._fail(message, found.task, error)
        else:
            self._done += 1
            await self._leases.settle(self._queue.ack, message)
        finally:
            del self._calls[message.receipt]

    def _call_of(self, message: Message) -> _Call | str:
        """What is to be called, or why that cannot be."""
        body = message.body if isinstance(message.body, dict) else {}
        name, args, kwargs = body.get("task"), body.get("args", []), body.get("kwargs", {})
        if not (isinstance(name, str) and isinstance(args, list) and isinstance(kwargs, dict)):
            return 'no task: its body is not {"task": "name", "args": […], "kwargs": {…}}'
        task = self._tasks.get(name)
        if task is None:
            return (
                f"no task {name!r:.100} in this worker, which has {', '.join(self._tasks)}"[:500]
                + f". Start one that has it, then: dss queue redrive {self._queue.name}"
            )
        if message.tries > 1 + task.rules.retries:
            return f"{name}: its worker fell silent in the last of {message.tries - 1} tries"
        try:
            task.check(*args, **kwargs)
        except Exception as error:
            return str(error)
        return _Call(task, args, kwargs, clock_s())

    async def _carry_out(self, call: _Call) -> None:
        function = partial(call.task.function, *call.args, **call.kwargs)
        await call.task.finish(
            function() if call.task.is_async else await self._threads.run(function)
        )

    async def _fail(self, message: Message, task: AnyTask, error: BaseException) -> None:
        self._failed += 1
        tries, all_tries = message.tries, 1 + task.rules.retries
        reason = self._reason(task, error)
        if tries >= all_tries:
            await self._bury(message, reason, error)
            return
        pause_s = 0.0 if self._cut else task.rules.pause_after(tries)
        _log.warning(
            "%s %s failed, try %d of %d, again in %.1f s: %s",
            task.name, message.id, tries, all_tries, pause_s, reason, exc_info=error,
        )  # fmt: skip
        await self._leases.settle(self._queue.nack, message, delay=pause_s, reason=reason)

    def _reason(self, task: AnyTask, error: BaseException) -> str:
        if self._cut:
            return f"its worker was stopped, and it did not end in {self._grace:g} s"
        if isinstance(error, TimeoutError) and task.rules.timeout and not str(error):
            return f"it took longer than its timeout of {task.rules.timeout:g} s"
        return reason_of(error)

    async def _bury(
        self, message: Message, reason: str, error: BaseException | None = None
    ) -> None:
        _log.error(
            "message %s is a dead letter of queue %r now: %s",
            message.id, self._queue.name, reason, exc_info=error,
        )  # fmt: skip
        await self._leases.settle(self._queue.reject, message, reason=reason)

    # --- progress ---------------------------------------------------------------------------

    async def _tell(self) -> None:
        told = self._state()
        while True:
            await asyncio.sleep(PROGRESS_S)
            state = self._state()
            if state != told:
                told = state
                _log.info("queue %r: %s", self._queue.name, state)

    def _state(self) -> str:
        state = f"{self._done:,} done, {self._failed:,} failed, {len(self._calls)} running"
        oldest = min(self._calls.values(), key=lambda call: call.began_s, default=None)
        if oldest is None:
            return state
        return f"{state}, the longest for {clock_s() - oldest.began_s:.0f} s: {oldest.task.name}"
