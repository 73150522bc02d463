"""The blocking client's consumers and workers. Its I/O thread keeps their messages leased."""

from __future__ import annotations

import os
from collections.abc import Callable, Coroutine, Iterator
from contextlib import closing, nullcontext, suppress
from functools import partial
from types import TracebackType
from typing import Any, Protocol, TypeVar

from dss.base.errors import Invalid
from dss.base.limits import WORKER_PROCESSES_MAX
from dss.client.client import Client
from dss.client.errors import Closed
from dss.client.queues import consumer
from dss.client.queues.messages import Message
from dss.client.sync.loop_thread import LoopThread
from dss.client.worker.base import (
    CONCURRENCY,
    GRACE_S,
    QUEUE,
    WorkerBase,
    log_to_terminal,
    send_task,
)
from dss.client.worker.deferrals import UNKNOWN_RETRIES
from dss.client.worker.processes import Parent, Processes
from dss.client.worker.runner import cut_off_reason
from dss.client.worker.shared_leases import LeaseKeeper, SharedLeases
from dss.client.worker.stop_signals import stopped_by_signals
from dss.client.worker.tasks import BACKOFF_S, BACKOFF_S_MAX, RETRIES, P, R, RetryPolicy, TaskBase

T = TypeVar("T")


class BlockingClient(Protocol):
    """The part of `dss.client.sync.Client` that a worker uses."""

    def run(self, work: Callable[[Client], Coroutine[Any, Any, T]]) -> T:
        """Run `work` with the asyncio client in the I/O thread, and return its result."""

    def close(self) -> None:
        """Disconnect the client."""


class Consumer:
    """Iterates over the messages of a queue: the blocking form of `dss.client.Consumer`.

    Example:
        for mail in client.queue("mails").consume(idle=0):
            print(mail.body)
    """

    def __init__(self, loop: LoopThread, inner: consumer.Consumer) -> None:
        self._loop = loop
        self._inner = inner

    def __iter__(self) -> Iterator[Message]:
        messages = self._inner.__aiter__()
        while True:
            try:
                message = self._loop.run(messages.__anext__(), undo=self._inner._state.put_back)
            except StopAsyncIteration:
                return
            yield message

    def __next__(self) -> Message:
        try:
            return self._loop.run(self._inner.__anext__(), undo=self._inner._state.put_back)
        except StopAsyncIteration:
            raise StopIteration from None

    def __enter__(self) -> Consumer:
        self._loop.run(self._inner.__aenter__())
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._loop.run(self._inner.__aexit__(kind, error, trace))


class Task(TaskBase[P, R]):
    """A function that is registered with a worker: the blocking form of `dss.client.Task`.

    Example:
        worker = Worker(client)

        @worker.task("resize", retries=5)
        def resize(path: str) -> None:
            print("resizing", path)

        resize("a.png")  # runs here; `resize.send("a.png")` runs in a worker
    """

    def __init__(
        self,
        name: str,
        function: Callable[P, R],
        rules: RetryPolicy,
        worker: Worker,
        **options: Any,
    ) -> None:
        super().__init__(name, function, rules, may_await=False)
        self._worker = worker
        self._options = options

    def send(self, *args: P.args, **kwargs: P.kwargs) -> str:
        """Enqueue a call of the task, and return the message's id. Arguments must be JSON."""
        body = self.body(args, kwargs)
        call = partial(send_task, self._worker.queue, body, self._options)
        return self._worker.connected().run(call)

    def with_options(self, **options: Any) -> Task[P, R]:
        """Return a copy of the task whose `send` uses these options of `Queue.send`."""
        merged = {**self._options, **options}
        return Task(self.name, self.function, self.rules, self._worker, **merged)


class Worker(WorkerBase[BlockingClient]):
    """The blocking form of `dss.client.Worker`. Each task runs in a thread.

    Args:
        processes: how many processes `run` forks to run the tasks, for CPU-bound work. With None,
            the tasks run in this process.
        concurrency: the most tasks at once in each process. The default is 16, or 1 with
            `processes`.

    Example:
        worker = Worker(client, concurrency=16)

        @worker.task("resize", retries=5)
        def resize(path: str) -> None:
            print("resizing", path)
    """

    def __init__(
        self,
        client: BlockingClient | None = None,
        *,
        queue: str = QUEUE,
        concurrency: int | None = None,
        grace: float = GRACE_S,
        processes: int | None = None,
        lease: float | None = None,
        unknown_retries: int = UNKNOWN_RETRIES,
    ) -> None:
        if processes is not None and not (
            type(processes) is int and 1 <= processes <= WORKER_PROCESSES_MAX
        ):
            raise Invalid(
                f"processes is 1 to {WORKER_PROCESSES_MAX}, not {processes!r:.60}: take "
                "os.cpu_count(), or leave it out for threads in this process"
            )
        if processes is not None and not hasattr(os, "fork"):
            raise Invalid(
                "processes needs os.fork, which this platform (Windows) does not have: leave it "
                "out, and start the worker's program once for each core"
            )
        if concurrency is None:
            # With more, one process would take all tasks while the other cores have none.
            concurrency = 1 if processes else CONCURRENCY
        super().__init__(
            client, queue=queue, concurrency=concurrency, grace=grace, lease=lease,
            unknown_retries=unknown_retries,
        )  # fmt: skip
        self._processes = processes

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
        """Return a decorator that registers a function as the task `name`."""

        def add(function: Callable[P, R]) -> Task[P, R]:
            task = Task(
                name, function, RetryPolicy(retries, pause, pause_max, timeout, convert), self
            )
            if task.is_async:
                raise Invalid(
                    f"task {name!r} is `async def`, and this is the client for code that blocks: "
                    "use `def`, or dss.client.Worker"
                )
            self.add(task)
            return task

        return add

    def run(self, *, signals: bool = True) -> None:
        """Process tasks until SIGTERM, Ctrl-C or `stop`. Log to stderr unless logging is set up."""
        log_to_terminal()
        with stopped_by_signals(self.stop) if signals else nullcontext():
            if self._processes is None:
                self.connected().run(self._work)
            else:
                self._work_as_parent(self._processes)

    def _work_as_parent(self, count: int) -> None:
        async def begin(client: Client) -> LeaseKeeper:
            # A closed client raises here, instead of ending one child after another.
            queue = client.queue(self.queue)
            self._check_idle()
            self._stop = processes.stop
            return LeaseKeeper(queue, self._lease, processes.receipts)

        processes = Processes(self._work_as_child, count, self._concurrency, self._grace)
        blocking = self.connected()
        keeper = blocking.run(begin)
        try:
            processes.run()
        finally:
            self._stop = None
            with suppress(Closed):
                blocking.run(
                    lambda _: keeper.end(processes.unfinished, cut_off_reason(self._grace))
                )

    def _work_as_child(self, parent: Parent) -> None:
        async def work(client: Client) -> None:
            leases = SharedLeases(client.queue(self.queue), self._lease, parent.table)
            await parent.run_child(self._new_run(leases))

        self._stop = parent.stop_all
        with closing(self.connected()) as blocking:  # a forked child runs no `atexit`
            blocking.run(work)
