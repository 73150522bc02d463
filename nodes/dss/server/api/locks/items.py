"""The schemas of the list items in the responses of the lock routes."""

import msgspec
from msgspec import UNSET, UnsetType


class _Party(msgspec.Struct, kw_only=True):
    session: str
    """The session's id, which is shortened unless the request has an admin token."""
    owner: str
    """The task, thread or request within the session."""
    label: str
    """A name for display, made of the session's name and the owner."""
    permits: int
    """The number of a semaphore's permits."""
    process: str | None = None
    """The client's `host:pid`, or null if it is unknown."""


class LockHolder(_Party, kw_only=True):
    """A holder of a lock."""

    token: int
    """The fencing token with which the lock was granted."""
    count: int
    """The number of re-entrant acquires that have not been released."""
    confirmed: bool
    """False while a grant with `confirm_ms` has yet to be confirmed."""
    held_ms: int
    """The time since the grant, in ms."""
    waits_for: list[str] | UnsetType = UNSET
    """The other locks for which the holder waits. Present only in an explanation."""


class LockWaiter(_Party, kw_only=True):
    """A request in a lock's wait queue."""

    mode: str
    """The requested mode: `exclusive`, `shared` or `semaphore`."""
    wants: str
    """The kind of request: `one` lock, `many` locks together, or an `upgrade`."""
    priority: int
    """The priority of the request."""
    position: int
    """The position in the wait queue, from 1."""
    waiting_ms: int
    """How long the request has waited, in ms."""
    gives_up_in_ms: int
    """The time until the request's `wait_ms` ends, in ms."""
    campaign: bool = False
    """True for a standby in a leader election, for which a long wait is normal."""
    blocked_by: list[str] | UnsetType = UNSET
    """The labels of the holders or waiters that block it. Present only in an explanation."""


class HeldLock(msgspec.Struct):
    """A summary of a held lock."""

    name: str
    """The name of the lock."""
    mode: str
    """The mode in which the lock is held: `exclusive`, `shared` or `semaphore`."""
    token: int
    """The fencing token of the oldest holder."""
    holder: str
    """That holder's name for display."""
    holders: int
    """The number of holders."""
    held_ms: int
    """How long the oldest holder has held the lock, in ms."""
    waiting: int
    """The number of waiters."""
    process: str | None = None
    """The oldest holder's `host:pid`, or null if it is unknown."""


class BrokenHold(msgspec.Struct):
    """A holder that has lost its lock by a force-release."""

    holder: str
    """The holder's name for display."""
    token: int
    """The fencing token with which the lock was granted."""
    held_ms: int
    """How long the holder had held the lock, in ms."""


class SessionLock(msgspec.Struct):
    """A lock that a session holds."""

    name: str
    """The name of the lock."""
    owner: str
    """The task, thread or request that holds it."""
    token: int
    """The fencing token with which the lock was granted."""
    count: int
    """The number of re-entrant acquires that have not been released."""


class ReservedPosition(msgspec.Struct):
    """A position in a wait queue that is reserved for a retried acquire."""

    names: list[str]
    """The names of the requested locks."""
    owner: str
    """The task, thread or request that has waited."""
    lapses_in_ms: int | None
    """The time until the reservation ends, in ms, or null if no deadline is set."""
