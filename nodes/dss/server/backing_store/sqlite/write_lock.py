"""Keeps the cache nodes from writing a SQLite file while another one checkpoints it.

In SQLite versions with the "WAL-reset" bug, a commit that restarts the `-wal` file just as another
connection begins a checkpoint can be lost, which corrupts the database. SQLite's own write lock
does not prevent that, because the automatic checkpoint of a commit runs after its release.

Source: sqlite.org/wal.html#walresetbug.
"""

import fcntl
import os
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from pathlib import Path
from typing import Final

from dss.server.backing_store.sqlite import library

_POLL_INTERVAL_S: Final = 0.001


def write_lock(database: Path, timeout_s: float) -> AbstractContextManager[None]:
    """Return a lock to hold during each write and checkpoint. With a fixed SQLite, it does nothing.

    Entering the lock blocks, and raises TimeoutError after `timeout_s`. It is not re-entrant.
    """
    return _file_lock(database, timeout_s) if library.has_reset_bug() else nullcontext()


@contextmanager
def _file_lock(database: Path, timeout_s: float) -> Iterator[None]:
    # The lock has its own file, because closing the database would drop SQLite's locks on it.
    path = f"{database.resolve()}-lock"
    fd = os.open(path, os.O_RDONLY | os.O_CREAT, database.stat().st_mode & 0o777)
    try:
        deadline = time.monotonic() + timeout_s
        while not _try_lock(fd):
            if time.monotonic() >= deadline:
                raise TimeoutError("database is locked")
            time.sleep(_POLL_INTERVAL_S)
        yield
    finally:
        os.close(fd)


def _try_lock(fd: int) -> bool:
    try:
        fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return False
    return True
