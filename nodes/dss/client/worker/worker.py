"""`Worker`: functions that are sent as messages, and carried out wherever a worker runs."""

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
from dss.client.worker.tasks import PAUSE_S, PAUSE_S_MAX, RETRIES, P, R, Rules, TaskBase
from dss.client.worker.thread_sends import BlockingInThreads, WorkerLoop


class Task(TaskBase[P, R]):
    """A function of a worker: `send` has it called by one, and a plain call is just that.

    Example:
        worker = Worker(client)

        @worker.task("resize", retries=5)
        async def resize(path: str) -> None:
            print("resizing", path)

        await resize("a.png")  # here and now; await resize.send("a.png"): by a worker
    """

    def __init__(
        self, name: str, function: Callable[P, R], rules: Rules, worker: Worker, **options: Any
    ) -> None:
        super().__init__(name, function, rules, may_await=True)
        self._worker = worker
        self._options = options
        vars(self)["send"] = BlockingInThreads.of(self.send, lambda: worker._loop)

    async def send(self, *args: P.args, **kwargs: P.kwargs) -> str:
        """Send the task to a worker and return the message's id. Arguments travel as JSON.

        In a `def` task, call it without `await`: it blocks until the message is sent.

        Raises:
            Invalid: the function cannot be called so.
        """
        body = self.body(args, kwargs)
        return await send_task(self._worker.queue, body, self._options, self._worker.connected())

    def with_options(self, **options: Any) -> Task[P, R]:
        """The same task, sent with options of `Queue.send`: `delay`, `at`, `ttl`, `priority`,
        `key`, `dedup_id`, `headers`."""
        merged = {**self._options, **options}
        return Task(self.name, self.function, self.rules, self._worker, **merged)


class Worker(WorkerBase[Client]):
    """Calls the functions that `task` names when messages ask for them.

    `async def` runs on the event loop, `def` in a thread.

    Args:
        client: whose nodes keep the queue. It may come later: `async with connect() as
            worker.client`.
        queue: where its tasks wait; made when it is new.
        concurrency: calls at the same time.
        grace: seconds that tasks have to end in after SIGTERM.
        lease: seconds until the tasks of a crashed or stalled worker are redelivered; default: 15.
        unknown_retries: how often a message with an unknown task or argument is offered to other
            workers before it becomes a dead letter. The default lasts about half an hour.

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
        pause: float = PAUSE_S,
        pause_max: float = PAUSE_S_MAX,
        timeout: float | None = None,
        convert: bool = False,
    ) -> Callable[[Callable[P, R]], Task[P, R]]:
        """`@worker.task("resize")`: call this function when a message asks for `name`.

        Args:
            name: it stays when the function is moved or renamed.
            retries: tries after the first one has failed; then it is a dead letter.
            pause: seconds before the second try, about; doubled before each further one,
            pause_max: up to this.
            timeout: seconds that a try may take; for `async def`.
            convert: convert the JSON arguments to the annotated types, such as dates and
                dataclasses. `send` refuses arguments that do not match.
        """

        def add(function: Callable[P, R]) -> Task[P, R]:
            task = Task(name, function, Rules(retries, pause, pause_max, timeout, convert), self)
            self.add(task)
            return task

        return add

    async def run(self, *, signals: bool = True) -> None:
        """Work until SIGTERM, Ctrl-C or `stop`; a second one ends it at once.

        The worker then starts no more tasks. Tasks that still run after `grace` seconds are
        cancelled, which counts as a failed attempt. They are redelivered once they have ended.

        Args:
            signals: False: a web server, or whatever else runs here, handles them.
        """
        self._check_idle()
        self._loop = WorkerLoop(asyncio.get_running_loop(), os.getpid())
        try:
            with stopped_by_signals(self.stop) if signals else nullcontext():
                await self._work(self.connected())
        finally:
            self._loop = None

    def main(self, endpoints: str | Sequence[str] | None = None, **options: Any) -> None:
        """The whole program: connect, `run`, and log to the terminal unless logging is set up.

        Args:
            endpoints: with `options` what `connect` takes.
        """

        async def work() -> None:
            async with connect(endpoints, **options) as self.client:
                await self.run()
            if abandoned_threads_block_exit():  # only after a second signal
                _exit_now()

        log_to_terminal()
        asyncio.run(work())


def _exit_now() -> None:
    """Exit without waiting for threads, whose tasks would otherwise run on without a lease."""
    logging.shutdown()
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):  # absent or closed
            stream.flush()
    kill_abandoned_subprocesses()
    os._exit(0)
