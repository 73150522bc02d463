"""The result of `DssCache.lock`: a DSS lock with the interface and the errors of redis-py's lock.

The client renews the lock's session, so the lock is released soon after its process has died.
Applications also rely on `timeout` to end a hold that they never release. The client's I/O thread
therefore releases the lock at that time.

A release wakes the next holder at once, which then misses the changes that the previous holder has
not committed. The release is therefore deferred until the thread's transactions end. Such a hold
outlasts the application's critical section, which has three consequences:

* Its timeout ends it only if another caller waits. A long transaction is otherwise harmless.
* If it ends before the commit, the next holder may have read old rows, so the commit fails.
* Locks that are taken one after another can deadlock. All locks of a transaction have one owner, so
  that the nodes detect that.
"""

import asyncio
import logging
import threading
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any, Final

from redis.exceptions import LockError, LockNotOwnedError

from dss.base.redaction import redact
from dss.client import sync
from dss.client.checks import Duration, seconds_of
from dss.client.clock import clock_s
from dss.django import transactions
from dss.django.outages import raises_outage
from dss.django.raw_redis import LOCK_ATTRIBUTES, missing_attribute

OVERDUE_POLL_S: Final = 1.0
"""The shortest interval at which a deferred hold looks for waiters after its timeout."""
_OWNER: Final = "lock owner"
"""The key of the participant that stands for a transaction as the owner of its locks."""
_OPT_OUT: Final = "pass dss_until_commit=False if the lock protects no rows"
_log = logging.getLogger("dss.django")


