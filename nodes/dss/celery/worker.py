"""Attaches the outage handling of `outages.py` to each Celery worker that uses DSS.

Celery's signals can neither wrap a task nor hold an acknowledgement, and the transport may be
loaded too late to add a bootstep. This module therefore wraps the start of the worker's consumer.
"""

import atexit
import logging
import mmap
import sys
import tempfile
from collections.abc import Callable
from contextvars import copy_context
from functools import cache, partial, wraps
from typing import Any, Final

import kombu
from billiard.process import current_process
from celery import signals
from celery.concurrency import prefork
from celery.worker import state
from celery.worker.consumer import Consumer

from dss.celery import compat, greenlets, outcomes, running, subprocesses, time_limits
from dss.celery.backlog import Backlog
from dss.celery.outages import (
    ACKNOWLEDGED_GRACE_S,
    GRACE_S,
    Abandoned,
    Waiter,
    bound,
    in_main_loop,
    waiter,
)
from dss.celery.queues import applied_settings
from dss.celery.settings import BEAT_NAME, DRIVER, name_process
from dss.celery.starts import Guard
from dss.celery.time_limits import WaitClock
from dss.client.queues.task_logs import TaskLabel, log_task
from dss.client_common.processes.janitor import Janitor, RunningTasks
from dss.client_common.processes.linux import can_mark, marking
from dss.client_common.processes.starts import wrap_standard_library

CHILDREN_MAX: Final = 4_096
"""The most prefork children whose time limits are extended. It sizes the shared memory."""

_CLOCKS_END: Final = 1 + 2 * CHILDREN_MAX
_SLOTS_BYTES: Final = CHILDREN_MAX * running.SLOT_BYTES
_SHARED_BYTES: Final = _SLOTS_BYTES + 8 * (_CLOCKS_END + 2 * CHILDREN_MAX)

_log = logging.getLogger("dss.client")


@cache
def install() -> None:
    """Have the workers of this process handle outages, and name their clients."""
    # This signal precedes the fork of the pool, but the transport may be loaded after it.
    signals.worker_init.connect(lambda sender, **_: name_process(sender.hostname), weak=False)
    signals.beat_init.connect(lambda **_: name_process(BEAT_NAME), weak=False)
    start = Consumer.start

    @wraps(start)
    def start_attached(consumer: Any) -> Any:
        parts = (consumer.conninfo.transport, consumer.app.backend)
        if all(getattr(part, "driver_type", None) != DRIVER for part in parts):
            return start(consumer)
        if type(consumer.pool).__module__ == "celery.concurrency.eventlet":
            # The client's event loop would run in a green thread, where a busy task stops it from
            # extending leases, and where Django refuses the queries of all other green threads.
            raise SystemExit("DSS does not support the eventlet pool. Use --pool=gevent instead")
        name_process(consumer.hostname)
        _hold_acknowledgements()
        applied_settings.clear()
        worker = _Worker(consumer)
        try:
            with bound(in_main_loop, True):
                return start(consumer)
        finally:
            worker.stop()

    Consumer.start = start_attached


@cache
def _hold_acknowledgements() -> None:
    acknowledge = kombu.Message.ack_log_error

    @wraps(acknowledge)
    def ack_log_error(message: Any, *args: Any, **options: Any) -> None:
        backlog = Backlog.current()
        task_id = message.headers.get("id") or message.properties.get("correlation_id")
        later = partial(message.ack_log_error, *args, **options)
        if backlog is None or not backlog.hold(str(task_id), later):
            acknowledge(message, *args, **options)

    kombu.Message.ack_log_error = ack_log_error


