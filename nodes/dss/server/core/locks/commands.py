"""The commands of the lock Raft group: one struct per operation, validated as it is decoded.

A request on a client's WebSocket stream uses the same encoding as the command in the log entry.
Stream clients cannot send the internal operations: the leader proposes expiries, a node that is
shutting down proposes `withdraw`, `break` is for administrators, and `keyed` wraps an HTTP request
that has an Idempotency-Key.

The fields `seq` and `ack` provide exactly-once execution. `seq` is the command's sequence number
within its session; 0 turns deduplication off. `ack` is the highest sequence number up to which the
client has received every result.
"""

from typing import Annotated, Final, Literal

import msgspec
from msgspec import Meta

from dss.base.limits import (
    CONFIRM_MS_MAX,
    LABEL_CHARS_MAX,
    LIST_ITEMS_DEFAULT,
    LIST_ITEMS_MAX,
    LOCKS_PER_ACQUIRE_MAX,
    NAME_BYTES_MAX,
    PRIORITY_MAX,
    SCOPE_PREFIXES_MAX,
    SEMAPHORE_PERMITS_MAX,
    SESSION_TTL_MS_DEFAULT,
    SESSION_TTL_MS_MAX,
    SESSION_TTL_MS_MIN,
    TOKEN_MAX,
    WAIT_MS_MAX,
)
from dss.base.names import has_dot_segment, size_if_too_long
from dss.server.common.internal_limits import WAITERS_SHOWN_MAX
from dss.server.core.machine import CommandCodec

SessionId = Annotated[str, Meta(min_length=1, max_length=LABEL_CHARS_MAX)]
NewSessionId = Annotated[str, Meta(pattern="^[0-9a-f]{32}$")]
"""128 random bits in hex. The id is the session's only credential, so it must not be guessable."""
Label = Annotated[str, Meta(max_length=LABEL_CHARS_MAX)]
LockName = Annotated[str, Meta(min_length=1, max_length=NAME_BYTES_MAX)]
LockNames = Annotated[list[LockName], Meta(min_length=1, max_length=LOCKS_PER_ACQUIRE_MAX)]
Prefix = Annotated[str, Meta(max_length=NAME_BYTES_MAX)]
Within = Annotated[tuple[Prefix, ...], Meta(max_length=SCOPE_PREFIXES_MAX)]
"""The prefixes of the lock names that a read may reveal. A node sets them for a scoped token."""
EVERY_NAME: Final = ("",)
TtlMs = Annotated[int, Meta(ge=SESSION_TTL_MS_MIN, le=SESSION_TTL_MS_MAX)]
WaitMs = Annotated[int, Meta(ge=0, le=WAIT_MS_MAX)]
ConfirmMs = Annotated[int, Meta(ge=0, le=CONFIRM_MS_MAX)]
TokenValue = Annotated[int, Meta(ge=1, le=TOKEN_MAX)]
Count = Annotated[int, Meta(ge=0, le=TOKEN_MAX)]
Permits = Annotated[int, Meta(ge=1, le=SEMAPHORE_PERMITS_MAX)]
Limit = Annotated[int, Meta(ge=0, le=SEMAPHORE_PERMITS_MAX)]
Priority = Annotated[int, Meta(ge=0, le=PRIORITY_MAX)]
Mode = Literal["exclusive", "shared", "semaphore"]


def check_name(name: str) -> None:
    """Raise ValueError unless `name` is a valid lock name.

    A name is at most 256 bytes of UTF-8, and none of its `/`-separated segments is empty, `.` or
    `..`. The `LockName` type cannot express these rules, because it only bounds the number of
    characters.
    """
    if size := size_if_too_long(name):
        raise ValueError(f"a name has at most {NAME_BYTES_MAX} bytes, this one {size}")
    if has_dot_segment(name):
        raise ValueError(f"a name has no empty, '.' or '..' segment: {name!r}")


def check_semaphore(mode: str, permits: int, limit: int) -> None:
    """Raise ValueError unless `permits` and `limit` are valid for `mode`.

    A semaphore requires 1 <= permits <= limit. Other modes must leave both at their defaults.
    """
    if mode == "semaphore":
        if not 1 <= permits <= limit:
            raise ValueError(
                f"mode 'semaphore' needs a limit, and 1 ≤ permits ≤ limit: not {permits} of {limit}"
            )
    elif permits != 1 or limit:
        raise ValueError(f"permits and limit are for mode 'semaphore', not {mode!r}")


def check_names(names: list[str]) -> None:
    """Raise ValueError if any of the lock names is invalid or appears twice."""
    for name in names:
        check_name(name)
    if len(set(names)) != len(names):
        raise ValueError("`locks` contains the same name twice")


class _Command(
    msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True, gc=False
):
    """Base class of all commands.

    Unknown fields are rejected, so that a misspelled `wait_ms` cannot silently mean "do not wait".
    """


