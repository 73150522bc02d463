"""Bodies of the lock routes: what a request may hold, what an answer looks like."""

from __future__ import annotations

from typing import Annotated, Any, Final, TypeVar

import msgspec
from aiohttp import web

from dss.api.problem import path_name, read_json, wrong_field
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


def _body(
    name: str, command: type[msgspec.Struct], fields: str, text: str | None = None
) -> type[msgspec.Struct]:
    """A body with these fields of a command: their types, bounds and defaults are the command's.

    What is not named here cannot be set over HTTP: the path says it, or only nodes may.
    """
    own = {field.name: field for field in msgspec.structs.fields(command)}
    for key in own.keys() & _DESCRIPTIONS.keys():
        own[key].type = Annotated[own[key].type, msgspec.Meta(description=_DESCRIPTIONS[key])]
    taken = [
        (field.name, field.type) if field.required else (field.name, field.type, field.default)
        for field in map(own.__getitem__, fields.split())
    ]
    return msgspec.defstruct(name, taken, namespace={"__doc__": text}, forbid_unknown_fields=True)


_HOLD: Final = _body(
    "HoldRequest",
    Release,
    "session token owner seq ack",
    "Of who holds a lock, to release or downgrade it.",
)
REQUESTS: Final[dict[type[msgspec.Struct], type[msgspec.Struct]]] = {
    SessionCreate: _body("CreateSessionRequest", SessionCreate, "ttl_ms name"),
    Acquire: _body(
        "AcquireRequest",
        Acquire,
        "session owner mode wait_ms permits limit priority confirm_ms seq ack",
    ),
    AcquireMany: _body(
        "AcquireManyRequest", AcquireMany, "session locks owner wait_ms priority seq ack"
    ),
    Release: _HOLD,
    Downgrade: _HOLD,
    Upgrade: _body("UpgradeRequest", Upgrade, "session token owner wait_ms seq ack"),
    Confirm: _body("TokenRequest", Confirm, "session token owner"),
    Cancel: _body("CancelRequest", Cancel, "session owner"),
    VerifyToken: _body("VerifyRequest", VerifyToken, "token"),
}
"""By command: the body of its route."""


async def read_command(request: web.Request, kind: type[Command]) -> Command:
    """The command that a request asks for: its body, and the lock's name out of the path.

    Raises:
        Invalid: see `problem.path_name`, `problem.read_json`, and the command's own rules.
        TooLarge: the body is.
    """
    name = path_name(request) if "name" in request.match_info else None
    fields = msgspec.structs.asdict(await read_json(request, REQUESTS[kind]))
    if name is not None:
        fields["name"] = name
    try:
        return kind(**fields)
    except ValueError as error:  # of fields that do not go together
        raise wrong_field(str(error)) from error


class SessionAnswer(msgspec.Struct):
    session: str
    ttl_ms: int


class AcquireAnswer(msgspec.Struct):
    token: int
    mode: str
    expires_in_ms: int
    """What was left of the session's TTL at the grant."""
    confirm_in_ms: int | None = None
    """Only with `confirm_ms`: it counts once confirmed."""


class LockToken(msgspec.Struct):
    name: str
    token: int


class AcquireManyAnswer(msgspec.Struct):
    locks: list[LockToken]
    expires_in_ms: int


class CancelAnswer(msgspec.Struct):
    cancelled: bool
    """False: it did not wait (any longer)."""


class VerifyAnswer(msgspec.Struct):
    valid: bool
    """Somebody holds the lock with this token now."""
    newest: int | None
    """The largest token of the lock that is remembered."""


class SessionDetail(msgspec.Struct):
    session: str
    ttl_ms: int
    name: str
    expires_in_ms: int
    held: int
    waiting: int
    locks: list[dict[str, Any]]
    kept: list[dict[str, Any]]
    """Places in lines that the next request for the same locks has again: `{names, owner,
    lapses_in_ms}`."""


class LockDetail(msgspec.Struct):
    name: str
    state: str
    """`held` or `free`."""
    holders: list[dict[str, Any]]
    waiters: list[dict[str, Any]]
    waiting: int
    mode: str | None = None
    token: int | None = None
    limit: int | None = None
    permits_used: int | None = None


class LockExplanation(LockDetail):
    summary: list[str] = []
    """Lines for a person."""


class PastHold(msgspec.Struct):
    token: int
    mode: str
    holder: str
    granted_ago_ms: int
    held_ms: int
    ended_ago_ms: int | None
    ended: str | None
    """How: `released`, `session_expired`, `broken by …`, …; null: it is held."""


class LockHistoryAnswer(msgspec.Struct):
    name: str
    items: list[PastHold]
    """Newest first."""


class BreakAnswer(msgspec.Struct):
    broken: list[dict[str, Any]]
    """Whom it was taken from: `{holder, token, held_ms}`."""


class LockPage(msgspec.Struct):
    items: list[dict[str, Any]]
    next: str | None
    """The next page's `cursor`; null: this is the last."""


class Empty(msgspec.Struct):
    pass
