"""The blocking client's consumers and workers. Its I/O thread keeps their messages leased."""

from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from contextlib import closing, nullcontext
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Concatenate, Literal, Protocol, Self, Unpack, overload

from dss.client.checks import Duration
from dss.client.client import Client
from dss.client.keywords import CancelKeywords, Scalar, TaskKeywords, TaskSendKeywords
from dss.client.queues import consumer
from dss.client.queues.messages import Message
from dss.client.queues.signals import signal_arguments
from dss.client.queues.snooze import Delay
from dss.client.queues.task_lookups import CANCEL_WAIT_S
from dss.client.queues.task_status import Cancellations, TaskStatus
from dss.client.sync.loop_thread import LoopThread
from dss.client.sync.schedules import Schedules
from dss.client.worker.base import WorkerBase, log_to_terminal
from dss.client.worker.lookups import Lookup, worker_lookup
from dss.client.worker.prepared_calls import PreparedCall, listed_calls, send_calls
from dss.client.worker.processes import Parent
from dss.client.worker.sending import RESULT_WAIT_S, SendableTask
from dss.client.worker.stop_signals import stopped_by_signals
from dss.client.worker.tasks import BACKOFF_S, BACKOFF_S_MAX, RETRIES, RetryPolicy
from dss.client.worker.workflows.blocking_run import Run
from dss.client.worker.workflows.workflow import WorkflowBase


class BlockingClient(Protocol):
    """The part of `dss.client.sync.Client` that a worker uses."""

    def run[T](self, work: Callable[[Client], Coroutine[Any, Any, T]]) -> T:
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
        inner._state.is_blocking = True

    def __iter__(self) -> Iterator[Message]:
        messages = self._inner.__aiter__()
        try:
            while True:
                yield self._loop.run(messages.__anext__(), undo=self._inner._state.put_back)
        except StopAsyncIteration:
            return
        finally:
            messages.leave()  # A traceback can keep the iterator alive.

    def __next__(self) -> Message:
        try:
            return self._loop.run(self._inner.__anext__(), undo=self._inner._state.put_back)
        except StopAsyncIteration:
            raise StopIteration from None

    def snooze(self, delay: Delay, *, pause: Literal["key", "queue"] | None = None) -> None:
        """Do for the current message as raising `Snooze` does for a task. The loop continues."""
        self._loop.run(self._inner.snooze(delay, pause=pause))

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


class Task[**P, R](SendableTask[P, R]):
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
        retry_policy: RetryPolicy,
        worker: Worker,
        **options: Any,
    ) -> None:
        super().__init__(name, function, retry_policy, worker, options, may_await=False)
        self._worker = worker

    def send(self, *args: P.args, **kwargs: P.kwargs) -> str:
        """Enqueue a call of the task, and return its id."""
        body = self.body(args, kwargs)
        return self._worker.connected().run(partial(self._send, body))

    def send_on_commit(self, *args: P.args, **kwargs: P.kwargs) -> str:
        """Enqueue a call once Django's default database has committed, and return its id now."""
        client = self._worker.connected()
        return self._on_commit(
            self.body(args, kwargs),
            lambda body, task_id: client.run(partial(self._send, body, task_id=task_id)),
        )

    @overload
    def result[S: Scalar](
        self: Task[..., S], message_id: str, *, wait: Duration | None = ...
    ) -> S: ...

    @overload
    def result(self, message_id: str, *, wait: Duration | None = ...) -> Any: ...

    def result(self, message_id: str, *, wait: Duration | None = RESULT_WAIT_S) -> Any:
        """Wait for a call of the task to end, and return its value. The task needs `result_ttl`."""
        return self._worker.connected().run(partial(self._result, message_id, wait))

    def status(self, message_id: str) -> TaskStatus:
        """Return the state of a call of the task. The id of any other task is `unknown`."""
        return self._worker.connected().run(lambda inner: self._lookup(message_id, inner).status())

    def watch(self, message_id: str, *, keepalive: Duration | None = None) -> Iterator[TaskStatus]:
        """Yield a call's status, and again after each change, until the call has ended."""
        yield from _watch(self._worker.connected(), partial(self._lookup, message_id), keepalive)

    def cancel(self, message_id: str, *, wait: Duration | None = CANCEL_WAIT_S) -> TaskStatus:
        """Cancel a call, whether it waits or runs, and return its status afterwards."""
        client = self._worker.connected()
        return client.run(lambda inner: self._lookup(message_id, inner).cancel(wait))

    def cancel_all(
        self, *, wait: Duration = CANCEL_WAIT_S, **match: Unpack[CancelKeywords]
    ) -> Cancellations:
        """Cancel the task's calls in its queue, or those that match, and count them."""
        return self._worker.connected().run(partial(self._cancel_all, match, wait))

    def with_options(self, **options: Unpack[TaskSendKeywords]) -> Self:
        """Return a copy of the task whose `send` uses these options of `Queue.send`."""
        merged = {**self._options, **options}
        task = type(self)(self.name, self.function, self.retry_policy, self._worker, **merged)
        task._converter = self._converter  # It has resolved the annotations, which is slow.
        return task


class ConvertingTask[**P, R](Task[P, R]):
    """A task without `convert=False`, whose result has the function's return type."""

    if TYPE_CHECKING:

        def result(self, message_id: str, *, wait: Duration | None = ...) -> R: ...

        def prepare(self, *args: P.args, **kwargs: P.kwargs) -> PreparedCall[R]: ...


