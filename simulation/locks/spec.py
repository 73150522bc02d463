"""The sequential specification of one lock, for the linearizability checker in linearize.py.

Each lock is checked separately. So the end of a session counts as one operation on every lock that
the session used, and a request for several locks counts as one operation on each. If an acquire's
response was lost, its fencing token is recorded as 0, which matches any token. Every grant's token
must be larger than all tokens observed before it.

Both the simulator and the fault tests of real nodes (tests/processes) use this specification.
"""

from typing import Any, Final, NamedTuple

import msgspec

from simulation.locks.model import requester

Holder = tuple[str, str, int, int, int]
"""One holder of the lock: (session, owner, token, re-entrancy count, permits)."""


class State(NamedTuple):
    """The state of one lock in the specification.

    `holders` is sorted. `ended` contains the ids of the sessions that have ended. `newest` is the
    largest fencing token seen so far. For a free lock, `mode` is "" and `limit` is 0.
    """

    mode: str
    limit: int
    holders: tuple[Holder, ...]
    ended: frozenset[str]
    newest: int = 0


GRANTED: Final = "granted"
DONE: Final = "done"
BUSY: Final = "lock_timeout"
NOT_HOLDER: Final = "not_holder"
EXPIRED: Final = "session_expired"


class AcquireOp(msgspec.Struct, frozen=True):
    """An acquire request and its result.

    `outcome` is GRANTED, BUSY or EXPIRED. `token` is the fencing token, or 0 if it is unknown. If
    `may_queue` is set, BUSY is legal even for a free lock, because an earlier request may be
    waiting for this lock together with others.
    """

    session: str
    owner: str
    mode: str
    outcome: str
    token: int = 0
    permits: int = 1
    limit: int = 0
    may_queue: bool = False


class ReleaseOp(msgspec.Struct, frozen=True):
    """A recorded request to release a lock. `outcome` is DONE, NOT_HOLDER or EXPIRED."""

    session: str
    owner: str
    token: int
    outcome: str


class UpgradeOp(msgspec.Struct, frozen=True):
    """A recorded request to upgrade a lock from shared to exclusive mode.

    `outcome` is DONE, NOT_HOLDER, BUSY or EXPIRED. If it is DONE, `after` is the new fencing token.
    """

    session: str
    owner: str
    token: int
    outcome: str
    after: int = 0


class DowngradeOp(msgspec.Struct, frozen=True):
    """A recorded downgrade from exclusive to shared. `outcome` is DONE, NOT_HOLDER or EXPIRED."""

    session: str
    owner: str
    token: int
    outcome: str


class ReadOp(msgspec.Struct, frozen=True):
    """A read that returned the lock's mode and its holders, in any order."""

    mode: str
    holders: tuple[Holder, ...]


class VerifyOp(msgspec.Struct, frozen=True):
    """A recorded request that asked whether a fencing token is currently valid.

    Attributes:
        own: True if `token` was granted to the caller. Otherwise, `token` might belong to a holder
            whose token is unknown because its acquire response was lost.
        newest: the lock's largest token, according to the response.
    """

    token: int
    valid: bool
    own: bool = False
    newest: int | None = None


class LossOp(msgspec.Struct, frozen=True):
    """A recorded loss of a lock: an administrator revoked it, or its grant went unconfirmed.

    A client can request a grant that is revoked unless the client confirms receipt in time.
    """

    session: str
    owner: str
    token: int


class EndOp(msgspec.Struct, frozen=True):
    """The recorded end of a client's session, by request or by expiry, which releases its locks."""

    session: str


SessionOp = AcquireOp | ReleaseOp | UpgradeOp | DowngradeOp
LockOp = SessionOp | ReadOp | VerifyOp | LossOp | EndOp


