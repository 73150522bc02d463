"""Keeps SQLite from replaying a `-wal` file that is older than its database.

SQLite deletes that file when the last connection closes. A copy in two passes, without `--delete`,
then pairs the final database with the `-wal` file of the first pass. Nothing ties the two together,
so SQLite would put old pages over new ones, which reverts values or corrupts the database.

A stopping node therefore leaves an empty `-wal` file, which replaces the copy's. Releases up to
0.3.0 and other SQLite programs do not, so a starting node also compares two views: the database
*alone*, and *combined* with the `-wal` file. It sets that file aside only on evidence that no crash
can produce, because after a crash the file holds acknowledged writes.

Source: sqlite.org/fileformat.html, sections 1.6 and 4.
"""

import fcntl
import logging
import os
import re
import sqlite3
import struct
from collections.abc import Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Final

from dss.base.slots import slot_of
from dss.server.backing_store.batching import unix_ms
from dss.server.common.file_times import advance_times

log = logging.getLogger("dss.cache")

_WAL_HEADER: Final = struct.Struct(">8xI4x8s8x")
"""The page size and the salt."""
_FRAME_HEADER: Final = struct.Struct(">I4x8s8x")
"""The page number, and the salt, which shows whether the frame is current."""
_LEAF_HEADER: Final = struct.Struct(">B2xH3x")
"""The page type and the number of cells."""
_TABLE_LEAF: Final = 13
_SLOT_CELL: Final = re.compile(rb"[\x80-\xff]?[\x00-\x7f]([\x80-\xff]?)([\x00-\x7f])[\x05\x06]\x00")
"""The start of a row of `slots`: its size, the slot in one or two bytes, the size of the row's
header, and the NULL that stands for an integer primary key.
"""
_ONLY_IN: Final = """
SELECT key FROM {0}.lines AS own WHERE (expires_unix_ms = 0 OR expires_unix_ms > ?)
  AND NOT EXISTS (SELECT 1 FROM {1}.lines WHERE key = own.key AND version = own.version)
"""


def leave_empty(path: Path) -> None:
    """Prepare a database that has just been closed for the last pass of a copy."""
    wal = _beside(path, "-wal")
    with suppress(OSError):  # Another cache node still uses the file.
        os.close(os.open(wal, os.O_WRONLY | os.O_CREAT | os.O_EXCL, path.stat().st_mode & 0o777))
    advance_times((path, wal))


def set_aside_if_stale(path: Path, *, evicts: bool) -> None:
    """Rename a `-wal` file that the database has outdated. Call this before opening the database.

    Args:
        evicts: True if the store has a size limit, so that values can vanish without a write.
    """
    with _one_node_at_a_time(path.parent):
        try:
            is_stale = bool(salt(path)) and _is_stale(path, evicts=evicts)
        except FileNotFoundError, sqlite3.Error:
            return  # If the database is unusable, opening it reports that.
        if is_stale:
            set_aside(path)


def set_aside(path: Path) -> None:
    """Rename the `-wal` file of a database that is not open."""
    aside = _beside(path, "-wal").replace(_beside(path, "-wal.stale"))
    _beside(path, "-shm").unlink(missing_ok=True)
    log.warning("ignoring a -wal file from another time than its database. It is now %s", aside)


def salt(path: Path) -> bytes:
    """Return bytes that change whenever SQLite restarts the `-wal` file, or none if it is empty."""
    with suppress(FileNotFoundError, struct.error), _beside(path, "-wal").open("rb", 0) as file:
        return bytes(_WAL_HEADER.unpack(file.read(_WAL_HEADER.size))[1])
    return b""


@contextmanager
def both_views(path: Path) -> Iterator[sqlite3.Connection]:
    """Yield a transaction in which `main` is the combined view, and `alone` the other one."""
    # Closing a writable connection would apply the `-wal` file for good.
    with closing(sqlite3.connect(_uri(path, "mode=ro"), uri=True, isolation_level=None)) as both:
        both.execute("ATTACH ? AS alone", (_uri(path, "immutable=1"),))
        both.execute("BEGIN")
        yield both