class _Shared:
    """The memory that a prefork worker shares with its children: slots, a stop flag, clocks, tasks.

    It is a mapped file, because the children have already been started, and not always by a fork.
    The file is sparse, so only the slots of the children that exist use space.
    """

    def __init__(self, path: str) -> None:
        self.path = path
        try:
            with open(path, "r+b") as file:
                memory = mmap.mmap(file.fileno(), _SHARED_BYTES)
        except FileNotFoundError:
            _log.warning("%s was deleted: restart the worker, or an outage can fail tasks", path)
            memory = mmap.mmap(-1, _SHARED_BYTES)
        self._cells = memoryview(memory)[_SLOTS_BYTES:].cast("d")
        self._slots = memoryview(memory)[:_SLOTS_BYTES]
        self.tasks = RunningTasks(self._cells[_CLOCKS_END:])
        wrap_standard_library()  # for `stop_after_soft_limit`

    @staticmethod
    def create() -> _Shared:
        file = tempfile.NamedTemporaryFile(prefix="dss-celery-")  # noqa: SIM115 - closed at exit
        atexit.register(file.close)
        file.truncate(_SHARED_BYTES)
        if can_mark() and not getattr(sys, "frozen", False):  # A bundle cannot start Python.
            atexit.register(Janitor(file.name, _SLOTS_BYTES + 8 * _CLOCKS_END).close)
        return _open_shared(file.name)

    def stop(self) -> None:
        self._cells[0] = 1.0

    def is_stopping(self) -> bool:
        return bool(self._cells[0])

    def clock(self, child: int) -> WaitClock:
        return WaitClock(self._cells[1 + 2 * child :][:2] if child < CHILDREN_MAX else None)

    def slot(self, child: int, mark: int) -> running.Slot:
        memory = self._slots[child * running.SLOT_BYTES :][: running.SLOT_BYTES]
        return running.Slot(memory or memoryview(bytearray(running.SLOT_BYTES)), mark)

    def find_slot(self, pool: Any, mark: int, pid: int) -> running.Slot | None:
        """Return a task's slot in the child of a billiard pool that has this pid."""
        child, _ = pool._process_by_pid(pid)
        return None if child is None else self.slot(child.index, mark)


_open_shared: Final = cache(_Shared)


