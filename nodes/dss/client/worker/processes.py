"""Runs a worker in several processes: a supervising parent, and forked children.

Each child is a complete worker with its own connections and leases, so no task passes between
processes. The pipe between the parent and a child carries only these messages:

* To the child: STOP starts a graceful shutdown. The child stops at once if the pipe closes. Unless
  the parent has died, it first sends the failure reason for the child's running tasks.
* To the parent: STOP when a task has called `worker.stop()`, RECYCLE when the child is about to
  exit so that it is replaced, or the error that ended the child's run, as JSON.

The parent also extends the children's leases and enforces their time limits: see shared_leases.py.
A further process between the parent and each child cleans up if either dies: see reaper.py.
"""

import asyncio
import logging
import math
import multiprocessing
import os
import signal
import time
import warnings
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from typing import Final

import msgspec

from dss.base.errors import DssError
from dss.base.tasks import on_essential_failure, supervised
from dss.client.errors import error_of
from dss.client.forks import in_child, logging_paused
from dss.client.queues.consumer import reason_of
from dss.client.queues.task_logs import log_task
from dss.client.worker.attempts import stop_abandoned_subprocesses
from dss.client.worker.forced_stops import (
    CHILD_ENDED,
    PARENT_ENDED,
    SECOND_SIGNAL,
    ForcedStop,
    grace_over_reason,
)
from dss.client.worker.health import ChildrenState, ChildState
from dss.client.worker.options import WorkerOptions
from dss.client.worker.reaper import KILL_S, Reaper
from dss.client.worker.shared_leases import ChildTables, Receipt, TimeLimit
from dss.client.worker.stop_signals import stopped_by_signals
lazy from dss.client.worker.inherited_state import InheritedState

STOP: Final = b"stop"
RECYCLE: Final = b"recycle"
POLL_INTERVAL_S: Final = 0.05
"""The interval for polling pipes and processes. With polling, a signal handler only sets a flag."""
RESTART_INTERVAL_S: Final = 1.0
"""The least time between a child's start and its restart, so that a crash loop wastes little CPU.
"""

_log = logging.getLogger("dss.worker")


class Parent:
    """A worker child process's link to the supervising parent process."""

    def __init__(self, pipe: Connection, tables: ChildTables, reaper: Reaper) -> None:
        self.tables = tables
        self.started = False
        """True once the child has connected and run its start hooks."""
        self._pipe = pipe
        self._reaper = reaper
        self._stopped = False
        self._stop_now: Callable[[], object] = lambda: None

    def stop_child(self) -> None:
        """Start this child process's graceful shutdown. Safe in any thread or signal handler.

        A second call does not force the shutdown, because one Ctrl-C arrives twice: from the
        terminal and from the parent.
        """
        self._stopped = True
        with suppress(RuntimeError):  # its loop has ended
            self._stop_now()

    def stop_all(self) -> None:
        """Stop this child, and make the parent stop all children."""
        self._stop_and_send(STOP)

    def fail(self, error: DssError) -> None:
        """Stop this child, and make the parent stop all children and raise `error`."""
        self._stop_and_send(msgspec.json.encode((error.status, error.body())))

    def recycle(self, reason: str) -> None:
        """Stop this child, and make the parent replace it."""
        if not self._stopped:
            _log.info("worker process %d is replaced, because %s", os.getpid(), reason)
            self._stop_and_send(RECYCLE)

    def _stop_and_send(self, message: bytes) -> None:
        self.stop_child()
        with suppress(OSError):  # the parent has already stopped the children, or has died
            self._pipe.send_bytes(message)

    async def run_child(self, run: Callable[[asyncio.Event, ForcedStop], Awaitable[None]]) -> None:
        """Await `run(stopping, force_stop)`, and set its events when this child is to stop."""
        self.started = True
        stopping, force_stop = asyncio.Event(), ForcedStop()
        self._stop_now = partial(asyncio.get_running_loop().call_soon_threadsafe, stopping.set)
        listening = asyncio.create_task(self._listen(stopping, force_stop))
        try:
            await run(stopping, force_stop)
        except DssError as error:
            self.fail(error)
        finally:
            listening.cancel()
            self._reaper.expect_exit()

    @supervised
    async def _listen(self, stopping: asyncio.Event, force_stop: ForcedStop) -> None:
        force_stop.reason = PARENT_ENDED
        with suppress(EOFError, OSError):
            while True:
                while self._pipe.poll():
                    stopping.set()
                    if (message := self._pipe.recv_bytes()) != STOP:
                        force_stop.reason = message.decode()
                if self._stopped:
                    stopping.set()
                await asyncio.sleep(POLL_INTERVAL_S)
        stopping.set()
        force_stop.set()


