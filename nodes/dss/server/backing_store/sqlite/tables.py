"""The SQLite schema of the backing store, and the SQL of each operation.

This module manages no threads or files, so the simulation can run it on an in-memory database.
ledger.py explains how each operation checks for lost data and for a change of owner.

Schema version 1 (`PRAGMA user_version`) has these tables:

* `lines(key, version, value, content_type, expires_unix_ms)`: the cached values.
* `slots(slot, epoch, owner, sequence)`: the process that owns each hash slot, the version of its
  hash ring (`epoch`), and the newest value version used in the slot (`sequence`).
* `floors(slot, floor)`: after a data loss, values with a version up to `floor` count as missing.
* `meta(name, value)`: the cluster's id, the installation's mark and any challenge (tenancy.py), and
  its highest fencing tokens (services/rollback/).

last_write.py adds a table and two names in `meta`.
"""

import sqlite3
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, Final

from dss.base.control_keys import is_control_key
from dss.base.errors import ConfigProblem
from dss.server.backing_store import batching, listing
from dss.server.backing_store.batching import Operation
from dss.server.backing_store.ledger import NO_RENEWAL, Stamp
from dss.server.backing_store.listing import KeyQuery, ScannedLine
from dss.server.backing_store.ports import KeyPage, Owner, Stored
from dss.server.backing_store.tenancy import Marking, Tenancy, parse_marking, stored_form
from dss.server.common import internal_limits

MEMORY_EVICTED_MAX: Final = 16_384
"""How many values SQLite evicts in one transaction. All other nodes wait for the database lock
meanwhile.
"""
SCHEMA_VERSION: Final = 1
SWEEP_ROWS_MAX: Final = 2 * internal_limits.MEMORY_BATCH_OPS_MAX
"""The most expired rows that one sweep deletes. It exceeds the number of writes in a batch, so
expired values never pile up.
"""
_ROW_BYTES: Final = 48
"""The approximate overhead of one row: its numbers, headers and index entries."""

_SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS meta (name TEXT PRIMARY KEY, value TEXT NOT NULL) WITHOUT ROWID;
CREATE TABLE IF NOT EXISTS slots (
  slot INTEGER PRIMARY KEY, epoch INTEGER NOT NULL, owner TEXT NOT NULL,
  sequence INTEGER NOT NULL);
CREATE TABLE IF NOT EXISTS lines (
  key TEXT PRIMARY KEY, version INTEGER NOT NULL, value BLOB NOT NULL,
  content_type TEXT NOT NULL, expires_unix_ms INTEGER NOT NULL);
CREATE INDEX IF NOT EXISTS lines_by_expiry ON lines (expires_unix_ms)
  WHERE expires_unix_ms > 0;
"""
_FLOORS: Final = (
    "CREATE TABLE IF NOT EXISTS floors (slot INTEGER PRIMARY KEY, floor INTEGER NOT NULL)"
)

Outcome = tuple[int, bool, Any]
"""The result of an operation: (status, whether it restored the lost ownership record of its hash
slot, return value).
"""


def prepare(database: sqlite3.Connection, cluster_id: str) -> None:
    """Create any missing tables, and check that the database belongs to this cluster.

    Raises:
        ConfigProblem: the file belongs to another cluster, or to a later release.
    """
    version = database.execute("PRAGMA user_version").fetchone()[0]
    if version not in (0, SCHEMA_VERSION):
        raise ConfigProblem(
            f"its schema version is {version}, but this release supports {SCHEMA_VERSION}"
        )
    if version == 0:
        database.executescript(f"{_SCHEMA}; PRAGMA user_version={SCHEMA_VERSION};")
    database.execute(_FLOORS)
    database.execute("INSERT OR IGNORE INTO meta VALUES ('cluster_id', ?)", (cluster_id,))
    found = database.execute("SELECT value FROM meta WHERE name='cluster_id'").fetchone()[0]
    if found != cluster_id:
        raise ConfigProblem(f"it belongs to cluster {found!r}, not {cluster_id!r}")


def verify_mark(database: sqlite3.Connection, tenancy: Tenancy) -> None:
    """Bring the file's mark up to date, or raise ConfigProblem if it is foreign."""
    marking = read_marking(database)
    mark = marking.mark
    if tenancy.answers(marking):
        with suppress(sqlite3.OperationalError):
            swap_marking(database, marking, Marking(mark))
    if (wanted := tenancy.wanted(mark)) != mark:
        with suppress(sqlite3.OperationalError):  # A full disk can still serve reads.
            database.execute("INSERT OR IGNORE INTO meta VALUES ('installation', '')")
            database.execute(
                "UPDATE meta SET value=? WHERE name='installation' AND value=?",
                (stored_form(wanted), stored_form(mark)),
            )
        mark = read_marking(database).mark
    if refusal := tenancy.check(mark):
        raise ConfigProblem(refusal)


