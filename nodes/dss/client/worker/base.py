"""What the asyncio and the blocking worker share: tasks, schedules, hooks and running."""

import asyncio
import logging
import math
from collections.abc import Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import closing, contextmanager, nullcontext, suppress
from datetime import tzinfo
from functools import partial
from typing import Any, ClassVar, Final, Unpack

import msgspec

from dss.base.cron import Cron
from dss.base.errors import DssError, Invalid
from dss.base.escapes import EscapingFormatter
from dss.base.tasks import on_essential_failure
from dss.client.checks import Duration, check_seconds
from dss.client.client import Client
from dss.client.clock import clock_s
from dss.client.errors import Closed
from dss.client.json_text import json_text
from dss.client.keywords import WorkerKeywords
from dss.client.queues.deferrals import UNKNOWN_RETRIES
from dss.client.queues.leases import retry_during_outage
from dss.client.queues.messages import Message
from dss.client.queues.queue import requests_of
from dss.client.queues.settings import apply_settings
from dss.client.worker.attempts import Attempt, current_attempt, with_task_id
from dss.client.worker.capacity import Capacity
from dss.client.worker.child_schedules import ChildSchedules
from dss.client.worker.declared_settings import queues_to_configure
from dss.client.worker.django_connections import close_before_fork
from dss.client.worker.forced_stops import ForcedStop
from dss.client.worker.health import BROKEN, STOPPING, Health, WorkerHealth
from dss.client.worker.health_server import HealthServer
from dss.client.worker.hooks import Hook, Hooks
from dss.client.worker.options import WorkerOptions, check_queues
from dss.client.worker.outbox.base import OutboxBase
from dss.client.worker.outbox.relay import Relays
from dss.client.worker.prepared_calls import prepare_call
from dss.client.worker.processes import Parent, Processes
from dss.client.worker.reports import Reporter
from dss.client.worker.runner import WorkerContext, run_queues
from dss.client.worker.schedules import Schedule, Schedulers, check_schedule
from dss.client.worker.sending import SendableTask
from dss.client.worker.shared_leases import LeaseKeeper, Receipt, SharedLeases, TimeLimit
from dss.client.worker.task_leases import TaskLeases
from dss.client.worker.undeclared_queues import UndeclaredQueues

QUEUE: Final = "tasks"
GRACE_S: Final = 25.0
"""The default time that running tasks get to finish after SIGTERM. Kubernetes kills a pod after 30
s, which leaves 5 s for requeueing unfinished tasks.
"""
STOP_POLL_S: Final = 0.1
"""How often a worker checks for `stop` while it waits to apply its `queue_settings`."""
LATE_RETRIES_MAX: Final = 19
"""The most retries that fit the default `max_deliveries`, which only a starting worker raises."""

RunOnClient = Callable[[Callable[[Client], Coroutine[Any, Any, Any]]], Any]
"""Runs a coroutine function with a client in that client's thread, and returns its result."""

running_workers: Final[list[WorkerBase[Any]]] = []
"""The workers that are running in this process. The test cluster's reset keeps their queues."""