class Workflow[**P, R](WorkflowBase[P, R], ConvertingTask[P, R]):
    """A task whose steps are recorded: the blocking form of `dss.client.Workflow`.

    Example:
        worker = Worker(client)

        @worker.workflow("refund")
        def refund(run: Run, order: int) -> None:
            if run.signal("approval", type=bool):
                run.step("pay", print, "refunding", order)

        def request_and_approve(order: int) -> None:
            refund.signal(refund.send(order), "approval", True)
    """

    def signal(
        self, run_id: str, name: str, value: Any = None, *, dedup_id: str | None = None
    ) -> None:
        """Send a value to a run, for its `Run.signal` with this name. It need not wait yet."""
        signal = signal_arguments(name, value, dedup_id)
        self._worker.connected().run(lambda inner: self._lookup(run_id, inner).signal(signal))


class Worker(WorkerBase[BlockingClient]):
    """The blocking form of `dss.client.Worker`. Each task runs in a thread.

    Example:
        worker = Worker(client, concurrency=16)

        @worker.task("resize", retries=5)
        def resize(path: str) -> None:
            print("resizing", path)
    """

    @overload
    def task[**P, R](
        self, name: str, *, convert: Literal[True] = True, **options: Unpack[TaskKeywords]
    ) -> Callable[[Callable[P, R]], ConvertingTask[P, R]]: ...

    @overload
    def task[**P, R](
        self, name: str, *, convert: bool, **options: Unpack[TaskKeywords]
    ) -> Callable[[Callable[P, R]], Task[P, R]]: ...

    def task[**P, R](
        self,
        name: str,
        *,
        retries: int = RETRIES,
        pause: Duration = BACKOFF_S,
        pause_max: Duration = BACKOFF_S_MAX,
        timeout: Duration | None = None,
        convert: bool = True,
        queue: str | None = None,
        result_ttl: Duration | None = None,
    ) -> Callable[[Callable[P, R]], Task[P, R]]:
        """Return a decorator that registers a function as the task `name`."""
        retry_policy = RetryPolicy.of(name, retries, pause, pause_max, timeout, convert, result_ttl)
        options = {} if queue is None else {"queue": queue}

        def add(function: Callable[P, R]) -> Task[P, R]:
            task = (ConvertingTask if convert else Task)(
                name, function, retry_policy, self, **options
            )
            self.add(task)
            return task

        return add

    def workflow[**P, R](
        self, name: str, *, convert: bool = True, **options: Unpack[TaskKeywords]
    ) -> Callable[[Callable[Concatenate[Run, P], R]], Workflow[P, R]]:
        """Return a decorator that registers a function as the workflow `name`."""
        return Workflow._decorator(self, name, convert=convert, **options)

    def send_many(self, calls: Iterable[PreparedCall]) -> list[str]:
        """Enqueue calls from `Task.prepare` in batches, and return their ids in the same order."""
        return self.connected().run(partial(send_calls, listed_calls(calls)))

    def status(self, task_id: str) -> TaskStatus:
        """Do as `Task.status` for a call of any of the worker's tasks."""
        return self.connected().run(lambda inner: worker_lookup(self, task_id, inner).status())

    def watch(self, task_id: str, *, keepalive: Duration | None = None) -> Iterator[TaskStatus]:
        """Do as `Task.watch` for a call of any of the worker's tasks."""
        yield from _watch(self.connected(), partial(worker_lookup, self, task_id), keepalive)

    def cancel(self, task_id: str, *, wait: Duration | None = CANCEL_WAIT_S) -> TaskStatus:
        """Do as `Task.cancel` for a call of any of the worker's tasks."""
        return self.connected().run(lambda inner: worker_lookup(self, task_id, inner).cancel(wait))

    def signal(
        self, run_id: str, name: str, value: Any = None, *, dedup_id: str | None = None
    ) -> None:
        """Do as `Workflow.signal` for a run of any of the worker's workflows."""
        signal = signal_arguments(name, value, dedup_id)
        self.connected().run(lambda inner: worker_lookup(self, run_id, inner).signal(signal))

    @property
    def schedules(self) -> Schedules:
        """The schedules that the cluster stores, which any process can change at run time."""
        return Schedules(self)

    def run(self, *, signals: bool = True) -> None:
        """Process tasks until SIGTERM, Ctrl-C or `stop`. Log to stderr unless logging is set up."""
        log_to_terminal()
        blocking = self.connected()
        stoppable = stopped_by_signals(self.stop) if signals else nullcontext()

        def work_as_child(parent: Parent) -> None:
            with closing(blocking), self._hooks.process():  # the parent's `atexit` does not run
                blocking.run(partial(self._work_for, parent))

        with self._exclusive_run():
            if self._options.processes is None:
                with self._hooks.process(), stoppable:
                    blocking.run(self._work)
            else:
                with stoppable:
                    self._work_as_parent(blocking.run, work_as_child)


def _watch(
    client: BlockingClient, lookup: Callable[[Client], Lookup], keepalive: Duration | None
) -> Iterator[TaskStatus]:
    async def start(inner: Client) -> AsyncIterator[TaskStatus]:
        return lookup(inner).watch(keepalive)

    async def following(_: Client) -> TaskStatus | None:
        return await anext(changes, None)

    changes = client.run(start)
    while (status := client.run(following)) is not None:
        yield status
