"""Runs the asyncio client in a background I/O thread, on behalf of the blocking client.

A blocking call runs as an asyncio task in that thread, while the calling thread waits for it. A
direct call instead starts in the calling thread, and becomes a task only if it needs the event
loop. A forked child starts its own I/O thread. Three rules hold:

* If an exception such as KeyboardInterrupt interrupts the waiting thread, the task is cancelled. If
  the task has already succeeded, its effect is undone: an acquired lock is released, for example.
* `close` makes every pending call return or raise.
* A call from the I/O thread itself raises, because it would wait for itself.
"""

import asyncio
import concurrent.futures
import logging
import os
import sys
import threading
import types
import weakref
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterator
from contextlib import closing, suppress
from contextvars import Context
from functools import partial
from typing import Any, Final

from dss.base.errors import DssError, Invalid
from dss.base.tasks import TaskSet
from dss.client.affinity import direct_context
from dss.client.client import Client, Connection
from dss.client.errors import Closed
from dss.client.forks import detect_fork, in_child
from dss.client.sync.concurrency import DaemonExecutor, Wakeup, new_wakeup, start_os_thread
from dss.client.sync.exit_hook import after_exit_handlers
from dss.client.sync.pool import ConnectionPools
from dss.client.user_code import WaitingThread, waiting_thread

type Undo[T] = Callable[[T], Awaitable[object]]

CLOSE_S: Final = 5.0
"""How long `close` waits for background work, and then for cancelled calls to clean up."""
FINISH_S: Final = 0.1
"""After the client disconnects, how long pending calls have to fail with their own error, such as
Indeterminate. Calls still pending after this time are cancelled and raise Closed.
"""
EXIT_WAIT_S: Final = 0.5
"""How long an exiting process waits for daemon threads to release their locks. A lock that is held
only briefly then need not expire by its TTL.
"""
DROPPED_POLL_S: Final = 1.0
"""The interval at which an unreferenced client checks whether it still holds a lock."""
_CLOSED_MEANWHILE: Final = "the client was closed while this call was waiting"
_log = logging.getLogger("dss.client")
_io_threads: Final[set[_IoThread]] = set()
"""The I/O threads that have not ended. A forked child keeps those of its parent from being
garbage-collected, because closing their sockets would remove them from the parent's epoll instance.
"""


class _Call[T]:
    """One blocking call. The I/O thread runs it, while the caller waits in `outcome`."""

    result: T

    def __init__(self, work: Coroutine[Any, Any, T], context: Context | None) -> None:
        self.work = work
        self.context = context
        """The context in which `work` was started, if it is a direct call."""
        wakeup = new_wakeup()
        self.thread = WaitingThread(wakeup.set, wakeup.wait)
        self.task: asyncio.Task[None] | None = None
        self.error: BaseException | None = None

    def outcome(self) -> T:
        self.thread.serve()
        if self.error is None:
            return self.result
        try:
            raise self.error
        finally:
            del self  # the traceback refers to this frame


@types.coroutine
def _resumed[T](work: Coroutine[Any, Any, T]) -> Generator[Any, None, T]:
    """Await a coroutine that may have been started already, which a plain `await` refuses."""
    return (yield from work)  # type: ignore[no-any-return]


