"""Restoring a backup into the initial state of the Raft groups, including crashes midway."""

import errno
import os
import random
from pathlib import Path

import msgspec
import pytest
from backup_states import LOG_MS, SpilledStates, States

from dss.base.errors import ConfigProblem, CorruptData
from dss.base.limits import TOKEN_FLOOR_MAX
from dss.cli.main import main
from dss.deploy.model import cluster_of
from dss.deploy.render_local import render_local
from dss.server.backup.archive import create_backup, read_manifest
from dss.server.backup.locations import Folder
from dss.server.backup.restore import write_seed
from dss.server.config.config import load_node_config
from dss.server.consensus.seeding import origin_at, recover_interrupted_restore
from dss.server.core.locks.commands import Acquire, SessionCreate
from dss.server.core.metadata.commands import Origin
from dss.server.core.queues.commands import Message, Receive, Send
from dss.server.core.raft.messages import Configuration, Member
from dss.server.core.restoring import initial_state, machine_from
from dss.server.storage.payloads import decode_file
from dss.server.storage.seed import SEED_NAME, STAGING_NAME, Seed
from dss.server.storage.snapshots import SnapshotStore
from dss.server.storage.wal import GroupState, Wal
from simulation.disk import SimFiles

FLOOR = 1_800_000_000_000_000


@pytest.fixture
def source(tmp_path):
    location = Folder(tmp_path / "backups")
    return location.child(create_backup(location, "old", States()).name)


@pytest.fixture
def data_dir(tmp_path, monkeypatch):
    """Set the environment to that of a single lock node, and return its data directory."""
    node = render_local(cluster_of(1, 1, 1), tmp_path, cluster_secret="s" * 16)[0]
    for name, value in (node.env | {"PARTITIONS": "1"}).items():
        monkeypatch.setenv(name, value)
    return Path(node.env["DATA_DIR"])


def restore(where: str) -> int:
    return main(["restore", "--from", where, "--node"])


@pytest.mark.parametrize("level", [1, 3, 7])
def test_first_states__no_nodes_sessions_or_leases_and_numbers_above_the_floor(level):
    meta, locks, queue = (
        machine_from(group, b"".join(initial_state(old, LOG_MS, Origin("b", FLOOR))[0]))
        for group, old in States(level).machines.items()
    )
    assert (meta.level, locks.level, queue.level) == (7, 7, 7)
    assert (meta.members, meta.table, list(meta.queues)) == ({}, (), ["q"])

    assert [(hold.session_name, hold.token) for hold in locks.ended_holds.rows()] == [("a", 1)]
    assert (locks.sessions, locks.locks, locks.journal.newest) == (0, 0, FLOOR)
    results = locks.apply(2, LOG_MS, [SessionCreate(session="c"), Acquire(session="c", name="x")])
    assert results[1][1]["token"] == FLOOR + 1

    _, (_, got) = queue.apply(2, LOG_MS, [Send("q", 3, (Message(b"new"),)), Receive("q", 9)])
    assert [(each.body, each.sequence, each.tries, each.token) for each in got] == [
        (b"leased", 1, 1, FLOOR + 1),
        (b"ready", 2, 1, FLOOR + 2),
        (b"new", FLOOR + 1, 1, FLOOR + 3),
    ]
    assert queue.next_due_ms() == LOG_MS + 1_000


def test_clock_behind_the_backup_or_far_ahead__no_bootstrap(source):
    manifest = read_manifest(source)
    later_us = int(manifest.created.timestamp() + 1) * 1_000_000
    assert origin_at(manifest, later_us) == Origin(manifest.name, later_us)
    assert origin_at(manifest, later_us - 2_000_000) is None
    assert origin_at(msgspec.structs.replace(manifest, counter_max=later_us), later_us) is None
    assert origin_at(manifest, TOKEN_FLOOR_MAX + 1) is None


@pytest.mark.parametrize(
    ("name", "value", "words"),
    [
        ("FEATURE_LEVEL_MAX", "6", "Unset the variable"),
        ("QUEUE_NODES", "[]", "QUEUE_NODES is empty"),
    ],
)
def test_settings_do_not_fit__exit_78(source, data_dir, monkeypatch, capsys, name, value, words):
    monkeypatch.setenv(name, value)
    assert restore(source.address) == 78
    assert words in capsys.readouterr().err
    assert not data_dir.exists()


def test_data_dir_has_data__the_backup_is_not_even_opened(data_dir):
    assert restore("no://where") == 2
    (data_dir / "wal").mkdir(parents=True)
    (data_dir / "wal" / "durable").touch()
    assert restore("no://where") == 0
    assert os.listdir(data_dir) == ["wal"]


@pytest.mark.parametrize("last", ["manifest.json", "group-0001.state", "group-0000.state"])
def test_interrupted_restore__no_node_starts_until_it_is_rerun(source, data_dir, last):
    write = Folder.write

    def write_and_die(self, name, data):
        write(self, name, data)
        if name == last:
            raise KeyboardInterrupt

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Folder, "write", write_and_die)
        assert restore(source.address) == 130
    with pytest.raises(ConfigProblem, match="has not finished"):
        Seed.open(data_dir)
    assert restore(source.address) == 0
    assert Seed.open(data_dir).read(1) == (States().state(1)[1], LOG_MS)