def read_marking(database: sqlite3.Connection) -> Marking:
    stored, challenge, is_used = database.execute(
        "SELECT (SELECT value FROM meta WHERE name='installation'),"
        " (SELECT value FROM meta WHERE name='challenge'), EXISTS (SELECT 1 FROM slots)"
    ).fetchone()
    return parse_marking(stored or "", challenge or "", is_used=is_used)


def swap_marking(database: sqlite3.Connection, old: Marking, new: Marking) -> bool:
    """Store `new` and return True, if the file's marking is `old`."""
    with database:
        database.execute("BEGIN IMMEDIATE")
        if read_marking(database) != old:
            return False
        database.execute(
            "INSERT OR REPLACE INTO meta VALUES ('installation', ?), ('challenge', ?)", new.fields()
        )
    return True


def apply(
    database: sqlite3.Connection, operation: Operation
) -> Outcome | dict[int, int] | KeyPage | Owner | int | bytes | None:
    """Execute one backing store operation, and return its result.

    An ACQUIRE operation, which takes ownership of hash slots, has the result of `acquire_slots`.
    """
    if operation.kind == batching.ACQUIRE:
        now_us = time.time_ns() // 1_000
        return acquire_slots(
            database,
            *operation.owner,
            operation.slots,
            now_us,
            operation.predecessor,
            operation.acknowledged,
        )
    if operation.kind == batching.KEYS:
        assert operation.query is not None
        return keys(database, operation.query, batching.unix_ms())
    if operation.kind == batching.OWNER:
        return slot_owner(database, operation.slot)
    if operation.kind == batching.USAGE:
        return excess_bytes(database, 0)
    if operation.kind in (batching.TOKENS, batching.SAVE_TOKENS):
        return _tokens(database, operation)
    assert operation.stamp is not None
    if operation.kind == batching.READ:
        return read(database, operation.stamp, operation.key)
    if operation.kind == batching.FENCE:
        return fence(database, operation.stamp, operation.key, operation.version)
    if operation.kind == batching.DELETE:
        return delete(database, operation.stamp, operation.key, operation.version)
    assert operation.stored is not None
    return write(database, operation.stamp, operation.key, operation.stored)


def _tokens(database: sqlite3.Connection, operation: Operation) -> bytes | None:
    """Read or replace an installation's record of fencing tokens."""
    name = f"tokens of {operation.key}"
    if operation.stored is not None:
        record = operation.stored.value.decode()
        database.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (name, record))
        return None
    row = database.execute("SELECT value FROM meta WHERE name=?", (name,)).fetchone()
    return str(row[0]).encode() if row else b""


def acquire_slots(
    database: sqlite3.Connection,
    owner: str,
    epoch: int,
    slots: tuple[int, ...],
    at_least: int,
    predecessor: str | None = None,
    acknowledged: dict[int, int] | None = None,
) -> dict[int, int] | None:
    """Make `owner` the owner of these hash slots, and return each slot's new sequence number.

    Later writes to a slot must have a version above its sequence number.

    Args:
        epoch: the version of the caller's hash ring. If a slot was already acquired with a newer
            one, the result is None.
        at_least: the minimum sequence number. The caller passes the Unix time in microseconds, so
            that versions do not repeat even after a data loss (ledger.py).
        predecessor: if not None, the first slot must have this owner, or already have `owner`.
        acknowledged: a slot whose sequence is below its number here has lost writes.
    """
    numbers: dict[int, int] = {}
    is_takeover = predecessor is not None and slots
    if is_takeover and slot_owner(database, slots[0]).name not in (predecessor, owner):
        return numbers
    for slot in slots:
        row = database.execute("SELECT epoch, sequence FROM slots WHERE slot=?", (slot,)).fetchone()
        if row is not None and row[0] > epoch:
            return None
        numbers[slot] = max(at_least, row[1] + 1) if row else at_least
        if row is None or row[1] < (acknowledged or {}).get(slot, 0):
            _set_floor(database, slot, numbers[slot])
        _set_slot(database, slot, epoch, owner, numbers[slot])
    return numbers


def slot_owner(database: sqlite3.Connection, slot: int) -> Owner:
    row = database.execute("SELECT owner, sequence FROM slots WHERE slot=?", (slot,)).fetchone()
    return Owner(*row) if row else Owner("", 0)


def read(database: sqlite3.Connection, stamp: Stamp, key: str) -> Outcome:
    status, _, floor = _check(database, stamp)
    return status, False, _line(database, key, floor) if status == batching.OK else None


