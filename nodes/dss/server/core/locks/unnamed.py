"""The holds of requests that name no `owner`, from feature level 8.

Two such requests of one session may come from two threads, or be one request and its retry. The
state machine cannot tell which. Re-entry would let two threads hold an exclusive lock, and waiting
would let a retry wait for itself. So while a session has an unnamed hold on a lock, another unnamed
request is either granted at once, as a separate hold with its own fencing token, or fails at once
with 409 `already_held`.

The first unnamed hold has the session's id as its owner, like the session's unnamed waits. Each
additional hold has an owner that is derived from its fencing token.
"""

from collections.abc import Iterator

from dss.server.core.locks.history import Hold
from dss.server.core.locks.state import Lock, Session


def additional_owner(token: int) -> str:
    """Return the owner of the additional unnamed hold with this fencing token."""
    return f"(unnamed {token})"


def is_unnamed(hold: Hold) -> bool:
    """Return True if the request that acquired `hold` named no owner."""
    return hold.owner == hold.session or hold.owner == additional_owner(hold.token)


def unnamed_holds(lock: Lock, session: Session) -> Iterator[Hold]:
    """Yield the session's unnamed holds on the lock, in an order that differs between replicas."""
    holds = lock.holders if len(lock.holders) < len(session.holds) else session.holds
    for hold in holds.values():
        if hold.name == lock.name and hold.session == session.id and is_unnamed(hold):
            yield hold
