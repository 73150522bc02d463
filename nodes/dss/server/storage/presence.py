"""Notices that a running node's data was deleted, moved or replaced.

Writes and syncs on an open file keep succeeding after that, but the next start would not find them.
"""

import asyncio
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Final

from dss.base.errors import ConfigProblem
from dss.base.tasks import supervised
from dss.server.storage import durable_mark
from dss.server.storage.advice import IF_LOST
from dss.server.storage.identity import IDENTITY_NAME
from dss.server.storage.wal import Wal

CHECK_INTERVAL_S: Final = 0.5


def _inode(path: Path | str) -> int | None:
    try:
        return os.stat(path).st_ino
    except FileNotFoundError, NotADirectoryError:
        return None


class Presence:
    """Checks a data directory from a thread, and calls `on_missing` if a part of it is gone."""

    def __init__(
        self, path: Path, wal: Wal, *, on_missing: Callable[[ConfigProblem], None]
    ) -> None:
        self._stopped = threading.Event()
        self._path = path
        self._wal = wal
        self._on_missing = on_missing
        # Only an open file is sure to keep its inode number, and the WAL keeps this one open.
        self._mark = path / "wal" / durable_mark.NAME
        self._mark_inode = _inode(self._mark)

    def missing(self) -> Path | None:
        """Return a part that is no longer in its place, or None. This blocks on the disk."""
        segment = self._wal.segment_name
        for name in ("", IDENTITY_NAME, "snapshots", "wal", f"wal/{segment}"):
            if _inode(f"{self._path}/{name}") is None and segment == self._wal.segment_name:
                return self._path / name
        return None if _inode(self._mark) == self._mark_inode else self._mark

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        threading.Thread(target=self._run, args=(loop,), name="presence", daemon=True).start()

    async def stop(self) -> None:
        self._stopped.set()

    def readiness(self) -> str | None:
        return None

    @supervised
    def _run(self, loop: asyncio.AbstractEventLoop) -> None:
        part = None
        while part is None and not self._stopped.wait(CHECK_INTERVAL_S):
            with suppress(OSError):  # The WAL reports a broken disk.
                part = self.missing()
        if part is not None:
            with suppress(RuntimeError):  # The loop has closed meanwhile.
                loop.call_soon_threadsafe(self._report, part)

    def _report(self, part: Path) -> None:
        if self._stopped.is_set():
            return
        self._on_missing(
            ConfigProblem(
                f"{part} was deleted, moved or replaced while the node was running. Put it back "
                f"before the next start, unless it is lost. {IF_LOST}"
            )
        )
