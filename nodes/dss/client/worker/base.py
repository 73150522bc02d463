"""What the asyncio and the blocking worker share: options, the task registry, and stopping."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable, Mapping
from datetime import timedelta
from functools import partial
from typing import Any, Final, Generic, TypeVar

from dss.base.errors import Invalid, NotFound
from dss.base.limits import BATCH_ITEMS_MAX
from dss.client.checks import check_seconds
from dss.client.client import Client
from dss.client.queues.leases import Leases, lease_seconds
from dss.client.queues.messages import Message
from dss.client.worker.attempts import current_attempt
from dss.client.worker.deferrals import UNKNOWN_RETRIES, check_unknown_retries
from dss.client.worker.runner import Run
from dss.client.worker.tasks import TaskBase

QUEUE: Final = "tasks"
CONCURRENCY: Final = 16
GRACE_S: Final = 25.0
"""The default time that running tasks get to finish after SIGTERM. Kubernetes kills a pod after 30
s, which leaves 5 s for requeueing unfinished tasks.
"""

C = TypeVar("C")


class WorkerBase(Generic[C]):
    """The base class of the asyncio and the blocking `Worker`.

    `dss.client.Worker` documents the options.
    """

    def __init__(
        self,
        client: C | None = None,
        *,
        queue: str = QUEUE,
        concurrency: int = CONCURRENCY,
        grace: float = GRACE_S,
        lease: float | None = None,
        unknown_retries: int = UNKNOWN_RETRIES,
    ) -> None:
        if not 1 <= concurrency <= BATCH_ITEMS_MAX:
            raise Invalid(f"concurrency is 1 to {BATCH_ITEMS_MAX}, not {concurrency}")
        check_seconds("grace", grace)
        self.client = client
        self.queue = queue
        self._concurrency = concurrency
        self._grace = grace
        self._lease = lease_seconds(lease)
        self._unknown_retries = check_unknown_retries(unknown_retries)
        self._tasks: dict[str, TaskBase[..., Any]] = {}
        self._stop: Callable[[], object] | None = None

    def add(self, task: TaskBase[..., Any]) -> None:
        """Register a task. Raise Invalid if another task has its name."""
        if task.name in self._tasks:
            raise Invalid(f"two tasks are called {task.name!r}: give one of them another name")
        self._tasks[task.name] = task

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
        """The queue message that the current task is processing. Retries have the same `id`."""
        attempt = current_attempt.get()
        if attempt is None:
            raise Invalid("no task runs here: worker.message is for functions that a worker calls")
        return attempt.message

    def stop(self) -> None:
        """Start a graceful shutdown from any thread, as SIGTERM does. A second call forces it."""
        if self._stop is not None:
            self._stop()

    def _check_idle(self) -> None:
        if self._stop is not None:
            raise Invalid("this worker is already running: create another one")

    def _new_run(self, leases: Leases) -> Run:
        return Run(leases, self._tasks, self._concurrency, self._grace, self._unknown_retries)

    async def _work(self, client: Client) -> None:
        self._check_idle()
        run = self._new_run(Leases(client.queue(self.queue), self._lease))
        stopping, force_stop = asyncio.Event(), asyncio.Event()

        def stop() -> None:
            (force_stop if stopping.is_set() else stopping).set()

        self._stop = partial(asyncio.get_running_loop().call_soon_threadsafe, stop)
        try:
            await run.until(stopping, force_stop)
        finally:
            self._stop = None


async def send_task(
    queue: str, body: dict[str, Any], options: Mapping[str, Any], client: Client
) -> str:
    """Send a task message and return its id. Create the queue if it does not exist."""
    options = dict(options)
    tasks = client.queue(options.pop("queue", queue))
    if isinstance(options.get("delay"), timedelta):
        options["delay"] = options["delay"].total_seconds()
    if isinstance(options.get("delay"), int | float) and options["delay"] < 0:
        options["delay"] = 0  # a time in the past means now
    try:
        return await tasks.send(body, **options)
    except NotFound:
        await tasks.create()
        return await tasks.send(body, **options)


def log_to_terminal() -> None:
    """Log to stderr at level INFO, unless the program has configured logging."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
