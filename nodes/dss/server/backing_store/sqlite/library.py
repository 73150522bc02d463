"""Checks Python's SQLite library: whether it is recent enough, and whether it has known bugs.

Source: sqlite.org/lang_upsert.html, sqlite.org/wal.html#walresetbug.
"""

import functools
import re
import sqlite3
from typing import Final

from dss.base.errors import ConfigProblem

MIN_VERSION: Final = (3, 24, 0)
"""The oldest supported SQLite version, which is the first with `ON CONFLICT DO UPDATE`."""
_RESET_BUG_FIXED_IN: Final = (3, 51, 3)
_RESET_BUG_BACKPORTS: Final[dict[tuple[int, ...], int]] = {(3, 44): 6, (3, 50): 7}
"""Maps each older release series with a backported fix to its first fixed patch version."""

_AS_RELEASED: Final = re.compile(r"\b[0-9a-f]{40,64}$")
"""Matches the end of `sqlite_source_id()` in a build from unmodified sources."""


def require() -> None:
    """Raise ConfigProblem if Python's SQLite is too old."""
    if sqlite3.sqlite_version_info < MIN_VERSION:
        raise ConfigProblem(
            f"the cache's backing store needs SQLite {_text(MIN_VERSION)} or newer, and this"
            f" Python has {sqlite3.sqlite_version}: use a Python with a newer one, or Redis."
            " Example: MEMORY_URL=redis://redis:6379/0"
        )


def warnings() -> list[str]:
    """Return a warning if Python's SQLite has a known bug that can corrupt the database."""
    if not has_reset_bug(sqlite3.sqlite_version_info, _source_id()):
        return []
    return [
        f"SQLite {sqlite3.sqlite_version} can, very rarely, damage a database that several"
        " processes write, as cache nodes do (its WAL-reset bug, fixed in"
        f" {_text(_RESET_BUG_FIXED_IN)}): use a Python with a newer one, or Redis"
    ]


def has_reset_bug(version: tuple[int, ...], source_id: str) -> bool:
    """Return True if this SQLite build is known to have the "WAL-reset" data corruption bug.

    Linux distributions backport fixes without changing the version number. For such a patched
    build, whose `source_id` ends in "alt1" or similar, the answer is unknown and this returns
    False.
    """
    if version >= _RESET_BUG_FIXED_IN or _AS_RELEASED.search(source_id) is None:
        return False
    fixed_patch = _RESET_BUG_BACKPORTS.get(version[:2])
    return fixed_patch is None or version[2] < fixed_patch


@functools.cache
def _source_id() -> str:
    database = sqlite3.connect(":memory:")
    try:
        return str(database.execute("SELECT sqlite_source_id()").fetchone()[0])
    finally:
        database.close()


def _text(version: tuple[int, ...]) -> str:
    return ".".join(map(str, version))
