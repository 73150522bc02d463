"""Acquires and releases the lock of one handle, for the asyncio and the blocking client."""

import asyncio
import math
import warnings
from collections.abc import Coroutine
from typing import Any

import msgspec

from dss.base.errors import Conflict
from dss.client.clock import clock_s
from dss.client.errors import DeadlockError, LockTimeout
from dss.client.locks.fast_path import FastAcquire, FastRelease, Holds
from dss.client.locks.held import Held
from dss.client.locks.manager import Locks
from dss.client.locks.nested import acquire_nested
from dss.client.locks.owners import fails_early
from dss.client.locks.wait import LockRequest


class Acquisitions:
    """A handle's lock request, and the tasks or threads that hold the lock through the handle."""

    __slots__ = ("_mutex", "_waiting", "given_owner", "holds", "locks", "request", "retry_owner")

    def __init__(self, locks: Locks, request: LockRequest, owner: str = "") -> None:
        self.locks = locks
        self.request = request
        self.given_owner = owner
        self._mutex = asyncio.Lock() if owner else None
        """Serializes the tasks that share this handle, if the user passed `owner=`. Those tasks all
        use the same owner name, so the nodes would treat them as one reentrant holder.
        """
        self.retry_owner = ""
        """The owner name of an acquire that deadlocked. A retry reuses it to keep its position."""
        self.holds: Holds = []
        """The current acquisitions through this handle, as (task or thread that entered, Held). The
        Held is None if `release` was called before the `with` block ended.
        """
        self._waiting = 0

    def __repr__(self) -> str:
        names = ", ".join(f'"{name}"' for name in self.request.names)
        states = [repr(held) for _, held in self.holds if held]
        if self._waiting:
            states.append("waiting" if self._waiting == 1 else f"{self._waiting} waiting")
        return f"<LockHandle {names} {self.request.mode}, {', '.join(states) or 'free'}>"

    def __del__(self) -> None:
        # The lock is not released here: a program may rely on holding it until the client closes.
        for _, held in self.holds:
            if held is not None and held.is_safe:
                warnings.warn(
                    f'lock "{held.name}" is still held, but its handle was garbage-collected, so '
                    "it stays held until its session ends. Use a `with` block, or keep the handle "
                    "and call release()",
                    ResourceWarning,
                    stacklevel=2,
                    source=self,
                )

    async def acquire(self, caller: object) -> Held:
        """Acquire the lock on behalf of `caller`.

        `caller` is the task that enters a `with` block, or None for a plain `acquire`.
        """
        self.locks.affinity.check()
        fast = FastAcquire(self.locks)
        if not (self.given_owner or self.retry_owner):
            self._waiting += 1
            try:
                if held := await fast.attempt(self.request, caller, self.holds):
                    return held
            finally:
                self._waiting -= 1
        return await self.finish_acquire(caller, fast)

    async def finish_acquire(self, caller: object, attempt: FastAcquire) -> Held:
        """Acquire the lock on the general path, after `attempt` has failed or was not made."""
        fast = attempt if attempt.is_pending and attempt.take_over() else None
        if fast is None:
            owners = self.locks.owners
            with self.locks.mutex:
                owner = self.given_owner or owners.pick(caller, self.request, self.retry_owner)
            self.retry_owner = ""
        else:
            owner = fast.owner
        self._waiting += 1
        try:
            if self._mutex is not None:
                held = await self._acquire_serialized(self._mutex, caller, owner)
            elif (outer := self.locks.owners.outer_hold(caller, self.request)) is not None:
                early = fails_early(caller, self.request)
                held = await acquire_nested(
                    self.locks, self.request, owner, outer, fail_early=early
                )
            else:
                held = await self.locks.acquire(self.request, owner, fast)
        except DeadlockError:
            self.retry_owner = owner
            raise
        except LockTimeout:
            if caller is not None and not self.given_owner:
                self.locks.owners.refuse_own(caller, self.request)
            raise
        finally:
            self._waiting -= 1
        self.holds.append((caller, held))
        return held

    async def _acquire_serialized(self, mutex: asyncio.Lock, caller: object, owner: str) -> Held:
        request = self.request
        if caller is not None and any(by is caller and held for by, held in self.holds):
            raise Conflict(
                "in_use",
                f'this handle of lock "{request.names[0]}" is entered already: to hold it twice, '
                "make another one with the same session= and owner=",
            )
        until_s = clock_s() + request.wait_s
        try:
            async with asyncio.timeout(None if math.isinf(request.wait_s) else request.wait_s):
                await mutex.acquire()
        except TimeoutError:
            raise LockTimeout(
                "lock_timeout",
                f'lock "{request.names[0]}": this handle was in use for the whole `wait`',
            ) from None
        try:
            left_s = max(0.0, until_s - clock_s())
            return await self.locks.acquire(msgspec.structs.replace(request, wait_s=left_s), owner)
        except BaseException:
            mutex.release()
            raise

    def release(self, caller: object) -> Coroutine[Any, Any, None]:
        """Release the lock for `caller`, the task or thread that is leaving a `with` block.

        `caller` is None for a plain `release`.
        """
        self.locks.affinity.check()
        fast = FastRelease(self.locks)
        return self._release(self.select(caller, fast), fast)

    def select(self, caller: object, fast: FastRelease) -> Held:
        """Move the acquisition that `caller` releases from `holds` to `fast`. Thread-safe."""
        while not fast.is_selected:
            holds = self.holds[:]
            is_only_choice = caller is not None and len(holds) == 1
            index = 0 if is_only_choice else self._index_for(caller, holds)
            entrant, held = holds[index]
            with self.locks.mutex:
                if self.holds == holds:  # otherwise another thread has changed the list
                    # After `release()` inside a `with` block, the entry stays, marked as released.
                    # The end of the block would otherwise release another task's entry.
                    if caller is None and entrant is not None:
                        self.holds[index] = entrant, None
                    else:
                        del self.holds[index]
                    fast.is_selected, fast.held = True, held
                    fast.is_own = not self.given_owner and (entrant is None or entrant is caller)
        if fast.held is None:
            raise self._not_held()
        return fast.held

    def _index_for(self, caller: object, holds: Holds) -> int:
        """Return the index in `holds` of the acquisition that `caller` releases.

        That is the caller's latest one through this handle. One task may also enter a block that
        another task leaves. So if `caller` made no acquisition, it is the handle's oldest one.
        A plain `release` takes the oldest that is still held, and prefers one from `acquire`.
        """
        if caller is None:
            held = [index for index, (_, held) in enumerate(holds) if held]
            if held:
                return min(held, key=lambda index: holds[index][0] is not None)
        elif holds:
            index = len(holds) - 1
            while index and holds[index][0] is not caller:
                index -= 1
            return index
        raise self._not_held()

    async def undo(self, fast: FastAcquire) -> None:
        """Undo an acquire that was interrupted on the fast path of the blocking client."""
        if (held := fast.undo()) is not None:
            await self.discard(held)

    async def discard(self, held: Held) -> None:
        """Release a lock that a blocking call acquired but never returned, as after Ctrl-C."""
        with self.locks.mutex:
            found = [entry for entry in self.holds if entry[1] is held]
            if not found:
                return
            self.holds.remove(found[0])
        await self._release(held, FastRelease(self.locks))

    def _not_held(self) -> Conflict:
        return Conflict(
            "not_holder",
            f'lock "{self.request.names[0]}" is not held by this handle: it was released before, '
            "or never acquired in this process",
        )

    async def _release(self, held: Held, fast: FastRelease) -> None:
        """Release a lock that has been removed from `holds`."""
        if not await fast.attempt(held):
            await self.finish_release(held, fast)

    async def finish_release(self, held: Held, fast: FastRelease) -> None:
        """Release a lock on the general path, unless that has already begun."""
        if not fast.take_over():
            return
        try:
            await self.locks.release(held, fast)
        finally:
            if self._mutex is not None:
                self._mutex.release()