class SessionCreate(_Command, frozen=True):
    ttl_ms: TtlMs = SESSION_TTL_MS_DEFAULT
    """The session expires, and its locks are released, after this many ms without a keepalive."""
    name: Label = ""
    """A human-readable name that appears in messages, such as `worker-7`."""
    session: NewSessionId | None = None
    """The new session's id.

    If the client omits it, the service generates one before proposing the command, so that applying
    the log stays deterministic.
    """
    process: Label = ""
    """The client's `host:pid`. The node copies it from a header, which older nodes ignore."""


class SessionKeepalive(_Command, frozen=True):
    session: SessionId


class SessionEnd(_Command, frozen=True):
    session: SessionId


class Acquire(_Command, frozen=True):
    """Acquire one lock, waiting for up to `wait_ms`.

    `owner` names the holder within the session, such as one task. Two owners compete for a lock
    even if they share a session. See unnamed.py for requests without an owner.
    """

    session: SessionId
    name: LockName
    mode: Mode = "exclusive"
    """`exclusive` admits one holder, `shared` admits any number of shared holders, and `semaphore`
    admits holders until their `permits` add up to `limit`.
    """
    wait_ms: WaitMs = 0
    owner: Label = ""
    permits: Permits = 1
    """Semaphores only: the number of permits to acquire."""
    limit: Limit = 0
    """Semaphores only: the total number of permits. All holders must give the same value."""
    priority: Priority = 0
    confirm_ms: ConfirmMs = 0
    """If nonzero, the grant is revoked unless the client sends `confirm` within this many ms."""
    seq: Count = 0
    ack: Count = 0
    campaign: bool = False
    """True if the caller is a standby in a leader election, so that the console does not report
    its long wait as a problem.
    """

    def __post_init__(self) -> None:
        check_name(self.name)
        if self.limit or self.permits != 1 or self.mode == "semaphore":
            check_semaphore(self.mode, self.permits, self.limit)


class AcquireMany(_Command, frozen=True):
    """Acquire all of `locks` in exclusive mode, atomically: either all are granted or none."""

    session: SessionId
    locks: LockNames
    """The names of the locks, without duplicates."""
    wait_ms: WaitMs = 0
    owner: Label = ""
    priority: Priority = 0
    seq: Count = 0
    ack: Count = 0

    def __post_init__(self) -> None:
        check_names(self.locks)


class _OnHold(_Command, frozen=True):
    session: SessionId
    name: LockName
    token: TokenValue
    owner: Label = ""
    seq: Count = 0
    ack: Count = 0


class Release(_OnHold, frozen=True):
    """Release a lock. An owner that acquired it several times must release it as many times."""


class Upgrade(_Command, frozen=True):
    """Convert the caller's shared lock to an exclusive one, once no other holder remains."""

    session: SessionId
    name: LockName
    token: TokenValue
    wait_ms: WaitMs = 0
    owner: Label = ""
    seq: Count = 0
    ack: Count = 0


class Downgrade(_OnHold, frozen=True):
    """Convert the caller's exclusive lock to a shared one."""


class Confirm(_Command, frozen=True):
    """Confirm that the client received a lock that it requested with `confirm_ms`.

    Without this confirmation, the lock is revoked `confirm_ms` after it was granted.
    """

    session: SessionId
    name: LockName
    token: TokenValue
    owner: Label = ""


class Cancel(_Command, frozen=True):
    """Cancel a waiting request for the lock `name`, identified by its `session` and `owner`.

    When a client disconnects, its node sends this command with `before_ms` set to the time of the
    disconnect (on the leader's clock). If the client has retried its acquire since then, the
    command is ignored, so a client that reconnected keeps its queue position. If `before_ms` is 0,
    the request is always cancelled.
    """

    session: SessionId
    name: LockName
    owner: Label = ""
    before_ms: Annotated[int, Meta(ge=0)] = 0


class Break(_Command, frozen=True):
    """Force-release a lock from its holders. The history records `by` and `reason`."""

    name: LockName
    by: Label = ""
    reason: Label = ""
    """Text for the lock's history."""
    tokens: Annotated[tuple[TokenValue, ...], Meta(max_length=WAITERS_SHOWN_MAX)] = ()
    """The fencing tokens of the holds to end. If there are none, all holders lose the lock."""


class Keyed(_Command, frozen=True):
    """Execute the command `[op, args]` at most once per idempotency key.

    `digest` is a hash of the request. It detects a key that is reused for a different request.
    """

    key: Annotated[str, Meta(min_length=1, max_length=LABEL_CHARS_MAX)]
    digest: Annotated[bytes, Meta(max_length=32)]
    op: str
    args: msgspec.Raw


class ExpireSessions(_Command, frozen=True):
    """End sessions whose TTL has run out.

    Each item is (session id, the session's number of keepalives when the expiry was proposed). A
    session that has had another keepalive since then is left alone.
    """

    sessions: list[tuple[str, int]]


class ExpireWaits(_Command, frozen=True):
    """Time out waiting lock requests, and the wait queue positions reserved for clients' retries.

    `tickets` lists the serial numbers of the requests and positions whose deadlines have passed.
    """

    tickets: list[int]


