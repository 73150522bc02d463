"""`Worker.lifespan`: connects a worker while an ASGI application runs, and may run it there."""

import asyncio
import logging
import signal
import threading
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from types import FrameType
from typing import Any, Final

from dss.base.backoff import Backoff
from dss.base.errors import Invalid
from dss.client.client import Client, Connection
from dss.client.clock import clock_s
from dss.client.context_managers import AsyncOnly
from dss.client.worker.base import WorkerBase

RESTART_BACKOFF: Final = Backoff(1.0, 30.0, jitter=True)
"""The delay before a failed worker starts again. No supervisor would restart the web process,
because it still serves requests.
"""

_log = logging.getLogger("dss.worker")


class LifespanWorker(WorkerBase[Client]):
    """What a lifespan needs of the asyncio `Worker`, beyond its base class."""

    _lifespan_clients: LifespanClients

    def _in_process(self) -> AbstractAsyncContextManager[None]:
        """Return the context in which this process runs tasks."""
        raise NotImplementedError


class Lifespan(AsyncOnly):
    """The result of `Worker.lifespan`. It can be entered many times, on any event loop."""

    def __init__(
        self, worker: LifespanWorker, connect: Callable[[], Connection], *, run: bool
    ) -> None:
        self._worker = worker
        self._connect = connect
        self._runs_worker = run
        self._entered: dict[asyncio.AbstractEventLoop, list[AbstractAsyncContextManager[Client]]]
        self._entered = {}

    @asynccontextmanager
    async def __call__(self, app: object = None, /) -> AsyncIterator[None]:
        """Act as a framework's lifespan handler, which must yield None or the requests' state."""
        async with self._open():
            yield

    async def __aenter__(self) -> Client:
        manager = self._open()
        client = await manager.__aenter__()
        self._entered.setdefault(asyncio.get_running_loop(), []).append(manager)
        return client

    async def __aexit__(self, *error: Any) -> None:
        loop = asyncio.get_running_loop()
        manager = self._entered[loop].pop()
        if not self._entered[loop]:
            del self._entered[loop]
        await manager.__aexit__(*error)

    @asynccontextmanager
    async def _open(self) -> AsyncIterator[Client]:
        async with self._connect() as client:
            with self._worker._lifespan_clients.added(self._worker, client):
                if self._runs_worker:
                    async with _running(self._worker, client):
                        yield client
                else:
                    yield client


class LifespanClients:
    """The clients of a worker's open lifespans.

    Lifespans can overlap on different event loops, as those of a TestClient and an async fixture
    do, and they need not end in reverse order. `worker.client` is the newest one's client.
    """

    def __init__(self) -> None:
        self.clients: tuple[Client, ...] = ()
        self._previous: Client | None = None
        self._mutex = threading.Lock()

    @contextmanager
    def added(self, worker: LifespanWorker, client: Client) -> Iterator[None]:
        with self._mutex:
            if not self.clients:
                self._previous = worker.client
            self.clients += (client,)
            worker.client = client
        try:
            yield
        finally:
            with self._mutex:
                self.clients = tuple(other for other in self.clients if other is not client)
                if worker.client is client:
                    worker.client = self.clients[-1] if self.clients else self._previous

    def of_loop(self, loop: asyncio.AbstractEventLoop | None) -> Client | None:
        """Return the newest client that belongs to `loop`."""
        own = [client for client in self.clients if client._locks.affinity.loop is loop]
        return own[-1] if own else None


@asynccontextmanager
async def _running(worker: LifespanWorker, client: Client) -> AsyncIterator[None]:
    """Run the worker in the background during the block, without waiting for the cluster."""
    if worker._options.processes is not None:
        raise Invalid(
            "a worker with `processes` cannot fork inside a web server: use worker.lifespan() "
            "without run=True, and start the worker with `dss worker`. In a test, call "
            "worker.configure(processes=None) first"
        )
    with worker._exclusive_run():
        async with worker._in_process():
            first_run = asyncio.create_task(worker._work(client))
            ending = asyncio.Event()
            supervisor = asyncio.create_task(_supervise(worker, client, first_run, ending))
            try:
                await asyncio.sleep(0)
                if first_run.done():  # A mistake in the worker's options fails the startup.
                    first_run.result()
                yield
            except asyncio.CancelledError:
                supervisor.cancel()  # As with `Worker.run`, this leaves no grace period.
                raise
            finally:
                ending.set()
                await _shut_down(worker, supervisor)


async def _supervise(
    worker: LifespanWorker, client: Client, run: asyncio.Task[None], ending: asyncio.Event
) -> None:
    """Await the worker's run, and start another one after each failure."""
    failures = 0
    while True:
        started_s = clock_s()
        try:
            await run
        except Exception as error:
            worker._health.reset()
            failures = 0 if clock_s() - started_s > RESTART_BACKOFF.max_s else failures
            delay_s = RESTART_BACKOFF.delay_s(failures)
            failures += 1
            _log.exception("the worker in this web process has failed: %s", error)
            with suppress(TimeoutError):
                await asyncio.wait_for(ending.wait(), delay_s)
        except asyncio.CancelledError:
            worker._health.reset()
            if not ending.is_set():
                _log.error("the worker in this web process was cancelled, and runs no more tasks")
            raise
        if worker._stop_requested or ending.is_set():
            break
        _log.warning("restarting the worker in this web process")
        run = asyncio.create_task(worker._work(client))
    if not ending.is_set():
        _log.warning("the worker in this web process was stopped, and runs no more tasks")


async def _shut_down(worker: LifespanWorker, supervisor: asyncio.Task[None]) -> None:
    """Stop the worker gracefully. Wait until it has ended, because its client closes next."""
    if not worker._stop_requested:  # A second request would end the grace period.
        worker.stop()
    try:
        with _forced_by_ctrl_c(worker):
            await asyncio.wait([supervisor])
    except asyncio.CancelledError:
        if not supervisor.cancelling():  # A second cancellation would interrupt the cleanup.
            supervisor.cancel()
        while not supervisor.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait([supervisor])
        raise


@contextmanager
def _forced_by_ctrl_c(worker: LifespanWorker) -> Iterator[None]:
    """Let Ctrl-C end the grace period. A server does not interrupt a lifespan's shutdown.

    SIGTERM is left alone: after Ctrl-C, a server's parent process sends it to the children too.
    """
    previous = signal.getsignal(signal.SIGINT)
    if threading.current_thread() is not threading.main_thread() or not callable(previous):
        yield
        return

    def force_stop(number: int, frame: FrameType | None) -> None:
        worker.stop()
        previous(number, frame)

    signal.signal(signal.SIGINT, force_stop)
    try:
        yield
    finally:
        if signal.getsignal(signal.SIGINT) is force_stop:
            signal.signal(signal.SIGINT, previous)
