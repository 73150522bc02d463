"""The asyncio `Worker` and `Task`: function calls that are sent through a queue."""

import asyncio
import os
import threading
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import (
    ExitStack,
    asynccontextmanager,
    closing,
    contextmanager,
    nullcontext,
    suppress,
)
from functools import partial
from typing import TYPE_CHECKING, Any, Concatenate, Literal, Self, Unpack, overload

from dss.base.errors import Invalid
from dss.base.redaction import conceal
from dss.client.checks import Duration
from dss.client.client import Client, Connection, connect
from dss.client.keywords import (
    CancelKeywords,
    ConnectKeywords,
    Scalar,
    TaskKeywords,
    TaskSendKeywords,
)
from dss.client.queues.signals import signal_arguments
from dss.client.queues.task_lookups import CANCEL_WAIT_S
from dss.client.queues.task_status import Cancellations, TaskStatus
from dss.client.user_code import run_user_code
from dss.client.worker.attempts import (
    abandoned_threads_block_exit,
    current_attempt,
)
from dss.client.worker.base import RunOnClient, log_to_terminal
from dss.client.worker.default_client import default_client
from dss.client.worker.lifespan import Lifespan, LifespanClients, LifespanWorker
from dss.client.worker.lookups import worker_lookup
from dss.client.worker.prepared_calls import PreparedCall, listed_calls, send_calls
from dss.client.worker.processes import Parent
from dss.client.worker.program_exit import exit_now, supervise_exit
from dss.client.worker.sending import RESULT_WAIT_S, SendableTask, SendBody
from dss.client.worker.stop_signals import stopped_by_signals
from dss.client.worker.stored_schedules import Schedules
from dss.client.worker.tasks import BACKOFF_S, BACKOFF_S_MAX, RETRIES, RetryPolicy
from dss.client.worker.thread_sends import BlockingInThreads, BlockingSendMany, WorkerLoop
from dss.client.worker.workflows.workflow import WorkflowBase


