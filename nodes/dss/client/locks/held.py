"""A held lock: its fencing token, how long it is safe to use, and the guard against its loss."""

import asyncio
from threading import Thread
from types import TracebackType
from typing import TYPE_CHECKING, Final

from dss.base.errors import Conflict, Unavailable
from dss.client.checks import Duration, check_wait
from dss.client.clock import clock_s
from dss.client.locks.sessions import Holder, Session

if TYPE_CHECKING:
    from dss.client.locks.manager import Locks


RELEASED: Final = "it was released"


class LockLost(Conflict):
    """Another client may hold the lock now, so the protected resource must not be used any more.

    Example:
        async with client.lock("report") as held:
            held.lose("for this example")
            try:
                held.check()
            except LockLost as lost:
                print(lost.name, lost.reason)
    """

    def __init__(self, name: str, reason: str) -> None:
        self.name = name
        self.reason = reason
        super().__init__("lock_lost", f'lock "{name}" was lost: {reason}')


class Held:
    """A lock that this client holds.

    Attributes:
        name: the lock's name, or the first name if several locks are held together.
        token: the fencing token. It increases with every grant, so a resource that rejects smaller
            tokens is safe from a holder whose lock has expired.
        tokens: the fencing token of each lock, by name.
        mode: `exclusive`, `shared` or `semaphore`.

    Example:
        async with client.lock("orders/42") as held:
            print(held.token, held.safe_until - clock_s())
            held.check()  # raises LockLost when it is not safe any more
    """

    def __init__(
        self, locks: Locks, session: Session, owner: str, tokens: dict[str, int], mode: str
    ) -> None:
        self.tokens = tokens
        self.name, self.token = next(iter(tokens.items()))
        self.mode = mode
        self.session = session
        self.owner = owner
        self._locks = locks
        self._is_lost = False
        self._lost: asyncio.Event | None = None
        """Set when the lock is lost. It is created only when a caller waits for that."""
        self._reason = ""
        self._change_ended: asyncio.Event | None = None
        """Exists from the start of an upgrade or downgrade until its outcome is known."""
        self.changing = False
        """True during an upgrade or downgrade."""
        self._thread: Thread | None = None
        """The thread that has acquired the lock through the blocking client."""
        self.is_released = False
        """True once the release has begun."""
        self._watch()

    def __repr__(self) -> str:
        names = ", ".join(f'"{name}"' for name in self.tokens)
        safe = f"safe for {self.safe_until - clock_s():.1f} s" if self.is_safe else "not safe"
        return f"<Held {names} {self.mode}, token {self.token}, {safe}>"

    def _watch(self) -> None:
        session = self.session
        for key in self.tokens.items():
            if key in session.holders:
                session.holders[key] = _Reentered([*holds_of(session.holders[key]), self])
            else:
                session.holders[key] = self
            if (reason := session.revoked.get(key)) is not None:
                self.lose(reason)
        if session.lost:
            self.lose("its session has ended")

    def _is_ordinary(self, now_s: float) -> bool:
        """Return True for a single lock that is safe, and that no task is watching or changing."""
        session = self.session
        if self._is_lost or session.lost or now_s >= session.safe_until_s:
            return False
        return len(self.tokens) == 1 and self._lost is None and not self.changing

    def unwatch(self) -> None:
        """Unregister this lock from its session's loss notifications. For the SDK's own use."""
        holders = self.session.holders
        for key in self.tokens.items():
            others = [each for each in holds_of(holders.pop(key, self)) if each is not self]
            if others:
                holders[key] = _Reentered(others)

    def lose(self, reason: str) -> None:
        """Mark the lock as lost, and wake the callers of `until_lost`."""
        self._reason = self._reason or reason
        self._is_lost = True
        if self._lost is not None:
            self._lost.set()

    @property
    def safe_until(self) -> float:
        """The time on `clock_s()` before which the lock cannot expire. Keepalives advance it."""
        return self.session.safe_until_s

    @property
    def is_safe(self) -> bool:
        """True if the lock was not revoked, and its session cannot have expired yet."""
        return not self._is_lost and self.session.is_safe

    def check(self) -> None:
        """Raise LockLost unless the lock is certainly still held (see `is_safe`)."""
        if not self.is_safe:
            raise self.loss()

    def loss(self) -> LockLost:
        """Return the LockLost error that explains why the lock may no longer be held."""
        return LockLost(self.name, self._reason or "no lock node has confirmed its session in time")

    def give_back(self) -> None:
        """Mark the lock as released locally, which cancels any block that `guard` protects.

        This sends no request to the nodes.
        """
        self.is_released = True
        if not self._is_lost:
            self.lose(RELEASED)

    def lost_before(self, refusal: Conflict) -> LockLost:
        """Return the LockLost error to raise when a release finds that the lock was already lost.

        The error takes its code from `refusal`, the node's response to the release.
        """
        if self._reason == RELEASED:
            self._reason = (
                "its session has ended"
                if refusal.code == "session_expired"
                else "it was revoked before the release: see the lock's history"
            )
        loss = self.loss()
        loss.code = refusal.code
        return loss

    async def until_lost(self) -> LockLost:
        """Wait until the lock is lost or may have expired, and return the error that says why."""
        if self._lost is None:
            self._lost = asyncio.Event()
        while self.is_safe:
            try:
                async with asyncio.timeout(max(0.0, self.safe_until - clock_s())):
                    await self._lost.wait()
            except TimeoutError:
                continue
        return self.loss()

    def guard(self) -> Guard:
        """Return a context manager that cancels its block with LockLost if the lock is lost."""
        return Guard(self)

    async def upgrade(self, *, wait: Duration = 5.0) -> int:
        """Make a shared lock exclusive once other readers have left. Return the new fencing token.

        Raises:
            Conflict: `deadlock` if another reader is already upgrading, or `lock_timeout`.
        """
        return await self._locks.change(self, "upgrade", check_wait(wait))

    async def downgrade(self) -> None:
        """Make an exclusive lock shared, which admits other readers. Its fencing token stays."""
        await self._locks.change(self, "downgrade", 0.0)

    def _begin_change(self) -> None:
        self.changing, self._change_ended = True, asyncio.Event()

    def _end_change(self) -> None:
        assert self._change_ended is not None, "no change has begun"
        self._change_ended.set()
        self.changing, self._change_ended = False, None

    async def _until_token_is_known(self, wait_s: float) -> None:
        """Wait for the outcome of any upgrade or downgrade, or raise Unavailable."""
        try:
            async with asyncio.timeout(wait_s):
                while self._change_ended is not None:
                    await self._change_ended.wait()
        except TimeoutError:
            raise Unavailable(
                f'lock "{self.name}": an earlier upgrade or downgrade is still pending'
            ) from None

    def became(self, mode: str, token: int) -> None:
        """Record the mode and token after an upgrade or downgrade. For the SDK's own use."""
        self.unwatch()
        self.token = self.tokens[self.name] = token
        self.mode = mode
        self._watch()


