"""Checks Python's SQLite library: whether it is recent enough, and whether it has known bugs.

Source: sqlite.org/lang_upsert.html, sqlite.org/wal.html#walresetbug.
"""

import sqlite3
from typing import Final

from dss.base.errors import ConfigProblem

MIN_VERSION: Final = (3, 24, 0)
"""The oldest supported SQLite version, which is the first with `ON CONFLICT DO UPDATE`."""
_RESET_BUG_FIXED_IN: Final = (3, 51, 3)
_RESET_BUG_BACKPORTS: Final = {(3, 44): (3, 44, 6), (3, 50): (3, 50, 7)}
"""Maps each older release series with a backported fix to its first fixed version."""


def require() -> None:
    """Raise ConfigProblem if Python's SQLite is too old."""
    if sqlite3.sqlite_version_info < MIN_VERSION:
        raise ConfigProblem(
            f"the cache's backing store needs SQLite {_text(MIN_VERSION)} or newer, and this"
            f" Python has {sqlite3.sqlite_version}: use a Python with a newer one, or Redis."
            " Example: MEMORY_URL=redis://redis:6379/0"
        )


def has_reset_bug() -> bool:
    """Return True if Python's SQLite may have the "WAL-reset" bug, which write_lock.py avoids.

    A distribution may have fixed it without changing the version number, which cannot be detected.
    """
    version = sqlite3.sqlite_version_info
    return version < _RESET_BUG_BACKPORTS.get(version[:2], _RESET_BUG_FIXED_IN)


def _text(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))
