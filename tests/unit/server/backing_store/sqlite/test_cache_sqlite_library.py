"""Which SQLite versions the cache accepts, and which ones need the write lock."""

import sqlite3
from pathlib import Path

import pytest

from dss.base.errors import ConfigProblem
from dss.server.backing_store import open_store
from dss.server.backing_store.sqlite import library as sqlite_library


def test_too_old__is_refused_in_one_line_that_says_what_to_do(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(sqlite3, "sqlite_version_info", (3, 22, 0))
    monkeypatch.setattr(sqlite3, "sqlite_version", "3.22.0")
    with pytest.raises(ConfigProblem) as refused:
        open_store(f"sqlite://{tmp_path}/memory.db", "test")
    message = refused.value.message
    assert "needs SQLite 3.24.0 or newer, and this Python has 3.22.0" in message
    assert "MEMORY_URL=redis://" in message
    assert "\n" not in message
    open_store("redis://127.0.0.1:1/0", "test")


@pytest.mark.parametrize(
    ("version", "has_it"),
    [
        ((3, 24, 0), True),
        ((3, 44, 5), True),
        ((3, 44, 6), False),
        ((3, 45, 0), True),
        ((3, 50, 7), False),
        ((3, 51, 2), True),
        ((3, 51, 3), False),
        ((4, 0, 0), False),
    ],
)
def test_reset_bug__is_assumed_before_each_fixed_version(monkeypatch, version, has_it):
    monkeypatch.setattr(sqlite3, "sqlite_version_info", version)
    assert sqlite_library.has_reset_bug() == has_it
