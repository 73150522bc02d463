"""Who holds: a lock's holder is `(session, owner)`, and the servers see deadlocks between owners.

What a task enters (`async with`) is held by one owner, the task's: so a deadlock over what it
holds and what it waits for is found. What it takes by `acquire` may be given back by any other
task, so each such hold is an owner of its own. Two handles exclude each other either way: an owner
that has or wants a lock already never asks for it twice. nested.py finds the deadlocks that this
hides from the servers.
"""

from __future__ import annotations

import asyncio
import itertools
import math
from collections.abc import Iterable
from typing import TYPE_CHECKING
from weakref import WeakKeyDictionary

from dss.base.session_ids import short_id, shown_owner
from dss.client.errors import DeadlockError

if TYPE_CHECKING:
    from dss.client.locks.held import Held
    from dss.client.locks.wait import LockRequest


class Owners:
    """The owners of one client. A doer is a task, or in `dss.client.sync` a thread."""

    def __init__(self) -> None:
        self._names = (f"~{number}" for number in itertools.count(1))
        """Of owners: none that a user would give (`owner=`), or two would be inside at once."""
        self._of_doer: WeakKeyDictionary[object, str] = WeakKeyDictionary()
        self._taken: dict[tuple[str, str], Held | None] = {}
        """(owner of a doer, lock) -> what it holds there; None while it comes or goes."""

    def pick(self, doer: object, request: LockRequest, before: str) -> str:
        """The doer's own; without one `before`; a new one where that has or wants the lock.

        Args:
            doer: None: whoever gives it back.
            before: what the handle was refused as: a deadlock's victim has its old place.

        Raises:
            DeadlockError: the doer would wait for itself. (What a thread has entered another one
                may leave: if its wait has an end it waits, and see `refuse_own`.)
        """
        owner = before if doer is None else self._of(doer)
        keys = [(owner, name) for name in request.names]
        if not owner or not self._taken.keys().isdisjoint(keys):
            if fails_early(doer, request):
                self.refuse_own(doer, request)
            return next(self._names)
        self._taken.update(dict.fromkeys(keys))
        return owner

    def outer_hold(self, doer: object, request: LockRequest) -> Held | None:
        """Return the read lock or semaphore that `doer` holds and would wait for again."""
        if doer is None or request.mode == "exclusive" or not request.wait_s:
            return None
        return self._taken.get((self._of(doer), request.names[0]))

    def _of(self, doer: object) -> str:
        owner = self._of_doer.get(doer)
        if owner is None:
            owner = self._of_doer[doer] = next(self._names)
        return owner

    def holds(self, held: Held) -> None:
        """It was granted."""
        for name in held.tokens:
            if (held.owner, name) in self._taken:
                self._taken[held.owner, name] = held

    def leaves(self, held: Held) -> None:
        """It is being given back: its doer may ask for it again, and waits for that."""
        for name in held.tokens:
            if (held.owner, name) in self._taken:
                self._taken[held.owner, name] = None

    def part(self, owner: str) -> None:
        """It gives back what its doer has left: that may go on, and nobody waits for it by this."""
        for doer, its in list(self._of_doer.items()):
            if its == owner:
                del self._of_doer[doer]

    def free(self, owner: str, names: Iterable[str]) -> None:
        """Neither held nor wanted any more, for certain."""
        for name in names:
            self._taken.pop((owner, name), None)

    def refuse_own(self, doer: object, request: LockRequest) -> None:
        """Raises DeadlockError when the doer itself holds what it waits for."""
        owner = self._of(doer)
        for name in request.names:
            held = self._taken.get((owner, name))
            # Only a hold that is surely there, and excludes what is wanted, is waited for in vain.
            if held is None or not held.is_safe or not request.wait_s:
                continue
            if held.mode != request.mode or held.mode == "exclusive":
                raise _waits_for_itself(
                    "task" if isinstance(doer, asyncio.Task) else "thread", held
                )


def fails_early(doer: object, request: LockRequest) -> bool:
    """Return True if a wait for the caller's own hold raises DeadlockError before `wait` is over.

    A thread with a limited wait keeps waiting, because another thread may leave what it entered.
    """
    return isinstance(doer, asyncio.Task) or (doer is not None and math.isinf(request.wait_s))


def _waits_for_itself(doer: str, held: Held) -> DeadlockError:
    session = held.session.id
    return DeadlockError(
        "deadlock",
        f'lock "{held.name}": this {doer} holds it already ({held.mode}, token {held.token}) and '
        "would wait for itself: release it first, or give both the same session= and owner= to "
        "hold it twice",
        cycle=[
            {
                "session": short_id(session),
                "owner": shown_owner(session, held.owner),
                "label": f"this {doer}",
                "name": held.name,
            }
        ],
    )
