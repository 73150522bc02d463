"""The data directory of `dss up`: saved node counts, the secret, locking and permissions."""

import stat
from pathlib import Path

import pytest

from dss.base.errors import ConfigProblem
from dss.local.datadir import AlreadyRunning, DataDir, NodeCounts


def test_second_start__finds_the_same_cluster_and_secret(tmp_path: Path) -> None:
    with DataDir(tmp_path / "data") as data:
        assert data.saved_counts() is None
        data.save_counts(3, 3, 2)
        secret = data.secret()
    with DataDir(tmp_path / "data") as data:
        data.check_counts(3, 3, 2)
        assert data.saved_counts() == NodeCounts(3, 3, 2)
        assert data.secret() == secret
    assert len(secret) == 64


def test_secret__is_readable_by_its_owner_alone(tmp_path: Path) -> None:
    with DataDir(tmp_path) as data:
        data.secret()
        (tmp_path / "secret").chmod(0o644)
        data.secret()
    assert stat.S_IMODE((tmp_path / "secret").stat().st_mode) == 0o600


def test_different_node_counts__rejected_with_the_saved_counts(tmp_path: Path) -> None:
    with DataDir(tmp_path) as data:
        data.save_counts(3, 3, 2)
        with pytest.raises(ConfigProblem, match="dss up --lock 3 --queue 3 --cache 2"):
            data.check_counts(5, 3, 2)


def test_directory_in_use__refused_with_the_pid(tmp_path: Path) -> None:
    with (
        DataDir(tmp_path),
        pytest.raises(AlreadyRunning, match=r"dss up \(pid \d+\) is already running"),
        DataDir(tmp_path),
    ):
        pytest.fail("the lock was granted twice")
    with DataDir(tmp_path):  # free again
        pass


def test_corrupt_cluster_file__says_what_to_do(tmp_path: Path) -> None:
    (tmp_path / "cluster.json").write_text('{"lock": 3,')
    with DataDir(tmp_path) as data, pytest.raises(ConfigProblem, match="write it again"):
        data.check_counts(3, 3, 2)


def test_newer_format__is_rejected(tmp_path: Path) -> None:
    (tmp_path / "cluster.json").write_text('{"lock": 3, "queue": 3, "cache": 2, "format": 2}')
    with DataDir(tmp_path) as data, pytest.raises(ConfigProblem, match="format 2"):
        data.check_counts(3, 3, 2)


def test_data_dir_that_is_a_file__refused(tmp_path: Path) -> None:
    (tmp_path / "data").write_text("")
    with pytest.raises(ConfigProblem, match="cannot be written"):
        DataDir(tmp_path / "data").__enter__()


def test_directory_of_an_earlier_release__is_made_private(tmp_path: Path) -> None:
    home = tmp_path / ".dss"
    (home / "logs").mkdir(parents=True)
    old = [home / "cluster.json", home / "memory.db", home / "memory.db-wal", home / "logs/a.log"]
    for path in old:
        path.write_text("{}")
        path.chmod(0o644)
    home.chmod(0o755)
    with DataDir(home):
        (home / "new").write_text("made by a node")
    for path in (home, home / "logs", home / "new", *old[1:]):
        assert path.stat().st_mode & 0o077 == 0, path