class Task[**P, R](SendableTask[P, R]):
    """A function registered with a worker. Call it to run it locally, or use `send` to enqueue it.

    Attributes:
        name: the name that identifies the task in messages and listings.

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
        retry_policy: RetryPolicy,
        worker: Worker,
        **options: Any,
    ) -> None:
        super().__init__(name, function, retry_policy, worker, options, may_await=True)
        self._worker = worker
        if self.is_async:
            # Starlette's `BackgroundTasks` awaits an object only if its `__call__` is `async def`.
            vars(self)["__call__"] = function
        for method in (self.send, self.result, self.status, self.cancel, self.cancel_all):
            vars(self)[method.__name__] = BlockingInThreads.of(
                method, worker._sending_loop, worker.connected
            )

    async def send(self, *args: P.args, **kwargs: P.kwargs) -> str:
        """Enqueue a call of the task, and return its id.

        A call that a `dedup_id` or `unique_id` has merged returns the id of the surviving task.

        In a `def` task or handler, it blocks. Type checkers accept only `send_blocking` there.

        Raises:
            Invalid: an argument does not match the function's signature, or would arrive changed.
        """
        if self.arguments_run_user_code:
            body = await run_user_code(self.body, args, kwargs)
        else:
            body = self.body(args, kwargs)
        return await self._send(body, self._worker.connected())

    def send_blocking(self, *args: P.args, **kwargs: P.kwargs) -> str:
        """Enqueue a call like `send`, from a `def` task or another thread without an event loop."""
        send = self._blocking_sender("send_blocking", self._worker.connected())
        return send(self.body(args, kwargs), None)

    def send_on_commit(self, *args: P.args, **kwargs: P.kwargs) -> str:
        """Enqueue a call once Django's default database has committed, and return its id now.

        A rollback discards the call. Outside a transaction, it is sent at once. Like Django's
        transactions, this method blocks, so use it in a `def` task or through `sync_to_async`.
        """
        send = self._blocking_sender("send_on_commit", self._worker.connected())
        return self._on_commit(self.body(args, kwargs), send)

    def _blocking_sender(self, method: str, client: Client) -> SendBody:
        """Return a function that sends a message body, and blocks the calling thread meanwhile."""
        send = _blocking(method, self._send, client)
        return lambda body, task_id: send(body, client, None, task_id)

    @overload
    async def result[S: Scalar](
        self: Task[..., Coroutine[Any, Any, S]],
        message_id: str,
        *,
        wait: Duration | None = ...,
    ) -> S: ...

    @overload
    async def result[S: Scalar](
        self: Task[..., S], message_id: str, *, wait: Duration | None = ...
    ) -> S: ...

    @overload
    async def result(self, message_id: str, *, wait: Duration | None = ...) -> Any: ...

    async def result(self, message_id: str, *, wait: Duration | None = RESULT_WAIT_S) -> Any:
        """Wait for a call of the task to end, and return its value. The task needs `result_ttl`.

        Args:
            message_id: the id that `send` returned.
            wait: seconds to wait. 0 checks once, and None waits without limit.

        Raises:
            TaskFailed: the task became a dead letter, or was cancelled.
            TimeoutError: the task has not ended within `wait`.
            TaskGone: no result will come. This is a TimeoutError too.
            Invalid: the task has succeeded, but its value would arrive changed.
        """
        return await self._result(message_id, wait, self._worker.connected())

    async def status(self, message_id: str) -> TaskStatus:
        """Do as `Queue.status` for a call of this task. The id of any other task is `unknown`."""
        return await self._lookup(message_id, self._worker.connected()).status()

    async def watch(
        self, message_id: str, *, keepalive: Duration | None = None
    ) -> AsyncIterator[TaskStatus]:
        """Yield a call's status after each change, until the call has ended. See `Queue.watch`."""
        async for status in self._lookup(message_id, self._worker.connected()).watch(keepalive):
            yield status

    async def cancel(self, message_id: str, *, wait: Duration | None = CANCEL_WAIT_S) -> TaskStatus:
        """Cancel a call, whether it waits or runs, and return its status. See `Queue.cancel`."""
        return await self._lookup(message_id, self._worker.connected()).cancel(wait)

    async def cancel_all(
        self, *, wait: Duration = CANCEL_WAIT_S, **match: Unpack[CancelKeywords]
    ) -> Cancellations:
        """Cancel the task's calls in its queue, or those that match. See `Queue.cancel_many`.

        This includes the committed calls that are still in an outbox.
        """
        return await self._cancel_all(match, wait, self._worker.connected())

    def with_options(self, **options: Unpack[TaskSendKeywords]) -> Self:
        """Return a copy of the task whose `send` uses these options of `Queue.send`.

        The options are `delay`, `at`, `ttl`, `priority`, `key`, `dedup_id`, `unique_id` and
        `headers`. With `queue`, the copy uses another queue.
        """
        merged = {**self._options, **options}
        task = type(self)(self.name, self.function, self.retry_policy, self._worker, **merged)
        task._converter = self._converter  # It has resolved the annotations, which is slow.
        return task


class ConvertingTask[**P, R](Task[P, R]):
    """A task without `convert=False`, whose result has the function's return type."""

    if TYPE_CHECKING:

        @overload
        async def result[T](
            self: Task[..., Coroutine[Any, Any, T]], message_id: str, *, wait: Duration | None = ...
        ) -> T: ...

        @overload
        async def result(self, message_id: str, *, wait: Duration | None = ...) -> R: ...

        async def result(self, message_id: str, *, wait: Duration | None = ...) -> Any: ...

        @overload
        def prepare[**Q, T](
            self: Task[Q, Coroutine[Any, Any, T]], *args: Q.args, **kwargs: Q.kwargs
        ) -> PreparedCall[T]: ...

        @overload
        def prepare(self, *args: P.args, **kwargs: P.kwargs) -> PreparedCall[R]: ...

        def prepare(self, *args: Any, **kwargs: Any) -> PreparedCall: ...


