"""Runs the blocking worker in several processes: a supervising parent, and forked children.

Each child is a complete worker with its own connections and leases, so no task passes between
processes. The pipe between the parent and a child carries only these messages:

* To the child: STOP starts a graceful shutdown. The child stops at once if the pipe closes, which
  happens when the parent dies or is told to stop a second time.
* To the parent: STOP when a task has called `worker.stop()`, or the error that ended the child's
  run, as JSON.

The parent also extends the children's leases: see shared_leases.py.
"""

from __future__ import annotations

import asyncio
import logging
import multiprocessing
import signal
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from multiprocessing.connection import Connection
from typing import Final

import msgspec

from dss.base.errors import DssError
from dss.client.errors import error_of
from dss.client.forks import in_child
from dss.client.worker.attempts import kill_abandoned_subprocesses
from dss.client.worker.runner import Run
from dss.client.worker.shared_leases import ReceiptTable
from dss.client.worker.stop_signals import stopped_by_signals

STOP: Final = b"stop"
POLL_INTERVAL_S: Final = 0.05
"""The interval for polling pipes and processes. With polling, a signal handler only sets a flag."""
RESTART_INTERVAL_S: Final = 1.0
"""The least time between a child's start and its restart, so that a crash loop wastes little CPU.
"""
KILL_S: Final = 4.0
"""How long a child gets to requeue its messages after the grace period, before it is killed. With
the default grace period, this is within the 30 s that Kubernetes allows.
"""

_log = logging.getLogger("dss.worker")


class Parent:
    """A worker child process's link to the supervising parent process."""

    def __init__(self, pipe: Connection, table: ReceiptTable) -> None:
        self.table = table
        self._pipe = pipe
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

    def stop_all(self, message: bytes = STOP) -> None:
        """Stop this child, and send the parent a message that makes it stop all children."""
        self.stop_child()
        with suppress(OSError):  # the parent has already stopped the children, or has died
            self._pipe.send_bytes(message)

    async def run_child(self, run: Run) -> None:
        """Run the worker in this child until the parent or a signal stops it."""
        stopping, force_stop = asyncio.Event(), asyncio.Event()
        self._stop_now = partial(asyncio.get_running_loop().call_soon_threadsafe, stopping.set)
        listening = asyncio.create_task(self._listen(stopping, force_stop))
        try:
            await run.until(stopping, force_stop)
        except DssError as error:
            self.stop_all(msgspec.json.encode((error.status, error.body())))
        finally:
            listening.cancel()
            _arm_kill_timer()

    async def _listen(self, stopping: asyncio.Event, force_stop: asyncio.Event) -> None:
        with suppress(EOFError, OSError):
            while True:
                if (self._pipe.poll() and self._pipe.recv_bytes()) or self._stopped:
                    stopping.set()
                await asyncio.sleep(POLL_INTERVAL_S)
        stopping.set()
        force_stop.set()
        _arm_kill_timer()


def _arm_kill_timer() -> None:
    """Arm a timer that kills this child process after KILL_S seconds.

    Without it, Python could wait forever at exit for threads that tasks have started. The parent,
    which would otherwise kill the child, may be dead.
    """
    signal.setitimer(signal.ITIMER_REAL, KILL_S)


