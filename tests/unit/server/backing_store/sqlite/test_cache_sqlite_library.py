"""Which SQLite versions the cache accepts, and which ones it warns about."""

import sqlite3
from pathlib import Path

import pytest

from dss.base.errors import ConfigProblem
from dss.server.backing_store import open_store
from dss.server.backing_store.sqlite import library as sqlite_library

RELEASED = "2022-12-28 14:03:47 df5c253c0b3dd24916e4ec7cf77d3db5294cc9fd45ae7b9c5e82ad8197f38a24"
CHANGED = RELEASED[:-4] + "alt1"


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
    ("version", "source_id", "has_it"),
    [
        ((3, 24, 0), RELEASED, True),
        ((3, 40, 1), RELEASED, True),
        ((3, 40, 1), CHANGED, False),
        ((3, 44, 5), RELEASED, True),
        ((3, 44, 6), RELEASED, False),
        ((3, 45, 0), RELEASED, True),
        ((3, 50, 7), RELEASED, False),
        ((3, 51, 2), RELEASED, True),
        ((3, 51, 3), RELEASED, False),
        ((4, 0, 0), RELEASED, False),
    ],
)
def test_reset_bug__is_warned_of_where_it_is_certain(
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    version: tuple[int, int, int],
    source_id: str,
    has_it: bool,
) -> None:
    name = ".".join(map(str, version))
    monkeypatch.setattr(sqlite3, "sqlite_version_info", version)
    monkeypatch.setattr(sqlite3, "sqlite_version", name)
    monkeypatch.setattr(sqlite_library, "_source_id", lambda: source_id)
    warnings = open_store(f"sqlite://{tmp_path}/memory.db", "test").warnings()
    assert len(warnings) == has_it
    assert all(f"SQLite {name} " in warning for warning in warnings)