class _Hold(transactions.Participant):
    """One acquisition. Its timer belongs to the I/O thread."""

    def __init__(self, handle: sync.LockHandle, owner: object) -> None:
        self.handle = handle
        self.held = handle._acquire(owner)
        self.was_deferred = False
        """True if a transaction relies on this hold, also after the lock was acquired again."""
        self.is_deferred = False
        """True if the application has released the lock, and only a transaction still holds it."""
        self._timer: asyncio.TimerHandle | None = None
        self._timeout_s = 0.0
        self._has_timed_out = False
        self._is_committing = False

    @property
    def is_safe(self) -> bool:
        return not self._has_timed_out and self.held.is_safe

    async def set_timeout(self, seconds: float, *, add: bool = False) -> bool:
        """Release the lock after `seconds`, or that much later. Return False if it is lost."""
        if not self.is_safe:
            return False
        loop = asyncio.get_running_loop()
        start_s = self._timer.when() if add and self._timer else loop.time()
        await self.cancel_timeout()
        self._timer = loop.call_at(start_s + seconds, self._on_timeout)
        self._timeout_s = max(seconds, OVERDUE_POLL_S)
        return True

    async def cancel_timeout(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _on_timeout(self) -> None:
        if self.is_deferred:
            self.handle._loop.spawn(self._time_out_if_awaited)
        else:
            self._time_out()

    def _time_out(self) -> None:
        self._has_timed_out = True
        self.handle._loop.spawn(lambda: self.handle._inner.release())

    async def _time_out_if_awaited(self) -> None:
        timer = self._timer
        has_waiters = True  # if the nodes cannot tell
        until_s = clock_s() + self._timeout_s
        channel = self.handle._acquisitions.locks.channel
        with suppress(sync.DssError):
            found = await channel.call_until("get", {"name": self.held.name}, until_s)
            has_waiters = bool(found["waiters"])
        if timer is None or timer.cancelled():  # It was released or acquired again meanwhile.
            return
        if has_waiters:
            self._time_out()
        else:
            await self.set_timeout(self._timeout_s)

    def release(self) -> bool:
        """Release the lock now. Return False if it had timed out or was lost."""
        was_safe = self.is_safe
        if was_safe:
            self.handle._loop.spawn(self.cancel_timeout)
        try:
            self.handle.release()
        except sync.Conflict:
            return False
        return was_safe

    def before_commit(self) -> None:
        if self.is_safe and self._timeout_s:  # The timeout must not fall into the commit.
            self.handle._loop.run(self.set_timeout(self._timeout_s))
        self._is_committing = self.is_safe
        if not self._is_committing:
            raise LockNotOwnedError(
                f"The transaction was rolled back, because its lock {redact(self.held.name)!r} "
                "timed out or was lost before the commit, so another holder may have read the old "
                f"rows. Retry it, raise the lock's timeout, or {_OPT_OUT}"
            )

    def after_end(self) -> None:
        """Release without raising, because an exception would make the commit look failed."""
        with suppress(sync.DssError):  # The client frees the lock in the background.
            if not self.release() and self._is_committing:
                _log.warning("lock %r was lost during a commit", redact(self.held.name))


class Lock:
    """An exclusive lock that is not reentrant. The arguments are those of redis-py's `Lock`."""

    def __init__(
        self,
        client: sync.Client,
        name: str,
        timeout: Duration | None,
        blocking: bool,
        blocking_timeout: Duration | None,
        thread_local: bool,
        until_commit: bool,
    ) -> None:
        self._until_commit = until_commit
        self._client = client
        self.name = name
        self.timeout = seconds_of("timeout", timeout) if timeout else None
        if self.timeout is not None and not self.timeout > 0:
            raise sync.Invalid(f"timeout is a positive number of seconds or None, not {timeout}")
        self.blocking = blocking
        self.blocking_timeout = blocking_timeout
        self._local: Any = threading.local() if thread_local else SimpleNamespace()

    if not TYPE_CHECKING:  # A type checker would accept any attribute.

        def __getattr__(self, name: str) -> Any:
            return missing_attribute(self, name, LOCK_ATTRIBUTES)

    def __enter__(self) -> Lock:
        if not self.acquire():
            raise LockError(f"Unable to acquire lock {self.name!r} within the time specified")
        return self

    def __exit__(self, *error: object) -> None:
        self.release()

    @raises_outage
    def acquire(
        self,
        sleep: float | None = None,
        blocking: bool | None = None,
        blocking_timeout: Duration | None = None,
        token: object = None,
    ) -> bool:
        """Acquire the lock, and return False if it stays busy. A release wakes the next waiter."""
        if token is not None:
            _log.warning("DSS ignores the token of lock %r: only this object holds it", self.name)
        wait = self.blocking_timeout if blocking_timeout is None else blocking_timeout
        if not (self.blocking if blocking is None else blocking):
            wait = 0
        if wait is not None:
            wait = max(0.0, seconds_of("blocking_timeout", wait))
        try:
            hold = self._resume() or self._new_hold(wait)
        except sync.LockTimeout:
            return False
        except sync.DeadlockError as error:
            raise LockError(
                f"Deadlock on lock {self.name!r}: transactions hold their locks until they end. "
                f"Retry the transaction, acquire its locks in a fixed order, or {_OPT_OUT}"
            ) from error
        self._local.hold = hold
        if self.timeout:
            self._client._loop.spawn(partial(hold.set_timeout, self.timeout))
        return True

    def _new_hold(self, wait_s: float | None) -> _Hold:
        """Acquire the lock, on behalf of this thread's transactions if they will hold it."""
        handle = self._client.lock(self.name, wait=wait_s)
        if not (self._until_commit and (connections := transactions.open_transactions())):
            return _Hold(handle, None)
        owner = transactions.find(_OWNER)
        if owner is None:
            owner = transactions.Participant()
            transactions.join(_OWNER, owner, connections)
        # As on Redis, a thread may wait for the timeout of a lock that it has not released. That
        # needs a new owner, or the client would report a deadlock.
        owners = handle._acquisitions.locks.owners
        is_held = (owners.name_of(owner), self.name) in owners.taken
        return _Hold(handle, None if is_held else owner)

    def _resume(self) -> _Hold | None:
        """Take over this thread's deferred release, for which a new acquire would wait for ever."""
        hold: _Hold | None = transactions.leave((self._client, self.name))
        if hold is None:
            return None
        self._client._loop.run(hold.cancel_timeout())
        if hold.is_safe:
            hold.is_deferred = False
            return hold
        # The lost hold must still fail the commit.
        transactions.join(hold, hold, transactions.open_transactions())
        return None

    @raises_outage
    def release(self) -> None:
        """Release the lock. Raise LockNotOwnedError if it has timed out or was lost."""
        self._release(self._until_commit)

    def undo_acquire(self) -> None:
        """Release a lock that has protected nothing, without waiting for a commit."""
        self._release(until_commit=False)

    def _release(self, until_commit: bool) -> None:
        hold = self._hold("release")
        self._local.hold = None
        is_needed = hold.was_deferred or until_commit
        if is_needed and hold.is_safe and (connections := transactions.open_transactions()):
            hold.was_deferred = hold.is_deferred = True
            transactions.join((self._client, self.name), hold, connections)
        elif not hold.release():
            if is_needed and (connections := transactions.open_transactions()):
                # The caller may catch the error, and the lost hold must still fail the commit.
                transactions.join(hold, hold, connections)
            raise self._not_owned("release")

    def extend(self, additional_time: Duration, replace_ttl: bool = False) -> bool:
        """Postpone the timeout, or with `replace_ttl` count it from now."""
        hold = self._hold("extend")
        if not self.timeout:
            raise LockError("Cannot extend a lock with no timeout")
        seconds = seconds_of("additional_time", additional_time)
        if not self._client._loop.run(hold.set_timeout(seconds, add=not replace_ttl)):
            raise self._not_owned("extend")
        return True

    def reacquire(self) -> bool:
        """Restart the timeout."""
        return self.extend(self.timeout or 0, replace_ttl=True)

    @raises_outage
    def locked(self) -> bool:
        """Return True if any client holds the lock."""
        return self._client.election(self.name).leader() is not None

    def owned(self) -> bool:
        """Return True if this object certainly still holds the lock."""
        hold: _Hold | None = getattr(self._local, "hold", None)
        return hold is not None and hold.is_safe

    @property
    def fencing_token(self) -> int:
        """The fencing token of the current hold."""
        return self._hold("get the fencing token of").held.token

    def _hold(self, action: str) -> _Hold:
        hold: _Hold | None = getattr(self._local, "hold", None)
        if hold is None:
            raise LockError(
                f"Cannot {action} an unlocked lock: this object has not acquired {self.name!r}. If "
                "another thread has, create the lock with thread_local=False"
            )
        return hold

    def _not_owned(self, action: str) -> LockError:
        return LockNotOwnedError(
            f"Cannot {action} a lock that's no longer owned: {self.name!r} has timed out, was "
            "lost with its session, or belongs to the parent process"
        )
