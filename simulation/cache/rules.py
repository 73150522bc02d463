"""The safety properties of the model: which results clients may see, and which copies may exist.

The backing store executes writes one at a time, so their order is known. A result is correct if it
matches the key's state at some moment between the request and the response. That checks
linearizability without searching for an order.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import pairwise
from typing import Final, NamedTuple

from dss.core.mesi import effects as fx
from dss.core.mesi.messages import ANY_VERSION, DELETE, INCR, PUT
from dss.core.mesi.states import State as LineState

KEY: Final = "k"
LOAD_MS: Final = 600_000
WAIT_MS: Final = 3_000
PROCESS_APART: Final = 1_000
"""The gap between the versions of two successive owners of a slot. It models the real store, where
a new owner's versions start from the clock.
"""


class Moment(NamedTuple):
    """The key's state between two changes."""

    version: int
    value: bytes | None
    """The value, or None if the key is missing."""
    forgotten: bool = False
    """True if the store may have lost the value. It stays valid until a client gets a miss."""

    @property
    def may_be_missing(self) -> bool:
        return self.value is None or self.forgotten


Past = tuple[Moment, ...]
"""All the states of the key since the search began, oldest first."""


class Deed(NamedTuple):
    """One operation that a client performs at a node."""

    node: int
    kind: str
    value: bytes = b""


def event(deed: Deed, ref: int, first: Moment, claim: int) -> fx.Event:
    """Convert a client operation to an event for the core.

    `first` is the key's state when the search began, and `claim` is the client's load lease token.
    """
    kind = deed.kind
    if kind == "give back":
        return fx.ReleaseLoadLease(KEY, claim)
    if kind == "get":
        return fx.Read(ref, KEY)
    if kind == "load":
        return fx.ReadOrLoad(ref, KEY, LOAD_MS, WAIT_MS)
    if kind == "delete":
        return fx.Write(ref, KEY, DELETE)
    if kind == "incr":
        return fx.Write(ref, KEY, INCR, delta=1)
    if kind == "create":
        return fx.Write(ref, KEY, PUT, deed.value, if_none_match=(ANY_VERSION,))
    if kind == "replace":
        return fx.Write(ref, KEY, PUT, deed.value, if_match=(first.version,))
    assert kind in ("put", "fill"), kind
    return fx.Write(ref, KEY, PUT, deed.value, claim=claim if kind == "fill" else 0)


def judge(
    deed: Deed, answer: fx.CacheResult, past: Past, since: int, claim: int, *, may_fail: bool
) -> Past:
    """Assert that a result is linearizable. Return the history, with any loss that it revealed.

    Args:
        since: the history's last index when the operation began.
        claim: the load lease token that a "fill" used.
        may_fail: True if the scenario has faults, so that errors are acceptable.
    """
    status, kind = answer.status, deed.kind
    window = past[since:]
    what = f"{kind} answered {status}, version {answer.version}, {answer.value!r}"
    if status in (429, 503, 504):
        assert may_fail, f"{what}, though nothing went wrong"
        assert status != 504 or kind not in ("get", "load"), what
        return past
    if status == 404:
        assert kind in ("get", "load", "delete"), what
        if any(moment.value is None for moment in window):
            return past
        assert any(moment.forgotten for moment in window), f"{what}, but there was a value"
        return (*past, Moment(past[-1].version, None)) if past[-1].forgotten else past
    if status == 412:
        if kind == "create":
            assert any(moment.value is not None for moment in window), f"{what}, but it was missing"
        elif kind == "replace":
            changed = any(m.version != past[0].version or m.may_be_missing for m in window)
            assert changed, f"{what}, but nothing had changed"
        else:
            assert kind == "fill", what
        return past
    if kind in ("get", "load"):
        fits = any((m.version, m.value) == (answer.version, answer.value) for m in window)
        assert fits, f"{what}, which it was at no moment since the question: {window}"
        return past
    _judge_write(deed, answer, past, since, claim, what)
    return past


def _judge_write(
    deed: Deed, answer: fx.CacheResult, past: Past, since: int, claim: int, what: str
) -> None:
    """Assert that the write took effect during the request, and that its condition held."""
    for place in range(since + 1, len(past)):
        before, after = past[place - 1], past[place]
        if deed.kind == "delete":
            if after.value is None and (before.value is not None or before.forgotten):
                return
        elif after.version >= answer.version:
            break
    else:
        raise AssertionError(f"{what}, but main memory has not done it: {past}")
    followed = after.version - answer.version
    """The number of later writes that were combined with this one."""
    if deed.kind == "incr":
        least = 0 if before.may_be_missing else int(before.value or b"0")
        fits = least < int(answer.value) == int(after.value or b"0") - followed
        assert fits, f"{what}, but {before} became {after}"
        return
    assert followed or after.value == deed.value, f"{what}, but main memory has {after}"
    if deed.kind == "create":
        assert before.may_be_missing, f"{what}, but there was {before}"
    elif deed.kind == "replace":
        assert before.version == past[0].version, f"{what}, but there was {before}"
    elif deed.kind == "fill":
        assert before.version < claim, f"{what}, but the key had changed since claim {claim}"


def check_writes(past: Past, deeds: Iterable[Deed]) -> None:
    """Assert that no write was applied twice, however often its request arrived."""
    changes = [after for before, after in pairwise(past) if after.version > before.version]
    values = [moment.value for moment in changes if moment.value is not None]
    writes = sum(deed.kind not in ("get", "load", "give back") for deed in deeds)
    once = len(set(values)) == len(values) and len(changes) <= writes
    assert once, f"a write has happened twice: {past}"


def check_claims(claims: Iterable[int], past: Past) -> None:
    """Assert that a write or a change of home separates any two load leases that clients hold."""
    last = 0
    for claim in sorted(claims):
        ended = last // PROCESS_APART < claim // PROCESS_APART
        ended = ended or any(last < moment.version < claim for moment in past)
        assert ended, f"claims {last} and {claim} are both open"
        last = claim


def check_copies(copies: Iterable[tuple[LineState, int]], now: Moment) -> None:
    """Assert that an E or M copy is the only copy, and that every readable copy is the newest."""
    readable = [copy for copy in copies if 0 < copy[0] <= LineState.M]
    if any(state is not LineState.S for state, _ in readable):
        assert len(readable) == 1, f"a copy is not the only one: {readable}"
    for _, version in readable:
        newest = now.value is not None and version == now.version
        assert newest, f"version {version} can be read, but the key is {now}"
