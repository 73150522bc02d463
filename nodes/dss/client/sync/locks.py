"""The locks, sessions and elections of the blocking client, as wrappers around the asyncio ones."""

import asyncio
import logging
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial, wraps
from types import TracebackType

from dss.base.errors import DssError
from dss.client.checks import Duration
from dss.client.context_managers import BlockingOnly
from dss.client.errors import Closed
from dss.client.forks import detect_fork
from dss.client.locks import election, handles, held, sessions
from dss.client.locks.acquisitions import Acquisitions
from dss.client.locks.decorators import check_decorated, check_result
from dss.client.locks.election import Leader
from dss.client.locks.fast_path import FastAcquire, FastRelease
from dss.client.locks.held import LockLost
from dss.client.sync.concurrency import in_background
from dss.client.sync.loop_thread import LoopThread, Wrapper
from dss.client_common.thread_contexts import uninherited

_log = logging.getLogger("dss.client")


class Session:
    """A session, created by `client.session(ttl)`. Its locks are released when it ends.

    Example:
        with client.session(ttl=30) as session, client.lock("a", session=session):
            assert session.is_safe
    """

    def __init__(self, session: sessions.Session) -> None:
        self.inner = session
        self.id = session.id

    @property
    def is_safe(self) -> bool:
        """True if the session certainly has not expired, so its locks are still held."""
        detect_fork()
        return self.inner.is_safe


