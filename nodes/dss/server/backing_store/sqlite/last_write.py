"""Notices at startup that the SQLite file is older than the one that this cache node last wrote.

After a commit, the node records its last write in its own data directory. The record is never
ahead of the database, because the commit is durable first. It is synced only at a clean stop, so a
power loss can make it outdated, which merely hides the newest writes from the check.

A file lacks the recorded write if the hash slot's sequence is below the write's version, or if an
acquisition has skipped that version. A slot with another floor belongs to another file, such as one
that was created after a deletion. Such a file is not older, and tenancy.py decides about it.

The node that notices an older file notes the missing write in that file, so that the other cache
nodes stop too. Earlier releases ignore the record, the note and the table `acquisitions`, and never
lower a sequence.
"""

import os
import sqlite3
import struct
import time
import zlib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

from dss.base.errors import ConfigProblem
from dss.server.backing_store.sqlite import wal_file
from dss.server.backing_store.tenancy import OLDER

RECORD_NAME: Final = "last-write"
ACQUISITIONS_KEPT: Final = 8
"""A slot can change owners this often before the node that last wrote it checks the file."""
RECORD_INTERVAL_S: Final = 0.01
"""A busy node records a write at most this often, so that the record costs no throughput."""
ADVICE: Final = (
    "it lacks acknowledged writes, as an older copy does. Stop the cache nodes, and put the latest "
    "file back, with its -wal file. To continue with this one, in which changed and deleted values "
    f"reappear: dss store adopt {OLDER}"
)
_WRITES: Final = struct.Struct("<6Q")
_CRC_BYTES: Final = 4
_ACQUISITIONS: Final = (
    "CREATE TABLE IF NOT EXISTS acquisitions (slot INTEGER, sequence INTEGER,"
    " previous INTEGER NOT NULL, PRIMARY KEY (slot, sequence)) WITHOUT ROWID"
)


class Write(NamedTuple):
    """An acknowledged write or delete, with the floor that its slot had. Version 0 means none."""

    slot: int = 0
    floor: int = 0
    version: int = 0


class LastWrite:
    """The record in one cache node's data directory. All methods block, and run on one thread.

    Args:
        directory: the node's data directory. Without one, the record lasts as long as the process.
    """

    def __init__(self, database: Path, directory: Path | None) -> None:
        self._database = database
        self._path = directory / RECORD_NAME if directory else None
        self._fd: int | None = None
        self._last = Write()
        self._checkpointed = Write()
        """A write that the database holds even without its `-wal` file."""
        self._salt = b""
        self._before_salt = Write()
        """The last write when the `-wal` file was seen with `_salt`."""
        self._is_verified = False
        self._unrecorded: tuple[int, int] | None = None
        """The slot and version of a write that is newer than `_last`."""
        self._record_at = 0.0

    def check_before_opening(self, *, accept: bool) -> None:
        """Raise ConfigProblem if only the database is older, beside the latest `-wal` file.

        Opening that pair would mix their pages, and use up the file that the latest database needs.
        """
        self._last, self._checkpointed = self._load()
        is_mixed = False
        if self._checkpointed.version and wal_file.salt(self._database):
            with suppress(sqlite3.Error), wal_file.both_views(self._database) as both:
                is_mixed = _lacks(both, self._checkpointed, "alone") and not _lacks(
                    both, self._last
                )
        if is_mixed and not accept:
            raise ConfigProblem(ADVICE)
        if is_mixed:
            wal_file.set_aside(self._database)

    def check(self, database: sqlite3.Connection, *, accept: bool) -> None:
        """Raise ConfigProblem if any cache node has found the file to be older, unless `accept`."""
        is_older = not self._is_verified and _lacks(database, self._last)
        noted = Write(*_numbers(database, "missing_write"))
        is_noted = _lacks(database, noted)
        if accept and (is_older or is_noted):
            _accept(database, max(noted.version, self._last.version))
            self._forget()
        elif is_older:
            if not is_noted:
                with suppress(sqlite3.OperationalError):  # The disk may be full.
                    _set_numbers(database, "missing_write", *self._last)
            raise ConfigProblem(ADVICE)
        elif is_noted:
            # What this node has written to the older file must not count against the latest one.
            self._forget()
            raise ConfigProblem(ADVICE)
        if not self._is_verified:
            self._is_verified = True
            self._salt = wal_file.salt(self._database)
            self._before_salt = self._last

    def on_write(self, database: sqlite3.Connection, slot: int, version: int) -> None:
        """Record a write whose commit is durable, now or at the next `flush`."""
        self._unrecorded = slot, version
        if time.monotonic() >= self._record_at:
            self.flush(database)

    def flush(self, database: sqlite3.Connection) -> None:
        """Record the last write, if it is not recorded yet."""
        if self._unrecorded is None:
            return
        slot, version = self._unrecorded
        self._unrecorded = None
        self._record_at = time.monotonic() + RECORD_INTERVAL_S
        with suppress(sqlite3.Error):  # The next batch reports the error.
            row = database.execute("SELECT floor FROM floors WHERE slot=?", (slot,)).fetchone()
            self._last = Write(slot, row[0] if row else 0, version)
            self._save()

    def watch_checkpoints(self) -> None:
        """Notice a restart of the `-wal` file, whose earlier writes are then in the database."""
        if not self._is_verified or self._checkpointed == self._last:
            return
        salt = wal_file.salt(self._database)
        if salt != self._salt and self._checkpointed != self._before_salt:
            self._checkpointed = self._before_salt
            self._save()
        self._salt = salt
        self._before_salt = self._last

    def close(self) -> None:
        if self._fd is not None:
            with suppress(OSError):
                os.fsync(self._fd)
            os.close(self._fd)
            self._fd = None

    def _forget(self) -> None:
        self._unrecorded = None
        if self._last.version:
            self._last = self._checkpointed = self._before_salt = Write()
            self._save()

    def _save(self) -> None:
        if self._path is None:
            return
        data = _WRITES.pack(*self._last, *self._checkpointed)
        with suppress(OSError):  # An outdated record is safe, so a full disk must not fail a write.
            if self._fd is None:
                self._fd = os.open(self._path, os.O_WRONLY | os.O_CREAT, 0o600)
            os.pwrite(self._fd, data + _crc(data), 0)

    def _load(self) -> tuple[Write, Write]:
        content = b""
        with suppress(OSError):
            content = self._path.read_bytes() if self._path else b""
        data = content[: _WRITES.size]
        if content[_WRITES.size :] != _crc(data):
            return Write(), Write()
        numbers = _WRITES.unpack(data)
        return Write(*numbers[:3]), Write(*numbers[3:])


