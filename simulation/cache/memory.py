"""The cache model checker's backing store, which runs the production SQL.

The store's contents are an immutable tuple of rows, so that they can be part of each state that the
checker explores. Each operation takes such a tuple and returns a new one.
"""

import sqlite3
import weakref
from typing import Any, Final

import msgspec
from msgspec.structs import astuple

from dss.server.backing_store import batching
from dss.server.backing_store.ledger import Stamp
from dss.server.backing_store.ports import Stored
from dss.server.backing_store.sqlite import tables
from dss.server.core.mesi import effects as fx
from dss.server.core.mesi.messages import Record

Operation = fx.ReadStore | fx.WriteStore | fx.DeleteStore | fx.FenceStore
Rows = tuple[tuple[tuple[Any, ...], ...], ...]
"""The backing store's contents: the rows of its three SQL tables.

In order, these are `slots` (hash slot owners), `floors` (version limits that reject late writes)
and `lines` (cached values).
"""
EMPTY: Final[Rows] = ((), (), ())
_TABLES: Final = ("slots", "floors", "lines")
_COLUMNS: Final = (4, 2, 5)


class Outcome(msgspec.Struct, frozen=True):
    """The backing store's rows after one operation, and the result to deliver to the cache node."""

    rows: Rows
    result: fx.StoreRead | fx.StoreWritten | fx.StoreFailed
    acknowledged: int = 0
    """The write version that the store has acknowledged. The node records it with the result."""
    written: bool = False


class BackingStore:
    """The cache model checker's database, which stands in for the store behind the cache nodes.

    Its operations are deterministic, so their outcomes are memoized.
    """

    def __init__(self) -> None:
        self._database = sqlite3.connect(":memory:", isolation_level=None, check_same_thread=False)
        weakref.finalize(self, self._database.close)
        tables.prepare(self._database, "checked")
        self._done: dict[tuple[Rows, Stamp, Operation], Outcome] = {}
        self._acquired: dict[tuple[Rows, str, int, int, str | None], tuple[Rows, int]] = {}

    def apply(self, rows: Rows, stamp: Stamp, operation: Operation) -> Outcome:
        memo_key = rows, stamp, operation
        done = self._done.get(memo_key)
        if done is None:
            self._put(rows)
            done = self._done[memo_key] = self._execute(stamp, operation)
        return done

    def acquire_slots(
        self, rows: Rows, owner: str, slot: int, at_least: int, predecessor: str | None
    ) -> tuple[Rows, int]:
        """Make a cache process the owner of a hash slot in the backing store.

        `owner` is that process's name. In a failover, the slot must be owned by `predecessor`.

        Return the store's new rows and the slot's new sequence number, which the version of every
        later write must exceed. The number is 0 if the slot was not acquired.
        """
        memo_key = rows, owner, slot, at_least, predecessor
        acquired = self._acquired.get(memo_key)
        if acquired is None:
            self._put(rows)
            numbers = tables.acquire_slots(self._database, owner, 1, (slot,), at_least, predecessor)
            assert numbers is not None
            acquired = self._acquired[memo_key] = self._rows(), numbers.get(slot, 0)
        return acquired

    def _execute(self, stamp: Stamp, operation: Operation) -> Outcome:
        database, key, txn = self._database, operation.key, operation.txn
        version = 0 if type(operation) is fx.ReadStore else operation.version  # type: ignore[union-attr]
        found: Any
        if type(operation) is fx.ReadStore:
            status, _, found = tables.read(database, stamp, key)
            if status == batching.DATA_LOST:
                status, _, found = tables.fence(database, stamp, key, 0)
        elif type(operation) is fx.FenceStore:
            status, _, found = tables.fence(database, stamp, key, version)
        elif type(operation) is fx.DeleteStore:
            status, _, found = tables.delete(database, stamp, key, version)
        else:
            assert type(operation) is fx.WriteStore
            stored = Stored(operation.value, version, operation.content_type, 0)
            status, _, found = tables.write(database, stamp, key, stored)
        rows = self._rows()
        if status != batching.OK:
            lost = status == batching.NOT_OWNER
            reason = "another owner" if lost else "overtaken"
            return Outcome(rows, fx.StoreFailed(key, txn, False, reason, lost))
        if type(operation) in (fx.ReadStore, fx.FenceStore):
            record = Record(*astuple(found)) if found else None
            return Outcome(rows, fx.StoreRead(key, txn, record), version)
        return Outcome(rows, fx.StoreWritten(key, txn, found), version, written=True)

    def _put(self, rows: Rows) -> None:
        for name, columns, here in zip(_TABLES, _COLUMNS, rows, strict=True):
            self._database.execute(f"DELETE FROM {name}")  # noqa: S608
            marks = ", ".join("?" * columns)
            self._database.executemany(f"INSERT INTO {name} VALUES ({marks})", here)  # noqa: S608

    def _rows(self) -> Rows:
        return tuple(
            tuple(self._database.execute(f"SELECT * FROM {name}"))  # noqa: S608
            for name in _TABLES
        )
