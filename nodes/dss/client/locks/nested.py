"""Deadlock detection for a task that acquires a read lock or semaphore which it already holds.

The task's second (inner) acquire uses a different owner name than its first (outer) acquire; see
owners.py. The lock nodes therefore see two unrelated owners. They do not know that the task cannot
release the lock while its inner acquire waits, so they miss the deadlocks that this causes.

The client detects these deadlocks instead. It appends the outer acquire's fencing token to the
inner acquire's owner name. In the lock's list of holders and waiters, any client can then match a
waiter to the holder that is the same task. The client polls that list while the inner acquire
waits. The wait queue is served strictly in order, so there is a deadlock if the first waiter is
blocked by holders that are themselves waiting.
"""

import asyncio
import re
from collections import Counter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from dss.base.backoff import Backoff
from dss.base.errors import DssError
from dss.base.session_ids import short_id
from dss.client.errors import DeadlockError, LockTimeout

if TYPE_CHECKING:
    from dss.client.locks.held import Held
    from dss.client.locks.manager import Locks
    from dss.client.locks.wait import LockRequest

POLL_BACKOFF: Final = Backoff(0.025, 1.0)
"""How often a nested acquire polls the lock's state for a deadlock. The interval starts short,
because most deadlocks exist as soon as the wait begins.
"""
_NESTED: Final = re.compile(r"~\d+@(\d+)")


class _Deadlock(NamedTuple):
    error: DeadlockError
    is_victim: bool
    """True if this wait must fail to break the deadlock. If False, a later waiter in the same
    deadlock fails instead.
    """


async def acquire_nested(
    locks: Locks, request: LockRequest, owner: str, outer: Held, *, fail_early: bool
) -> Held:
    """Acquire a read lock or semaphore again while the caller already holds it as `outer`.

    Args:
        fail_early: raise DeadlockError as soon as a deadlock is found, rather than after waiting
            for the request's full timeout.
    """
    owner = f"{owner}@{outer.token}"
    found: _Deadlock | None = None

    async def poll() -> None:
        nonlocal found
        polls = 0
        while True:
            await asyncio.sleep(POLL_BACKOFF.delay_s(polls))
            polls += 1
            try:
                state = await locks.channel.call_once("get", {"name": outer.name})
            except DssError:
                continue
            before, found = found, _find_deadlock(state, request, owner, outer)
            if found is not None and found.is_victim and fail_early:
                # A wait that was just cancelled is still listed for a moment, so check twice.
                if before is not None and before.is_victim:
                    scope.reschedule(0)
                    return
                polls = 0

    try:
        async with asyncio.timeout(None) as scope:
            polling = asyncio.create_task(poll(), name="dss-nested-wait")
            try:
                return await locks.acquire(request, owner)
            finally:
                polling.cancel()
    except TimeoutError, LockTimeout:
        if found is None:
            raise
        raise found.error from None


def _find_deadlock(
    state: dict[str, Any], request: LockRequest, owner: str, outer: Held
) -> _Deadlock | None:
    """Return the deadlock, if any, caused by a task that waits for a lock it already holds.

    The task holds the lock as `outer`, and waits for it under the owner name `owner`. `state` lists
    the lock's holders and waiters, as a node reported them.
    """
    waiters = state["waiters"]
    own_waits = [each for each in waiters if (each["owner"], _root(each)) == (owner, outer.token)]
    is_truncated = state["waiting"] > len(waiters)
    if not waiters or not (own_waits or is_truncated) or not outer.is_safe:
        return None
    permits: Counter[int] = Counter()
    for holder in state["holders"]:
        permits[_root(holder) or holder["token"]] += holder["permits"]
    own = permits[outer.token] or 1  # the list of holders may be truncated
    others = [each for each in waiters if _root(each) != outer.token and permits[_root(each)]]
    first = waiters[0]

    def is_kept_out_by(held: int) -> bool:
        if first["mode"] != request.mode:
            return True
        wanted = first.get("permits", 1)
        return request.mode == "semaphore" and held + wanted > request.args["limit"]

    if is_kept_out_by(own):
        return _Deadlock(_error(outer, owner, [] if first in own_waits else [first]), True)
    if not is_kept_out_by(own + sum(permits[root] for root in set(map(_root, others)))):
        return None
    is_last = not own_waits or own_waits[0]["position"] > others[-1]["position"]
    return _Deadlock(_error(outer, owner, others), is_last)


def _root(entry: dict[str, Any]) -> int:
    """Return the outer acquire's fencing token if `entry` is a nested acquire, and 0 otherwise.

    `entry` is one of a lock's holders or waiters. A nested acquire is made by a task that already
    holds the lock through an earlier (outer) acquire.
    """
    nested = _NESTED.fullmatch(entry["owner"])
    return int(nested[1]) if nested else 0


def _error(outer: Held, owner: str, others: list[dict[str, Any]]) -> DeadlockError:
    me = {"session": short_id(outer.session.id), "owner": owner, "label": "the caller"}
    cycle = [
        {key: each[key] for key in me} | {"name": outer.name, "names": [outer.name]}
        for each in (me, *others)
    ]
    labels = ", ".join(each["label"] for each in others[:3])
    cause = f"behind {labels}, which cannot proceed before that" if others else "for itself"
    return DeadlockError(
        "deadlock",
        f'lock "{outer.name}": the caller has not released it yet ({outer.mode}, token '
        f"{outer.token}), and its nested entry would wait {cause}. Leave the outer block and start "
        "over, or pass the outer hold to the inner code",
        cycle=cycle,
    )