class _IoThread:
    """The thread, event loop and asyncio client of one process."""

    client: Client
    _loop: asyncio.AbstractEventLoop
    _ident: int

    def __init__(self, connection: Connection) -> None:
        self._calls: set[_Call[Any]] = set()
        """The pending calls, whose calling threads are still blocked."""
        self._background = TaskSet()
        self._closing = False
        self.pid = os.getpid()
        self.is_exposed = False
        """True if the application has had access to the asyncio client, and may still use it."""
        self._error: BaseException | None = None
        """Why connecting or closing failed."""
        # This wait must not yield to other greenlets: LoopThread's mutex may be a native lock.
        self._connected = Wakeup()
        self._join = start_os_thread(lambda: self._main(connection), "dss")
        self._connected.wait()
        if self._error is not None:
            raise self._error

    # --- in the caller's thread -------------------------------------------------------------

    def refuse_own_thread(self) -> None:
        if threading.get_ident() == self._ident:
            raise Invalid(
                "the blocking client was called from its own I/O thread, where it would wait for "
                "itself. Inside client.run(work), await the asyncio client that `work` receives"
            )

    def run[T](
        self, work: Coroutine[Any, Any, T], undo: Undo[T] | None, context: Context | None = None
    ) -> T:
        call = _Call(work, context)
        try:
            self._calls.add(call)
            if not self.post(self._start, call):
                work.close()
                raise Closed
            return call.outcome()
        except BaseException as error:
            if error is not call.error:
                self.post(self._abandon, call, undo)
            raise
        finally:
            del call  # the traceback refers to this frame

    def post(self, callback: Callable[..., object], *args: Any) -> bool:
        """Schedule `callback` in the I/O thread. Return False if its event loop is closed."""
        try:
            self._loop.call_soon_threadsafe(callback, *args)
        except RuntimeError:
            if not self._loop.is_closed():  # it comes from a signal handler
                raise
            return False
        return True

    def close(self) -> None:
        if self.post(self._stop):
            self._join()
        if self._error is not None:
            raise self._error

    def close_at_exit(self) -> None:
        """Close the client, but do not release a lock under which a daemon thread still works."""
        locks = self.client._locks
        locks.is_exiting = True
        # Greenlets have no entry in `_current_frames`, and do not run any more.
        idents = set(sys._current_frames()) - {threading.get_ident()}
        running = {thread for thread in threading.enumerate() if thread.ident in idents}

        async def leave_locks_and_stop() -> None:
            try:
                until_s = self._loop.time() + EXIT_WAIT_S
                while in_use := {held for held in locks.all_held() if held._thread in running}:
                    if self._loop.time() >= until_s:
                        await locks.leave_to_expire(in_use)
                        return
                    await asyncio.sleep(EXIT_WAIT_S / 50)
            finally:
                self._stop()

        if self.post(self.spawn, leave_locks_and_stop):
            self._join()

    def on_dropped(self) -> None:
        """Start closing an unreferenced client. As a finalizer, this must not wait."""
        if self.pid == os.getpid():
            # The delay lets a consumer that was dropped with the client requeue its messages.
            self.post(self._loop.call_later, FINISH_S, self._stop_if_unused)

    # --- in the I/O thread ------------------------------------------------------------------

    def _stop(self) -> None:
        if not self._closing:  # a second stop would interrupt `_shut_down`
            self._loop.stop()

    def _stop_if_unused(self) -> None:
        locks = self.client._locks
        if self.is_exposed:
            _log.warning(
                "%s was never closed, and keeps its thread and connections until the process "
                "exits. Connect once and reuse the client, or call client.close()",
                locks.affinity._client,
            )
        elif locks.pool.is_in_use:  # a program may rely on holding a lock until it exits
            self._loop.call_later(DROPPED_POLL_S, self._stop_if_unused)
        else:
            self._stop()

    def _main(self, connection: Connection) -> None:
        self._ident = threading.get_ident()
        try:
            # Under gevent, the loop's selector belongs to the thread that creates it.
            with closing(asyncio.new_event_loop()) as self._loop:
                self._loop.set_default_executor(DaemonExecutor())
                with closing(ConnectionPools(self._loop, self.post)) as pools:
                    self.client = self._loop.run_until_complete(connection._open(pools))
                    _io_threads.add(self)
                    self._loop.call_soon(self._connected.set)
                    self._loop.run_forever()
                    self._closing = True
                    self._loop.run_until_complete(self._shut_down())
        except BaseException as error:
            self._error = error
            if not hasattr(self, "client"):
                self._connected.set()
            elif not self._closing:
                _log.exception("the client's I/O thread failed; all further calls raise Closed")
        _io_threads.discard(self)
        # The loop is closed, so no call can be posted from here on.
        for call in list(self._calls):
            if call.task is None:
                call.work.close()
            self._finish(call, Closed(_CLOSED_MEANWHILE))

    def _start(self, call: _Call[Any]) -> None:
        if self._closing:
            call.work.close()
            self._finish(call, Closed())
        else:
            call.task = self._loop.create_task(self._execute(call), context=call.context)

    async def _execute(self, call: _Call[Any]) -> None:
        call.thread.loop = self._loop
        waiting_thread.set(call.thread)
        try:
            call.result = await _resumed(call.work)
        except asyncio.CancelledError:
            cancelled = concurrent.futures.CancelledError()
            self._finish(call, Closed(_CLOSED_MEANWHILE) if self._closing else cancelled)
        except BaseException as error:  # a SystemExit would otherwise end the event loop
            self._finish(call, error)
        else:
            self._finish(call, None)
        del call  # the traceback refers to this frame

    def _finish(self, call: _Call[Any], error: BaseException | None) -> None:
        if call in self._calls:
            self._calls.remove(call)
            call.error = error
            call.thread.finish()

    def _abandon[T](self, call: _Call[T], undo: Undo[T] | None) -> None:
        async def cancel_or_undo(task: asyncio.Task[None]) -> None:
            # The call's task was created first, so it has started and can clean up after itself.
            # A finished call is undone at once, before the caller's next call starts.
            if task.cancel():
                await asyncio.wait([task])
            if call.error is None and undo is not None:
                await undo(call.result)

        if call.task is None:  # the interruption came before it was posted
            call.work.close()
            self._calls.discard(call)
        else:
            self.spawn(partial(cancel_or_undo, call.task))

    def spawn(self, work: Callable[[], Awaitable[object]]) -> None:
        """Run cleanup `work` in the background, and ignore any DssError.

        A failure is harmless, because the locks and leases that `work` releases expire anyway.
        """

        async def quietly() -> None:
            with suppress(DssError):
                await work()

        self._background.spawn(quietly())

    async def _shut_down(self) -> None:
        await self._background.wait(CLOSE_S)
        await self.client.aclose()
        if tasks := [call.task for call in list(self._calls) if call.task is not None]:
            await asyncio.wait(tasks, timeout=FINISH_S)
        if others := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in others:
                task.cancel()
            await asyncio.wait(others, timeout=CLOSE_S)
        await self._loop.shutdown_asyncgens()