def _beside(path: Path, suffix: str) -> Path:
    """Return the path of one of SQLite's own files, which are beside the target of a link."""
    return Path(f"{path.resolve()}{suffix}")


@contextmanager
def _one_node_at_a_time(directory: Path) -> Iterator[None]:
    """Keep a node from renaming the new `-wal` file of a node that was faster."""
    fd = os.open(directory, os.O_RDONLY)
    try:
        with suppress(OSError):  # Some file systems cannot lock a directory.
            fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)


def _is_stale(path: Path, *, evicts: bool) -> bool:
    with closing(sqlite3.connect(_uri(path, "immutable=1"), uri=True)) as alone:
        # Another node may be writing, so the view that must not be ahead is read first.
        position = _position(alone)
        try:
            with both_views(path) as both:
                lead = position - _position(both)
                if lead < 0 or (lead == 0 and _changes_only_meta(both, path)):
                    return False
                log.info("checking that the -wal file belongs to %s, which reads all of it", path)
                is_stale = lead > 0 or _has_later_write(both, path, evicts) or not _is_intact(both)
        except sqlite3.DatabaseError as error:
            is_stale = error.sqlite_errorcode == sqlite3.SQLITE_CORRUPT
        # A crash during a checkpoint leaves the database alone in any state.
        return is_stale and _is_intact(alone)


def _uri(path: Path, option: str) -> str:
    return f"{path.resolve().as_uri()}?{option}"


def _position(database: sqlite3.Connection) -> int:
    """Return the sum of the hash slots' sequences, which each write and delete raises."""
    return sum(row[0] for row in database.execute("SELECT sequence FROM main.slots"))


def _is_intact(database: sqlite3.Connection) -> bool:
    return bool(database.execute("PRAGMA main.integrity_check(1)").fetchone()[0] == "ok")


def _changes_only_meta(both: sqlite3.Connection, path: Path) -> bool:
    """Return True if the `-wal` file can change no value, as when only the locks are busy."""
    sizes = {both.execute(f"PRAGMA {view}.page_count").fetchone() for view in ("main", "alone")}
    meta = both.execute("SELECT rootpage FROM main.sqlite_master WHERE name='meta'").fetchone()
    return len(sizes) == 1 and all((number,) == meta for number, _ in _pages(path))


def _has_later_write(both: sqlite3.Connection, path: Path, evicts: bool) -> bool:
    """Return True if the views differ in a key that the `-wal` file cannot have written.

    A write changes its hash slot's row in the same transaction. If the file lacks the page of that
    row, the write came later, although both views show the same sequences.
    """
    slots = {slot for _, page in _pages(path) for slot in _slots_in(page)}
    views = [("main", "alone")] if evicts else [("main", "alone"), ("alone", "main")]
    return any(
        slot_of(key) not in slots
        for view, other in views
        for (key,) in both.execute(_ONLY_IN.format(view, other), (unix_ms(),))
    )


def _pages(path: Path) -> Iterator[tuple[int, bytes]]:
    """Yield the number and content of each page in the `-wal` file since its last restart."""
    with _beside(path, "-wal").open("rb") as file:
        page_bytes, current = _WAL_HEADER.unpack(
            file.read(_WAL_HEADER.size).ljust(_WAL_HEADER.size)
        )
        frame_bytes = _FRAME_HEADER.size + page_bytes
        while len(frame := file.read(frame_bytes)) == frame_bytes:
            number, frame_salt = _FRAME_HEADER.unpack_from(frame)
            if frame_salt != current:
                return
            yield number, frame[_FRAME_HEADER.size :]


def _slots_in(page: bytes) -> Iterator[int]:
    """Yield the hash slots whose rows a page holds. A false match can only hide evidence."""
    with suppress(struct.error):  # The page is torn.
        kind, cells = _LEAF_HEADER.unpack_from(page)
        if kind != _TABLE_LEAF:
            return
        for offset in struct.unpack_from(f">{cells}H", page, _LEAF_HEADER.size):
            if cell := _SLOT_CELL.match(page, offset):
                high, low = (int.from_bytes(part) & 0x7F for part in cell.groups())
                yield high << 7 | low
