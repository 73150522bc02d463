"""Copying a backup from the pod that mounts its PVC to a node's volume."""

import asyncio
import tempfile
from pathlib import Path

import pytest
from aiohttp import test_utils, web
from backup_states import SpilledStates
from msgspec.structs import replace

from dss.base.errors import StorageFailed
from dss.cli.backup import commands as backup_command
from dss.cli.kube import courier
from dss.deploy.model import cluster_of
from dss.deploy.render_local import render_local
from dss.server.backup.archive import create_backup, read_manifest
from dss.server.backup.locations import Folder
from dss.server.storage.manifest import encode_manifest
from dss.server.storage.seed import SEED_NAME, Seed
from dss_operator.observe.pod_problems import CHARS_MAX

MANIFEST_READS = ["manifest.json"] * 2
"""A node reads the manifest to check that the backup is complete, and then to copy it."""


class Pod:
    """The pod that serves a backup.

    Attributes:
        requested: the names of the requested files, in order.
        outage: the requests, counted from 1, whose connection is closed without a response.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.requested = []
        self.outage = ()

    def run(self, client):
        """Serve the backup while `client(url)` runs, and return its result."""

        @web.middleware
        async def record(request, handler):
            self.requested.append(request.query["name"])
            if len(self.requested) in self.outage:
                request.transport.abort()
                return web.Response()
            return await handler(request)

        async def scenario():
            app = courier.application(self.folder, b"ours")
            app.middlewares.append(record)
            async with test_utils.TestServer(app) as server:
                return await asyncio.to_thread(client, str(server.make_url("")))

        return asyncio.run(scenario())

    def restore(self, secret: bytes = b"ours") -> int:
        return self.run(lambda url: courier.restore(url, secret))


@pytest.fixture
def pod(tmp_path, monkeypatch):
    monkeypatch.setattr(courier, "RETRY_DELAY_S", 0)
    location = Folder(tmp_path / "backups")
    return Pod(tmp_path / "backups" / create_backup(location, "old", SpilledStates()).name)


@pytest.fixture
def data_dir(tmp_path, monkeypatch):
    """Set the environment of a queue node of a new cluster, and return its data directory."""
    nodes = render_local(cluster_of(1, 1, 1), tmp_path, cluster_secret="s" * 16)
    [env] = [node.env for node in nodes if node.role == "queue"]
    for name, value in (env | {"PARTITIONS": "1"}).items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(backup_command, "_is_bootstrapped", lambda config: False)
    return Path(env["DATA_DIR"])


def partition_files(folder: Path) -> dict[str, bytes]:
    paths = [folder / "group-0016.state", *sorted(folder.glob("*.pay"))]
    return {path.name: path.read_bytes() for path in paths}


def test_queue_node__downloads_only_its_files_and_needs_no_scratch_space(
    pod, data_dir, tmp_path, monkeypatch
):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    assert pod.restore() == 0
    expected = partition_files(pod.folder)
    assert len(expected) == 4
    assert partition_files(data_dir / SEED_NAME) == expected
    assert pod.requested == [*MANIFEST_READS, *expected]


def test_broken_connection__only_that_file_is_requested_again(pod, data_dir):
    pod.outage = (4,)
    assert pod.restore() == 0
    state, first, *others = partition_files(pod.folder)
    assert pod.requested == [*MANIFEST_READS, state, first, first, *others]


def test_restarted_init_container__resumes_the_download(pod, data_dir, capsys):
    pod.outage = range(5, 1_000)
    assert pod.restore() == 1
    assert "is not responding" in capsys.readouterr().err
    pod.outage, pod.requested = (), []
    assert pod.restore() == 0
    expected = partition_files(pod.folder)
    assert pod.requested == [*MANIFEST_READS, *list(expected)[2:]]
    assert partition_files(data_dir / SEED_NAME) == expected


def test_download_fails_once_the_cluster_runs__the_node_starts_empty(pod, data_dir, monkeypatch):
    monkeypatch.setattr(backup_command, "_is_bootstrapped", lambda config: True)
    pod.outage = range(5, 1_000)
    assert pod.restore() == 0
    assert Seed.open(data_dir) is None


def test_node_with_data__requests_nothing(pod, data_dir):
    (data_dir / "wal").mkdir(parents=True)
    (data_dir / "wal" / "durable").touch()
    assert pod.restore() == 0
    assert pod.requested == []


def test_node_of_another_cluster__gets_nothing(pod, data_dir, capsys):
    assert pod.restore(b"theirs") == 1
    assert "another cluster" in capsys.readouterr().err


def test_mistyped_path__is_named(pod, data_dir, capsys):
    pod.folder = pod.folder.with_name("typo")
    assert pod.restore() == 1
    assert f"spec.restoreFrom: no backup in {pod.folder}" in capsys.readouterr().err


def test_path_is_a_folder_of_backups__the_newest_fit_into_the_clusters_status(
    pod, data_dir, capsys
):
    pod.folder = pod.folder.parent
    names = [create_backup(Folder(pod.folder), "old", SpilledStates()).name for _ in range(9)]
    assert pod.restore() == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert f": {names[-1]} (7 messages), {names[-2]} (7 messages)" in line
    assert line.endswith(" and 6 more")
    assert len(f"restore failed: {line}") <= CHARS_MAX


def test_incomplete_backup__is_restored_only_on_request(pod, data_dir, monkeypatch, capsys):
    manifest = replace(read_manifest(Folder(pod.folder)), cache_error="no primary")
    (pod.folder / "manifest.json").write_bytes(encode_manifest(manifest))
    assert pod.restore() == 1
    assert "restoreFrom.requireComplete: false" in capsys.readouterr().err
    assert Seed.open(data_dir) is None
    assert pod.run(lambda url: courier.restore(url, b"ours", require_complete=False)) == 0
    assert Seed.open(data_dir) is not None


def test_file_outside_the_backup__is_not_served(pod):
    outside = pod.folder.with_name("other")
    outside.write_bytes(b"another backup")
    for name in ("../other", str(outside), "..", ""):
        with pytest.raises(StorageFailed, match="is missing"):
            pod.run(lambda url, name=name: courier.ServedBackup(url, b"ours").read(name))
