"""Decides how a request to the cluster behaves during an outage, which depends on its caller.

* A task waits until the request succeeds. Celery would treat an error as the task's failure, and
  acknowledge the message without its result or successors.
* A worker's main loop must not wait for the cache, so it hands its requests to `backlog.py`.
* Any other caller, such as a web request, gets the error after Celery's bounded retries.

`worker.py` sets the context variables that identify the first two.
"""

import logging
import time
from collections.abc import Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Final

from dss.base.backoff import Backoff
from dss.celery.settings import OUTAGE
from dss.celery.time_limits import WaitClock
from dss.client.queues.task_logs import TaskLabel, log_task
from dss.client_common.thread_contexts import uninherited

BACKOFF: Final = Backoff(0.1, 2.0, jitter=True)
GRACE_S: Final = 10.0
"""How long a task's request is retried during a shutdown. It covers the failover of a node."""
ACKNOWLEDGED_GRACE_S: Final = 30.0
"""The same for a task without `acks_late`, which does not run again by itself."""
LOG_S: Final = 30.0
"""How often a waiting request is logged, so that a long outage does not flood the log."""


_log = logging.getLogger("dss.client")


class Abandoned(BaseException):
    """Ends a wait at shutdown. Celery would record an `Exception` as the task's failure."""


@dataclass
class Waiter:
    """A caller that waits out outages."""

    is_stopping: Callable[[], bool]
    grace_s: float = 0.0
    """How long a request is retried even though the worker is shutting down."""
    clock: WaitClock = field(default_factory=WaitClock)
    task: TaskLabel | None = None


waiter: Final[ContextVar[Waiter | None]] = uninherited(
    ContextVar("dss_celery_waiter", default=None)
)
in_main_loop: Final = uninherited(ContextVar("dss_celery_in_main_loop", default=False))


class bound[T]:
    """Sets a context variable for the duration of a block."""

    def __init__(self, variable: ContextVar[T], value: T) -> None:
        self._variable = variable
        self._value = value

    def __enter__(self) -> None:
        self._token = self._variable.set(self._value)

    def __exit__(self, *_: object) -> None:
        self._variable.reset(self._token)


def wait_out[T](request: Callable[..., T], /, *args: Any, **options: Any) -> T:
    """Return the result of an idempotent request. A `waiter` retries it until the outage ends."""
    caller = waiter.get()
    if caller is None:
        return request(*args, **options)
    started_s = log_at_s = time.monotonic()
    retries = 0
    with caller.clock:
        while True:
            try:
                return request(*args, **options)
            except OUTAGE as error:
                # A full queue is not an outage. If its consumers all waited to send to it, none
                # would be left to drain it.
                if error.code == "queue_full":
                    raise
                now_s = time.monotonic()
                if caller.is_stopping() and now_s - started_s >= caller.grace_s:
                    raise Abandoned(error) from error
                if now_s >= log_at_s:
                    log_at_s = now_s + LOG_S
                    text = "%s is waiting for the cluster: %s"
                    if caller.task is None:
                        _log.warning(text, "the Celery worker", error)
                    else:
                        log_task(_log, logging.WARNING, caller.task, text, error)
            time.sleep(BACKOFF.delay_s(retries))
            retries += 1