class Workflow[**P, R](WorkflowBase[P, R], ConvertingTask[P, R]):
    """A task whose steps are recorded, from `Worker.workflow`. Each call of it is a *run*.

    It has the methods of `Task`, whose arguments omit the function's first parameter, the `Run`.

    Example:
        worker = Worker(client)

        @worker.workflow("refund")
        async def refund(run: Run, order: int) -> None:
            if await run.signal("approval", type=bool):
                await run.step("pay", print, "refunding", order)

        async def request_and_approve(order: int) -> None:
            run_id = await refund.send(order)
            await refund.signal(run_id, "approval", True)
    """

    def __init__(
        self,
        name: str,
        function: Callable[P, R],
        retry_policy: RetryPolicy,
        worker: Worker,
        **options: Any,
    ) -> None:
        super().__init__(name, function, retry_policy, worker, **options)
        vars(self).pop("__call__", None)
        vars(self)["signal"] = BlockingInThreads.of(
            self.signal, worker._sending_loop, worker.connected
        )

    async def signal(
        self, run_id: str, name: str, value: Any = None, *, dedup_id: str | None = None
    ) -> None:
        """Send a value to a run, for its `Run.signal` with this name. It need not be waiting yet.

        In a `def` task, step or handler, this method blocks.

        Args:
            run_id: the id that `send` returned.
            value: JSON, a dataclass or a model. The run converts it to the `type` that it expects.
            dedup_id: the run ignores further signals with this id.

        Raises:
            NotFound: this workflow has no such run.
            Conflict: the run has ended. A dead letter keeps the signal for its redrive.
        """
        signal = await run_user_code(signal_arguments, name, value, dedup_id)
        await self._lookup(run_id, self._worker.connected()).signal(signal)


