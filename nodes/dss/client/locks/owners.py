"""Chooses the owner name for each acquire, so that the nodes can detect deadlocks between callers.

The nodes identify a lock's holder by `(session, owner)`. All locks that one task takes with `async
with` use the same owner name, so the nodes can link the locks that the task holds to the lock that
it waits for. A lock taken with `acquire` may be released by any task, so each `acquire` call gets
its own owner name.

The nodes treat locks as reentrant for one owner, but two `async with client.lock(name)` blocks must
exclude each other even within one task. A second request for a lock that the owner already holds or
awaits therefore uses a new owner name. The nodes then cannot see that the task may wait for itself,
so nested.py detects those deadlocks.
"""

import asyncio
import itertools
import math
from collections.abc import Iterable
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from dss.base.session_ids import displayed_owner, short_id
from dss.client.errors import DeadlockError

if TYPE_CHECKING:
    from dss.client.locks.held import Held
    from dss.client.locks.wait import LockRequest


class Owners:
    """Assigns owner names, by which the nodes tell lock holders in one session apart.

    Each caller gets its own name. A caller is a task, or a thread in `dss.client.sync`.
    """

    def __init__(self) -> None:
        self._names = map("~{}".format, itertools.count(1))
        """Generates owner names. The `~` prefix sets them apart from names that users pass."""
        self._of_caller: WeakKeyDictionary[object, str] = WeakKeyDictionary()
        self.taken: dict[tuple[str, str], Held | None] = {}
        """Maps (owner, lock name) to the held lock, or to None during its acquire or release."""

    def pick(self, caller: object, request: LockRequest, previous: str) -> str:
        """Return the owner name for a lock request. The nodes tell lock holders apart by this name.

        A caller normally uses the same name for all its requests. If the caller already holds or
        awaits this lock, the request gets a new name, so that the lock is not reentrant.

        Args:
            caller: the task or thread that enters a `with` block, or None for `acquire`.
            previous: if `caller` is None, the owner name of an earlier request that failed with a
                deadlock. Reusing it keeps that request's position in the wait queue.

        Raises:
            DeadlockError: the caller would wait for a lock that it holds. See `fails_early` for
                when this is checked.
        """
        owner = previous if caller is None else self.name_of(caller)
        keys = [(owner, name) for name in request.names]
        if not owner or not self.taken.keys().isdisjoint(keys):
            if fails_early(caller, request):
                self.refuse_own(caller, request)
            return next(self._names)
        self.taken.update(dict.fromkeys(keys))
        return owner

    def outer_hold(self, caller: object, request: LockRequest) -> Held | None:
        """If the caller already holds the requested read lock or semaphore, return its `Held`.

        Otherwise return None. The result is always None for an exclusive request, or with `wait=0`.
        """
        if caller is None or request.mode == "exclusive" or not request.wait_s:
            return None
        return self.taken.get((self.name_of(caller), request.names[0]))

    def name_of(self, caller: object) -> str:
        """Return the caller's owner name, or a new name if `caller` is None. Thread-safe."""
        if caller is None:
            return next(self._names)
        owner = self._of_caller.get(caller)
        if owner is None:
            owner = self._of_caller[caller] = next(self._names)
        return owner

    def holds(self, held: Held) -> None:
        """Record that the locks in `held` were granted to their owner."""
        for name in held.tokens:
            if (held.owner, name) in self.taken:
                self.taken[held.owner, name] = held

    def leaves(self, held: Held) -> None:
        """Record that a lock is being released.

        From now on, the holder can request the lock again without getting a DeadlockError.
        """
        for name in held.tokens:
            if (held.owner, name) in self.taken:
                self.taken[held.owner, name] = None

    def detach(self, owner: str, likely_caller: object = None) -> None:
        """Retire the name `owner`: its task or thread gets a new one for later lock requests.

        Call this when a lock release is being retried in the background. The nodes may still list
        that lock under the old name, so reusing the name could make them report a false deadlock.
        """
        if likely_caller is not None and self._of_caller.get(likely_caller) == owner:
            del self._of_caller[likely_caller]  # Under overload, the search below is too slow.
            return
        for reference in self._of_caller.keyrefs():  # a copy, because other threads add callers
            caller = reference()
            if caller is not None and self._of_caller.get(caller) == owner:
                del self._of_caller[caller]

    def free(self, owner: str, names: Iterable[str]) -> None:
        """Record that `owner` no longer holds or waits for the locks in `names`."""
        for name in names:
            self.taken.pop((owner, name), None)

    def refuse_own(self, caller: object, request: LockRequest) -> None:
        """Raise DeadlockError if the caller itself holds the lock that it waits for."""
        owner = self.name_of(caller)
        for name in request.names:
            held = self.taken.get((owner, name))
            # Only a hold that is certainly valid and conflicts with the request is a deadlock.
            if held is None or not held.is_safe or not request.wait_s:
                continue
            if held.mode != request.mode or held.mode == "exclusive":
                raise _waits_for_itself(
                    "task" if isinstance(caller, asyncio.Task) else "thread", held
                )


def fails_early(caller: object, request: LockRequest) -> bool:
    """Return True if requesting a lock that `caller` holds should raise DeadlockError at once.

    It is True for asyncio tasks, and for threads that wait without a timeout. A thread with a
    timeout waits instead, because a `with` block that it entered may be exited in another thread,
    which releases the lock.
    """
    return isinstance(caller, asyncio.Task) or (caller is not None and math.isinf(request.wait_s))


def _waits_for_itself(caller: str, held: Held) -> DeadlockError:
    session = held.session.id
    return DeadlockError(
        "deadlock",
        f'lock "{held.name}": this {caller} holds it already ({held.mode}, token {held.token}) and '
        "would wait for itself: release it first, or give both the same session= and owner= to "
        "hold it twice",
        cycle=[
            {
                "session": short_id(session),
                "owner": displayed_owner(session, held.owner),
                "label": f"this {caller}",
                "name": held.name,
            }
        ],
    )
