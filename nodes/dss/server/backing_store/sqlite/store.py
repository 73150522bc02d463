"""A backing store in one SQLite file, shared by the cache nodes on one machine.

The file uses WAL mode with `synchronous=FULL`, so every commit is an fsync. Each node has one
worker thread that does group commit: it executes a batch of pending operations in one transaction,
and returns all results to the event loop in one call.

Source: sqlite.org/wal.html, sqlite.org/pragma.html#pragma_synchronous.
"""

import asyncio
import os
import queue
import shutil
import sqlite3
import threading
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from pathlib import Path
from typing import Any, Final

from dss.base import limits
from dss.base.control_keys import is_control_key
from dss.base.errors import ConfigProblem
from dss.base.tasks import essential
from dss.server.backing_store import batching
from dss.server.backing_store.batching import Operation, OperationQueue
from dss.server.backing_store.ports import MarkHolder, StoreFull, Usage
from dss.server.backing_store.sqlite import last_write, tables, wal_file
from dss.server.backing_store.sqlite import library as sqlite_library
from dss.server.backing_store.sqlite.mark_holder import SqliteMarkHolder
from dss.server.backing_store.sqlite.write_lock import write_lock
from dss.server.common import internal_limits

HEADROOM_DIVISOR: Final = 4
"""Beyond a queue node's reserve, values leave this fraction of the disk free, up to another
DISK_RESERVE_BYTES. Deletes then still work, and so do the queues on the same disk, even after the
lock and queue nodes have allocated their spare log segments.
"""
SWEEP_EVERY_S: Final = 1.0
STOP_TIMEOUT_S: Final = 5.0
_BUSY_RETRY_S: Final = 0.005
_VACUUM_PAGES: Final = 4_096
"""How many free pages one sweep returns to a full disk, which is 16 MiB."""
_NO_SPACE: Final = sentinel("_NO_SPACE")
"""The outcome of a write that was refused because the disk is nearly full."""
_FILE_GONE: Final = (
    "the file was deleted, moved or replaced. Put it back, or restart the cache nodes without it"
)
_READS: Final = (batching.READ, batching.KEYS, batching.OWNER, batching.USAGE, batching.TOKENS)