class Worker(LifespanWorker):
    """Receives task messages from queues, and calls the functions registered with `task`.

    An `async def` task runs on the event loop, and a `def` task in a thread.

    Args:
        client: the connected client. It can be set later: `async with connect() as worker.client`.
            Without one, tasks use the oldest open client of their event loop.
        queue: the queue of the tasks that do not name another. It is created if it does not exist.
        queues: the queues to receive from, in turn. The default is `queue` and those of all tasks.
        concurrency: the most tasks that run at once in each process. The default is 16, or 1 with
            `processes`.
        grace: seconds that running tasks get to finish after SIGTERM.
        lease: seconds until the tasks of a crashed or stalled worker are redelivered; default: 15.
        unknown_retries: how many times a message with an unknown task or argument is requeued for
            other workers before it becomes a dead letter. The default of 100 retries takes about
            half an hour.
        processes: how many child processes to fork for the tasks. With None, the tasks run in this
            process.
        max_tasks: replace a child process after it has run this many tasks.
        max_memory_mib: replace a child process after a task if its resident memory has exceeded
            this many MiB.
        queue_settings: maps queue names to arguments of `Queue.create`, such as limits. A send
            creates a missing queue with them, and a starting worker applies them to its queues.
        requeue_on_shutdown: requeue a task that a shutdown cuts off without using up an attempt.
            The task then starts again, even with `retries=0`.
        health: serve the HTTP probes `/livez` and `/readyz` while the worker runs: 8080 for that
            port of 127.0.0.1, ":8080" for all interfaces, or "IP:8080".

    Example:
        worker = Worker(client, concurrency=16)

        @worker.task("resize", retries=5)
        async def resize(path: str) -> None:
            print("resizing", path)
    """

    _may_await = True
    _loop: WorkerLoop | None = None

    def _init_subclass_state(self) -> None:
        vars(self)["send_many"] = BlockingSendMany.of(
            self.send_many, self._sending_loop, self.connected
        )
        for method in (self.status, self.cancel, self.signal):
            vars(self)[method.__name__] = BlockingInThreads.of(
                method, self._sending_loop, self.connected
            )
        self._lifespan_clients = LifespanClients()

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
        """Return a decorator that registers a function as the task `name`.

        Args:
            name: identifies the task in queued messages, so the function itself can be moved or
                renamed.
            retries: how many times a failed task is retried before it becomes a dead letter.
            pause: the backoff before the first retry, in seconds. It doubles with each retry, and
                jitter shortens it by up to half.
            pause_max: the longest backoff, in seconds.
            timeout: seconds that an attempt may take. An `async def` task is then cancelled. A
                `def` task can have a timeout only with `processes`, and its process is killed.
            convert: convert the arguments and the result to the annotated types, such as dates,
                dataclasses and whatever pydantic validates, and refuse those that would arrive
                changed. With False, the task and its callers get plain JSON.
            queue: the task's queue, instead of the worker's.
            result_ttl: keep the task's result and status for this many seconds, for `result`.
        """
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
    ) -> Callable[[Callable[Concatenate[Any, P], R]], Workflow[P, R]]:
        """Return a decorator that registers a function as the workflow `name`.

        The function's first argument is a `Run`, or a `dss.client.sync.Run` if it is `def`. The
        options are those of `task`. Each step has all the `retries`. `timeout` limits each
        execution between two waits, and never includes the waiting.
        """
        return Workflow._decorator(self, name, convert=convert, **options)

    async def send_many(self, calls: Iterable[PreparedCall]) -> list[str]:
        """Enqueue calls from `Task.prepare` in batches, and return their ids in the same order.

        The calls may be of any tasks and queues. Each queue gets its calls in order. If `calls`
        raises, nothing is sent. In a `def` task or handler, this method blocks. Type checkers
        accept only `send_many_blocking` there.

        Raises:
            DssError: some calls were not sent. `extra["ids"]` has each call's id, or None.
                `extra["failed"]` lists the indexes without an id, and `extra["unknown"]` those of
                them that may have been sent nevertheless.
        """
        return await send_calls(listed_calls(calls), self.connected())

    def send_many_blocking(self, calls: Iterable[PreparedCall]) -> list[str]:
        """Enqueue calls like `send_many`, from a `def` task or another thread without a loop."""
        client = self.connected()
        return _blocking("send_many_blocking", send_calls, client)(listed_calls(calls), client)

    async def status(self, task_id: str) -> TaskStatus:
        """Do as `Task.status` for a call of any of the worker's tasks."""
        return await worker_lookup(self, task_id, self.connected()).status()

    async def watch(
        self, task_id: str, *, keepalive: Duration | None = None
    ) -> AsyncIterator[TaskStatus]:
        """Do as `Task.watch` for a call of any of the worker's tasks."""
        async for status in worker_lookup(self, task_id, self.connected()).watch(keepalive):
            yield status

    async def cancel(self, task_id: str, *, wait: Duration | None = CANCEL_WAIT_S) -> TaskStatus:
        """Do as `Task.cancel` for a call of any of the worker's tasks."""
        return await worker_lookup(self, task_id, self.connected()).cancel(wait)

    async def signal(
        self, run_id: str, name: str, value: Any = None, *, dedup_id: str | None = None
    ) -> None:
        """Do as `Workflow.signal` for a run of any of the worker's workflows."""
        signal = await run_user_code(signal_arguments, name, value, dedup_id)
        await worker_lookup(self, run_id, self.connected()).signal(signal)

    @property
    def schedules(self) -> Schedules:
        """The schedules that the cluster stores, which any process can change at run time."""
        return Schedules(self, self.connected, self._sending_loop)

    async def run(self, *, signals: bool = True) -> None:
        """Process tasks until SIGTERM, Ctrl-C or `stop`, then shut down gracefully.

        Running tasks get `grace` seconds to finish, or until a second signal. Then they are
        cancelled, which counts as a failed attempt unless `requeue_on_shutdown` is set. A cancelled
        task's message is redelivered only after the task has stopped running.

        Args:
            signals: pass False if other code in this process, such as a web server, handles
                signals.
        """
        if self._options.processes is not None:
            raise Invalid(
                "a worker with `processes` cannot fork inside an event loop: start it with "
                "worker.main() or `dss worker`"
            )
        with self._exclusive_run():
            client = self.connected()
            async with self._in_process():
                with stopped_by_signals(self.stop) if signals else nullcontext():
                    await self._work(client)

    def lifespan(
        self,
        endpoints: str | Sequence[str] | None = None,
        *,
        run: bool = False,
        **options: Unpack[ConnectKeywords],
    ) -> Lifespan:
        """Return a lifespan that connects the worker while an ASGI application runs.

        Use it as `FastAPI(lifespan=worker.lifespan())`. Inside the application's own lifespan or a
        test fixture, write `async with worker.lifespan() as client`. The application starts even
        if the cluster is down. The other arguments are those of `connect`.

        Args:
            run: also run the tasks and schedules in this process. If the worker fails, the error
                is logged, and the worker restarts. When the server shuts down, running tasks get
                `grace` seconds to finish.
        """
        if endpoints is not None and not isinstance(endpoints, str | Sequence):
            raise Invalid(
                f"lifespan takes endpoints, not {type(endpoints).__name__}. Pass its result to the "
                "application, with the parentheses: lifespan=worker.lifespan()"
            )
        endpoints, options = conceal(endpoints), conceal(options)
        return Lifespan(self, partial(connect, endpoints, **options), run=run)

    def connected(self) -> Client:
        """Return the client that the worker's tasks use, or raise Invalid if there is none.

        In FastAPI, a handler gets it with `Depends(worker.connected)`.
        """
        client = self.client
        if client is not None and client not in self._lifespan_clients.clients:
            return client
        loop = asyncio._get_running_loop()
        if loop is None and (attempt := current_attempt.get()) is not None:
            loop = attempt.loop
        return self._lifespan_clients.of_loop(loop) or client or default_client(loop)

    def main(
        self, endpoints: str | Sequence[str] | None = None, **options: Unpack[ConnectKeywords]
    ) -> None:
        """Connect and run the worker as the whole program. Log to stderr unless logging is set up.

        The arguments are those of `connect`.
        """
        # A report that includes the current stack shows this frame while the worker runs.
        endpoints, options = conceal(endpoints), conceal(options)
        connection = partial(connect, endpoints, **options)

        async def work() -> None:
            async with connection() as self.client:
                await self.run()
            if abandoned_threads_block_exit():  # only after a second signal
                exit_now()

        async def work_as_child(parent: Parent) -> None:
            async with connection() as self.client, self._in_process():
                await self._work_for(parent, self.client)

        log_to_terminal()
        if self._options.processes is None:
            asyncio.run(work())
            supervise_exit()
            return
        with (
            self._exclusive_run(),
            stopped_by_signals(self.stop),
            _client_in_thread(connection()) as run,
        ):
            self._work_as_parent(run, lambda parent: asyncio.run(work_as_child(parent)))

    def _sending_loop(self) -> WorkerLoop | None:
        """Return the running event loop through which other threads send, if there is one."""
        if self._loop is not None:
            return self._loop
        with suppress(Invalid):
            if isinstance(client := self.connected(), Client):
                affinity = client._locks.affinity
                if affinity.open and affinity.loop.is_running():
                    return WorkerLoop(affinity.loop, affinity._pid)
        return None

    @asynccontextmanager
    async def _in_process(self) -> AsyncIterator[None]:
        """Run the process hooks around the block, and let task threads find this event loop."""
        self._loop = WorkerLoop(asyncio.get_running_loop(), os.getpid())
        try:
            async with self._hooks.process_async():
                yield
        finally:
            self._loop = None


