"""Encoding and decoding of the lock state machine's snapshots.

A snapshot consists of msgpack arrays, with fields identified by position. Version 3 is written.
Version 2, which earlier releases wrote at feature level 1, lacks the level and some last fields of
the rows, and is read with their defaults. No release wrote version 1.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from itertools import batched
from sys import intern
from typing import Any, Final

import msgspec

from dss.base.errors import CorruptData
from dss.base.levels import BASE_LEVEL
from dss.server.common.internal_limits import SNAPSHOT_PIECE_ROWS
from dss.server.core.locks.history import Hold
from dss.server.core.locks.idempotency_keys import KeyEntry, KeyRow
from dss.server.core.locks.sizes import hold_text_bytes, size_of, size_of_pending_result
from dss.server.core.locks.state import Lock, LockState, Session
from dss.server.core.locks.waiters import Reservation, Waiter
from dss.server.core.machine import SnapshotData, array_header, check_snapshot_level, swap_state

SNAPSHOT_VERSION: Final = 3
_OLDEST_VERSION: Final = 2

_ResultRow = tuple[int, int, Any]


class _ReservationRow(msgspec.Struct, array_like=True, frozen=True):
    owner: str
    names: tuple[str, ...]
    ticket: int
    since_ms: int
    until_ms: int = 0
    """When the reserved wait queue position expires. Absent in snapshot version 2."""


class _SessionRow(msgspec.Struct, array_like=True, frozen=True):
    id: str
    name: str
    ttl_ms: int
    deadline_ms: int
    renewals: int
    acked_seq: int
    results: list[_ResultRow]
    reservations: list[_ReservationRow]
    process: str = ""
    """Absent below feature level 5, like `revoked`."""
    revoked: tuple[tuple[str, int], ...] = ()


_LockRow = tuple[str, str, int, list[Hold]]


class _WaiterRow(msgspec.Struct, array_like=True, frozen=True):
    ticket: int
    names: tuple[str, ...]
    session: str
    owner: str
    kind: str
    mode: str
    permits: int
    limit: int
    priority: int
    since_ms: int
    deadline_ms: int
    joined_ms: int
    confirm_ms: int
    index: int
    position: int
    seq: int
    key: str
    duplicates: list[tuple[int, int]] | None = None
    """The (log index, position in the entry) of earlier attempts of the same request. Absent in
    snapshot version 2.
    """
    campaign: bool = False
    """Absent below feature level 5."""


class _State(msgspec.Struct, array_like=True, frozen=True):
    """The top-level fields of a lock snapshot in format version 3.

    `token`, `ticket` and `events` are the counters for fencing tokens, waiters and lock events.
    `floor_ms` is the time of the last leader change, and `keys` holds the idempotency keys. `level`
    is the feature level (base/levels.py), which format version 2 lacks.

    A new field must go last and have a default.
    """

    version: int
    token: int
    ticket: int
    floor_ms: int
    sessions: Iterable[_SessionRow]
    locks: Iterable[_LockRow]
    waiters: Iterable[_WaiterRow]
    history: Iterable[Hold]
    keys: Iterable[KeyRow]
    events: int
    level: int = BASE_LEVEL


_FIELDS: Final = _WaiterRow.__struct_fields__
_number: Final = msgspec.msgpack.Decoder(int)
_ROWS: Final[dict[str, msgspec.msgpack.Decoder[Any]]] = {
    "sessions": msgspec.msgpack.Decoder(list[_SessionRow]),
    "locks": msgspec.msgpack.Decoder(list[_LockRow]),
    "waiters": msgspec.msgpack.Decoder(list[_WaiterRow]),
    "history": msgspec.msgpack.Decoder(list[Hold]),
    "keys": msgspec.msgpack.Decoder(list[KeyRow]),
}
_REPLACED: Final = (
    "level", "last_token", "last_ticket", "floor_ms", "sessions_by_id", "locks_by_name",
    "waiters_by_ticket", "unconfirmed", "_reservations", "_due", "_due_serial", "held",
    "results_bytes", "waits_bytes", "ended_holds", "keys", "text_bytes",
)  # fmt: skip
"""The attributes that installing a snapshot replaces. The metric counters are left alone."""

_encode: Final = msgspec.msgpack.Encoder().encode
_Section = tuple[Collection[Any], Callable[[Any], Any]]


def encode(state: LockState) -> bytes:
    """Encode `state` as a snapshot. Equal states produce equal bytes."""
    return b"".join(pieces(state))


def pieces(state: LockState) -> Iterator[bytes]:
    """Encode `state` incrementally, with at most SNAPSHOT_PIECE_ROWS rows per piece.

    `state` must not be modified until the last piece has been produced. Calling `install` on
    `state` in the meantime is safe, but the caller must then discard the pieces.
    """
    check_snapshot_level(state.level)
    head = (SNAPSHOT_VERSION, state.last_token, state.last_ticket, state.floor_ms)
    sections: tuple[_Section, ...] = (
        (state.sessions_by_id.values(), _session_row),
        (state.locks_by_name.values(), _lock_row),
        (state.waiters_by_ticket.values(), _waiter_row),
        (state.ended_holds.rows(), _identity),
        (state.keys.items(), _key_row),
    )
    return _pieces(head, sections, (state.journal.newest, state.level))


def _pieces(
    head: Collection[int], sections: Collection[_Section], tail: Collection[int]
) -> Iterator[bytes]:
    yield array_header(len(head) + len(sections) + len(tail)) + b"".join(map(_encode, head))
    for rows, row_of in sections:
        yield array_header(len(rows))
        for chunk in batched(rows, SNAPSHOT_PIECE_ROWS, strict=False):
            yield _encode([row_of(each) for each in chunk])[len(array_header(len(chunk))) :]
    yield b"".join(map(_encode, tail))


def _identity(row: Any) -> Any:
    return row


def _waiter_row(waiter: Waiter) -> Sequence[Any]:
    return [getattr(waiter, field) for field in _FIELDS]


def _key_row(item: tuple[str, KeyEntry]) -> KeyRow:
    key, entry = item
    return (key, entry.digest, entry.until_ms, *entry.result)


def _session_row(session: Session) -> Sequence[Any]:
    results = [(seq, *result) for seq, result in (session.results or {}).items()]
    reservations = [
        (each.owner, each.names, each.ticket, each.since_ms, each.until_ms)
        for each in (session.reservations or {}).values()
    ]
    row = (
        session.id, session.name, session.ttl_ms, session.deadline_ms, session.renewals,
        session.acked_seq, results, reservations,
    )  # fmt: skip
    return (*row, session.process, session.revoked) if session.process or session.revoked else row


def _lock_row(lock: Lock) -> _LockRow:
    held = bool(lock.holders)
    return (
        lock.name, lock.mode if held else "", lock.limit if held else 0,
        list(lock.holders.values()),
    )  # fmt: skip


def decode(data: SnapshotData) -> LockState:
    """Decode a snapshot into a new state. Raise CorruptData if `data` is not a lock snapshot."""
    try:
        (version, *_) = msgspec.msgpack.decode(data, type=list[msgspec.Raw])
        number = msgspec.msgpack.decode(version, type=int)
        if number not in (_OLDEST_VERSION, SNAPSHOT_VERSION):
            raise CorruptData(
                f"the lock group's snapshot has version {number}, this node reads "
                f"{_OLDEST_VERSION} to {SNAPSHOT_VERSION}: run the newer release"
            )
        state = LockState()
        _fill(state, _decode_state(data))
    except (msgspec.DecodeError, msgspec.ValidationError, ValueError) as error:
        raise CorruptData(f"this is not a snapshot of the lock group: {error}") from error
    return state


def install(state: LockState, fresh: LockState) -> None:
    """Replace the contents of `state` with those of `fresh`, which `decode` returned."""
    swap_state(state, fresh, _REPLACED)
    state.journal.reset(fresh.journal.newest)


def _decode_state(data: SnapshotData) -> _State:
    """Decode a version 2 or 3 snapshot in chunks, so that a large one does not hog the GIL."""
    parts = msgspec.msgpack.decode(data, type=list[msgspec.Raw])
    fields = dict(zip(_State.__struct_fields__, parts, strict=False))
    if "events" not in fields:
        raise ValueError(f"it has only {len(parts)} fields")
    values: dict[str, Any] = {
        name: _rows(part, _ROWS[name]) if name in _ROWS else _number.decode(part)
        for name, part in fields.items()
    }
    return _State(**values)


def _rows(section: msgspec.Raw, decoder: msgspec.msgpack.Decoder[list[Any]]) -> Iterator[Any]:
    """Decode rows on demand, because they take more memory than the state built from them."""
    rows = msgspec.msgpack.decode(section, type=list[msgspec.Raw])
    for start in range(0, len(rows), SNAPSHOT_PIECE_ROWS):
        chunk = rows[start : start + SNAPSHOT_PIECE_ROWS]
        yield from decoder.decode(array_header(len(chunk)) + b"".join(chunk))


def _fill(state: LockState, found: _State) -> None:
    """Populate the empty `state` from a decoded snapshot, rebuilding its indexes."""
    state.level = found.level
    state.last_token = found.token
    state.last_ticket = found.ticket
    state.floor_ms = found.floor_ms
    for saved in found.sessions:
        session = Session(
            saved.id, saved.name, saved.ttl_ms, saved.deadline_ms, saved.renewals, {}, {},
            acked_seq=saved.acked_seq, process=saved.process, revoked=saved.revoked,
        )  # fmt: skip
        if saved.results:
            session.results = {seq: (status, body) for seq, status, body in saved.results}
            session.results_bytes = sum(map(size_of, session.results.values()))
        for row in saved.reservations:
            reservation = Reservation(
                row.ticket, saved.id, row.owner, row.names, row.since_ms, row.until_ms
            )  # fmt: skip
            state.add_reservation(reservation, session)
        state.sessions_by_id[saved.id] = session
    state.results_bytes = sum(each.results_bytes for each in state.sessions_by_id.values())
    for name, mode, limit, holds in found.locks:
        _fill_lock(state, Lock(name, intern(mode), {}, limit=limit), holds)
    for each in found.waiters:
        waiter = Waiter(*[getattr(each, field) for field in _FIELDS])
        state.enqueue(waiter, state.sessions_by_id[waiter.session])
    state.ended_holds.restore(found.history)
    state.keys.restore(found.keys, partial(_size_of_keyed, state))
    state.journal.reset(found.events)
    state.rebuild_due()


def _size_of_keyed(state: LockState, result: tuple[int, Any]) -> int:
    status, ticket = result
    return (
        size_of(result) if status else size_of_pending_result(state.waiters_by_ticket[ticket].names)
    )


def _fill_lock(state: LockState, lock: Lock, holds: list[Hold]) -> None:
    state.locks_by_name[lock.name] = lock
    state.held += len(holds)
    for hold in holds:
        session = state.sessions_by_id[hold.session]
        if hold.owner == session.id:
            hold.owner = session.id
            lock.holders[session.default_holder] = hold
        else:
            lock.holders[session.id, hold.owner] = hold
        # Share the strings, so that a restored lock uses no more memory than one granted here.
        hold.name, hold.session, hold.session_name = lock.name, session.id, session.name
        hold.mode = lock.mode if lock.mode == hold.mode else intern(hold.mode)
        lock.used += hold.permits if lock.mode == "semaphore" else 0
        session.holds[hold.token] = hold
        state.text_bytes += hold_text_bytes(hold)
        if hold.confirm_by_ms:
            state.unconfirmed[hold.token] = hold
