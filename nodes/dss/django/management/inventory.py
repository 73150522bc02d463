"""The keys of both caches, each once, in a temporary file, because they may not fit into memory."""

import json
import sqlite3
from collections.abc import Iterator
from typing import NamedTuple

from dss.django.management.key_forms import Name


class Item(NamedTuple):
    """A key of one or both caches."""

    whole_key: str
    """The key in DSS."""
    name: Name | None
    """None if only DSS has the key, and its name cannot be recovered."""
    entry_version: str | None
    """The version of the entry in DSS when it was listed, or None if it was not listed."""
    is_in_redis: bool


class Inventory:
    """A set of items. Add those of DSS first."""

    def __init__(self) -> None:
        self._database = sqlite3.connect("")  # SQLite deletes this file when it is closed.
        self._database.executescript("""
            CREATE TABLE items (whole_key PRIMARY KEY, key, version, entry_version, is_in_redis);
            CREATE TABLE dss_versions (version PRIMARY KEY);
            CREATE TABLE copies (key, version);
        """)

    def close(self) -> None:
        self._database.close()

    def add_from_dss(self, whole_key: str, name: Name | None, entry_version: str) -> None:
        key, version = _columns(name) if name else (None, None)
        self._database.execute(
            "INSERT OR REPLACE INTO items VALUES (?, ?, ?, ?, 0)",
            (whole_key, key, version, entry_version),
        )
        self._database.execute("INSERT OR IGNORE INTO dss_versions VALUES (?)", (version,))

    def add_from_redis(self, whole_key: str, name: Name) -> None:
        self._database.execute(
            "INSERT INTO items VALUES (?, ?, ?, NULL, 1) ON CONFLICT (whole_key) "
            "DO UPDATE SET key = excluded.key, version = excluded.version, is_in_redis = 1",
            (whole_key, *_columns(name)),
        )

    def has_version_in_dss(self, name: Name) -> bool:
        """Return True if DSS has any key with the version of this one."""
        query = "SELECT 1 FROM dss_versions WHERE version = ?"
        return self._database.execute(query, _columns(name)[1:]).fetchone() is not None

    def items(self) -> Iterator[Item]:
        for whole_key, key, version, entry_version, is_in_redis in self._database.execute(
            "SELECT * FROM items"
        ):
            name = None if key is None else Name(key, json.loads(version))
            yield Item(whole_key, name, entry_version, bool(is_in_redis))

    def add_copy(self, name: Name) -> None:
        """Record that a value was written to the mirror."""
        self._database.execute("INSERT INTO copies VALUES (?, ?)", _columns(name))

    def copies(self) -> Iterator[Name]:
        for key, version in self._database.execute("SELECT * FROM copies"):
            yield Name(key, json.loads(version))


def _columns(name: Name) -> tuple[str, str]:
    return name.key, json.dumps(name.version, default=str)