class SqliteStore(OperationQueue):
    """The cache's backing store in a SQLite file.

    Args:
        path: the database file. Its directory is created if needed.
        cluster_id: this cluster's id. A file that belongs to another cluster is refused.
        timeout_ms: how long a batch of operations may take before its outcome counts as unknown.
        max_mib: the size above which the least recently written values are evicted. 0 means no
            limit.
        data_dir: the cache node's directory, for the record of its last write.

    Raises:
        ConfigProblem: Python's SQLite is too old.
    """

    kind = scheme = "sqlite"

    def __init__(
        self,
        path: str,
        cluster_id: str,
        timeout_ms: int = internal_limits.MEMORY_TIMEOUT_MS,
        *,
        max_mib: int = 0,
        data_dir: Path | None = None,
    ) -> None:
        sqlite_library.require()
        super().__init__(self._schedule)
        self.path = path
        self._cluster_id = cluster_id
        self._timeout_ms = timeout_ms
        self._busy_timeout_s = timeout_ms / 2000
        self._bytes_max = max_mib * limits.MIB
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None
        self._batches: queue.SimpleQueue[list[Operation] | None] = queue.SimpleQueue()
        self._in_flight: list[Operation] | None = None
        self._watchdog: asyncio.TimerHandle | None = None
        self._scheduled = False
        self._database: sqlite3.Connection | None = None
        self._inode = 0
        self._last_write = last_write.LastWrite(Path(path), data_dir)
        self._has_opened = False
        self._sweep_at = time.monotonic() + SWEEP_EVERY_S

    async def start(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread = threading.Thread(target=self._run, name="memory-sqlite", daemon=True)
        self._thread.start()
        if len(self):
            self._schedule()

    async def stop(self) -> None:
        if self._thread is None:
            return
        self._batches.put(None)
        thread, self._thread = self._thread, None
        await asyncio.get_running_loop().run_in_executor(None, thread.join, STOP_TIMEOUT_S)
        # The thread's last results wait in the loop's queue.
        await asyncio.sleep(0)
        self.abandon_all("the backing store has been closed")
        if self._watchdog is not None:
            self._watchdog.cancel()

    def mark_holders(self) -> list[MarkHolder]:
        return [SqliteMarkHolder(Path(self.path), self._timeout_ms / 1000)]

    def warnings(self) -> list[str]:
        if not self._bytes_max:
            return []
        return [
            f"sqlite: max_mib is {self._bytes_max // limits.MIB}: when it is full, values are "
            "evicted before they expire, and become cache misses",
        ]

    # --- on the loop ------------------------------------------------------------------------

    def _schedule(self) -> None:
        if not self._scheduled and self._in_flight is None and self._loop is not None:
            self._scheduled = True
            self._loop.call_soon(self.flush)

    def flush(self) -> None:
        """Pass the next batch to the SQLite thread, one batch at a time to preserve the order."""
        self._scheduled = False
        if self._in_flight is not None or not len(self) or self._loop is None:
            return
        batch = self._in_flight = self.take()
        self._watchdog = self._loop.call_later(self._timeout_ms / 1000, self._on_timeout, batch)
        self._batches.put(batch)

    def _on_timeout(self, batch: list[Operation]) -> None:
        """Fail a batch that has timed out, so that callers do not hang on a stalled disk.

        The batch still counts as in flight, so that no later operation overtakes it.
        """
        for operation in batch:
            operation.abandon("backing store (sqlite): timed out", begun=True)

    def _done(self, batch: list[Operation], outcomes: list[Any], error: str, begun: bool) -> None:
        if self._watchdog is not None:
            self._watchdog.cancel()
            self._watchdog = None
        self._in_flight = None
        if error:
            for operation in batch:
                operation.abandon(error, begun=begun)
        else:
            for operation, outcome in zip(batch, outcomes, strict=True):
                if outcome is _NO_SPACE:
                    self.writes_refused += 1
                    operation.fail(
                        StoreFull(
                            f"backing store (sqlite, {self.path}): its disk is nearly full. Delete "
                            "keys or other files, or enlarge the disk"
                        )
                    )
                elif operation.kind == batching.ACQUIRE:
                    self.finish_acquire(operation, outcome)
                elif operation.kind == batching.USAGE:
                    operation.succeed(Usage(outcome, self._bytes_max, evicts=bool(self._bytes_max)))
                elif operation.kind in batching.UNSTAMPED:
                    operation.succeed(outcome)
                else:
                    self.finish(operation, *outcome)
        if len(self):
            self.flush()

    # --- on the thread ----------------------------------------------------------------------

    @essential
    def _run(self) -> None:
        while True:
            try:
                batch = self._batches.get(timeout=max(0.0, self._sweep_at - time.monotonic()))
            except queue.Empty:
                self._sweep()
                continue
            if batch is None:
                break
            outcomes, error, begun = self._execute(batch)
            loop = self._loop
            if loop is None or loop.is_closed():
                break
            try:
                loop.call_soon_threadsafe(self._done, batch, outcomes, error, begun)
            except RuntimeError:  # the event loop has been closed in the meantime
                break
            if time.monotonic() >= self._sweep_at:
                self._sweep()
        if self._database is not None:
            self._last_write.flush(self._database)
            self._database.close()
        self._last_write.close()
        with suppress(OSError):
            if self._inode and not self._is_file_gone():
                wal_file.leave_empty(Path(self.path))

    def _execute(self, batch: list[Operation]) -> tuple[list[Any], str, bool]:
        """Execute a batch in one transaction.

        Return (the operations' results, "", False) on success. On failure, return ([], the error
        message, whether the transaction may have been committed anyway).
        """
        committing = False
        try:
            if self._is_file_gone():  # The connection stays open, in case the file returns.
                return [], f"backing store (sqlite, {self.path}): {_FILE_GONE}", False
            database = self._open()
            if time.monotonic() >= self.tenancy.check_at:
                with self._write_lock():
                    self._check_age(database)
                    tables.verify_mark(database, self.tenancy)
            self._inode = self._inode or os.stat(self.path).st_ino
            reading = all(op.kind in _READS for op in batch)
            with nullcontext() if reading else self._write_lock():
                database.execute("BEGIN" if reading else "BEGIN IMMEDIATE")
                space = 0 if reading else max(self._spare_bytes(), tables.free_bytes(database))
                outcomes = list(_apply(database, batch, space))
                if self._bytes_max and not reading:
                    written = (op.key for op in batch if op.kind == batching.WRITE)
                    tables.evict_oldest(database, written, self._bytes_max)
                committing = True
                database.execute("COMMIT")
        except (sqlite3.Error, OSError, ConfigProblem) as error:
            if getattr(error, "sqlite_errorcode", 0) == sqlite3.SQLITE_FULL:
                self.writes_refused += 1
            begun = not self._roll_back() or committing
            return [], f"backing store (sqlite, {self.path}): {error}", begun
        if not reading and (write := _last_change(batch, outcomes)):
            self._last_write.on_write(database, write.slot, write.version)
        elif not reading and any(op.kind == batching.ACQUIRE for op in batch):
            with suppress(OSError):
                self._last_write.watch_checkpoints()
        return outcomes, "", False

    def _write_lock(self) -> AbstractContextManager[None]:
        return write_lock(Path(self.path), self._busy_timeout_s)

    def _check_age(self, database: sqlite3.Connection) -> None:
        """Raise ConfigProblem if the file is an older copy of this installation's."""
        if self.tenancy.allows(tables.read_marking(database).mark):
            try:
                self._last_write.check(database, accept=self.tenancy.accepts_older)
            except ConfigProblem:
                self.tenancy.give_up()
                raise

    def _is_file_gone(self) -> bool:
        try:
            return bool(self._inode) and os.stat(self.path).st_ino != self._inode
        except FileNotFoundError:
            return True

    def _spare_bytes(self) -> int:
        """Return how many bytes of values fit on the disk, which is negative inside the reserve."""
        total, _, free = shutil.disk_usage(Path(self.path).parent)
        reserve = min(limits.DISK_RESERVE_BYTES, total // internal_limits.DISK_RESERVE_DIVISOR)
        headroom = min(limits.DISK_RESERVE_BYTES, total // HEADROOM_DIVISOR)
        # A value is in the write-ahead log and in the database.
        return (free - reserve - headroom) // 2

    def _roll_back(self) -> bool:
        """Roll back by closing the connection, which is reopened later. Return True on success."""
        database, self._database = self._database, None
        try:
            if database is not None:
                database.close()
        except sqlite3.Error:
            return False
        return True

    def _sweep(self) -> None:
        """Delete some expired values. If more remain, make the next sweep due immediately."""
        full = False
        if self._database is not None:
            try:
                with self._write_lock():
                    full = tables.sweep(self._database, batching.unix_ms())
                    self._shrink(self._database)
                    self._release_space(self._database)
                self._last_write.flush(self._database)
                self._last_write.watch_checkpoints()
            except sqlite3.Error, OSError:  # locked or full; the next batch reports it
                self._roll_back()
        self._sweep_at = time.monotonic() + (0.0 if full else SWEEP_EVERY_S)

    def _shrink(self, database: sqlite3.Connection) -> None:
        """Evict values if the database exceeds `max_mib`, for example after a limit change."""
        if self._bytes_max and tables.excess_bytes(database, self._bytes_max):
            database.execute("BEGIN IMMEDIATE")
            tables.evict_oldest(database, (), self._bytes_max)
            database.execute("COMMIT")

    def _release_space(self, database: sqlite3.Connection) -> None:
        """Return the space of deleted values to the file system, if the disk is nearly full."""
        can_shrink = database.execute("PRAGMA auto_vacuum").fetchone()[0]  # not in older files
        is_full = self._spare_bytes() < limits.BODY_BYTES_MAX
        if is_full and can_shrink and tables.free_bytes(database):
            database.executescript(
                f"PRAGMA incremental_vacuum({_VACUUM_PAGES}); PRAGMA wal_checkpoint(TRUNCATE)"
            )

    def _open(self) -> sqlite3.Connection:
        if self._database is not None:
            return self._database
        Path(self.path).parent.mkdir(parents=True, exist_ok=True)
        # SQLite gives its -wal and -shm files the same permissions as the database. An existing
        # file is not opened here: closing it would drop the locks of this process's connections.
        if not Path(self.path).exists():
            os.close(os.open(self.path, os.O_RDWR | os.O_CREAT, 0o600))
        if not self._has_opened:
            wal_file.set_aside_if_stale(Path(self.path), evicts=bool(self._bytes_max))
            self._last_write.check_before_opening(accept=self.tenancy.accepts_older)
            self._has_opened = True
        database = sqlite3.connect(self.path, timeout=self._busy_timeout_s, isolation_level=None)
        try:
            _enable_wal(database, self._busy_timeout_s)
            database.execute("PRAGMA synchronous=FULL")
            database.execute("PRAGMA fullfsync=ON")  # on macOS, fsync does not flush the drive
            # Debian's SQLite would overwrite every freed page, so a large delete could time out.
            database.execute("PRAGMA secure_delete=FAST")
            with self._write_lock():
                tables.prepare(database, self._cluster_id)
        except BaseException:
            database.close()
            raise
        self._database = database
        return database


def _apply(database: sqlite3.Connection, batch: list[Operation], space: int) -> Iterator[Any]:
    """Yield each operation's outcome. The batch may add `space` bytes of values to the file."""
    read_bytes = 0
    for operation in batch:
        is_read, size = operation.kind == batching.READ, _growth(operation)
        if size and (space := space - size) < 0:
            yield _NO_SPACE
        elif is_read and read_bytes > internal_limits.MEMORY_BATCH_BYTES_MAX:
            yield batching.DEFERRED, False, None
        elif operation.kind == batching.ACQUIRE:
            before = last_write.sequences(database)
            numbers = tables.apply(database, operation)
            last_write.record_acquisition(database, before)
            yield numbers
        else:
            outcome: Any = tables.apply(database, operation)
            read_bytes += len(outcome[2].value) if is_read and outcome[2] else 0
            yield outcome


def _last_change(batch: list[Operation], outcomes: list[Any]) -> Operation | None:
    """Return the last write or delete of a batch that has taken effect, if there is one."""
    for operation, outcome in zip(reversed(batch), reversed(outcomes), strict=True):
        is_change = operation.kind in (batching.WRITE, batching.DELETE)
        if is_change and outcome is not _NO_SPACE and outcome[0] == batching.OK:
            return operation
    return None


def _growth(operation: Operation) -> int:
    """Return the bytes that an operation adds, or 0 if it may use the disk's reserve."""
    if operation.kind != batching.WRITE or operation.stored is None:
        return 0
    size = len(operation.key) + len(operation.stored.value)
    return (
        0 if size <= internal_limits.SMALL_REQUEST_BYTES and is_control_key(operation.key) else size
    )


def _enable_wal(database: sqlite3.Connection, timeout_s: float) -> None:
    """Switch the database to WAL mode, retrying while another connection has locked it.

    The switch upgrades a read lock, so SQLite fails it without waiting for the busy timeout. That
    happens when two nodes open a new file at the same time.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        try:
            if not database.execute("PRAGMA page_count").fetchone()[0]:
                database.execute("PRAGMA auto_vacuum=INCREMENTAL")  # possible only in a new file
            database.execute("PRAGMA journal_mode=WAL")
        except sqlite3.OperationalError as error:
            if error.sqlite_errorcode != sqlite3.SQLITE_BUSY or time.monotonic() >= deadline:
                raise
            time.sleep(_BUSY_RETRY_S)
        else:
            return
