"""A file that holds a little disk space, for the node to use once its disk is full.

A replica on a full disk learns from its leader's snapshot which payload files it can delete, so it
must be able to store that snapshot. A spare WAL segment does not guarantee the space: log entries
can use it up before the node notices that another program has filled the disk.
"""

import contextlib
from typing import Final

from dss.server.storage.files import Files, remove_if_exists

NAME: Final = "ballast.free"


class Ballast:
    """The ballast file. Its contents do not matter, and neither does losing it in a crash.

    Attributes:
        is_allocated: True once `allocate` has succeeded in this process, until `release`.
    """

    def __init__(self, files: Files, size_bytes: int) -> None:
        self._files = files
        self.size_bytes = size_bytes
        self.is_allocated = False

    def allocate(self) -> None:
        """Create the file, unless it exists or does not fit. Call this in a thread: it blocks."""
        if self.is_allocated:
            return
        # The WAL's own writes report a full or broken disk.
        with contextlib.suppress(OSError):
            with contextlib.closing(self._files.open(NAME, create=True)) as file:
                if file.size() < self.size_bytes:
                    file.allocate(self.size_bytes)
            self.is_allocated = True

    def release(self) -> None:
        """Return the file's space to the file system, also if an earlier process created it."""
        self.is_allocated = False
        remove_if_exists(self._files, NAME)
