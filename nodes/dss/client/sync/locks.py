"""Locks, sessions and elections of `dss.client.sync`; it only waits for the async ones."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from types import TracebackType
from typing import TypeVar

from dss.base.errors import DssError
from dss.client.context_managers import BlockingOnly
from dss.client.errors import Closed
from dss.client.forks import detect_fork
from dss.client.locks import election, handles, held, sessions
from dss.client.locks.election import Leader
from dss.client.locks.held import LockLost
from dss.client.sync.concurrency import in_background
from dss.client.sync.loop_thread import LoopThread, Wrapper

T = TypeVar("T")
_log = logging.getLogger("dss.client")


class Session:
    """A live session; get one from `client.session(ttl)`.

    Example:
        with client.session(ttl=30) as session, client.lock("a", session=session):
            assert session.is_safe
    """

    def __init__(self, session: sessions.Session) -> None:
        self.inner = session
        self.id = session.id

    @property
    def is_safe(self) -> bool:
        """What it holds is certainly still held."""
        detect_fork()
        return self.inner.is_safe


class Held:
    """A lock that is held; see `dss.client.Held`.

    Example:
        with client.lock("orders/42") as held, held.guard(on_lost=lambda: print("lost")):
            held.check()
    """

    def __init__(self, loop: LoopThread, inner: held.Held) -> None:
        self._loop = loop
        self._inner = inner
        self.name = inner.name

    def __repr__(self) -> str:
        return repr(self._inner)

    @property
    def token(self) -> int:
        """Pass it to what the lock protects."""
        return self._inner.token

    @property
    def tokens(self) -> dict[str, int]:
        """Of several locks, by name."""
        return dict(self._inner.tokens)

    @property
    def mode(self) -> str:
        """`exclusive`, `shared` or `semaphore`."""
        return self._inner.mode

    @property
    def safe_until(self) -> float:
        """On `dss.client.clock_s()`: until then nobody else can have it."""
        return self._inner.safe_until

    @property
    def is_safe(self) -> bool:
        """The lock is certainly still held."""
        detect_fork()
        return self._inner.is_safe

    @property
    def session_id(self) -> str:
        """Of the session that holds it: whoever knows it may act for it."""
        return self._inner.session.id

    def check(self) -> None:
        """Raises LockLost unless `is_safe`."""
        detect_fork()
        self._inner.check()

    def loss(self) -> LockLost:
        """The error that says why it is not safe."""
        return self._inner.loss()

    @contextmanager
    def guard(self, on_lost: Callable[[], None] | None = None) -> Iterator[Held]:
        """Raises LockLost after the block when the lock was lost meanwhile.

        Args:
            on_lost: called once, in another thread, as soon as it is lost: to stop the work.
        """
        self.check()

        def notify() -> None:
            try:
                if on_lost is not None:
                    on_lost()
            except Exception:
                _log.exception("lock %r is lost, and guard(on_lost=%r) failed", self.name, on_lost)

        async def watch(start_callback: Callable[[], None]) -> None:
            await self._inner.until_lost()
            start_callback()

        async def start(start_callback: Callable[[], None]) -> asyncio.Task[None]:
            return asyncio.create_task(watch(start_callback), name="dss-guard")

        async def stop(task: asyncio.Task[None]) -> None:
            if task.get_loop() is asyncio.get_running_loop():  # else it is the parent process's
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)

        task = self._loop.run(start(in_background(notify)), undo=stop)
        try:
            yield self
        finally:
            self._loop.run(stop(task))
        self.check()

    def upgrade(self, *, wait: float = 5.0) -> int:
        """A shared hold becomes exclusive; the new token."""
        return self._loop.run(self._inner.upgrade(wait=wait))

    def downgrade(self) -> None:
        """An exclusive hold becomes shared."""
        self._loop.run(self._inner.downgrade())


class _Doer:
    """A thread that enters and leaves locks, in one context.

    Pools that lend a thread to one call after another (FastAPI's, `asyncio.to_thread`) give each
    call a context of its own. What was entered in one is left in another, and perhaps by another
    thread: so a call has nothing to do with what the thread entered before, and no deadlock is seen
    where there is none.
    """

    def __init__(self) -> None:
        self.thread = threading.current_thread()


_doer: ContextVar[_Doer] = ContextVar("dss-doer")


def _doer_here() -> _Doer:
    doer = _doer.get(None)
    if doer is None or doer.thread is not threading.current_thread():
        doer = _Doer()
        _doer.set(doer)
    return doer


class _Holding(Wrapper[T], BlockingOnly):
    """Acquires and releases so that an interrupted caller leaves no lock held.

    Python runs signal handlers when it enters a function, but not when it returns from one. So no
    function may be called between `LoopThread.run` and the caller's `with` block.
    """

    @property
    def _handle(self) -> handles.LockHandle:
        raise NotImplementedError

    def _doer(self) -> object:
        """Return who holds the lock inside a `with` block: see locks/owners.py."""
        raise NotImplementedError

    def _acquire(self, doer: object) -> Held:
        handle = self._handle

        async def acquire() -> Held:
            return Held(self._loop, await handle.acquire_as(doer))

        return self._loop.run(acquire(), undo=lambda held: handle._discard(held._inner))

    def __enter__(self) -> Held:
        return self._acquire(self._doer())

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:  # fmt: skip
        started = False

        async def release_once(handle: handles.LockHandle, doer: object) -> None:
            nonlocal started
            if not started:
                started = True
                await (handle.release() if doer is None else handle.release_as(doer))

        try:
            self._loop.run(release_once(self._handle, self._doer()))
        except BaseException as failure:
            if not started and not isinstance(failure, Closed):
                self._loop.spawn(partial(release_once, self._handle, self._doer()))
            # The body's own exception takes precedence over a failed release.
            if error is None or not isinstance(failure, DssError):
                raise


class LockHandle(_Holding[handles.LockHandle]):
    """`with client.lock(...) as held`; see `dss.client.LockHandle`.

    Example:
        with client.lock("orders/42", wait=5) as held:
            print(held.token)
    """

    def acquire(self) -> Held:
        """Without `with`: give it back with `release`, from any thread."""
        return self._acquire(None)

    def release(self) -> None:
        """Give back what `acquire` took."""
        self._loop.run(self._inner.release())

    @property
    def _handle(self) -> handles.LockHandle:
        return self._inner

    def _doer(self) -> object:
        return _doer_here()


class Election(_Holding[election.Election]):
    """See `dss.client.Election`.

    Example:
        election = client.election("scheduler", ttl=5)
        with election as leading:
            assert election.leader().token == leading.token
    """

    def campaign(self) -> Held:
        """Wait until elected; give it up with `resign`."""
        return self._acquire(None)

    def resign(self) -> None:
        """Let the next one lead."""
        self._loop.run(self._inner.resign())

    def leader(self) -> Leader | None:
        """Who leads now, or None."""
        return self._loop.run(self._inner.leader())

    def observe(self, *, every: float = 0.5) -> Iterator[Leader | None]:
        """The leader now, and each other one that is seen, for ever."""
        yield from self._loop.iterate(self._inner.observe(every=every))

    @property
    def _handle(self) -> handles.LockHandle:
        return self._inner._handle

    def _doer(self) -> object:
        return None


class RwLock(Wrapper[handles.RwLock]):
    """`client.rwlock(name)`: any number of readers, or one writer.

    Example:
        with client.rwlock("catalogue").read() as held:
            held.upgrade(wait=5)
    """

    def read(self) -> LockHandle:
        """Held together with other readers."""
        return LockHandle(self._loop, lambda _: self._inner.read())

    def write(self) -> LockHandle:
        """Held alone."""
        return LockHandle(self._loop, lambda _: self._inner.write())