class _Child:
    """The parent's handle on one child process. Creating it forks the child."""

    def __init__(
        self, work: Callable[[Parent], None], tables: ChildTables, state: InheritedState
    ) -> None:
        def main() -> None:
            signal.set_wakeup_fd(-1)  # the inherited descriptor belongs to the parent's event loop
            self._reaper.fork_child()
            parent = Parent(child_end, tables, self._reaper)
            with stopped_by_signals(parent.stop_child), on_essential_failure(parent.recycle):
                try:
                    state.restore()
                    work(parent)
                except Exception as error:
                    if not parent.started:  # its replacement would fail in the same way
                        reason = reason_of(error)
                        parent.fail(DssError(f"a worker process did not start: {reason:.1000}"))
                    raise
                finally:
                    stop_abandoned_subprocesses()

        self.tables = tables
        self.recycled = False
        """True if the child has announced its exit, so that it can be replaced without a delay."""
        self.killed = False
        """True if the parent has killed the child because of a time limit."""
        self._killed_at_s = math.inf
        """When the child was suspended for that. The time after it counts against no task."""
        self._overdue: set[TimeLimit] = set()
        self.alive = True
        """True if the child was alive at the parent's last check. Unlike `process.is_alive()`, this
        is safe to read from other threads.
        """
        self.was_ready = False
        """True once the parent has seen that the child has reached all its queues."""
        self.began_s = time.monotonic()
        self.pipe, child_end = multiprocessing.Pipe()
        in_child(self.pipe.close)  # a copy in any child would keep it open
        self._reaper = Reaper()
        self.process = multiprocessing.get_context("fork").Process(target=main)
        """The child's reaper, which exits when the child has exited and been cleaned up after."""
        with child_end, warnings.catch_warnings(), logging_paused():
            # Python warns about the client's thread, whose state the child resets (forks.py). As
            # an error, the warning would follow the fork, and leave the child unsupervised.
            warnings.filterwarnings("ignore", ".* is multi-threaded", DeprecationWarning)
            self.process.start()

    @property
    def pid(self) -> int:
        """The child's process id, or its reaper's if the child has not started."""
        assert self.process.pid is not None
        return self._reaper.child_pid or self.process.pid

    def kill(self) -> None:
        """Have the reaper stop the child's subprocesses, and kill the child."""
        assert self.process.pid is not None
        self._reaper.kill_child(self.process.pid)

    def read_messages(self) -> list[bytes]:
        messages = []
        with suppress(EOFError, OSError):
            while self.pipe.poll():
                messages.append(self.pipe.recv_bytes())
        return messages

    def overdue(self) -> set[TimeLimit]:
        """Return the time limits that the child's running tasks have exceeded."""
        now_s = min(time.monotonic(), self._killed_at_s)
        return {limit for limit in self.tables.time_limits.read() if limit.deadline_s <= now_s}

    def kill_if_overdue(self, queues: Sequence[str]) -> None:
        """Kill the child and its subprocesses if one of its tasks has exceeded its time limit."""
        earlier, self._overdue = self._overdue, self.overdue()
        # Requiring two sightings filters out garbled entries.
        confirmed = earlier & self._overdue
        if confirmed and not self.killed and self.process.is_alive():
            for limit in confirmed:
                cause = "was cancelled" if limit.is_cancelled else "exceeded its timeout"
                label = limit.label(queues[limit.receipt.queue])
                text = "%s %s: killing worker process %s"
                log_task(_log, logging.WARNING, label, text, cause, self.pid)
            self.killed = True
            self._killed_at_s = time.monotonic()
            self.kill()

    @property
    def exit_code(self) -> int:
        """The exit code of a child that has ended, or the negative number of its signal."""
        return self.process.exitcode or self._reaper.child_exit_code

    def describe_exit(self) -> str:
        code = self.exit_code
        status = f"by signal {-code}" if code < 0 else f"with exit code {code}"
        return f"worker process {self.pid} has ended {status}"