class WorkerBase[C]:
    """The base class of the asyncio and the blocking `Worker`.

    `dss.client.Worker` documents the options.
    """

    _may_await: ClassVar[bool] = False

    _framework = "worker"

    def __init__(
        self,
        client: C | None = None,
        *,
        queue: str = QUEUE,
        queues: Sequence[str] | None = None,
        concurrency: int | None = None,
        grace: Duration = GRACE_S,
        lease: Duration | None = None,
        unknown_retries: int = UNKNOWN_RETRIES,
        processes: int | None = None,
        max_tasks: int | None = None,
        max_memory_mib: int | None = None,
        queue_settings: Mapping[str, Mapping[str, Any]] | None = None,
        requeue_on_shutdown: bool = False,
        health: int | str | None = None,
    ) -> None:
        self.client = client
        self.queue = queue
        self._options = WorkerOptions(
            queues, concurrency, grace, lease, unknown_retries, processes, max_tasks,
            max_memory_mib, queue_settings, requeue_on_shutdown, health,
        ).checked()  # fmt: skip
        self._initial_queues = self._options.queues or ()
        self._tasks: dict[str, SendableTask[..., Any]] = {}
        self._schedules: dict[str, Schedule] = {}
        self._outboxes: list[OutboxBase] = []
        self._runs_schedules = True
        self._start_schedule: Callable[[Schedule], None] | None = None
        """Starts a further schedule while the worker runs."""
        self._received: tuple[str, ...] = ()
        """The queues of the current run, once it has chosen them."""
        self._has_run_start_hooks = False
        """True while it is too late in a run for a hook to reach each of its processes."""
        self._hooks = Hooks(may_await=self._may_await)
        self._undeclared = UndeclaredQueues()
        self._health = WorkerHealth(self._options, queues=0)
        """The health of the current run. Each run replaces it."""
        self._is_running = False
        self._started_s = 0.0
        self._stop_requested = False
        """True if `stop` was called during this run. A start hook may delay its effect."""
        self._stop: Callable[[], object] | None = None
        self._init_subclass_state()

    def _init_subclass_state(self) -> None:
        """Set a subclass's attributes, so that it need not repeat the constructor's parameters."""

    def configure(self, **options: Unpack[WorkerKeywords]) -> None:
        """Change the constructor's options, except `client` and `queue`, before a run.

        `processes=None` also removes `max_tasks` and `max_memory_mib`, which need processes.
        """
        self._check_idle()
        if unknown := options.keys() - WorkerOptions._fields:
            raise Invalid(
                f"a worker has no option {min(unknown)!r}; it has: "
                f"{', '.join(WorkerOptions._fields)}"
            )
        if "processes" in options and options["processes"] is None:
            options = {"max_tasks": None, "max_memory_mib": None, **options}
        self._options = self._options._replace(**options).checked()

    @property
    def queues(self) -> tuple[str, ...]:
        """The names of the queues that the worker receives from."""
        own = [self.queue, *[task.queue for task in self._tasks.values()]]
        return check_queues(self._options.queues or own)

    def add(self, task: SendableTask[..., Any]) -> None:
        """Register a task. Raise Invalid if this worker cannot run it, or has one of that name."""
        if task.is_async and not self._may_await:
            raise Invalid(
                f"task {task.name!r} is `async def`, and this is the client for code that blocks: "
                "use `def`, or dss.client.Worker"
            )
        has_timeout = task.retry_policy.timeout is not None
        if has_timeout and not task.is_async and not self._options.processes:
            raise Invalid(
                f"task {task.name!r} is `def`, and a thread cannot be stopped: its timeout needs a "
                "worker with `processes`"
            )
        if task.name in self._tasks:
            raise Invalid(f"two tasks are called {task.name!r}: give one of them another name")
        if self._received:
            self._check_late_task(task)
        self._tasks[task.name] = task

    def _check_late_task(self, task: SendableTask[..., Any]) -> None:
        """Raise Invalid if the running worker would not run a new task as it is declared."""
        subject = f"task {task.name!r}"
        if task.queue not in self._received:
            if self._options.queues is None:
                raise _too_late(subject, f"does not receive from its queue {task.queue!r}")
            return  # The option `queues` leaves this task to other workers.
        self._check_reaches_all_processes(subject)
        allowed = [other.retry_policy.retries for other in list(self._tasks.values())]
        if task.retry_policy.retries > max([LATE_RETRIES_MAX, *allowed]):
            raise _too_late(subject, "has not set its queue up for so many retries")

    def _check_reaches_all_processes(self, subject: str) -> None:
        if self._has_run_start_hooks and self._options.processes:
            raise _too_late(subject, "has started its child processes without it")

    def schedule(
        self,
        task: SendableTask[..., Any],
        cron: str,
        *,
        timezone: str | tzinfo = "UTC",
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
        name: str | None = None,
        catch_up: Duration | None = None,
    ) -> None:
        """Send `task` periodically while the worker runs. All workers together send each run once.

        On a running worker, the schedule starts at once, and lasts until the program exits. Adding
        the same schedule to it again has no effect.

        Args:
            task: a task, or the result of its `with_options`.
            cron: a cron expression, such as "30 8 * * mon-fri". With six fields, the first one is
                the second.
            timezone: the time zone of `cron`, such as "Europe/Berlin".
            args: the task's positional arguments.
            kwargs: the task's keyword arguments.
            name: identifies the schedule among the workers of the task's queue. The default is the
                task's name.
            catch_up: how many seconds late the last missed run is still sent after downtime. The
                default is no limit. A run that is less than a minute late is always sent.
        """
        if not isinstance(task, SendableTask):
            raise Invalid(
                f"schedule takes a function that @worker.task has decorated: {task!r:.60}"
            )
        name = task.name if name is None else name
        check_schedule(name, task._options)
        if isinstance(args, str):
            raise Invalid(f"args is a list, not one str: [{args!r:.60}]")
        # Encoding the arguments now reports a bad one at the start, and not at the first run.
        body = msgspec.json.decode(json_text(task.body(tuple(args), dict(kwargs or {}))))
        prepare_call(task, body)  # The same holds for a bad option, and for the size.
        catch_up_s = math.inf if catch_up is None else check_seconds("catch_up", catch_up) / 1_000
        self._add_schedule(Schedule(name, task, body, Cron(cron, timezone), catch_up_s))

    def _add_schedule(self, schedule: Schedule) -> None:
        name = schedule.name
        stored = self._schedules.setdefault(name, schedule)  # atomic, because threads may race
        # A retried task, a second test, or the start hook of each child process repeats its call.
        if stored is not schedule and not stored.is_like(schedule):
            raise Invalid(f"two schedules are called {name!r}: give one of them another `name`")
        if (start := self._start_schedule) is not None:
            try:
                start(stored)
            except DssError:
                if stored is schedule:
                    del self._schedules[name]
                raise

    def around_task[H: Hook](self, hook: H) -> H:
        """Register a generator function that wraps each attempt of each task. It is a decorator.

        The hook gets a `TaskCall`. The task runs at its `yield`, which raises the task's exception.
        A `def` hook runs in the task's thread, and an `async def` hook on the event loop.
        """
        self._check_reaches_all_processes("this around_task hook")
        self._hooks.add_task_hook(hook)
        return hook

    def on_process_start[H: Hook](self, hook: H) -> H:
        """Register a function that each process calls before its first task. It is a decorator.

        If the function has a `yield`, the code after that runs when the process stops.
        """
        if self._has_run_start_hooks:
            raise _too_late("this on_process_start hook", "has already run its start hooks")
        self._hooks.add_process_hook(hook)
        return hook

    def connected(self) -> C:
        """Return the worker's client, or raise Invalid if it has none yet."""
        if self.client is None:
            raise Invalid(
                "this worker has no client yet: set worker.client to a connected one before it "
                "sends tasks or runs them"
            )
        return self.client

    @property
    def message(self) -> Message:
        """The queue message that the current task is processing. Its `id` is the task's id."""
        return with_task_id(_attempt("message").message)

    @property
    def task_id(self) -> str:
        """The id of the current task, which its sender got. Retries and reruns keep it."""
        return _attempt("task_id").task_id

    def stop(self) -> None:
        """Start a graceful shutdown from any thread, as SIGTERM does. A second call forces it."""
        self._stop_requested = True
        if (stop := self._stop) is not None:
            stop()

    # --- running ----------------------------------------------------------------------------

    def _check_idle(self) -> None:
        if self._is_running or self._stop is not None:
            raise Invalid("this worker is already running: create another one")

    @contextmanager
    def _exclusive_run(self) -> Iterator[None]:
        self._check_idle()
        self._is_running, self._stop_requested = True, False
        self._started_s = clock_s()
        running_workers.append(self)
        try:
            with self._serving_health(), on_essential_failure(self._stop_after_failure):
                yield
            if self._health.failure:
                raise DssError(f"the worker has stopped, because {self._health.failure}")
        finally:
            running_workers.remove(self)
            self._is_running = False
            self._has_run_start_hooks = False
            self._received = ()
            self._start_schedule = None

    def _stop_after_failure(self, reason: str) -> None:
        self._health.failure = reason
        if not self._stop_requested:  # A second request would end the grace period.
            self.stop()

    @contextmanager
    def _serving_health(self) -> Iterator[None]:
        address = self._options.health
        self._health = WorkerHealth(self._options, len(self.queues))

        def check() -> Health:
            if self._health.failure:
                return BROKEN
            return STOPPING if self._stop_requested else self._health.check()

        server = nullcontext() if address is None else closing(HealthServer(address, check))
        with server, closing(self._health):
            yield

    def _declared_queues(self) -> set[str]:
        return {self.queue, *(self._options.queue_settings or ()), *self._task_queues()}

    def _task_queues(self) -> set[str]:
        return {task.queue for task in list(self._tasks.values())}

    def _on_queue_created(self, name: str) -> None:
        """Warn if a task's send has created a queue that this worker does not know."""
        known = {*self._declared_queues(), *self._initial_queues, *(self._options.queues or ())}
        self._undeclared.check_created(name, known)

    async def _check_queue_names(self, client: Client) -> None:
        """Warn if this worker receives from a queue whose name is probably misspelt."""
        declared = self._declared_queues()
        declared.update(schedule.task.queue for schedule in list(self._schedules.values()))
        # The constructor's `queues` are suspect only if they leave out the queue of a task.
        if self._framework == "django" or self._task_queues() <= {*self._initial_queues}:
            declared.update(self._initial_queues)
        await self._undeclared.check_received(list(map(client.queue, self.queues)), declared)

    def _context(
        self, client: Client, recycle: Callable[[str], None], relays: Relays
    ) -> WorkerContext:
        capacity = Capacity(self._options, recycle)
        return WorkerContext(
            self._tasks,
            self._options,
            self._hooks,
            capacity,
            Reporter(client._locks.pool._name),
            self._framework,
            relays.lag,
            on_ready=self._health.process.count_ready_queue,
        )

    def _start_schedulers(self, client: Client) -> Schedulers:
        schedulers = Schedulers(client)
        if self._runs_schedules:
            # In this order, no schedule that another thread is adding can be missed.
            self._start_schedule = schedulers.add
            for schedule in list(self._schedules.values()):
                schedulers.add(schedule)
        return schedulers

    async def _apply_queue_settings(self, client: Client) -> None:
        """Apply `queue_settings` to the worker's queues. Wait out an outage, until `stop`."""
        if not (declared := self._options.queue_settings):
            return
        known = {self.queue, *self.queues, *self._initial_queues, *self._task_queues()}
        known.update(schedule.task.queue for schedule in list(self._schedules.values()))
        names = queues_to_configure(declared, self.queues, known)

        async def apply() -> None:
            for queue in map(client.queue, names):
                attempt = partial(apply_settings, queue, declared[queue.name])
                await retry_during_outage(queue.name, attempt)

        applying = asyncio.create_task(apply())
        try:
            while not (applying.done() or self._stop_requested):
                await asyncio.wait([applying], timeout=STOP_POLL_S)
            if applying.done():
                applying.result()
        finally:
            applying.cancel()

    async def _work(self, client: Client) -> None:
        """Run the tasks and the schedules in this process."""
        self._has_run_start_hooks = True
        self._received = self.queues
        self._health.watch_loop()
        await self._apply_queue_settings(client)
        queues = [
            TaskLeases(requests_of(client.queue(name)), self._options.lease_s)
            for name in self.queues
        ]
        stopping, force_stop = asyncio.Event(), ForcedStop()

        def stop() -> None:
            (force_stop if stopping.is_set() else stopping).set()

        self._stop = partial(asyncio.get_running_loop().call_soon_threadsafe, stop)
        schedulers = self._start_schedulers(client)
        relays = Relays(client, self._outboxes)
        checking = asyncio.create_task(self._check_queue_names(client))
        try:
            if not self._stop_requested:
                context = self._context(client, lambda _: None, relays)
                await run_queues(queues, context, stopping, force_stop)
        finally:
            self._stop = None
            self._start_schedule = None
            checking.cancel()
            await schedulers.end()
            await relays.end()

    def _work_as_parent(self, run: RunOnClient, child: Callable[[Parent], None]) -> None:
        """Supervise child processes that each call `child`. The schedules run in this process."""

        async def begin(
            client: Client,
        ) -> tuple[LeaseKeeper, Schedulers, ChildSchedules, asyncio.Task[None]]:
            self._health.watch_loop()
            await self._apply_queue_settings(client)
            keeper = LeaseKeeper(client, queues, self._options.lease_s, processes.receipts)
            checking = asyncio.create_task(self._check_queue_names(client))
            from_children = ChildSchedules(self._tasks, self._add_schedule)
            return keeper, self._start_schedulers(client), from_children, checking

        def work_as_child(parent: Parent) -> None:
            self._start_schedule = from_children.hand_over
            self._has_run_start_hooks = False
            self._work_as_child(child, parent)

        def on_killed(overdue: list[TimeLimit], held: list[Receipt]) -> None:
            run(lambda _: keeper.settle_killed(overdue, held))

        async def end(_: Client) -> None:
            checking.cancel()
            await from_children.end()
            await schedulers.end()
            await keeper.end(processes.unfinished, processes.cut_off_reason, processes.requeued)

        queues = self._received = self.queues
        self._has_run_start_hooks = True
        processes = Processes(work_as_child, self._options, queues, on_killed)
        self._health.children = processes.state
        close_before_fork()
        # A closed client raises here, instead of ending one child after another.
        keeper, schedulers, from_children, checking = run(begin)
        self._stop = processes.stop
        try:
            if not self._stop_requested:
                processes.run()
        finally:
            self._stop = None
            with suppress(Closed):
                run(end)

    def _work_as_child(self, child: Callable[[Parent], None], parent: Parent) -> None:
        self._stop = parent.stop_all
        child(parent)

    async def _work_for(self, parent: Parent, client: Client) -> None:
        """Run the tasks in this child process."""
        self._has_run_start_hooks = True
        queues = [
            SharedLeases(
                requests_of(client.queue(name)), self._options.lease_s, parent.tables, index
            )
            for index, name in enumerate(self.queues)
        ]
        self._health.process = parent.tables.health
        self._health.watch_loop()
        # The parent has no relay, because each fork would copy its database connection.
        relays = Relays(client, self._outboxes)
        try:
            context = self._context(client, parent.recycle, relays)
            with closing(self._health):
                await parent.run_child(partial(run_queues, queues, context))
        finally:
            await relays.end()


def _attempt(attribute: str) -> Attempt:
    attempt = current_attempt.get()
    if attempt is None:
        raise Invalid(f"no task runs here: worker.{attribute} is for functions that a worker calls")
    return attempt


def _too_late(subject: str, reason: str) -> Invalid:
    return Invalid(
        f"{subject} comes too late, because the running worker {reason}: register it before the "
        "worker starts"
    )


def log_to_terminal() -> None:
    """Log to stderr at level INFO, unless the program has configured logging."""
    handler = logging.StreamHandler()
    handler.setFormatter(EscapingFormatter("%(asctime)s %(levelname)s %(message)s"))
    logging.basicConfig(level=logging.INFO, handlers=[handler])