def _close_all_at_exit() -> None:
    for io_thread in _io_threads.copy():
        if io_thread.pid == os.getpid():
            io_thread.close_at_exit()


class LoopThread:
    """Runs a blocking client's calls in an I/O thread, and starts a new thread after a fork.

    Every blocking object, such as a queue or a lock handle, refers to this object, and the I/O
    thread does not. So the application has dropped the client once this is garbage-collected.

    Args:
        connect: creates the asyncio client's connection. It is called once in each process.
    """

    def __init__(self, connect: Callable[[], Connection]) -> None:
        self._connect = connect
        self._closed = False
        self._mutex = threading.RLock()  # a signal handler may also use or close the client
        self._running: _IoThread | None = self._start()
        in_child(self._forked)

    def _start(self) -> _IoThread:
        started = _IoThread(self._connect())
        weakref.finalize(self, started.on_dropped).atexit = False
        after_exit_handlers(_close_all_at_exit)
        return started

    def _forked(self) -> None:
        self._running = None
        self._mutex = threading.RLock()

    def _now(self) -> _IoThread:
        detect_fork()
        running = self._running
        if running is not None:
            return running
        with self._mutex:
            if self._running is None and not self._closed:
                started = self._start()
                if self._running is None and not self._closed:
                    self._running = started
                else:  # a signal handler has connected or closed the client meanwhile
                    started.close()
            if self._running is None:
                raise Closed
            return self._running

    @property
    def client(self) -> Client:
        """This process's asyncio client. Accessing it after `close` raises Closed."""
        detect_fork()
        return (self._running or self._now()).client

    def expose_client(self) -> Client:
        """Return `client` for code that may keep it, so that garbage collection never closes it."""
        running = self._now()
        running.is_exposed = True
        return running.client

    def refuse_own_thread(self) -> None:
        """Raise Invalid in the I/O thread. To detect a fork, read `client` first."""
        (self._running or self._now()).refuse_own_thread()

    def run[T](self, work: Coroutine[Any, Any, T], undo: Undo[T] | None = None) -> T:
        """Run `work` in the I/O thread and return its result. Ctrl-C in the caller cancels it.

        `work` must not run user code, which could block that thread: turn iterables into lists
        first, and call validators and serializers through `run_user_code`.

        Args:
            undo: reverts `work`, for example by releasing a lock. It is called in the I/O thread
                with the result if `work` succeeded but the caller was interrupted.

        Raises:
            Closed: the client is closed, or is closed while the call waits.
            Invalid: the caller is the I/O thread.
        """
        try:
            running = self._now()
            running.refuse_own_thread()
        except BaseException:
            work.close()
            raise
        return running.run(work, undo)

    def run_direct[T](self, work: Coroutine[Any, Any, T], undo: Undo[T] | None = None) -> T:
        """Run `work` like `run`, but in the calling thread until it awaits `to_io_thread`.

        Until then, `work` must follow the rules for direct calls in affinity.py, and `undo` does
        not apply. This method does not detect forks, so the caller must read `client` first.
        """
        try:
            running = self._running or self._now()
            running.refuse_own_thread()
            context = direct_context()
            context.run(work.send, None)
        except StopIteration as returned:
            return returned.value  # type: ignore[no-any-return]
        except BaseException:
            work.close()
            raise
        return running.run(work, undo, context)

    def spawn(self, work: Callable[[], Awaitable[object]]) -> None:
        """Start `work` in the I/O thread without waiting. Do nothing if there is no I/O thread."""
        detect_fork()
        if (running := self._running) is not None:
            running.post(running.spawn, work)

    def iterate[T](self, items: AsyncIterator[T]) -> Iterator[T]:
        """Yield the items of an asynchronous iterator that runs in the I/O thread."""

        async def following() -> T:
            return await anext(items)

        with suppress(StopAsyncIteration):
            while True:
                yield self.run(following())

    def iterate_pages[T](self, pages: AsyncIterator[list[T]]) -> Iterator[T]:
        """Do as `iterate` for the items of a listing, with one switch of threads per page."""
        for page in self.iterate(pages):
            yield from page

    def close(self) -> None:
        """Release this process's locks, disconnect, fail pending calls, and end the I/O thread."""
        detect_fork()
        if (running := self._running) is not None:
            running.refuse_own_thread()
        with self._mutex:
            running = self._running
            self._running = None
            self._closed = True
        if running is not None:
            running.close()


class Wrapper[T]:
    """The base class of a blocking object that wraps an object of the asyncio client.

    Args:
        make: creates the wrapped object. It is called once in each process that uses the wrapper.
    """

    def __init__(self, loop: LoopThread, make: Callable[[Client], T]) -> None:
        self._loop = loop
        self._make = make
        client = loop.client
        self._made = {client: make(client)}

    @property
    def _inner(self) -> T:
        client = self._loop.client
        made = self._made.get(client)
        if made is None:  # setdefault gives concurrent threads the same object
            made = self._made.setdefault(client, self._make(client))
        return made