@pytest.fixture
def spilled_source(tmp_path):
    location = Folder(tmp_path / "backups")
    return location.child(create_backup(location, "old", SpilledStates()).name)


@pytest.fixture
def queue_node(tmp_path):
    nodes = render_local(cluster_of(1, 1, 1), tmp_path, cluster_secret="s" * 16)
    [env] = [node.env for node in nodes if node.role == "queue"]
    return load_node_config(env | {"PARTITIONS": "1"})


def payload_files(source):
    return [each.file for each in read_manifest(source).parts[0].payloads]


def test_first_state__still_needs_the_same_spilled_payloads():
    pieces, level = initial_state(SpilledStates().partition, LOG_MS, Origin("b", FLOOR))
    queue = machine_from(16, b"".join(pieces))
    assert (level, queue.live_payloads().sequences(0, FLOOR)) == (7, [1, 2, 3, 4, 5, 6])
    _, (_, got) = queue.apply(2, LOG_MS, [Send("q", 3, (Message(b"new"),)), Receive("q", 9)])
    assert [each.sequence for each in got if each.on_disk] == [1, 2, 4, 5, 6]
    assert [each.body for each in got if not each.on_disk] == [b"buffered", b"new"]


@pytest.mark.parametrize("has_hard_links", [True, False])
def test_payload_files__reach_the_snapshot_directory_and_outlast_the_seed(
    spilled_source, queue_node, tmp_path, monkeypatch, has_hard_links
):
    def refuse(*_):
        raise OSError(errno.EPERM, "Operation not permitted")

    if not has_hard_links:
        monkeypatch.setattr(Path, "hardlink_to", refuse)
    write_seed(spilled_source, queue_node)
    seed, target = Seed.open(Path(queue_node.data_dir)), tmp_path / "snapshots"
    target.mkdir()
    (target / payload_files(spilled_source)[0]).write_bytes(b"left by an interrupted start")
    names = seed.link_payloads(16, target)
    seed.remove()
    files = [decode_file(16, (target / name).read_bytes())[2] for name in names]
    assert {n: file[n] for file in files for n in file} == SpilledStates().spilled


def test_lock_node__gets_no_payload_files(spilled_source, data_dir):
    assert restore(spilled_source.address) == 0
    assert {path.suffix for path in (data_dir / SEED_NAME).iterdir()} == {".json", ".state"}


def test_damaged_payload_file_in_the_backup__no_node_starts(spilled_source, queue_node):
    name = payload_files(spilled_source)[1]
    spilled_source.write(name, spilled_source.read(name)[:-1])
    with pytest.raises(CorruptData, match=f"{name} is damaged"):
        write_seed(spilled_source, queue_node)
    with pytest.raises(ConfigProblem, match="has not finished"):
        Seed.open(Path(queue_node.data_dir))


def test_interrupted_restore__resumes_and_copies_only_missing_or_damaged_files(
    spilled_source, queue_node
):
    first, second, third = payload_files(spilled_source)
    last = spilled_source.read(third)
    spilled_source.remove([third])
    with pytest.raises(CorruptData, match=f"{third} is missing"):
        write_seed(spilled_source, queue_node)
    staging = Folder(Path(queue_node.data_dir) / STAGING_NAME)
    staging.write(second, b"torn")
    staging.write("1-2-3-0.pay", b"from another backup")
    spilled_source.write(third, last)
    expected = {name: spilled_source.read(name) for name in (first, second, third)}
    spilled_source.remove([first])

    write_seed(spilled_source, queue_node)
    files = (Path(queue_node.data_dir) / SEED_NAME).glob("*.pay")
    assert {path.name: path.read_bytes() for path in files} == expected


@pytest.mark.parametrize("durable", range(7))
def test_power_fails_during_bootstrap__both_groups_or_none(source, data_dir, durable):
    write_seed(source, load_node_config(os.environ))
    members = Configuration((Member("lock-1", "disk"),), feature_level=7)
    files, snapshots = SimFiles(random.Random(1)), SnapshotStore(SimFiles(random.Random(2)))
    wal, _ = Wal.open(files, segment_bytes=65_536)
    records = []
    for group in (0, 1):
        snapshots.save(group, 1, 1, LOG_MS, members, [b"state"])
        records += [
            (wal.create_group, group, Configuration(())),
            (wal.save_state, group, 1, None),
            (wal.snapshot, group, 1, 1, LOG_MS, members),
        ]
    for record, *fields in records[:durable]:
        record(*fields)
    wal.write()
    wal.sync()

    wal, recovered = Wal.open(files, segment_bytes=65_536)
    recover_interrupted_restore(Seed.open(data_dir), wal, recovered, snapshots)
    whole = {group: GroupState(group, members, 1, None, 1, 1, LOG_MS, []) for group in (0, 1)}
    assert recovered == Wal.open(files, segment_bytes=65_536)[1] == (whole if durable else {})
    assert (snapshots.latest(0) is not None) == bool(durable)
