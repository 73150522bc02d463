"""`Worker`: functions that are sent as messages, and carried out wherever a worker runs."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any

from dss.client.client import Client, connect
from dss.client.stop_signals import stopped_by_signals
from dss.client.tasks import PAUSE_S, PAUSE_S_MAX, RETRIES, P, R, Rules, TaskBase
from dss.client.worker_base import WorkerBase, log_to_terminal, send_task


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

    async def send(self, *args: P.args, **kwargs: P.kwargs) -> str:
        """Have it called by a worker; the message's id. Arguments travel as JSON.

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

    Example:
        worker = Worker(client, concurrency=16)

        @worker.task("resize", retries=5)
        async def resize(path: str) -> None:
            print("resizing", path)
    """

    def task(
        self,
        name: str,
        *,
        retries: int = RETRIES,
        pause: float = PAUSE_S,
        pause_max: float = PAUSE_S_MAX,
        timeout: float | None = None,
    ) -> Callable[[Callable[P, R]], Task[P, R]]:
        """`@worker.task("resize")`: call this function when a message asks for `name`.

        Args:
            name: it stays when the function is moved or renamed.
            retries: tries after the first one has failed; then it is a dead letter.
            pause: seconds before the second try, about; doubled before each further one,
            pause_max: up to this.
            timeout: seconds that a try may take; for `async def`.
        """

        def add(function: Callable[P, R]) -> Task[P, R]:
            task = Task(name, function, Rules(retries, pause, pause_max, timeout), self)
            self.add(task)
            return task

        return add

    async def run(self, *, signals: bool = True) -> None:
        """Work until SIGTERM, Ctrl-C or `stop`; a second one ends it at once.

        Then nothing new begins. Tasks that have not ended after `grace` seconds are cut off: a
        failed try, and others get them.

        Args:
            signals: False: a web server, or whatever else runs here, handles them.
        """
        with stopped_by_signals(self.stop) if signals else nullcontext():
            await self._work(self.connected())

    def main(self, endpoints: str | Sequence[str] | None = None, **options: Any) -> None:
        """The whole program: connect, `run`, and log to the terminal unless logging is set up.

        Args:
            endpoints: with `options` what `connect` takes.
        """

        async def work() -> None:
            async with connect(endpoints, **options) as self.client:
                await self.run()

        log_to_terminal()
        asyncio.run(work())