class LockSpecification:
    """Decides which operations are legal in a lock's state. Implements `linearize.Specification`.

    Args:
        reentrant: whether a holder may acquire the lock again and get the same token.
    """

    def __init__(self, *, reentrant: bool = True) -> None:
        self._reentrant = reentrant

    def initial(self) -> State:
        return State("", 0, (), frozenset())

    def step(self, state: State, op: LockOp) -> State | None:
        if isinstance(op, EndOp):
            remaining = tuple(hold for hold in state.holders if hold[0] != op.session)
            return _held(state._replace(ended=state.ended | {op.session}), remaining)
        if isinstance(op, ReadOp):
            return self._read(state, op)
        if isinstance(op, VerifyOp):
            return self._verify(state, op)
        own_hold = _own_hold(state, op)
        if isinstance(op, LossOp):
            holds = own_hold is not None and _same(own_hold[2], op.token)
            return _held(state, _replaced(state.holders, own_hold, None)) if holds else None
        if op.outcome == EXPIRED:
            return state if op.session in state.ended else None
        if op.session in state.ended:
            return None
        if isinstance(op, AcquireOp):
            return self._acquire(state, op, own_hold)
        if op.outcome == NOT_HOLDER:
            # A hold whose token is unknown may have a different token than the request.
            return state if own_hold is None or own_hold[2] != op.token else None
        if own_hold is None or not _same(own_hold[2], op.token):
            return None
        if isinstance(op, UpgradeOp):
            return self._upgrade(state, op, own_hold)
        if op.outcome != DONE:
            return None
        if isinstance(op, ReleaseOp):
            token, count = op.token, own_hold[3] - 1
            less = (own_hold[0], own_hold[1], token, count, own_hold[4]) if count else None
            return _held(state, _replaced(state.holders, own_hold, less))
        return None if state.mode == "semaphore" else state._replace(mode="shared")

    def _acquire(self, state: State, op: AcquireOp, own_hold: Holder | None) -> State | None:
        if op.outcome == BUSY:
            return state if own_hold is None and (op.may_queue or state.holders) else None
        if op.outcome != GRANTED:
            return None
        if own_hold is not None:
            alike = (state.mode, own_hold[4]) == (op.mode, op.permits)
            if not self._reentrant or not alike or not _same(own_hold[2], op.token):
                return None
            reacquired = (
                own_hold[0],
                own_hold[1],
                own_hold[2] or op.token,
                own_hold[3] + 1,
                own_hold[4],
            )
            return _held(state, _replaced(state.holders, own_hold, reacquired))
        if state.holders and not self._fits(state, op):
            return None
        if op.token and op.token <= state.newest:
            return None
        hold = (op.session, op.owner, op.token, 1, op.permits)
        mixed = state._replace(mode=op.mode, limit=op.limit)
        return _held(mixed, tuple(sorted((*state.holders, hold))))

    @staticmethod
    def _fits(state: State, op: AcquireOp) -> bool:
        if op.mode != state.mode or op.mode == "exclusive":
            return False
        if op.mode == "shared":
            return True
        used = sum(hold[4] for hold in state.holders)
        return state.limit == op.limit and used + op.permits <= op.limit

    @staticmethod
    def _upgrade(state: State, op: UpgradeOp, own_hold: Holder) -> State | None:
        if op.outcome == BUSY:
            return state if state.mode == "shared" and len(state.holders) > 1 else None
        if op.outcome != DONE:
            return None
        if state.mode == "exclusive":
            return state if _same(op.token, op.after) else None
        if state.mode != "shared" or len(state.holders) > 1:
            return None
        if op.after and op.after <= max(state.newest, op.token):
            return None
        up = (own_hold[0], own_hold[1], op.after, own_hold[3], own_hold[4])
        return _held(state._replace(mode="exclusive"), (up,))

    @staticmethod
    def _read(state: State, op: ReadOp) -> State | None:
        if len(state.holders) != len(op.holders) or (state.holders and state.mode != op.mode):
            return None
        seen = tuple(sorted(op.holders))
        for own_hold, observed in zip(state.holders, seen, strict=True):
            if (
                own_hold[:2] != observed[:2]
                or own_hold[3:] != observed[3:]
                or not _same(own_hold[2], observed[2])
            ):
                return None
        return _held(state, seen)

    @staticmethod
    def _verify(state: State, op: VerifyOp) -> State | None:
        if op.newest is not None and op.newest < state.newest:
            return None
        known = any(hold[2] == op.token for hold in state.holders)
        maybe = not op.own and any(hold[2] == 0 for hold in state.holders)
        return state if known == op.valid or maybe else None


def read_op(body: dict[str, Any]) -> ReadOp:
    """Build a `ReadOp` from the body of a `GetLock` response."""
    holders = []
    for hold in body["holders"]:
        session, owner = requester((hold["session"], hold["owner"]), hold["token"])
        holders.append((session, owner, hold["token"], hold["count"], hold["permits"]))
    return ReadOp(body.get("mode") or "", tuple(sorted(holders)))


def _own_hold(state: State, op: SessionOp | LossOp) -> Holder | None:
    """Return the hold to which `op` refers, if there is one.

    A session can have several holds without an owner, which only their tokens tell apart.
    """
    holds = [hold for hold in state.holders if hold[:2] == (op.session, op.owner)]
    if op.owner == op.session:
        holds = [hold for hold in holds if _same(hold[2], op.token)]
    return holds[0] if holds else None


def _held(state: State, holders: tuple[Holder, ...]) -> State:
    """Return `state` with these holders, and update its record of the largest fencing token."""
    if not holders:
        return State("", 0, (), state.ended, state.newest)
    newest = max(state.newest, *(hold[2] for hold in holders))
    return state._replace(holders=holders, newest=newest)


def _same(one: int, other: int) -> bool:
    return one == other or not one or not other


def _replaced(
    holders: tuple[Holder, ...], old: Holder | None, new: Holder | None
) -> tuple[Holder, ...]:
    remaining = [hold for hold in holders if hold != old]
    if new is not None:
        remaining.append(new)
    return tuple(sorted(remaining))
