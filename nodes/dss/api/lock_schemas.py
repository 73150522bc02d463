"""The request and response schemas of the lock routes."""

from __future__ import annotations

from typing import Annotated, Any, Final, TypeVar

import msgspec
from aiohttp import web

from dss.api.problem import field_error, path_name, read_json
from dss.core.locks.commands import (
    Acquire,
    AcquireMany,
    Cancel,
    Confirm,
    Downgrade,
    Release,
    SessionCreate,
    Upgrade,
    VerifyToken,
)

Command = TypeVar("Command", bound=msgspec.Struct)

_DESCRIPTIONS: Final = {
    "owner": (
        "Identifies the task, thread or request within the session. Locks are re-entrant per "
        "owner: requests with the same session and owner, also the default one, do not exclude "
        "each other, get the same token, and need one release each. Give each concurrent task a "
        "unique owner, and send it again to release the lock."
    ),
}


def _request_schema(
    name: str, command: type[msgspec.Struct], fields: str, text: str | None = None
) -> type[msgspec.Struct]:
    """Build a request schema from the named fields of `command`, with their types and defaults.

    `fields` is space-separated. The command's other fields cannot be set in the body, either
    because they come from the path or because only nodes may set them.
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
        name, selected, namespace={"__doc__": text}, forbid_unknown_fields=True
    )


_HOLD: Final = _request_schema(
    "HoldRequest",
    Release,
    "session token owner seq ack",
    "Identifies the hold to release or downgrade.",
)
REQUESTS: Final[dict[type[msgspec.Struct], type[msgspec.Struct]]] = {
    SessionCreate: _request_schema("CreateSessionRequest", SessionCreate, "ttl_ms name"),
    Acquire: _request_schema(
        "AcquireRequest",
        Acquire,
        "session owner mode wait_ms permits limit priority confirm_ms seq ack",
    ),
    AcquireMany: _request_schema(
        "AcquireManyRequest", AcquireMany, "session locks owner wait_ms priority seq ack"
    ),
    Release: _HOLD,
    Downgrade: _HOLD,
    Upgrade: _request_schema("UpgradeRequest", Upgrade, "session token owner wait_ms seq ack"),
    Confirm: _request_schema("TokenRequest", Confirm, "session token owner"),
    Cancel: _request_schema("CancelRequest", Cancel, "session owner"),
    VerifyToken: _request_schema("VerifyRequest", VerifyToken, "token"),
}
"""The request body schema for each command type."""


async def read_command(request: web.Request, kind: type[Command]) -> Command:
    """Build a command of type `kind` from the request body and the lock name in the path.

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


class SessionAnswer(msgspec.Struct):
    session: str
    ttl_ms: int


class AcquireAnswer(msgspec.Struct):
    token: int
    mode: str
    expires_in_ms: int
    """The session's remaining TTL at the time of the grant."""
    confirm_in_ms: int | None = None
    """The time left to confirm the grant. Present only if the request set `confirm_ms`."""


class LockToken(msgspec.Struct):
    name: str
    token: int


class AcquireManyAnswer(msgspec.Struct):
    locks: list[LockToken]
    expires_in_ms: int


class CancelAnswer(msgspec.Struct):
    cancelled: bool
    """False if the owner was not waiting for the lock, for example because it was already granted.
    """


class VerifyAnswer(msgspec.Struct):
    valid: bool
    """True if the lock is currently held with this fencing token."""
    newest: int | None
    """The largest known fencing token of the lock, or null if it has no holder and no history."""


class SessionDetail(msgspec.Struct):
    session: str
    ttl_ms: int
    name: str
    expires_in_ms: int
    held: int
    waiting: int
    locks: list[dict[str, Any]]
    kept: list[dict[str, Any]]
    """Wait queue positions reserved for a retry, each as `{names, owner, lapses_in_ms}`."""


class LockDetail(msgspec.Struct):
    name: str
    state: str
    """Either `held` or `free`."""
    holders: list[dict[str, Any]]
    waiters: list[dict[str, Any]]
    waiting: int
    mode: str | None = None
    token: int | None = None
    limit: int | None = None
    permits_used: int | None = None


class LockExplanation(LockDetail):
    summary: list[str] = []
    """A human-readable explanation, one line per holder or waiter."""


class PastHold(msgspec.Struct):
    token: int
    mode: str
    holder: str
    granted_ago_ms: int
    held_ms: int
    ended_ago_ms: int | None
    ended: str | None
    """The reason the hold ended, such as `released` or `session_expired`. Null while it is held."""


class LockHistoryAnswer(msgspec.Struct):
    name: str
    items: list[PastHold]
    """The lock's current and past holds, newest first."""


class BreakAnswer(msgspec.Struct):
    broken: list[dict[str, Any]]
    """The holds that were revoked, each as `{holder, token, held_ms}`."""


class LockPage(msgspec.Struct):
    items: list[dict[str, Any]]
    next: str | None
    """The `cursor` to pass for the next page, or null if this is the last page."""


class Empty(msgspec.Struct):
    pass