def fence(database: sqlite3.Connection, stamp: Stamp, key: str, version: int) -> Outcome:
    status, renewed, sequence, floor = _check_and_renew(database, stamp)
    if status != batching.OK:
        return status, False, None
    if version > sequence:
        _advance(database, stamp.slot, version)
    return batching.OK, renewed, _line(database, key, floor)


def write(database: sqlite3.Connection, stamp: Stamp, key: str, stored: Stored) -> Outcome:
    status, renewed, sequence, floor = _check_and_renew(database, stamp)
    if status != batching.OK or stored.version <= sequence:
        return status or batching.STALE, renewed, False
    existed = _exists(database, key, floor)
    database.execute(
        "INSERT INTO lines (key, version, value, content_type, expires_unix_ms)"
        " VALUES (?, ?, ?, ?, ?) ON CONFLICT (key) DO UPDATE SET version=excluded.version,"
        " value=excluded.value, content_type=excluded.content_type,"
        " expires_unix_ms=excluded.expires_unix_ms",
        (key, stored.version, stored.value, stored.content_type, stored.expires_unix_ms),
    )
    _advance(database, stamp.slot, stored.version)
    return batching.OK, renewed, existed


def delete(database: sqlite3.Connection, stamp: Stamp, key: str, version: int) -> Outcome:
    status, renewed, sequence, floor = _check_and_renew(database, stamp)
    if status != batching.OK or version <= sequence:
        return status or batching.STALE, renewed, False
    existed = _exists(database, key, floor)
    database.execute("DELETE FROM lines WHERE key=?", (key,))
    _advance(database, stamp.slot, version)
    return batching.OK, renewed, existed


def keys(database: sqlite3.Connection, query: KeyQuery, now_unix_ms: int) -> KeyPage:
    """Return one page of keys in index order. The cursor is the last key of the previous page."""
    after_cursor = query.after + "\0" if query.after else ""
    rows = database.execute(
        "SELECT key, version, length(value), expires_unix_ms, content_type FROM lines"
        " WHERE key >= ? ORDER BY key",
        (max(query.prefix, after_cursor),),
    )
    found: list[ScannedLine] = []
    size, after = 0, ""
    for key, version, length, expires_unix_ms, content_type in rows:
        if not key.startswith(query.prefix):
            break
        found.append(ScannedLine(key, version, expires_unix_ms, content_type))
        size += length
        if len(found) == query.limit or size > listing.BYTES_MAX:
            after = key
            break
    floors = database.execute(
        "SELECT slot, coalesce(floor, 0) FROM slots LEFT JOIN floors USING (slot)"
    )
    return listing.page(found, dict(floors), now_unix_ms, after)


def sweep(database: sqlite3.Connection, now_unix_ms: int) -> bool:
    """Delete a bounded number of expired values. Return True if more may remain."""
    before = (now_unix_ms - batching.EXPIRED_RETENTION_MS,)
    some = "FROM lines WHERE expires_unix_ms > 0 AND expires_unix_ms < ?"
    if database.execute(f"SELECT 1 {some} LIMIT 1", before).fetchone() is None:
        return False  # nothing to do, so avoid taking the write lock
    removed = database.execute(
        f"DELETE FROM lines WHERE key IN (SELECT key {some} LIMIT {SWEEP_ROWS_MAX})",  # noqa: S608
        before,
    ).rowcount
    return removed == SWEEP_ROWS_MAX


def evict_oldest(database: sqlite3.Connection, written: Iterable[str], bytes_max: int) -> None:
    """Evict the least recently written values until the database's data fits in `bytes_max`.

    One call evicts a limited number, so check `excess_bytes` to see whether more must go. The hash
    slots' ownership and version records are never evicted, because failover and the rejection of
    delayed writes depend on them. Control state moves to the end of the order instead.

    Args:
        written: the keys written in this transaction. Rows are evicted in rowid order, and an
            overwrite keeps its old rowid, so these rows first get new, highest rowids.
    """
    _move_to_end(database, written)
    left = MEMORY_EVICTED_MAX
    while left and (excess := excess_bytes(database, bytes_max)):
        oldest = database.execute(
            "SELECT key, length(value) + 2 * length(key) + length(content_type) FROM lines"
            " ORDER BY rowid LIMIT ?",
            (left,),
        )
        evicted, spared = [], []
        while excess > 0 and (row := oldest.fetchone()):
            if is_control_key(row[0]):
                spared.append(row[0])
            else:
                evicted.append(row[:1])
                excess -= row[1] + _ROW_BYTES
        oldest.close()
        left -= len(evicted) + len(spared)
        if not evicted and left:  # Only control state remains.
            return
        _move_to_end(database, spared)
        database.executemany("DELETE FROM lines WHERE key=?", evicted)


