"""The result of `DssCache.lock`: a DSS lock with the interface and the errors of redis-py's lock.

The client renews the lock's session, so the lock is released soon after its process has died.
Applications also rely on `timeout` to end a hold that they never release. The client's I/O thread
therefore releases the lock at that time.

A release wakes the next holder at once, which then misses the changes that the previous holder has
not committed. With `until_commit`, the release therefore waits for the thread's transactions.
"""

from __future__ import annotations

import asyncio
import logging
import threading
from contextlib import suppress
from functools import partial
from types import SimpleNamespace
from typing import TYPE_CHECKING, Any

from redis.exceptions import LockError, LockNotOwnedError

from dss.base.redaction import redact
from dss.client import sync
from dss.client.checks import Duration, seconds_of
from dss.django import transactions
from dss.django.call_sites import warn_once
from dss.django.options import LOCK_UNTIL_COMMIT
from dss.django.outages import raises_outage
from dss.django.raw_redis import LOCK_ATTRIBUTES, missing_attribute

_log = logging.getLogger("dss.django")


class _Hold:
    """One acquisition. Its timer belongs to the I/O thread."""

    def __init__(self, handle: sync.LockHandle) -> None:
        self.handle = handle
        self.held = handle.acquire()
        self.was_deferred = False
        self._timer: asyncio.TimerHandle | None = None
        self._has_timed_out = False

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
        self._timer = loop.call_at(start_s + seconds, self._time_out)
        return True

    async def cancel_timeout(self) -> None:
        if self._timer is not None:
            self._timer.cancel()

    def _time_out(self) -> None:
        self._has_timed_out = True
        self.handle._loop.spawn(lambda: self.handle._inner.release())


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
        until_commit: bool | None = None,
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
            hold = self._resume() or _Hold(self._client.lock(self.name, wait=wait))
        except sync.LockTimeout:
            return False
        self._local.hold = hold
        if self.timeout:
            self._client._loop.spawn(partial(hold.set_timeout, self.timeout))
        return True

    def _resume(self) -> _Hold | None:
        """Take over this thread's deferred release, for which a new acquire would wait for ever."""
        release = transactions.cancel((self._client, self.name))
        if release is None:
            return None
        hold: _Hold = release.args[0]
        self._client._loop.run(hold.cancel_timeout())
        if hold.is_safe:
            return hold
        release()
        return None

    @raises_outage
    def release(self) -> None:
        """Release the lock. Raise LockNotOwnedError if it has timed out or was lost."""
        hold = self._hold("release")
        self._local.hold = None
        until_commit = hold.was_deferred or self._until_commit
        if hold.is_safe and (connections := transactions.open_transactions()):
            if until_commit:
                hold.was_deferred = True
                release = partial(self._release_after_transaction, hold)
                transactions.defer((self._client, self.name), release, connections)
                return
            if until_commit is None:
                warn_once(
                    "releases a cache lock inside a transaction on the database "
                    f"{connections[0].alias!r}, so the next holder can read the old rows. Take the "
                    f'lock outside the transaction, or add "{LOCK_UNTIL_COMMIT}": True to the '
                    "cache's OPTIONS"
                )
        self._release(hold)

    def _release_after_transaction(self, hold: _Hold) -> None:
        """Release without raising, because an exception would make the commit look failed."""
        try:
            with suppress(sync.DssError):  # The client frees the lock in the background.
                self._release(hold)
        except LockNotOwnedError:
            _log.warning(
                "lock %r timed out or was lost before its transaction ended", redact(self.name)
            )

    def _release(self, hold: _Hold) -> None:
        was_safe = hold.is_safe
        if self.timeout and was_safe:
            self._client._loop.spawn(hold.cancel_timeout)
        try:
            hold.handle.release()
        except sync.Conflict as error:
            raise self._not_owned("release") from error
        if not was_safe:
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
