"""The sequential specification of one lock, for the linearizability checker in linearize.py.

The end of a session is an operation on every lock that it used, and a multi-lock request is one
operation on each lock. A holder whose acquire had an unknown outcome has token 0, which matches any
token. Every grant's token must be larger than all tokens observed before it.

Both the simulator and the fault tests of real nodes (tests/processes) use this specification.
"""

from __future__ import annotations

from typing import Any, Final, NamedTuple

import msgspec

Mine = tuple[str, str, int, int, int]
"""One holder of the lock: (session, owner, token, re-entrancy count, permits)."""


class State(NamedTuple):
    """The state of one lock in the specification.

    `holders` is sorted, `ended` holds the ids of ended sessions, and `newest` is the largest token
    observed. While there is no holder, `mode` is "" and `limit` is 0.
    """

    mode: str
    limit: int
    holders: tuple[Mine, ...]
    ended: frozenset[str]
    newest: int = 0


GRANTED: Final = "granted"
DONE: Final = "done"
BUSY: Final = "lock_timeout"
NOT_HOLDER: Final = "not_holder"
EXPIRED: Final = "session_expired"


class AcquireOp(msgspec.Struct, frozen=True):
    """An acquire. `outcome` is GRANTED, BUSY or EXPIRED, and `token` is 0 if it is unknown.

    `may_queue` means that a multi-lock request may have been ahead in the wait queue, so BUSY is
    valid even if the lock is free.
    """

    session: str
    owner: str
    mode: str
    answer: str
    token: int = 0
    permits: int = 1
    limit: int = 0
    lines: bool = False


class ReleaseOp(msgspec.Struct, frozen=True):
    """A release. `outcome` is DONE, NOT_HOLDER or EXPIRED."""

    session: str
    owner: str
    token: int
    answer: str


class UpgradeOp(msgspec.Struct, frozen=True):
    """An upgrade. `outcome` is DONE (`after` is the new token), NOT_HOLDER, BUSY or EXPIRED."""

    session: str
    owner: str
    token: int
    answer: str
    after: int = 0


class DowngradeOp(msgspec.Struct, frozen=True):
    """A downgrade. `outcome` is DONE, NOT_HOLDER or EXPIRED."""

    session: str
    owner: str
    token: int
    answer: str


class ReadOp(msgspec.Struct, frozen=True):
    """A read that returned the lock's mode and its holders, in any order."""

    mode: str
    holders: tuple[Mine, ...]


class VerifyOp(msgspec.Struct, frozen=True):
    """A check of whether a fencing token is currently valid.

    Attributes:
        own: the token was granted to the caller, so it cannot belong to a holder whose token is
            unknown.
        newest: the lock's largest token, according to the response.
    """

    token: int
    valid: bool
    own: bool = False
    newest: int | None = None


class LossOp(msgspec.Struct, frozen=True):
    """A hold was revoked, by an administrator or for lack of confirmation."""

    session: str
    owner: str
    token: int


class EndOp(msgspec.Struct, frozen=True):
    """The session ended, by request or by expiry."""

    session: str


Named = AcquireOp | ReleaseOp | UpgradeOp | DowngradeOp
What = Named | ReadOp | VerifyOp | LossOp | EndOp