class _Worker:
    """Runs the tasks of a worker's pool as waiters, and ends their waits at shutdown."""

    def __init__(self, consumer: Any) -> None:
        self._app = consumer.app
        self._pool = pool = consumer.pool
        self._stopped = False
        self._backlog = Backlog(consumer, self._is_stopping)
        self._shared: _Shared | None = None
        self._is_gevent = type(pool).__module__ == "celery.concurrency.gevent"
        compat.check(is_gevent=self._is_gevent)
        # A task passes the guard, then `_apply`, and then enters the pool. `_apply` must wrap the
        # guard's callbacks, so that they get no outcome for an abandoned task.
        self._on_apply, pool.on_apply = pool.on_apply, Guard(consumer, self._apply)
        if isinstance(pool, prefork.TaskPool):
            self._shared = _Shared.create()
            before_kill = partial(subprocesses.stop_at_time_limit, is_stopping=self._is_stopping)
            time_limits.extend_in_prefork(
                pool._pool, consumer.timer, self._shared.clock, before_kill
            )
            subprocesses.install(pool)
        if soft_wait := getattr(consumer.controller, "wait_for_soft_shutdown", None):
            consumer.controller.wait_for_soft_shutdown = partial(self._stop_softly, soft_wait)
        if pool.is_green:  # The greenlet for control commands counts as the main loop.
            spawn = pool.spawn_n
            pool.spawn_n = lambda *args, **options: spawn(copy_context().run, *args, **options)
        if consumer.conninfo.transport.driver_type == DRIVER:
            # A waiting task keeps its producer. The reply to a ping must still find a free one.
            waiters = 1 if self._shared else 1 + pool.limit
            for resources in (self._app.pool, self._app.producer_pool):
                if resources.limit:
                    resources.resize(resources.limit + waiters)

    def stop(self) -> None:
        self._stopped = True
        if self._shared is not None:
            self._shared.stop()
            subprocesses.join()
        self._backlog.join()

    def _stop_softly(self, wait: Callable[[], None]) -> None:
        self._stopped = True  # Celery sets its own flags only after the wait.
        wait()

    def _is_stopping(self) -> bool:
        # A solo task or a full gevent pool blocks the main loop, which then misses a signal.
        for exit_code in (state.should_stop, state.should_terminate):
            if exit_code is not None and exit_code is not False:
                return True
        return self._stopped

    def _apply(self, target: Callable[..., Any], args: Any, kwargs: Any, **options: Any) -> Any:
        request = options.pop("request")
        if "correlation_id" not in options:  # The job is not a task.
            return self._on_apply(target, args, kwargs, **options)
        grace_s = GRACE_S if request and request.task.acks_late else ACKNOWLEDGED_GRACE_S
        delivery = request and getattr(request.message, "delivery", None)
        options["callback"] = partial(_report, delivery and request, options.get("callback"))
        queue = delivery.subscription.queue.name if delivery else ""
        task = TaskLabel(request.name, request.id, queue) if request else None
        if self._shared is not None:
            if on_error := options.get("error_callback"):
                # With `retry_on_worker_lost`, the main loop sends the retry.
                on_error = partial(_run, Waiter(self._is_stopping, task=task), on_error)
                options["error_callback"] = partial(subprocesses.stop_if_lost, request, on_error)
            mark = subprocesses.assign_mark(request)
            if delivery:
                delivery.find_slot = partial(self._shared.find_slot, self._pool._pool, mark)
            args = (self._shared.path, grace_s, mark, task, target, *args)
            return self._on_apply(_run_in_child, args, kwargs, **options)
        caller = Waiter(self._is_stopping, grace_s, task=task)
        run = partial(_run_task, caller, delivery, target, *args, **kwargs)
        if self._is_gevent:
            limit_s = options.get("timeout") or self._pool.timeout
            run = partial(greenlets.run_task, request, limit_s, run)
            if limit_s:
                options["timeout"], on_timeout = 0, options["timeout_callback"]
                run = partial(time_limits.run_in_gevent, limit_s, caller.clock, on_timeout, run)
        return self._on_apply(run, (), {}, **options)


def _report(request: Any, callback: Callable[[Any], object] | None, outcome: Any) -> None:
    """Pass a task's outcome to Celery. An abandoned task has none, and stays unacknowledged.

    Args:
        request: None if another broker has delivered the task.
    """
    if outcome is None:
        if request is not None:
            outcomes.settle(request)
    elif callback is not None:
        callback(outcome)


def _run_in_child(
    path: str, grace_s: float, mark: int, task: TaskLabel | None, /, *args: Any, **options: Any
) -> Any:
    shared = _open_shared(path)
    child = current_process().index
    clock = shared.clock(child)
    clock.reset()
    shared.tasks.publish(child, mark)
    with marking(mark):
        caller = Waiter(shared.is_stopping, grace_s, clock, task)
        outcome = _run_task(caller, shared.slot(child, mark), *args, **options)
        subprocesses.stop_after_soft_limit(mark, outcome)
        # A task that a signal ends stays published, because its subprocesses may be left.
        shared.tasks.publish(child, 0)
    return outcome


def _run_task(caller: Waiter, link: running.Link | None, /, *args: Any, **options: Any) -> Any:
    outer = in_main_loop.set(False)
    try:
        if link is None or caller.task is None:  # Another broker has delivered the task.
            return _run(caller, *args, **options)
        return _run(caller, running.run, running.Attempt(caller.task, link), *args, **options)
    finally:
        in_main_loop.reset(outer)


def _run(caller: Waiter, work: Callable[..., Any], /, *args: Any, **options: Any) -> Any:
    outer = waiter.set(caller)
    try:
        return work(*args, **options)
    except Abandoned as error:
        text = "%s: the shutdown ends a waiting task. Without acks_late, it is a dead letter: %s"
        log_task(_log, logging.ERROR, caller.task or TaskLabel("task", None, ""), text, error)
        return None
    finally:
        waiter.reset(outer)
