"""The request and response schemas of the lock routes."""

from typing import Annotated, Final

import msgspec
from aiohttp import web

from dss.server.api.common.requests import field_error, path_name, read_json
from dss.server.api.locks.items import (
    BrokenHold,
    HeldLock,
    LockHolder,
    LockWaiter,
    ReservedPosition,
    SessionLock,
)
from dss.server.common.internal_limits import WAITERS_SHOWN_MAX
from dss.server.core.locks.commands import (
    Acquire,
    AcquireMany,
    Cancel,
    Confirm,
    Downgrade,
    Label,
    Release,
    SessionCreate,
    TokenValue,
    Upgrade,
    VerifyToken,
)

_DESCRIPTIONS: Final = {
    "owner": (
        "Identifies the task, thread or request within the session. Give each a unique owner, and "
        "send it again to release the lock. Locks are re-entrant per owner: its acquires get the "
        "same token, and need one release each. An acquire without an owner never re-enters. If "
        "the session already holds the lock without an owner, it gets a hold of its own at once, "
        "or else 409 `already_held`."
    ),
    "session": "The session's id, as returned by `POST /v1/sessions`.",
    "token": "The fencing token with which the lock was granted.",
    "wait_ms": (
        "How long to wait for the grant, in ms, before failing with 409 `lock_timeout`. 0 does not "
        "wait."
    ),
    "priority": (
        "The priority in the wait queue. Each level counts as having arrived one second earlier, "
        "so low priorities do not starve."
    ),
    "seq": (
        "An alternative to `Idempotency-Key`: number the session's writes 1, 2, 3 and so on. A "
        "retry with the same number gets the original response. 0 disables this."
    ),
    "ack": (
        "Used with `seq`: the client has all responses up to this number, so the server can "
        "discard them. It keeps at most 1,024 per session, and then responds with 429."
    ),
}
"""The OpenAPI descriptions of the fields that several lock requests share. Every other field is
described by its docstring in the lock command's struct.
"""


def _request_schema(
    name: str, command: type[msgspec.Struct], fields: str, text: str
) -> type[msgspec.Struct]:
    """Build the schema of an HTTP request body from some fields of the lock command `command`.

    `fields` lists their names, separated by spaces. They keep their types and defaults. The
    command's other fields come from the URL path, or may be set only by nodes.
    """
    available = {field.name: field for field in msgspec.structs.fields(command)}
    for key in available.keys() & _DESCRIPTIONS.keys():
        available[key].type = Annotated[
            available[key].type, msgspec.Meta(description=_DESCRIPTIONS[key])
        ]
    selected = [
        (field.name, field.type) if field.required else (field.name, field.type, field.default)
        for field in map(available.__getitem__, fields.split())
    ]
    return msgspec.defstruct(
        name,
        selected,
        namespace={"__doc__": text, "described_by": command},
        forbid_unknown_fields=True,
    )


_HOLD: Final = _request_schema(
    "HoldRequest",
    Release,
    "session token owner seq ack",
    "Identifies the hold to release or downgrade.",
)
REQUESTS: Final[dict[type[msgspec.Struct], type[msgspec.Struct]]] = {
    SessionCreate: _request_schema(
        "CreateSessionRequest", SessionCreate, "ttl_ms name", "The settings of a new session."
    ),
    Acquire: _request_schema(
        "AcquireRequest",
        Acquire,
        "session owner mode wait_ms permits limit priority confirm_ms seq ack campaign",
        "The session that acquires the lock, the mode, and how long to wait.",
    ),
    AcquireMany: _request_schema(
        "AcquireManyRequest",
        AcquireMany,
        "session locks owner wait_ms priority seq ack",
        "The locks to acquire together, and the session that acquires them.",
    ),
    Release: _HOLD,
    Downgrade: _HOLD,
    Upgrade: _request_schema(
        "UpgradeRequest",
        Upgrade,
        "session token owner wait_ms seq ack",
        "Identifies the shared hold to upgrade.",
    ),
    Confirm: _request_schema(
        "TokenRequest", Confirm, "session token owner", "Identifies the grant to confirm."
    ),
    Cancel: _request_schema(
        "CancelRequest", Cancel, "session owner", "Identifies the waiter whose wait is cancelled."
    ),
    VerifyToken: _request_schema(
        "VerifyRequest", VerifyToken, "token", "The fencing token to check."
    ),
}
"""The schema of the HTTP request body for each type of lock command."""