def _move_to_end(database: sqlite3.Connection, keys: Iterable[str]) -> None:
    database.executemany(
        "UPDATE lines SET rowid = (SELECT max(rowid) FROM lines) + 1 WHERE key=?",
        [(key,) for key in keys],
    )


def excess_bytes(database: sqlite3.Connection, bytes_max: int) -> int:
    """Return the number of bytes by which the used pages exceed `bytes_max`, or 0."""
    pages, free, size = (
        int(database.execute(f"PRAGMA {name}").fetchone()[0])
        for name in ("page_count", "freelist_count", "page_size")
    )
    return max(0, (pages - free) * size - bytes_max)


def free_bytes(database: sqlite3.Connection) -> int:
    """Return the size of the file's free pages, which new values use before the file grows."""
    free, size = (
        int(database.execute(f"PRAGMA {name}").fetchone()[0])
        for name in ("freelist_count", "page_size")
    )
    return free * size


def _check(database: sqlite3.Connection, stamp: Stamp) -> tuple[int, int, int]:
    """Check that the calling process still owns its hash slot, and that the slot has lost no data.

    `stamp` names the process and the slot. Return (status, sequence, floor). The status is OK,
    NOT_OWNER or DATA_LOST. `sequence` is the version of the slot's newest write. Values with a
    version up to `floor` may be stale, and must be treated as missing.
    """
    row = database.execute(
        "SELECT owner, epoch, sequence, floor FROM slots LEFT JOIN floors USING (slot)"
        " WHERE slot=?",
        (stamp.slot,),
    ).fetchone()
    lost_status = batching.NOT_OWNER if stamp.acquired == NO_RENEWAL else batching.DATA_LOST
    if row is None:
        return lost_status, 0, 0
    owner, epoch, sequence, floor = row
    if owner == stamp.owner:
        status = batching.OK if sequence >= stamp.acknowledged else lost_status
    elif epoch > stamp.epoch or sequence >= stamp.acquired:
        status = batching.NOT_OWNER
    else:
        status = lost_status
    return status, sequence, floor or 0


def _check_and_renew(database: sqlite3.Connection, stamp: Stamp) -> tuple[int, bool, int, int]:
    """Check that the calling process still owns its hash slot, and recover from any data loss.

    `stamp` names the process and the slot. After a data loss, the process is registered as the
    owner again, and the values that may be stale are deleted or treated as missing.

    Return (OK or NOT_OWNER, whether data was lost, the version of the slot's newest write, the
    version up to which values are treated as missing).
    """
    status, sequence, floor = _check(database, stamp)
    if status != batching.DATA_LOST:
        return status, False, sequence, floor
    journal, was_owner = stamp.journal, slot_owner(database, stamp.slot).name == stamp.owner
    _set_slot(database, stamp.slot, stamp.epoch, stamp.owner, stamp.sent)
    if journal is not None and was_owner and sequence >= journal.horizon:
        lost = [(key,) for key, version in journal.versions.items() if version > sequence]
        database.executemany("DELETE FROM lines WHERE key=?", lost)
        return batching.OK, True, stamp.sent, floor
    _set_floor(database, stamp.slot, stamp.sent)
    return batching.OK, True, stamp.sent, stamp.sent


def _set_slot(
    database: sqlite3.Connection, slot: int, epoch: int, owner: str, sequence: int
) -> None:
    database.execute(
        "INSERT OR REPLACE INTO slots (slot, epoch, owner, sequence) VALUES (?, ?, ?, ?)",
        (slot, epoch, owner, sequence),
    )


def _set_floor(database: sqlite3.Connection, slot: int, floor: int) -> None:
    database.execute("INSERT OR REPLACE INTO floors (slot, floor) VALUES (?, ?)", (slot, floor))


def _advance(database: sqlite3.Connection, slot: int, version: int) -> None:
    database.execute("UPDATE slots SET sequence=? WHERE slot=?", (version, slot))


def _line(database: sqlite3.Connection, key: str, floor: int) -> Stored | None:
    row = database.execute(
        "SELECT value, version, content_type, expires_unix_ms FROM lines"
        " WHERE key=? AND version > ?",
        (key, floor),
    ).fetchone()
    return None if row is None else Stored(*row)


def _exists(database: sqlite3.Connection, key: str, floor: int) -> bool:
    return (
        database.execute(
            "SELECT 1 FROM lines WHERE key=? AND version > ?"
            " AND (expires_unix_ms = 0 OR expires_unix_ms > ?)",
            (key, floor, batching.unix_ms()),
        ).fetchone()
        is not None
    )
