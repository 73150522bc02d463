"""Makes the asyncio `Task.send` and its like block in threads, which cannot await them."""

import asyncio
import os
from collections.abc import Callable, Coroutine, Iterable
from functools import partial, update_wrapper
from typing import Any, NamedTuple, Self

from dss.base.errors import Invalid
from dss.client.client import Client
from dss.client.user_code import run_on_loop
from dss.client.worker.attempts import current_attempt


class WorkerLoop(NamedTuple):
    """The event loop of a worker's client, and the process that it belongs to."""

    loop: asyncio.AbstractEventLoop
    pid: int


class BlockingInThreads(partial[Coroutine[Any, Any, Any]]):
    """Wraps an async method, which returns its coroutine only on its client's event loop.

    A coroutine could be dropped anywhere else, and its task would never be sent. In a thread
    without an event loop, a call blocks while the client's loop runs the method, or raises if there
    is no such loop. On another event loop, it raises at once, as awaiting it would.

    This is a `partial` so that frameworks which check `inspect.iscoroutinefunction`, such as
    Starlette's background tasks, still await it.
    """

    _worker_loop: Callable[[], WorkerLoop | None]
    _client: Callable[[], object]

    @classmethod
    def of(
        cls,
        method: Callable[..., Coroutine[Any, Any, Any]],
        worker_loop: Callable[[], WorkerLoop | None],
        client: Callable[[], object],
    ) -> Self:
        """Wrap `method`.

        Args:
            worker_loop: returns the event loop of the worker's client, or None.
            client: returns the client that `method` uses on the running event loop.
        """
        wrapper = cls(method)
        update_wrapper(wrapper, method)
        wrapper._worker_loop = worker_loop
        wrapper._client = client
        return wrapper

    def __call__(self, /, *args: Any, **kwargs: Any) -> Any:
        if (running := asyncio._get_running_loop()) is not None:
            client = self._client()
            if type(client) is Client and client._locks.affinity.loop is not running:
                client._locks.affinity.check()
            return self.func(*args, **kwargs)
        loop = self._loop_for_thread()
        return run_on_loop(self.func(*args, **kwargs), loop)

    def _loop_for_thread(self) -> asyncio.AbstractEventLoop:
        # A thread that a task has started has no attempt. A task that sends to another worker's
        # queue has an attempt, but that worker need not run here.
        where, attempt = self._worker_loop(), current_attempt.get()
        if where is None and attempt is not None:
            where = WorkerLoop(attempt.loop, attempt.pid)
        if where is not None and where.pid != os.getpid():
            raise Invalid(
                "a process that a task has forked cannot send through the worker's client: return "
                "the arguments to the task, and send them there"
            )
        if where is None or not where.loop.is_running():
            raise Invalid(
                f"`{self.func.__name__}` has done nothing, because no running event loop has a "
                "client for this worker. Await the call inside a coroutine, connect worker.client "
                "first (in a web application and its tests, run worker.lifespan()), or use "
                "dss.client.sync.Worker"
            )
        return where.loop


class BlockingSendMany(BlockingInThreads):
    """Wraps `Worker.send_many`, whose argument may be a generator."""

    def __call__(self, /, calls: Any) -> Any:
        if asyncio._get_running_loop() is None and isinstance(calls, Iterable):
            # A generator may block, as on a database query, so it must not run on the event loop.
            calls = list(calls)
        return super().__call__(calls)
