"""The asyncio `Worker` and `Task`: function calls that are sent through a queue."""

from __future__ import annotations

import asyncio
import logging
import os
import sys
from collections.abc import Callable, Sequence
from contextlib import nullcontext, suppress
from typing import Any

from dss.client.client import Client, connect
from dss.client.worker.attempts import abandoned_threads_block_exit, kill_abandoned_subprocesses
from dss.client.worker.base import WorkerBase, log_to_terminal, send_task
from dss.client.worker.stop_signals import stopped_by_signals
from dss.client.worker.tasks import BACKOFF_S, BACKOFF_S_MAX, RETRIES, P, R, RetryPolicy, TaskBase
from dss.client.worker.thread_sends import BlockingInThreads, WorkerLoop


class Task(TaskBase[P, R]):
    """A function registered with a worker. Call it to run it locally, or use `send` to enqueue it.

    Example:
        worker = Worker(client)

        @worker.task("resize", retries=5)
        async def resize(path: str) -> None:
            print("resizing", path)

        await resize("a.png")  # runs here; `await resize.send("a.png")` runs in a worker
    """

    def __init__(
        self,
        name: str,
        function: Callable[P, R],
        rules: RetryPolicy,
        worker: Worker,
        **options: Any,
    ) -> None:
        super().__init__(name, function, rules, may_await=True)
        self._worker = worker
        self._options = options
        vars(self)["send"] = BlockingInThreads.of(self.send, lambda: worker._loop)

    async def send(self, *args: P.args, **kwargs: P.kwargs) -> str:
        """Enqueue a call of the task, and return the message's id. Arguments are encoded as JSON.

        In a `def` task, call it without `await`: it blocks until the message is sent.

        Raises:
            Invalid: the arguments do not match the function's signature.
        """
        body = self.body(args, kwargs)
        return await send_task(self._worker.queue, body, self._options, self._worker.connected())

    def with_options(self, **options: Any) -> Task[P, R]:
        """Return a copy of the task whose `send` uses these options of `Queue.send`.

        The options are `delay`, `at`, `ttl`, `priority`, `key`, `dedup_id` and `headers`.
        """
        merged = {**self._options, **options}
        return Task(self.name, self.function, self.rules, self._worker, **merged)


class Worker(WorkerBase[Client]):
    """Receives task messages from a queue, and calls the functions registered with `task`.

    An `async def` task runs on the event loop, and a `def` task in a thread.

    Args:
        client: the connected client. It can be set later: `async with connect() as worker.client`.
        queue: the name of the task queue, which is created if it does not exist.
        concurrency: the most tasks that run at once.
        grace: seconds that running tasks get to finish after SIGTERM.
        lease: seconds until the tasks of a crashed or stalled worker are redelivered; default: 15.
        unknown_retries: how many times a message with an unknown task or argument is requeued for
            other workers before it becomes a dead letter. The default of 100 retries takes about
            half an hour.

    Example:
        worker = Worker(client, concurrency=16)

        @worker.task("resize", retries=5)
        async def resize(path: str) -> None:
            print("resizing", path)
    """

    _loop: WorkerLoop | None = None

    def task(
        self,
        name: str,
        *,
        retries: int = RETRIES,
        pause: float = BACKOFF_S,
        pause_max: float = BACKOFF_S_MAX,
        timeout: float | None = None,
        convert: bool = False,
    ) -> Callable[[Callable[P, R]], Task[P, R]]:
        """Return a decorator that registers a function as the task `name`.

        Args:
            name: identifies the task in queued messages, so the function itself can be moved or
                renamed.
            retries: how many times a failed task is retried before it becomes a dead letter.
            pause: the backoff before the first retry, in seconds. It doubles with each retry, and
                jitter shortens it by up to half.
            pause_max: the longest backoff, in seconds.
            timeout: seconds that an attempt may take. Only `async def` tasks can have one.
            convert: convert the JSON arguments to the annotated types, such as dates and
                dataclasses. `send` refuses arguments that do not match.
        """

        def add(function: Callable[P, R]) -> Task[P, R]:
            task = Task(
                name, function, RetryPolicy(retries, pause, pause_max, timeout, convert), self
            )
            self.add(task)
            return task

        return add

    async def run(self, *, signals: bool = True) -> None:
        """Process tasks until SIGTERM, Ctrl-C or `stop`, then shut down gracefully.

        Running tasks get `grace` seconds to finish, or until a second signal. Then they are
        cancelled, which counts as a failed attempt. A cancelled task's message is redelivered only
        after the task has stopped running.

        Args:
            signals: pass False if other code in this process, such as a web server, handles
                signals.
        """
        self._check_idle()
        self._loop = WorkerLoop(asyncio.get_running_loop(), os.getpid())
        try:
            with stopped_by_signals(self.stop) if signals else nullcontext():
                await self._work(self.connected())
        finally:
            self._loop = None

    def main(self, endpoints: str | Sequence[str] | None = None, **options: Any) -> None:
        """Connect and run the worker as the whole program. Log to stderr unless logging is set up.

        The arguments are those of `connect`.
        """

        async def work() -> None:
            async with connect(endpoints, **options) as self.client:
                await self.run()
            if abandoned_threads_block_exit():  # only after a second signal
                _exit_now()

        log_to_terminal()
        asyncio.run(work())


def _exit_now() -> None:
    """Exit the process without waiting for the threads of cancelled tasks.

    They would otherwise keep running while their messages are redelivered to other workers.
    """
    logging.shutdown()
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):  # absent or closed
            stream.flush()
    kill_abandoned_subprocesses()
    os._exit(0)