class _Reentered:
    """The holds of a lock that one owner has acquired several times. They share a fencing token."""

    def __init__(self, holds: list[Holder]) -> None:
        self.holds = holds

    @property
    def changing(self) -> bool:
        return any(each.changing for each in self.holds)

    def lose(self, reason: str) -> None:
        for each in self.holds:
            each.lose(reason)


def holds_of(holder: Holder) -> list[Holder]:
    """Return the holds that an entry of `Session.holders` stands for."""
    return holder.holds if isinstance(holder, _Reentered) else [holder]


class Guard:
    """Cancels its `async with` block if the lock is lost. `held.guard()` returns one.

    Example:
        async with client.lock("report") as held, held.guard():
            await asyncio.sleep(0.01)  # the work
    """

    def __init__(self, held: Held) -> None:
        self._held = held
        self._watch: asyncio.Task[None] | None = None
        self._fired = False

    async def __aenter__(self) -> Held:
        self._held.check()
        task = asyncio.current_task()
        assert task is not None, "inside a task"
        self._cancelling = task.cancelling()
        self._task = task
        self._watch = asyncio.create_task(self._cancel_when_lost(), name="dss-guard")
        return self._held

    async def _cancel_when_lost(self) -> None:
        await self._held.until_lost()
        self._fired = True
        self._task.cancel()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:  # fmt: skip
        assert self._watch is not None, "exit without entry"
        self._watch.cancel()
        if self._fired:
            by_guard = self._task.uncancel() <= self._cancelling
            if kind is None or (by_guard and issubclass(kind, asyncio.CancelledError)):
                raise self._held.loss() from error
        elif kind is None:
            self._held.check()
