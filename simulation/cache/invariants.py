"""The cache model checker's safety properties: which results and copies of a key are allowed.

The backing store executes writes one at a time, so their order is known. A result is correct if it
matches the key's state at some moment between the request and the response. That checks
linearizability without searching for an order.
"""

from collections.abc import Iterable
from itertools import pairwise
from typing import Final, NamedTuple

from dss.server.core.mesi import effects as fx
from dss.server.core.mesi.messages import ANY_VERSION, DELETE, INCR, PUT
from dss.server.core.mesi.states import State as LineState

KEY: Final = "k"
LOAD_MS: Final = 600_000
WAIT_MS: Final = 3_000
VERSION_GAP: Final = 1_000
"""The amount by which a key's version numbers jump when its hash slot gets a new owner.

It models the real backing store, where a new owner's versions start from the clock.
"""


class KeyState(NamedTuple):
    """One entry in the history of the model's cache key: a version and its value."""

    version: int
    value: bytes | None
    """The value, or None if the key is missing."""
    maybe_lost: bool = False
    """True if the backing store may have lost the value. Reads may still return the value, but only
    until the first read that misses.
    """

    @property
    def may_be_missing(self) -> bool:
        return self.value is None or self.maybe_lost


History = tuple[KeyState, ...]
"""All the states of the key since the search began, oldest first."""


class ClientOp(NamedTuple):
    """One operation that a client performs at a node."""

    node: int
    kind: str
    value: bytes = b""


def event(op: ClientOp, ref: int, first: KeyState, claim: int) -> fx.Event:
    """Convert a client operation to the input event that `CacheNode` expects.

    A "replace" operation is conditional on the version in `first`, the key's initial state. "fill"
    and "release" use `claim`, the token of the client's exclusive right to load the key after a
    miss.
    """
    kind = op.kind
    if kind == "release":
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
        return fx.Write(ref, KEY, PUT, op.value, if_none_match=(ANY_VERSION,))
    if kind == "replace":
        return fx.Write(ref, KEY, PUT, op.value, if_match=(first.version,))
    assert kind in ("put", "fill"), kind
    return fx.Write(ref, KEY, PUT, op.value, claim=claim if kind == "fill" else 0)


def check_result(
    op: ClientOp,
    result: fx.CacheResult,
    history: History,
    since: int,
    claim: int,
    *,
    may_fail: bool,
) -> History:
    """Assert that a client's result is linearizable, and return the key's updated history.

    `history` lists the key's successive states. If a miss reveals that the backing store has lost
    the value, a state without a value is appended.

    Args:
        since: the index in `history` of the key's state when the operation began.
        claim: for a "fill" (a write after a miss), the token of the lease that allowed the write.
        may_fail: True if the scenario has faults, so that errors are acceptable.
    """
    status, kind = result.status, op.kind
    window = history[since:]
    description = f"{kind} returned {status}, version {result.version}, {result.value!r}"
    if status in (429, 503, 504):
        assert may_fail, f"{description}, although no fault was injected"
        assert status != 504 or kind not in ("get", "load"), description
        return history
    if status == 404:
        assert kind in ("get", "load", "delete"), description
        if any(key_state.value is None for key_state in window):
            return history
        assert any(key_state.maybe_lost for key_state in window), (
            f"{description}, but there was a value"
        )
        return (
            (*history, KeyState(history[-1].version, None)) if history[-1].maybe_lost else history
        )
    if status == 412:
        if kind == "create":
            assert any(key_state.value is not None for key_state in window), (
                f"{description}, but it was missing"
            )
        elif kind == "replace":
            changed = any(m.version != history[0].version or m.may_be_missing for m in window)
            assert changed, f"{description}, but nothing had changed"
        else:
            assert kind == "fill", description
        return history
    if kind in ("get", "load"):
        fits = any((m.version, m.value) == (result.version, result.value) for m in window)
        assert fits, f"{description}, which matches no state since the request: {window}"
        return history
    _check_write_result(op, result, history, since, claim, description)
    return history


def _check_write_result(
    op: ClientOp, result: fx.CacheResult, history: History, since: int, claim: int, description: str
) -> None:
    """Assert that a write took effect between its request and its response.

    For a conditional write, such as "create", also assert that the condition was true.
    """
    for index in range(since + 1, len(history)):
        before, after = history[index - 1], history[index]
        if op.kind == "delete":
            if after.value is None and (before.value is not None or before.maybe_lost):
                return
        elif after.version >= result.version:
            break
    else:
        raise AssertionError(f"{description}, but the backing store never applied it: {history}")
    later_writes = after.version - result.version
    """The number of later writes that reached the backing store in one batch with this write."""
    if op.kind == "incr":
        least = 0 if before.may_be_missing else int(before.value or b"0")
        fits = least < int(result.value) == int(after.value or b"0") - later_writes
        assert fits, f"{description}, but {before} became {after}"
        return
    assert later_writes or after.value == op.value, (
        f"{description}, but the backing store has {after}"
    )
    if op.kind == "create":
        assert before.may_be_missing, f"{description}, but there was {before}"
    elif op.kind == "replace":
        assert before.version == history[0].version, f"{description}, but there was {before}"
    elif op.kind == "fill":
        assert before.version < claim, (
            f"{description}, but the key had changed since load lease {claim}"
        )


def check_writes(history: History, ops: Iterable[ClientOp]) -> None:
    """Assert that no write was applied twice, however often its request arrived."""
    changes = [after for before, after in pairwise(history) if after.version > before.version]
    values = [key_state.value for key_state in changes if key_state.value is not None]
    writes = sum(op.kind not in ("get", "load", "release") for op in ops)
    once = len(set(values)) == len(values) and len(changes) <= writes
    assert once, f"a write has happened twice: {history}"


def check_load_leases(claims: Iterable[int], history: History) -> None:
    """Assert that at most one load lease (the right to fill the key after a miss) is valid.

    `claims` holds the tokens of all leases that clients were granted. A lease ends when the key is
    written or moves to another node, so one of those events must separate any two grants.
    """
    last = 0
    for claim in sorted(claims):
        ended = last // VERSION_GAP < claim // VERSION_GAP
        ended = ended or any(last < key_state.version < claim for key_state in history)
        assert ended, f"load leases {last} and {claim} are both open"
        last = claim


def check_copies(copies: Iterable[tuple[LineState, int]], now: KeyState) -> None:
    """Assert MESI coherence for the nodes' cached copies of the key.

    An Exclusive or Modified copy must be the only one, and every readable copy must have the newest
    version.
    """
    readable = [copy for copy in copies if 0 < copy[0] <= LineState.M]
    if any(state is not LineState.S for state, _ in readable):
        assert len(readable) == 1, f"a copy is not the only one: {readable}"
    for _, version in readable:
        newest = now.value is not None and version == now.version
        assert newest, f"version {version} can be read, but the key is {now}"
