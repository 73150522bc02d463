"""Runs the result backend's work for a worker's main process, which must not wait for the cache.

The main process records the tasks that expired, were revoked, timed out or lost their child
process. A background thread executes those writes in order, and waits out outages. The caller waits
briefly, so a write is synchronous while the cache is healthy. A task's acknowledgement is held
until its writes are done, so the task is redelivered if the worker stops first.
"""

import logging
import os
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, wait
from dataclasses import dataclass, field
from typing import Any, ClassVar, Final

from celery.bootsteps import TERMINATE
from celery.exceptions import BackendError
from celery.worker.state import requests, reserved_requests

from dss.celery.outages import Abandoned, Waiter, in_main_loop, waiter
from dss.client.queues.task_logs import TaskLabel, log_task

WAIT_S: Final = 2.0
"""How long the main loop waits for a request. While that request is pending, it waits for none."""
HELD_MAX: Final = 1_000
"""The most held messages that do not count against the prefetch limit. This bounds their memory:
further ones fill the prefetch window, and the worker stops receiving.
"""
JOBS_MAX: Final = 10_000
"""The most pending writes. Beyond that, the caller waits instead of losing a write."""

_log = logging.getLogger("dss.client")


@dataclass
class _Job:
    work: Callable[[], Any]
    task_id: str | None = None
    label: TaskLabel | None = None
    outcome: Future[Any] = field(default_factory=Future)
    created_s: float = field(default_factory=time.monotonic)


class Backlog:
    """The pending backend requests of one worker. `consumer` is Celery's `Consumer`."""

    _latest: ClassVar[Backlog | None] = None

    def __init__(self, consumer: Any, is_stopping: Callable[[], bool]) -> None:
        self.app = consumer.app
        self.pool = consumer.pool
        self._consumer = consumer
        self.is_stopping = is_stopping
        self._pid = os.getpid()
        self._mutex = threading.RLock()  # Celery's signal handlers also write.
        self._jobs: deque[_Job] = deque()
        self._last_write: dict[str | None, _Job] = {}
        """By task id, the latest write that is pending or was abandoned."""
        self._held = threading.Semaphore(HELD_MAX)
        Backlog._latest = self

    @classmethod
    def current(cls) -> Backlog | None:
        """Return the backlog if this is the main process of a running worker."""
        found = cls._latest
        if found is None or found._pid != os.getpid():
            return None
        return None if found._consumer.controller.blueprint.state == TERMINATE else found

    def free_slots(self) -> int:
        """Return the size of the worker's pool, minus the tasks that run or wait for the pool."""
        return self.pool_size() - len(reserved_requests)

    def pool_size(self) -> int:
        pool = self.pool
        size = pool._pool.size if pool.is_green else pool.num_processes
        autoscaler = getattr(self._consumer.controller, "autoscaler", None)
        return int(autoscaler.max_concurrency if autoscaler else size)

    def write(
        self, task_id: str, work: Callable[[], object], name: str | None = None, queue: str = ""
    ) -> None:
        """Execute `work` now or after the outage, before the task is acknowledged."""
        name = name or getattr(requests.get(task_id), "name", "task")
        self._submit(_Job(work, task_id, TaskLabel(str(name), str(task_id), queue)))
        if len(self._jobs) >= JOBS_MAX or self.is_stopping():
            self.join()

    def call(self, work: Callable[[], Any]) -> Any:
        """Return the result of `work`, or raise BackendError instead of waiting out an outage."""
        job = _Job(work)
        if self._wait_s() > 0:
            self._submit(job)
        if not job.outcome.done() or isinstance(job.outcome.exception(), Abandoned):
            raise BackendError("the cache does not respond, and the worker's main loop cannot wait")
        return job.outcome.result()

    def hold(self, task_id: str, acknowledge: Callable[[], object]) -> bool:
        """If the task has a pending write, call `acknowledge` after it and return True."""
        job = self._last_write.get(task_id)
        if job is None:
            return False
        qos = self._consumer.qos
        if exempt := self._held.acquire(blocking=False):
            qos.increment_eventually()

        def release(outcome: Future[Any]) -> None:
            if exempt:
                qos.decrement_eventually()
                self._held.release()
            if not isinstance(outcome.exception(), Abandoned):
                self._consumer.call_soon(acknowledge)

        job.outcome.add_done_callback(release)
        return True

    def join(self) -> None:
        """Wait until the pending requests are done, or are abandoned because the worker stops."""
        wait([job.outcome for job in self._jobs.copy()])

    def _wait_s(self) -> float:
        with self._mutex:
            return self._jobs[0].created_s + WAIT_S - time.monotonic() if self._jobs else WAIT_S

    def _submit(self, job: _Job) -> None:
        with self._mutex:
            self._jobs.append(job)
            if job.task_id is not None:
                self._last_write[job.task_id] = job
            was_idle = len(self._jobs) == 1
        if was_idle:
            threading.Thread(target=self._drain, name="dss-celery-backlog", daemon=True).start()
        wait([job.outcome], max(0.0, self._wait_s()))

    def _drain(self) -> None:
        self.app.set_current()
        in_main_loop.set(False)
        waiter.set(caller := Waiter(self.is_stopping))
        error: BaseException | None = None
        remaining = True
        while remaining:
            job, result = self._jobs[0], None
            caller.task = job.label
            # Once a job is abandoned, an attempt at each later one would only delay the shutdown.
            if not isinstance(error, Abandoned):
                try:
                    result, error = job.work(), None
                except BaseException as failure:
                    error = failure
            with self._mutex:
                self._jobs.popleft()
                remaining = bool(self._jobs)
                if self._last_write.get(job.task_id) is job and not isinstance(error, Abandoned):
                    del self._last_write[job.task_id]
            if error is None:
                job.outcome.set_result(result)
                continue
            if job.label is not None:
                text = "the state of %s was not stored: %r"
                log_task(_log, logging.ERROR, job.label, text, error)
            job.outcome.set_exception(error)