class Processes:
    """Starts, restarts and stops the child processes.

    Args:
        work: the function that each child runs.
        queues: the names of the worker's queues.
        on_killed: called when a child that exceeded a time limit has been killed, with the exceeded
            limits and the receipts of all its messages.
    """

    def __init__(
        self,
        work: Callable[[Parent], None],
        options: WorkerOptions,
        queues: Sequence[str],
        on_killed: Callable[[list[TimeLimit], list[Receipt]], None],
    ) -> None:
        self.unfinished: list[Receipt] = []
        """After `run`, the receipts of the messages that the stopped children had not acked or
        nacked.
        """
        self.cut_off_reason = PARENT_ENDED
        """After `run`, the failure reason to record for the `unfinished` messages."""
        self.requeued: set[Receipt] = set()
        """After `run`, those of the `unfinished` messages whose attempts are not to count."""
        self._requeues_on_shutdown = options.requeue_on_shutdown
        self._queues = queues
        self._new_tables = partial(ChildTables, options.slots, len(queues))
        self._work = work
        self._count = options.processes or 1
        self._grace = options.grace_s
        self._on_killed = on_killed
        self._children: list[_Child] = []
        self._starts = 0
        self._failed_starts = 0
        """How many children have died before they were ready, since the last one was ready."""
        self._stops = 0
        self._error: DssError | None = None

    def stop(self) -> None:
        """Start a graceful shutdown from any thread or signal handler. A second call forces it."""
        self._stops += 1

    def receipts(self) -> list[Receipt]:
        """Return the receipts of the messages that running child processes hold. Thread-safe."""
        alive = [child for child in list(self._children) if child.alive]
        return [receipt for child in alive for receipt in child.tables.receipts.read()]

    def state(self) -> ChildrenState:
        """Return the state of the children, for a health probe. Thread-safe."""
        now_s = time.monotonic()
        running = [
            ChildState(
                child.tables.health, now_s - child.began_s, bool(child.tables.receipts.read())
            )
            for child in list(self._children)
            if child.alive
        ]
        is_stopping = self._stops > 0
        return ChildrenState(running, self._starts >= self._count, self._failed_starts, is_stopping)

    def run(self) -> None:
        """Keep the child processes running until `stop`, then end them all.

        Raises:
            DssError: a child's worker failed with this error. The child is not restarted, because
                it would fail the same way.
        """
        state = InheritedState()
        try:
            while not self._stops and self._error is None:
                while len(self._children) < self._count:
                    self._children.append(_Child(self._work, self._new_tables(), state))
                time.sleep(POLL_INTERVAL_S)
                self._drop_ended()
            self._stop_gracefully()
        finally:
            self._end_all()
        if self._error is not None:
            raise self._error

    def _check_children(self) -> list[_Child]:
        """Enforce the time limits, read the children's messages, and return the ended children."""
        ended = [child for child in self._children if not child.process.is_alive()]
        for child in ended:
            child.alive = False  # its leases expire, which marks its tasks as possible poison
        self._read_pipes()  # after the liveness check, so that a dead child's last message is read
        for child in list(self._children):
            if not child.was_ready and child.tables.health.ready_queues >= len(self._queues):
                child.was_ready = True
                self._starts += 1
                self._failed_starts = 0
            if child.alive:
                child.kill_if_overdue(self._queues)
            elif child.killed:  # only now is it certain that its tasks no longer run
                self._on_killed(list(child.overdue()), child.tables.receipts.read())
                self._remove(child)
                ended.remove(child)
        return ended

    def _drop_ended(self) -> None:
        ended = self._check_children()
        if self._stops or self._error is not None:
            return
        for child in ended:
            if child.recycled:
                self._remove(child)
            elif time.monotonic() >= child.began_s + RESTART_INTERVAL_S:
                _log.warning("%s: starting a replacement", child.describe_exit())
                self._failed_starts += not child.was_ready
                self._remove(child)

    def _remove(self, child: _Child) -> None:
        self._children.remove(child)
        child.pipe.close()

    def _read_pipes(self) -> None:
        for child in self._children:
            for message in child.read_messages():
                if message == STOP:
                    # requests from several children count as one stop
                    self._stops = self._stops or 1
                elif message == RECYCLE:
                    child.recycled = True
                elif self._error is None:
                    self._error = error_of(*msgspec.json.decode(message))

    def _stop_gracefully(self) -> None:
        self._send_to_children(STOP)
        end_s = time.monotonic() + self._grace
        while self._stops < 2 and self._some_live_before(end_s):
            time.sleep(POLL_INTERVAL_S)
            self._check_children()
        self._check_children()
        self.cut_off_reason = self._reason_at_stop(end_s)
        self._send_to_children(self.cut_off_reason.encode())

    def _reason_at_stop(self, grace_end_s: float) -> str:
        if self._stops >= 2:
            return SECOND_SIGNAL
        return grace_over_reason(self._grace) if time.monotonic() >= grace_end_s else CHILD_ENDED

    def _send_to_children(self, message: bytes) -> None:
        for child in self._children:
            with suppress(OSError):  # it has ended
                child.pipe.send_bytes(message)

    def _some_live_before(self, end_s: float) -> bool:
        return time.monotonic() < end_s and any(one.process.is_alive() for one in self._children)

    def _end_all(self) -> None:
        # A crash during the grace period may be a task's fault, so it uses an attempt.
        crashed = [child for child in self._children if not child.alive and child.exit_code]
        for child in self._children:
            child.pipe.close()
        end_s = time.monotonic() + KILL_S
        while self._some_live_before(end_s):
            time.sleep(POLL_INTERVAL_S)
        for child in self._children:
            if child.process.is_alive():
                _log.warning("worker process %s does not end, and is killed", child.pid)
                child.kill()
        for child in self._children:
            child.process.join()
            held = child.tables.receipts.read()
            self.unfinished += held
            if self._requeues_on_shutdown and child not in crashed:
                self.requeued.update(held)