def sequences(database: sqlite3.Connection) -> dict[int, int]:
    return dict(database.execute("SELECT slot, sequence FROM slots"))


def record_acquisition(database: sqlite3.Connection, before: Mapping[int, int]) -> None:
    """Remember the versions that an acquisition has skipped. `before` is from `sequences`.

    A node that starts first would otherwise hide an older file from the node that wrote last.
    """
    after = sequences(database)
    changed = [(slot, after[slot], old) for slot, old in before.items() if after[slot] != old]
    database.execute(_ACQUISITIONS)
    database.executemany("INSERT OR REPLACE INTO acquisitions VALUES (?, ?, ?)", changed)
    database.executemany(
        "DELETE FROM acquisitions WHERE slot=?1 AND sequence <= (SELECT sequence FROM acquisitions"
        " WHERE slot=?1 ORDER BY sequence DESC LIMIT 1 OFFSET ?2)",
        [(slot, ACQUISITIONS_KEPT) for slot, _, _ in changed],
    )


def _lacks(database: sqlite3.Connection, write: Write, view: str = "main") -> bool:
    """Return True if this is the file that got `write`, from a time before it."""
    row = database.execute(
        f"SELECT sequence, coalesce(floor, 0) FROM {view}.slots"  # noqa: S608
        f" LEFT JOIN {view}.floors USING (slot) WHERE slot=?",
        (write.slot,),
    ).fetchone()
    accepted = max(_numbers(database, "accepted", view), default=0)
    if row is None or row[1] != write.floor or write.version <= accepted:
        return False
    if row[0] < write.version:
        return True
    tables = f"SELECT 1 FROM {view}.sqlite_master WHERE name='acquisitions'"  # noqa: S608
    skipped = f"SELECT 1 FROM {view}.acquisitions WHERE slot=?1 AND previous < ?2 AND ?2 < sequence"  # noqa: S608
    return bool(
        database.execute(tables).fetchone()
        and database.execute(skipped, (write.slot, write.version)).fetchone()
    )


def _accept(database: sqlite3.Connection, version: int) -> None:
    """Give up all missing writes, including those that only other nodes have recorded."""
    # Versions stay behind the clock (ledger.py).
    _set_numbers(database, "accepted", max(version, time.time_ns() // 1_000))
    database.execute("PRAGMA wal_checkpoint(FULL)")  # `check_before_opening` must see it too.


def _numbers(database: sqlite3.Connection, name: str, view: str = "main") -> list[int]:
    row = database.execute(f"SELECT value FROM {view}.meta WHERE name=?", (name,)).fetchone()  # noqa: S608
    return [int(number) for number in row[0].split()] if row else []


def _set_numbers(database: sqlite3.Connection, name: str, *numbers: int) -> None:
    text = " ".join(map(str, numbers))
    database.execute("INSERT OR REPLACE INTO meta VALUES (?, ?)", (name, text))


def _crc(data: bytes) -> bytes:
    return zlib.crc32(data).to_bytes(_CRC_BYTES, "little")