class ExpireGrants(_Command, frozen=True):
    """Revoke locks whose clients did not confirm in time that they received them (see `Confirm`).

    `tokens` lists the fencing tokens of those grants.
    """

    tokens: list[int]


class Withdraw(_Command, frozen=True):
    """Fail the waiting lock requests that arrived through a node that is now shutting down.

    Each request gets 503 `stopping`, and its position in the wait queue is reserved for the
    client's retry. `places` identifies each request by (log index, position in the log entry). A
    retry that the client has already sent through another node is in a different log entry, so it
    keeps waiting.
    """

    places: list[tuple[int, int]]


class GetLock(_Command, frozen=True):
    name: LockName

    def __post_init__(self) -> None:
        check_name(self.name)


class ExplainLock(GetLock, frozen=True):
    within: Within = EVERY_NAME


class LockHistory(GetLock, frozen=True):
    pass


class VerifyToken(_Command, frozen=True):
    name: LockName
    token: TokenValue

    def __post_init__(self) -> None:
        check_name(self.name)


class ListLocks(_Command, frozen=True):
    """List held locks in name order, starting after `cursor` (the previous page's `next`)."""

    prefix: Prefix = ""
    limit: Annotated[int, Meta(ge=1, le=LIST_ITEMS_MAX)] = LIST_ITEMS_DEFAULT
    cursor: Annotated[str, Meta(max_length=2 * NAME_BYTES_MAX)] = ""
    waiting: bool = False
    """True to list only the locks that have waiters."""
    within: Within = EVERY_NAME


class ListWaits(_Command, frozen=True):
    """List who waits for whom: the edges of the wait-for graph."""

    within: Within = EVERY_NAME


class GetSession(_Command, frozen=True):
    session: SessionId


class WatchSession(_Command, frozen=True):
    """Subscribe a WebSocket client to notifications about a session, including its lock grants."""

    session: SessionId


class FollowEvents(_Command, frozen=True):
    """Subscribe a WebSocket client to the events of locks whose names start with `prefix`."""

    prefix: Prefix = ""
    since: Count | None = None
    """The number of the last event that the client has seen, or None for new events only."""


class UnfollowEvents(_Command, frozen=True):
    subscription: int
    """The request id of the `FollowEvents` request that opened the subscription."""


Sequenced = Acquire | AcquireMany | Release | Upgrade | Downgrade
Write = SessionCreate | SessionKeepalive | SessionEnd | Sequenced | Confirm | Cancel
Read = (
    GetLock
    | ExplainLock
    | LockHistory
    | VerifyToken
    | ListLocks
    | ListWaits
    | GetSession
    | WatchSession
)
Local = FollowEvents | UnfollowEvents

WRITE_OPS: Final[dict[str, type[msgspec.Struct]]] = {
    "session.create": SessionCreate,
    "session.keepalive": SessionKeepalive,
    "session.end": SessionEnd,
    "acquire": Acquire,
    "acquire_many": AcquireMany,
    "release": Release,
    "upgrade": Upgrade,
    "downgrade": Downgrade,
    "confirm": Confirm,
    "cancel": Cancel,
}
_READS: Final[dict[str, type[msgspec.Struct]]] = {
    "get": GetLock,
    "explain": ExplainLock,
    "history": LockHistory,
    "verify": VerifyToken,
    "list": ListLocks,
    "waits": ListWaits,
    "session.get": GetSession,
    "session.watch": WatchSession,
}
_LOCAL: Final[dict[str, type[msgspec.Struct]]] = {
    "events": FollowEvents,
    "events.stop": UnfollowEvents,
}
_INTERNAL: Final[dict[str, type[msgspec.Struct]]] = {
    "expire_sessions": ExpireSessions,
    "expire_waits": ExpireWaits,
    "expire_grants": ExpireGrants,
    "break": Break,
    "keyed": Keyed,
    "withdraw": Withdraw,
}

CLIENT_CODEC: Final = CommandCodec(WRITE_OPS | _READS | _LOCAL)
"""The operations that a WebSocket client may send. Only the writes go into the Raft log."""
KEYED_CODEC: Final = CommandCodec(WRITE_OPS | {"break": Break})
"""The operations that may be sent with an idempotency key, wrapped in a `Keyed` command."""


class LogCodec(CommandCodec):
    """The codec for the lock commands in the Raft log.

    A `Keyed` command wraps another command to give it an idempotency key. It therefore requires at
    least the feature level (the cluster-wide version of enabled features) of the wrapped command.
    """

    def level_of(self, command: msgspec.Struct) -> int:
        own = super().level_of(command)
        if not isinstance(command, Keyed):
            return own
        return max(own, KEYED_CODEC.level_of(KEYED_CODEC.decode_args(command.op, command.args)))


LOG_CODEC: Final = LogCodec(WRITE_OPS | _INTERNAL)
"""The ops that may appear in a log entry."""
READ_OPS: Final = frozenset(_READS)
"""The ops that the leader serves from its state machine after a ReadIndex round."""
LOCAL_OPS: Final = frozenset(_LOCAL)
"""The operations that the node a client is connected to serves locally, without the leader."""
