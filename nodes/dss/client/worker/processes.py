"""A blocking worker in several processes: a parent that takes no tasks, and children that do.

Each child is forked and is a whole worker, with connections and leases of its own. No task travels
between processes. The pipe between the parent and a child carries only this:

* down: STOP, and the child has its grace. When the pipe closes, the child ends at once: that is the
  second stop, and also what the parent's death looks like.
* up: STOP when a task has called `worker.stop()`, or as JSON the error that ended the child's run.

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
TICK_S: Final = 0.05
"""Between two looks at pipes and processes. So a signal's handler only has to leave a note."""
REPLACE_S: Final = 1.0
"""At least, from a child's start to its successor's: those that die at once take no whole core."""
KILL_S: Final = 4.0
"""For a child that is out of time to hand back what it has. With the usual grace it is gone before
the 30 s of Kubernetes."""

_log = logging.getLogger("dss.worker")


class Parent:
    """The parent, as a child sees it."""

    def __init__(self, pipe: Connection, table: ReceiptTable) -> None:
        self.table = table
        self._pipe = pipe
        self._stopped = False
        self._stop_now: Callable[[], object] = lambda: None

    def stop_child(self) -> None:
        """Start no further task in this process. Safe in any thread and in a signal handler.

        Calls are not counted: one Ctrl-C arrives both from the terminal and from the parent.
        """
        self._stopped = True
        with suppress(RuntimeError):  # its loop has ended
            self._stop_now()

    def tell(self, news: bytes = STOP) -> None:
        """Have it stop all children."""
        self.stop_child()
        with suppress(OSError):  # it has stopped them, or is dead
            self._pipe.send_bytes(news)

    async def direct(self, run: Run) -> None:
        """Work until the parent or a signal says otherwise."""
        stopping, hurrying = asyncio.Event(), asyncio.Event()
        self._stop_now = partial(asyncio.get_running_loop().call_soon_threadsafe, stopping.set)
        listening = asyncio.create_task(self._listen(stopping, hurrying))
        try:
            await run.until(stopping, hurrying)
        except DssError as error:
            self.tell(msgspec.json.encode((error.status, error.body())))
        finally:
            listening.cancel()
            _die_soon()

    async def _listen(self, stopping: asyncio.Event, hurrying: asyncio.Event) -> None:
        with suppress(EOFError, OSError):
            while True:
                if (self._pipe.poll() and self._pipe.recv_bytes()) or self._stopped:
                    stopping.set()
                await asyncio.sleep(TICK_S)
        stopping.set()
        hurrying.set()
        _die_soon()


def _die_soon() -> None:
    """Python's exit waits for threads that tasks have started, and no parent may be left to end
    that."""
    signal.setitimer(signal.ITIMER_REAL, KILL_S)


class _Child:
    """As the parent sees it."""

    def __init__(self, work: Callable[[Parent], None], concurrency: int) -> None:
        def main() -> None:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)  # for `_die_soon`
            signal.set_wakeup_fd(-1)  # it would be that of the parent's event loop
            parent = Parent(theirs, self.table)
            with stopped_by_signals(parent.stop_child):
                try:
                    work(parent)
                finally:
                    kill_abandoned_subprocesses()

        self.table = ReceiptTable(concurrency)
        self.alive = True
        """As of the parent's last check. Unlike `process.is_alive`, other threads may read it."""
        self.began_s = time.monotonic()
        self.pipe, theirs = multiprocessing.Pipe()
        in_child(self.pipe.close)  # a copy in any child would keep it open
        self.process = multiprocessing.get_context("fork").Process(target=main)
        with theirs:
            self.process.start()

    def news(self) -> list[bytes]:
        told = []
        with suppress(EOFError, OSError):
            while self.pipe.poll():
                told.append(self.pipe.recv_bytes())
        return told

    def fate(self) -> str:
        code = self.process.exitcode or 0
        how = f"by signal {-code}" if code < 0 else f"with exit code {code}"
        return f"worker process {self.process.pid} has ended {how}"


class Processes:
    """The parent's run.

    Args:
        work: the life of a child.
        grace: seconds that tasks have to end in after a stop.
    """

    def __init__(
        self, work: Callable[[Parent], None], count: int, concurrency: int, grace: float
    ) -> None:
        self.unfinished: list[str] = []
        """After `run`, the receipts that the stopped children did not settle."""
        self._concurrency = concurrency
        self._work = work
        self._count = count
        self._grace = grace
        self._children: list[_Child] = []
        self._stops = 0
        self._error: DssError | None = None

    def stop(self) -> None:
        """From any thread, or a signal's handler. Twice ends all at once."""
        self._stops += 1

    def receipts(self) -> list[str]:
        """Return the receipts that live children hold. Safe in any thread."""
        return [one for child in list(self._children) if child.alive for one in child.table.read()]

    def run(self) -> None:
        """Keep `count` children until `stop`; none is left afterwards.

        Raises:
            DssError: what has ended a child's run, since its successor would fare no better.
        """
        try:
            while not self._stops and self._error is None:
                while len(self._children) < self._count:
                    self._children.append(_Child(self._work, self._concurrency))
                time.sleep(TICK_S)
                self._drop_ended()
            self._give_grace()
        finally:
            self._end_all()
        if self._error is not None:
            raise self._error

    def _drop_ended(self) -> None:
        ended = [child for child in self._children if not child.process.is_alive()]
        for child in ended:
            child.alive = False  # its leases expire, which marks its tasks as possible poison
        self._hear()  # after that look, so that no last word is missed
        if self._stops or self._error is not None:
            return
        for child in ended:
            if time.monotonic() >= child.began_s + REPLACE_S:
                _log.warning("%s: another one takes its place", child.fate())
                self._children.remove(child)
                child.pipe.close()

    def _hear(self) -> None:
        for child in self._children:
            for news in child.news():
                if news == STOP:
                    self._stops = self._stops or 1  # several may come to that before they hear
                elif self._error is None:
                    self._error = error_of(*msgspec.json.decode(news))

    def _give_grace(self) -> None:
        for child in self._children:
            with suppress(OSError):  # it has ended
                child.pipe.send_bytes(STOP)
        end_s = time.monotonic() + self._grace
        while self._stops < 2 and self._some_live_before(end_s):
            time.sleep(TICK_S)
            self._hear()

    def _some_live_before(self, end_s: float) -> bool:
        return time.monotonic() < end_s and any(one.process.is_alive() for one in self._children)

    def _end_all(self) -> None:
        for child in self._children:
            child.pipe.close()
        end_s = time.monotonic() + KILL_S
        while self._some_live_before(end_s):
            time.sleep(TICK_S)
        for child in self._children:
            if child.process.is_alive():
                _log.warning("worker process %s does not end, and is killed", child.process.pid)
                child.process.kill()
            child.process.join()
            self.unfinished += child.table.read()