async def read_command[Command: msgspec.Struct](
    request: web.Request, kind: type[Command]
) -> Command:
    """Build a lock command of type `kind` from the request body and the lock name in the path.

    Raises:
        Invalid: the path or body is malformed, or the command's own validation fails.
        TooLarge: the body exceeds the size limit.
    """
    name = path_name(request) if "name" in request.match_info else None
    fields = msgspec.structs.asdict(await read_json(request, REQUESTS[kind]))
    if name is not None:
        fields["name"] = name
    try:
        return kind(**fields)
    except ValueError as error:  # an invalid combination of fields
        raise field_error(str(error)) from error


class BreakRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Identifies the holders that lose the lock."""

    tokens: Annotated[list[TokenValue], msgspec.Meta(min_length=1, max_length=WAITERS_SHOWN_MAX)]
    """The fencing tokens of those holders, from `GET /v1/locks/{name}`."""
    reason: Label = ""
    """Text for the lock's history."""


class SessionAnswer(msgspec.Struct):
    """A live session."""

    session: str
    """The session's id. Keep it secret: any client that knows it can act for the session."""
    ttl_ms: int
    """The session's TTL in ms. Send a keepalive at least three times per TTL."""


class RevokedLock(msgspec.Struct):
    """A lock that an administrator has force-released."""

    name: str
    """The name of the lock."""
    token: int
    """The fencing token with which the session held the lock."""


class KeepaliveAnswer(SessionAnswer):
    """A live session, and the locks that it has lost."""

    revoked: list[RevokedLock] | msgspec.UnsetType = msgspec.UNSET
    """The session's 16 most recently force-released locks, oldest first. Every keepalive repeats
    them.
    """


class AcquireAnswer(msgspec.Struct):
    """A granted lock."""

    token: int
    """The fencing token, which is larger than that of every earlier grant of this lock. Send it to
    release the lock, and pass it to the protected resource so that it can reject older holders.
    """
    mode: str
    """The mode in which the lock is held: `exclusive`, `shared` or `semaphore`."""
    expires_in_ms: int
    """The session's remaining TTL at the time of the grant, in ms."""
    confirm_in_ms: int | None = None
    """The time left to confirm the grant before it is revoked, in ms. Present only if the request
    set `confirm_ms`.
    """


class LockToken(msgspec.Struct):
    """One lock and its fencing token, in the response to acquiring several locks together."""

    name: str
    """The name of the lock."""
    token: int
    """The fencing token of this lock. Send it to release the lock."""


class AcquireManyAnswer(msgspec.Struct):
    """The response to acquiring several locks together. All are held in exclusive mode."""

    locks: list[LockToken]
    """The granted locks, each with its own fencing token."""
    expires_in_ms: int
    """The session's remaining TTL at the time of the grant, in ms."""


class CancelAnswer(msgspec.Struct):
    """The result of cancelling a wait for a lock."""

    cancelled: bool
    """True if the wait was cancelled. False if the owner was not waiting, for example because the
    lock had already been granted to it.
    """


class VerifyAnswer(msgspec.Struct):
    """The result of checking a fencing token."""

    valid: bool
    """True if the lock is currently held with this fencing token."""
    newest: int | None
    """The largest known fencing token of the lock, or null if it has no holder and no history."""


class SessionDetail(msgspec.Struct):
    """A session and the locks that it holds."""

    session: str
    """The session's id."""
    ttl_ms: int
    """The session's TTL in ms."""
    name: str
    """The name that the session was created with, or "" if it has none."""
    expires_in_ms: int
    """The time until the session expires unless it gets a keepalive, in ms."""
    held: int
    """The number of locks that the session holds. A shared lock or semaphore counts once for each
    owner (task or thread) that holds it. Re-entrant acquires are not counted.
    """
    waiting: int
    """The number of the session's requests that wait for a lock."""
    locks: list[SessionLock]
    """The first 100 locks that the session holds."""
    kept: list[ReservedPosition]
    """The positions in wait queues that are reserved for this session's retried acquires."""


