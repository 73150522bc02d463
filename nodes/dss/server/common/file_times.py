"""Keeps `rsync` from skipping a file that was overwritten in place.

By default, `rsync` skips a file whose size and modification time, in whole seconds, are those of
the copy. A write in the second in which an earlier pass copied the file would thus be lost.
"""

import os
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

_SECOND_NS: Final = 1_000_000_000


def advance_times(files: Iterable[Path], seconds: int = 1) -> None:
    """Add `seconds` to each file's modification time. Call this after the last write."""
    for file in files:
        with suppress(OSError):  # The file is missing, or belongs to another user.
            times = file.stat()
            os.utime(file, ns=(times.st_atime_ns, times.st_mtime_ns + seconds * _SECOND_NS))
