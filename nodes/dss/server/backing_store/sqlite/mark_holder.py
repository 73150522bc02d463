"""Gives a challenge (challenge.py) access to a SQLite file's mark, without checking its owner."""

import asyncio
import sqlite3
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

from dss.server.backing_store.ports import StoreUnavailable
from dss.server.backing_store.sqlite import tables
from dss.server.backing_store.sqlite.write_lock import write_lock
from dss.server.backing_store.tenancy import Marking


class SqliteMarkHolder:
    """Implements `ports.MarkHolder`, with a connection of its own for each call."""

    def __init__(self, path: Path, timeout_s: float) -> None:
        self._path = path
        self._timeout_s = timeout_s

    async def read(self) -> Marking:
        return await asyncio.to_thread(self._execute, tables.read_marking)

    async def swap(self, old: Marking, new: Marking) -> bool:
        def swap_marking(database: sqlite3.Connection) -> bool:
            with write_lock(self._path, self._timeout_s):
                return tables.swap_marking(database, old, new)

        return await asyncio.to_thread(self._execute, swap_marking)

    def _execute[Result](self, action: Callable[[sqlite3.Connection], Result]) -> Result:
        uri = f"{self._path.absolute().as_uri()}?mode=rw"
        try:
            database = sqlite3.connect(uri, timeout=self._timeout_s, isolation_level=None, uri=True)
            with closing(database):
                return action(database)
        except (sqlite3.Error, OSError) as error:
            raise StoreUnavailable(f"backing store (sqlite, {self._path}): {error}") from error
