"""Markers and staging folders of an earlier time do not stop a complete copy of a directory."""

import os
import shutil
from contextlib import closing
from datetime import UTC, datetime

import pytest
from wal_model import ABC, SEGMENT_BYTES, entry, plain

from dss.base.errors import ConfigProblem, CorruptData
from dss.server.storage import copies
from dss.server.storage.cache_files import CACHE_SEED_NAME, CacheSeed
from dss.server.storage.files import OsFiles
from dss.server.storage.identity import REVERTED_NAME, SUPERSEDED_NAME, DataDir, write_file
from dss.server.storage.lineage import SavedLineage, write_lineage
from dss.server.storage.manifest import MANIFEST_NAME, Manifest, Part, encode_manifest, groups_of
from dss.server.storage.seed import Seed
from dss.server.storage.wal import Wal

MARKED = SavedLineage("shop", starts=(1, 3), recoveries=("a",))


@pytest.fixture
def data(tmp_path):
    with closing(DataDir.open(tmp_path, "test", "lock-1")) as opened:
        write_lineage(tmp_path, MARKED)
        yield opened


def starts(data, path):
    """Return True if the checks of a starting node pass."""
    copies.remove_leftovers(path)
    try:
        data.check_usable()
        Seed.open(path)
    except ConfigProblem, CorruptData:
        return False
    return True


@pytest.mark.parametrize("marker", [REVERTED_NAME, SUPERSEDED_NAME])
@pytest.mark.parametrize(
    ("lineage", "is_outdated"),
    [
        pytest.param(MARKED, False, id="unchanged"),
        pytest.param(SavedLineage(), False, id="lost"),
        pytest.param(SavedLineage(starts=(1, 3)), False, id="only the log's"),
        pytest.param(SavedLineage("shop", (1, 2), {}, ("a",)), True, id="latest copied over it"),
        pytest.param(SavedLineage("shop", (1, 3), {}, ("a", "b")), True, id="recovered"),
    ],
)
def test_marker__counts_until_the_directory_is_another(
    data, tmp_path, marker, lineage, is_outdated
):
    data.mark(marker, copies.marker_text(tmp_path))
    write_lineage(tmp_path, lineage)
    assert starts(data, tmp_path) == is_outdated


def test_empty_marker_of_an_earlier_release__still_prevents_the_start(data, tmp_path):
    (tmp_path / REVERTED_NAME).touch()
    assert not starts(data, tmp_path)


@pytest.mark.parametrize(("staged", "is_applied"), [("a", True), ("ab", False)])
def test_staged_recovery__prevents_the_start_until_it_is_applied(
    data, tmp_path, staged, is_applied
):
    (tmp_path / "recovery/wal").mkdir(parents=True)
    write_lineage(tmp_path / "recovery", SavedLineage(recoveries=tuple(staged)))
    assert starts(data, tmp_path) == is_applied


@pytest.mark.parametrize("folder", ["restore.tmp", "restore"])
def test_part_of_a_backup__prevents_only_the_first_start(data, tmp_path, folder):
    data.files(folder).open("group-0001.state", create=True).close()
    assert not starts(data, tmp_path)
    Wal.open(data.files("wal"), segment_bytes=SEGMENT_BYTES)[0].close()
    data.files("snapshots").open("0000000001-0000000000000001.snap", create=True).close()
    assert starts(data, tmp_path)
    assert not (tmp_path / folder).exists()


def test_write_in_the_second_of_the_first_pass__the_stop_changes_the_time(data, tmp_path):
    Wal.open(data.files("wal"), segment_bytes=SEGMENT_BYTES)[0].close()
    files = [tmp_path / "lineage.json", tmp_path / "wal/durable", *tmp_path.glob("wal/*.wal")]
    for file in files:
        os.utime(file, (1000.1, 1000.1))
    copies.finish_directory(tmp_path)
    assert [int(file.stat().st_mtime) for file in files] == [1001] * 3


def test_log_replaces_another__leftovers_of_the_former_log_are_ignored(data, tmp_path):
    former, _ = Wal.open(data.files("former"), segment_bytes=SEGMENT_BYTES)
    former.create_group(1, ABC)
    for index in (1, 2, 3):
        former.append(1, [entry(index, size=3000)])
    former.write()
    former.close()
    new, _ = Wal.open(data.files("wal"), segment_bytes=SEGMENT_BYTES, after_segment=3)
    new.create_group(2, ABC)
    new.write()
    new.close()
    shutil.copytree(tmp_path / "wal", tmp_path / "former", dirs_exist_ok=True)
    wal, groups = Wal.open(OsFiles(tmp_path / "former"), segment_bytes=SEGMENT_BYTES)
    wal.close()
    assert list(plain(groups)) == [2]


def test_cache_files_of_a_finished_restore__are_never_sent_again(data, tmp_path):
    manifest = Manifest(
        name="backup", created=datetime.now(UTC), release="0.3.0", cluster_id="test", floor=0,
        counter_max=0, feature_level=6, partitions=0, queues=0, messages=0,
        parts=tuple(Part(group, 1, 0, 0, "") for group in groups_of(0)),
    )  # fmt: skip
    data.files("wal")
    write_file(data.files(CACHE_SEED_NAME), MANIFEST_NAME, encode_manifest(manifest))
    CacheSeed.open(tmp_path).remove()
    write_file(data.files(CACHE_SEED_NAME), MANIFEST_NAME, encode_manifest(manifest))
    assert CacheSeed.open(tmp_path) is None
    assert not (tmp_path / CACHE_SEED_NAME).exists()