class Held:
    """A lock that this client holds: the blocking form of `dss.client.Held`.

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
        """The fencing token, to pass to the resource that the lock protects."""
        return self._inner.token

    @property
    def tokens(self) -> dict[str, int]:
        """The fencing token of each lock, by name."""
        return dict(self._inner.tokens)

    @property
    def mode(self) -> str:
        """The mode in which the lock is held: `exclusive`, `shared` or `semaphore`."""
        return self._inner.mode

    @property
    def safe_until(self) -> float:
        """The time on `dss.client.clock_s()` before which the lock cannot expire."""
        return self._inner.safe_until

    @property
    def is_safe(self) -> bool:
        """True if the lock is certainly still held."""
        detect_fork()
        return self._inner.is_safe

    @property
    def session_id(self) -> str:
        """The id of the session that holds the lock.

        Keep it secret: anyone who has it can act for the session.
        """
        return self._inner.session.id

    def check(self) -> None:
        """Raise LockLost unless the lock is certainly still held (see `is_safe`)."""
        detect_fork()
        self._inner.check()

    def loss(self) -> LockLost:
        """Return the LockLost error that explains why the lock may no longer be held."""
        return self._inner.loss()

    @contextmanager
    def guard(self, on_lost: Callable[[], None] | None = None) -> Iterator[Held]:
        """Return a context manager that raises LockLost after its block if the lock was lost.

        Args:
            on_lost: called once, in another thread, as soon as the lock is lost, to stop the work.
        """
        self.check()

        def notify() -> None:
            try:
                if on_lost is not None:
                    on_lost()
            except Exception:
                _log.exception("lock %r is lost, and guard(on_lost=%r) failed", self.name, on_lost)

        loss: LockLost | None = None

        async def watch(start_callback: Callable[[], None]) -> None:
            nonlocal loss
            loss = await self._inner.until_lost()
            start_callback()

        async def start(start_callback: Callable[[], None]) -> asyncio.Task[None]:
            return asyncio.create_task(watch(start_callback), name="dss-guard")

        async def stop(task: asyncio.Task[None]) -> None:
            # after a fork, the task is the parent's
            if task.get_loop() is asyncio.get_running_loop():
                task.cancel()
                await asyncio.gather(task, return_exceptions=True)

        task = self._loop.run(start(in_background(notify)), undo=stop)
        try:
            yield self
        finally:
            self._loop.run(stop(task))
        self.check()
        # A late keepalive can renew the session, but the callback has already stopped the work.
        if loss is not None and on_lost is not None:
            raise loss

    def upgrade(self, *, wait: Duration = 5.0) -> int:
        """Make a shared lock exclusive once the other readers have left. Return the new token."""
        return self._loop.run(self._inner.upgrade(wait=wait))

    def downgrade(self) -> None:
        """Make an exclusive lock shared, which admits other readers."""
        self._loop.run(self._inner.downgrade())


class _Caller:
    """Identifies who holds a lock in a `with` block: a thread plus its contextvars context.

    The thread alone is not enough. In a thread pool, such as FastAPI's or `asyncio.to_thread`'s,
    one call may acquire a lock that a later call releases. An unrelated call that reuses the thread
    in between would seem to hold that lock, and could get a false DeadlockError. These pools give
    each call its own context, which tells the calls apart.
    """

    def __init__(self) -> None:
        self.thread = threading.current_thread()


_current_caller: ContextVar[_Caller] = uninherited(ContextVar("dss-caller"))


def _acquire(
    acquisitions: Acquisitions, loop: LoopThread, caller: object, fast: FastAcquire
) -> Held:
    """Acquire the lock in the calling thread if possible, and otherwise in the I/O thread."""
    loop.refuse_own_thread()
    inner = None
    if not (acquisitions.given_owner or acquisitions.retry_owner):
        inner = fast.attempt_directly(acquisitions.request, caller, acquisitions.holds)
    if inner is None:
        inner = fast.fallback_grant = loop.run(
            acquisitions.finish_acquire(caller, fast), acquisitions.discard
        )
    # In this order, either the exit sees this thread's lock, or this thread sees the exit.
    inner._thread = threading.current_thread()
    if acquisitions.locks.is_exiting:
        raise Closed("the process is exiting")
    return Held(loop, inner)


def _release(
    acquisitions: Acquisitions, loop: LoopThread, inner: held.Held, fast: FastRelease
) -> None:
    """Release the lock in the calling thread if possible, and otherwise in the I/O thread."""
    loop.refuse_own_thread()
    if not fast.attempt_directly(inner):
        loop.run(acquisitions.finish_release(inner, fast))


class _Holding[T](Wrapper[T], BlockingOnly):
    """A base for blocking lock handles, which ensures that Ctrl-C never leaves a lock held.

    A KeyboardInterrupt between acquiring the lock and entering the caller's `with` block would leak
    the lock. Python runs signal handlers when it enters a function, but not when it returns from
    one. So once `_acquire` has returned the lock, the methods of this class must return it
    without calling any other function.
    """

    @property
    def _acquisitions(self) -> Acquisitions:
        raise NotImplementedError

    def _caller(self) -> object:
        """Return an object that identifies who is entering or leaving the `with` block.

        locks/owners.py uses it to tell the lock holders of one client apart.
        """
        raise NotImplementedError

    def _acquire(self, caller: object) -> Held:
        acquisitions = self._acquisitions
        fast = FastAcquire(acquisitions.locks)
        try:
            return _acquire(acquisitions, self._loop, caller, fast)
        except BaseException:
            if fast.abandon():
                self._loop.spawn(partial(acquisitions.undo, fast))
            elif fast.fallback_grant is not None:
                self._loop.spawn(partial(acquisitions.discard, fast.fallback_grant))
            raise

    def __enter__(self) -> Held:
        return self._acquire(self._caller())

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:  # fmt: skip
        fast = None
        try:
            acquisitions = self._acquisitions
            fast = FastRelease(acquisitions.locks)
            _release(acquisitions, self._loop, acquisitions.select(self._caller(), fast), fast)
        except BaseException as failure:
            if fast is not None:
                self._finish_release(fast)
            if not (isinstance(failure, DssError) or (fast is not None and fast.is_selected)):
                self._loop.spawn(partial(self._acquisitions.release, self._caller()))
            # The body's own exception takes precedence over a failed release.
            if error is None or not isinstance(failure, DssError):
                raise

    def _finish_release(self, fast: FastRelease) -> None:
        """Let the I/O thread finish a release that an exception has interrupted."""

        async def finish(acquisitions: Acquisitions, released: held.Held) -> None:
            acquisitions.locks.owners.detach(released.owner)
            await acquisitions.finish_release(released, fast)

        if fast.abandon() and fast.held is not None:
            self._loop.spawn(partial(finish, self._acquisitions, fast.held))


class LockHandle(_Holding[handles.LockHandle]):
    """A lock that `with` acquires and releases: the blocking form of `dss.client.LockHandle`.

    Example:
        with client.lock("orders/42", wait=5) as held:
            print(held.token)
    """

    def acquire(self) -> Held:
        """Acquire the lock without `with`. Any thread may then call `release`."""
        return self._acquire(None)

    def release(self) -> None:
        """Release the lock that `acquire` took."""
        acquisitions = self._acquisitions
        fast = FastRelease(acquisitions.locks)
        try:
            _release(acquisitions, self._loop, acquisitions.select(None, fast), fast)
        except BaseException:
            self._finish_release(fast)
            raise

    def __call__[**P, T](self, function: Callable[P, T]) -> Callable[P, T]:
        """Decorate a function, so that each call runs while it holds the lock."""
        check_decorated(function, blocking=True)

        @wraps(function)
        def locked(*args: P.args, **kwargs: P.kwargs) -> T:
            with self:
                return check_result(function, function(*args, **kwargs))

        return locked

    @property
    def _acquisitions(self) -> Acquisitions:
        return self._inner._acquisitions

    def _caller(self) -> object:
        caller = _current_caller.get(None)
        if caller is None or caller.thread is not threading.current_thread():
            caller = _Caller()
            _current_caller.set(caller)
        return caller


class Election(_Holding[election.Election]):
    """A leader election: the blocking form of `dss.client.Election`.

    Example:
        election = client.election("scheduler", ttl=5)
        with election as leading:
            assert election.leader().token == leading.token
    """

    def campaign(self) -> Held:
        """Wait until this client is elected. `resign` gives up the leadership."""
        return self._acquire(None)

    def resign(self) -> None:
        """Give up the leadership, so that the next candidate is elected."""
        self._loop.run(self._inner.resign())

    def leader(self) -> Leader | None:
        """Return the current leader, or None if there is none."""
        return self._loop.run(self._inner.leader())

    def observe(self, *, every: Duration = 0.5) -> Iterator[Leader | None]:
        """Yield the current leader and then every change, without end. None means no leader."""
        yield from self._loop.iterate(self._inner.observe(every=every))

    @property
    def _acquisitions(self) -> Acquisitions:
        return self._inner._handle._acquisitions

    def _caller(self) -> object:
        return None


class RwLock(Wrapper[handles.RwLock]):
    """A read-write lock, returned by `client.rwlock(name)`: many readers, or one writer.

    Example:
        with client.rwlock("catalogue").read() as held:
            held.upgrade(wait=5)
    """

    def read(self) -> LockHandle:
        """Return a handle for the read (shared) lock."""
        return LockHandle(self._loop, lambda _: self._inner.read())

    def write(self) -> LockHandle:
        """Return a handle for the write (exclusive) lock."""
        return LockHandle(self._loop, lambda _: self._inner.write())
