"""A running node notices that the files it writes to are no longer in its data directory."""

import asyncio
import shutil
from contextlib import closing

import pytest

from dss.server.core.raft.messages import Configuration
from dss.server.storage.identity import DataDir
from dss.server.storage.presence import Presence
from dss.server.storage.wal import Wal
from helpers.waiting import until


@pytest.fixture
def wal(tmp_path):
    with closing(DataDir.open(tmp_path / "data", "c", "n")) as data:
        data.files("snapshots")
        with closing(Wal.open(data.files("wal"), segment_bytes=4_096)[0]) as opened:
            yield opened


@pytest.mark.parametrize(
    ("pattern", "is_replaced"),
    [
        *[(each, False) for each in ("", "identity.json", "snapshots", "wal", "wal/*.wal")],
        *[(each, True) for each in ("", "wal")],
    ],
)
def test_part_is_moved_or_replaced_by_a_copy__it_is_named(tmp_path, wal, pattern, is_replaced):
    presence = Presence(tmp_path / "data", wal, on_missing=pytest.fail)
    [path] = tmp_path.glob(f"data/{pattern}")
    aside = path.rename(tmp_path / "aside")
    if is_replaced:
        shutil.copytree(aside, path)
    assert presence.missing().is_relative_to(path)


def test_segments_are_reclaimed_and_the_lock_file_is_deleted__nothing_is_missing(tmp_path, wal):
    presence = Presence(tmp_path / "data", wal, on_missing=pytest.fail)
    wal.create_group(1, Configuration(()))
    for term in range(1_000):
        wal.save_state(1, term, None)
    wal.write()
    assert wal.reclaim() > 0
    (tmp_path / "data/lock").unlink()
    assert presence.missing() is None


def test_part_is_deleted_while_running__the_event_loop_is_notified(tmp_path, wal, monkeypatch):
    monkeypatch.setattr("dss.server.storage.presence.CHECK_INTERVAL_S", 0.001)

    async def scenario():
        found = []
        presence = Presence(
            tmp_path / "data",
            wal,
            on_missing=lambda problem: found.append((asyncio.get_running_loop(), problem.message)),
        )
        await presence.start()
        (tmp_path / "data/identity.json").unlink()
        await until(lambda: found)
        await presence.stop()
        [(loop, message)] = found
        assert loop is asyncio.get_running_loop()
        assert "identity.json was deleted" in message

    asyncio.run(scenario())