class _Child:
    """The parent's handle on one child process. Creating it forks the child."""

    def __init__(self, work: Callable[[Parent], None], concurrency: int) -> None:
        def main() -> None:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)  # for `_arm_kill_timer`
            signal.set_wakeup_fd(-1)  # the inherited descriptor belongs to the parent's event loop
            parent = Parent(child_end, self.table)
            with stopped_by_signals(parent.stop_child):
                try:
                    work(parent)
                finally:
                    kill_abandoned_subprocesses()

        self.table = ReceiptTable(concurrency)
        self.alive = True
        """True if the child was alive at the parent's last check. Unlike `process.is_alive()`, this
        is safe to read from other threads.
        """
        self.began_s = time.monotonic()
        self.pipe, child_end = multiprocessing.Pipe()
        in_child(self.pipe.close)  # a copy in any child would keep it open
        self.process = multiprocessing.get_context("fork").Process(target=main)
        with child_end:
            self.process.start()

    def read_messages(self) -> list[bytes]:
        messages = []
        with suppress(EOFError, OSError):
            while self.pipe.poll():
                messages.append(self.pipe.recv_bytes())
        return messages

    def describe_exit(self) -> str:
        code = self.process.exitcode or 0
        status = f"by signal {-code}" if code < 0 else f"with exit code {code}"
        return f"worker process {self.process.pid} has ended {status}"


class Processes:
    """Starts, restarts and stops the child processes.

    Args:
        work: the function that each child runs.
        grace: seconds that running tasks get to finish after a stop.
    """

    def __init__(
        self, work: Callable[[Parent], None], count: int, concurrency: int, grace: float
    ) -> None:
        self.unfinished: list[str] = []
        """After `run`, the receipts of the messages that the stopped children had not acked or
        nacked.
        """
        self._concurrency = concurrency
        self._work = work
        self._count = count
        self._grace = grace
        self._children: list[_Child] = []
        self._stops = 0
        self._error: DssError | None = None

    def stop(self) -> None:
        """Start a graceful shutdown from any thread or signal handler. A second call forces it."""
        self._stops += 1

    def receipts(self) -> list[str]:
        """Return the receipts of the messages that running child processes hold. Thread-safe."""
        return [one for child in list(self._children) if child.alive for one in child.table.read()]

    def run(self) -> None:
        """Keep `count` child processes running until `stop`, then end them all.

        Raises:
            DssError: a child's worker failed with this error. The child is not restarted, because
                it would fail the same way.
        """
        try:
            while not self._stops and self._error is None:
                while len(self._children) < self._count:
                    self._children.append(_Child(self._work, self._concurrency))
                time.sleep(POLL_INTERVAL_S)
                self._drop_ended()
            self._stop_gracefully()
        finally:
            self._end_all()
        if self._error is not None:
            raise self._error

    def _drop_ended(self) -> None:
        ended = [child for child in self._children if not child.process.is_alive()]
        for child in ended:
            child.alive = False  # its leases expire, which marks its tasks as possible poison
        self._read_pipes()  # after the liveness check, so that a dead child's last message is read
        if self._stops or self._error is not None:
            return
        for child in ended:
            if time.monotonic() >= child.began_s + RESTART_INTERVAL_S:
                _log.warning("%s: starting a replacement", child.describe_exit())
                self._children.remove(child)
                child.pipe.close()

    def _read_pipes(self) -> None:
        for child in self._children:
            for message in child.read_messages():
                if message == STOP:
                    # requests from several children count as one stop
                    self._stops = self._stops or 1
                elif self._error is None:
                    self._error = error_of(*msgspec.json.decode(message))

    def _stop_gracefully(self) -> None:
        for child in self._children:
            with suppress(OSError):  # it has ended
                child.pipe.send_bytes(STOP)
        end_s = time.monotonic() + self._grace
        while self._stops < 2 and self._some_live_before(end_s):
            time.sleep(POLL_INTERVAL_S)
            self._read_pipes()

    def _some_live_before(self, end_s: float) -> bool:
        return time.monotonic() < end_s and any(one.process.is_alive() for one in self._children)

    def _end_all(self) -> None:
        for child in self._children:
            child.pipe.close()
        end_s = time.monotonic() + KILL_S
        while self._some_live_before(end_s):
            time.sleep(POLL_INTERVAL_S)
        for child in self._children:
            if child.process.is_alive():
                _log.warning("worker process %s does not end, and is killed", child.process.pid)
                child.process.kill()
            child.process.join()
            self.unfinished += child.table.read()