class LockSpecification:
    """Decides which operations are legal in a lock's state. Implements `linearize.Specification`.

    Args:
        reentrant: whether a holder may acquire the lock again and get the same token.
    """

    def __init__(self, *, reentrant: bool = True) -> None:
        self._reentrant = reentrant

    def initial(self) -> State:
        return State("", 0, (), frozenset())

    def step(self, state: State, what: What) -> State | None:
        if isinstance(what, EndOp):
            left = tuple(hold for hold in state.holders if hold[0] != what.session)
            return _held(state._replace(ended=state.ended | {what.session}), left)
        if isinstance(what, ReadOp):
            return self._read(state, what)
        if isinstance(what, VerifyOp):
            return self._verify(state, what)
        mine = next((h for h in state.holders if h[0] == what.session and h[1] == what.owner), None)
        if isinstance(what, LossOp):
            holds = mine is not None and _same(mine[2], what.token)
            return _held(state, _replaced(state.holders, mine, None)) if holds else None
        if what.answer == EXPIRED:
            return state if what.session in state.ended else None
        if what.session in state.ended:
            return None
        if isinstance(what, AcquireOp):
            return self._acquire(state, what, mine)
        if what.answer == NOT_HOLDER:
            # A hold whose token is unknown may have a different token than the request.
            return state if mine is None or mine[2] != what.token else None
        if mine is None or not _same(mine[2], what.token):
            return None
        if isinstance(what, UpgradeOp):
            return self._upgrade(state, what, mine)
        if what.answer != DONE:
            return None
        if isinstance(what, ReleaseOp):
            token, count = what.token, mine[3] - 1
            less = (mine[0], mine[1], token, count, mine[4]) if count else None
            return _held(state, _replaced(state.holders, mine, less))
        return None if state.mode == "semaphore" else state._replace(mode="shared")

    def _acquire(self, state: State, what: AcquireOp, mine: Mine | None) -> State | None:
        if what.answer == BUSY:
            return state if mine is None and (what.lines or state.holders) else None
        if what.answer != GRANTED:
            return None
        if mine is not None:
            alike = (state.mode, mine[4]) == (what.mode, what.permits)
            if not self._reentrant or not alike or not _same(mine[2], what.token):
                return None
            again = (mine[0], mine[1], mine[2] or what.token, mine[3] + 1, mine[4])
            return _held(state, _replaced(state.holders, mine, again))
        if state.holders and not self._fits(state, what):
            return None
        if what.token and what.token <= state.newest:
            return None
        hold = (what.session, what.owner, what.token, 1, what.permits)
        mixed = state._replace(mode=what.mode, limit=what.limit)
        return _held(mixed, tuple(sorted((*state.holders, hold))))

    @staticmethod
    def _fits(state: State, what: AcquireOp) -> bool:
        if what.mode != state.mode or what.mode == "exclusive":
            return False
        if what.mode == "shared":
            return True
        used = sum(hold[4] for hold in state.holders)
        return state.limit == what.limit and used + what.permits <= what.limit

    @staticmethod
    def _upgrade(state: State, what: UpgradeOp, mine: Mine) -> State | None:
        if what.answer == BUSY:
            return state if state.mode == "shared" and len(state.holders) > 1 else None
        if what.answer != DONE:
            return None
        if state.mode == "exclusive":
            return state if _same(what.token, what.after) else None
        if state.mode != "shared" or len(state.holders) > 1:
            return None
        if what.after and what.after <= max(state.newest, what.token):
            return None
        up = (mine[0], mine[1], what.after, mine[3], mine[4])
        return _held(state._replace(mode="exclusive"), (up,))

    @staticmethod
    def _read(state: State, what: ReadOp) -> State | None:
        if len(state.holders) != len(what.holders) or (state.holders and state.mode != what.mode):
            return None
        seen = tuple(sorted(what.holders))
        for mine, theirs in zip(state.holders, seen, strict=True):
            if mine[:2] != theirs[:2] or mine[3:] != theirs[3:] or not _same(mine[2], theirs[2]):
                return None
        return _held(state, seen)

    @staticmethod
    def _verify(state: State, what: VerifyOp) -> State | None:
        if what.newest is not None and what.newest < state.newest:
            return None
        known = any(hold[2] == what.token for hold in state.holders)
        maybe = not what.own and any(hold[2] == 0 for hold in state.holders)
        return state if known == what.valid or maybe else None


def read_op(body: dict[str, Any]) -> ReadOp:
    """Build a `ReadOp` from the body of a `GetLock` response."""
    holders = ((h["session"], h["owner"], h["token"], h["count"], h["permits"])
               for h in body["holders"])  # fmt: skip
    return ReadOp(body.get("mode") or "", tuple(sorted(holders)))


def _held(state: State, holders: tuple[Mine, ...]) -> State:
    """Return `state` with these holders, raising `newest` to their largest token."""
    if not holders:
        return State("", 0, (), state.ended, state.newest)
    newest = max(state.newest, *(hold[2] for hold in holders))
    return state._replace(holders=holders, newest=newest)


def _same(one: int, other: int) -> bool:
    return one == other or not one or not other


def _replaced(holders: tuple[Mine, ...], old: Mine | None, new: Mine | None) -> tuple[Mine, ...]:
    left = [hold for hold in holders if hold != old]
    if new is not None:
        left.append(new)
    return tuple(sorted(left))