def _blocking[T](
    method: str, send: Callable[..., Coroutine[Any, Any, T]], client: Client
) -> Callable[..., T]:
    """Return a function that runs `send` on the client's event loop, and blocks meanwhile."""
    where = WorkerLoop(client._locks.affinity.loop, client._locks.affinity._pid)
    if asyncio._get_running_loop() is not None or not where.loop.is_running():
        raise Invalid(
            f"{method} blocks while the client's event loop sends the task: call it in a "
            "`def` task or through sync_to_async, or use dss.client.sync"
        )
    return BlockingInThreads.of(send, lambda: where, lambda: client)


@contextmanager
def _client_in_thread(connection: Connection) -> Iterator[RunOnClient]:
    """Connect in a background thread, because the main thread must fork outside an event loop."""

    def wait_for[T](work: Coroutine[Any, Any, T]) -> T:
        return asyncio.run_coroutine_threadsafe(work, loop).result()

    with closing(asyncio.new_event_loop()) as loop, ExitStack() as stack:
        thread = threading.Thread(target=loop.run_forever, name="dss", daemon=True)
        thread.start()
        stack.callback(thread.join)
        stack.callback(loop.call_soon_threadsafe, loop.stop)
        client = wait_for(connection.__aenter__())
        stack.callback(lambda: wait_for(client.aclose()))
        yield lambda work: wait_for(work(client))