class LockDetail(msgspec.Struct):
    """A lock's current holders and waiters."""

    name: str
    """The name of the lock."""
    state: str
    """Either `held` or `free`."""
    holders: list[LockHolder]
    """The first 100 holders."""
    waiters: list[LockWaiter]
    """The first 100 waiters, in queue order."""
    waiting: int
    """The total number of waiters, including those that `waiters` omits."""
    mode: str | None = None
    """The mode in which the lock is held: `exclusive`, `shared` or `semaphore`. Absent if it is
    free.
    """
    token: int | None = None
    """The largest fencing token among the holders. Absent if the lock is free."""
    limit: int | None = None
    """The semaphore's total number of permits. Absent in other modes."""
    permits_used: int | None = None
    """The number of the semaphore's permits that are held. Absent in other modes."""


class LockExplanation(LockDetail):
    """A lock's holders and waiters, with what blocks them.

    A holder's `waits_for` lists the locks that the holder is waiting for. A waiter's `blocked_by`
    lists the holders or other waiters that block it.
    """

    summary: list[str] = []
    """A human-readable explanation, one line per holder or waiter."""


class PastHold(msgspec.Struct):
    """One entry in a lock's history: a period in which a holder had, or still has, the lock."""

    token: int
    """The fencing token with which the lock was granted."""
    mode: str
    """The mode in which the lock was granted: `exclusive`, `shared` or `semaphore`."""
    holder: str
    """The holder's name for display, made of its session's name and its owner (task or thread)."""
    granted_ago_ms: int
    """The time since the lock was granted, in ms."""
    held_ms: int
    """How long the holder held the lock, or has held it so far, in ms."""
    ended_ago_ms: int | None
    """The time since the holder released or lost the lock, in ms. Null if it still holds it."""
    ended: str | None
    """Why the holder no longer has the lock, such as `released`, `session_expired` or, after a
    force-release, `broken by <token name or address>: <reason>`. Null if it still holds the lock.
    """


class LockHistoryAnswer(msgspec.Struct):
    """The history of a lock's recent holders."""

    name: str
    """The name of the lock."""
    items: list[PastHold]
    """One entry for each recent grant of the lock, current or past, newest first."""


class BreakAnswer(msgspec.Struct):
    """The result of force-releasing a lock."""

    broken: list[BrokenHold]
    """The holders that lost the lock."""


class WaitEdge(msgspec.Struct):
    """One waiter, and one holder of a lock for which it waits."""

    waiter: str
    """The waiter's name for display, made of its session's name and its owner (task or thread)."""
    waiter_id: str
    """An opaque id of the waiter's session and owner. It does not reveal the session's id."""
    lock: str
    """The name of the lock."""
    holder: str
    """The holder's name for display."""
    holder_id: str
    """The holder's opaque id. It equals `waiter_id` on the edges on which this holder waits."""
    held: bool
    """False if the lock is free but reserved for `holder`, which waits for other locks as well."""
    waiting_ms: int
    """How long the waiter has waited, in ms."""
    waiter_process: str | None = None
    """The waiter's `host:pid`, or null if it is unknown."""
    holder_process: str | None = None
    """The holder's `host:pid`, or null if it is unknown."""
    campaign: bool = False
    """True if the waiter is a standby in a leader election, so that a long wait is normal."""


class WaitGraph(msgspec.Struct):
    """The wait-for graph of all locks."""

    edges: list[WaitEdge]
    """Up to 1,000 edges, and up to 100 for one lock."""
    truncated: bool
    """True if the graph has more edges than are listed."""


class LockPage(msgspec.Struct):
    """One page of held locks."""

    items: list[HeldLock]
    """The locks, in name order."""
    next: str | None
    """The `cursor` to pass for the next page, or null if this is the last page."""


class Empty(msgspec.Struct):
    """An empty object, which confirms that the request succeeded."""
