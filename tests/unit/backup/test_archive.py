"""Backups in a folder and on a real S3 server: written, checked, pruned."""

from __future__ import annotations

import secrets

import pytest
from backup_states import States
from s3_server import BUCKET, s3_server

from dss.backup.archive import create_backup, verify
from dss.backup.locations import Folder, open_location
from dss.backup.retention import Pruned, prune
from dss.base.errors import (
    ConfigProblem,
    CorruptData,
    Invalid,
    NotFound,
    StorageFailed,
    Unavailable,
)
from dss.core.meta.commands import Partition, Replica
from dss.core.meta.machine import MetaMachine
from dss.core.queueing.commands import Message, Send
from dss.storage.manifest import MANIFEST_NAME, decode_manifest, encode_manifest


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        patch.setenv("no_proxy", "127.0.0.1")
        with s3_server(tmp_path_factory.mktemp("s3")) as variables:
            yield variables


@pytest.fixture(params=["folder", "s3"])
def location(request, tmp_path):
    if request.param == "folder":
        return open_location(str(tmp_path / "a" / "b"), {})
    url = f"s3://{BUCKET}/team/{secrets.token_hex(4)}/"
    return open_location(url, request.getfixturevalue("s3"))


def test_backup__is_read_back_and_damage_is_named(location):
    made = create_backup(location, "team/a", States().fetch)
    folder = location.child(made.name)
    assert verify(folder) == made
    assert (made.partitions, made.queues, made.messages, made.counter_max) == (1, 1, 3, 3)
    with pytest.raises(NotFound, match=f"such as .*/{made.name}"):
        verify(location)
    file = made.parts[0].file
    folder.write(file, folder.read(file).replace(b"ready", b"reedy"))
    with pytest.raises(CorruptData, match=f"{file} is damaged"):
        verify(folder)
    folder.remove([file])
    with pytest.raises(CorruptData, match=f"{file} is missing"):
        verify(folder)


def _take(location, locks="a", queues="q", cluster_id="a/b", sent=0):
    """Back up a cluster. Each letter of `locks` and `queues` is the id of one disk."""
    states = States()
    states.machines[0].table = (Partition(tuple(Replica(disk, disk) for disk in queues)),)
    states.machines[16].apply(3, 5_000, [Send("q", 3, (Message(b"more"),))] * sent)
    return create_backup(location, cluster_id, states.fetch, lock_disks=lambda: set(locks))


def test_retention__deletes_only_complete_older_backups_of_this_cluster(location):
    first, second, third, unfinished, lacking, newer_format = (_take(location) for _ in range(6))
    others = [_take(location, cluster_id="a-b"), _take(location, sent=1)]
    location.child(unfinished.name).remove([MANIFEST_NAME])
    location.child(lacking.name).remove([lacking.parts[0].file])
    location.child(newer_format.name).write(MANIFEST_NAME, b'{"format_version": 2}')
    location.child(first.name).write("notes.txt", b"mine")
    newest, later = _take(location), _take(location)
    staying = [third, unfinished, lacking, newer_format, *others, newest, later]
    before = [location.child(each.name).file_sizes() for each in staying]

    assert prune(location, newest, 2).deleted == [first.name, second.name]
    assert [location.child(each.name).file_sizes() for each in staying] == before
    assert location.child(first.name).file_sizes() == {"notes.txt": 4}
    assert location.child(second.name).file_sizes() == {}


@pytest.mark.parametrize(("locks", "queues"), [("x", "y"), ("x", "q"), ("a", "y")])
def test_role_with_all_new_disks__the_backups_from_before_are_kept(tmp_path, locks, queues):
    location = Folder(tmp_path)
    old = [_take(location), _take(location)]
    first, newest = (_take(location, locks, queues, sent=9) for _ in range(2))
    assert prune(location, newest, 1) == Pruned([first.name], [old[1]])
    assert [verify(location.child(each.name)) for each in old] == old


def test_disks_replaced_one_at_a_time__retention_still_applies(tmp_path):
    location = Folder(tmp_path)
    *old, newest = (_take(location, disks, disks.upper()) for disks in ("abc", "bcd", "def"))
    assert prune(location, newest, 1) == Pruned([each.name for each in old], [])


def test_backups_without_disk_ids__are_never_deleted_and_delete_nothing(tmp_path):
    location = Folder(tmp_path)
    old = [_take(location), _take(location)]
    for each in old:  # rewrite the manifest as earlier releases wrote it
        plain = decode_manifest(encode_manifest(each), "")
        location.child(each.name).write(MANIFEST_NAME, encode_manifest(plain))
    pruned = prune(location, _take(location), 1)
    assert (pruned.deleted, [each.name for each in pruned.previous]) == ([], [old[1].name])
    assert prune(location, _take(location, locks=""), 1).deleted == []


def test_cluster_recreated_during_a_backup__the_backup_belongs_to_neither(tmp_path):
    disks = iter([{"old"}, {"new"}])
    made = create_backup(Folder(tmp_path), "a", States().fetch, lock_disks=lambda: next(disks))
    assert made.lock_disks == ()


def test_upload__has_the_checksum_that_object_lock_requires(s3):
    bucket, sent = open_location(f"s3://{BUCKET}", s3), []
    bucket._client.meta.events.register(
        "before-send.s3.PutObject", lambda request, **_: sent.append(request.headers["Content-MD5"])
    )
    bucket.write("file", b"abc")
    assert (sent, bucket.read("file")) == ([b"kAFQmDzST7DWlj99KOF/cg=="], b"abc")


def test_read_back_differs__the_backup_fails_and_leaves_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(Folder, "read", lambda self, name: b"other")
    with pytest.raises(CorruptData):
        create_backup(Folder(tmp_path), "a", States().fetch)
    assert not list(tmp_path.iterdir())


def test_no_partition_table__is_a_backup_only_without_queue_nodes(tmp_path):
    states = States()
    states.machines[0] = MetaMachine()
    with pytest.raises(Unavailable, match="no partitions yet"):
        create_backup(Folder(tmp_path), "a", states.fetch)
    assert create_backup(Folder(tmp_path), "a", states.fetch, has_queues=False).partitions == 0


def test_any_byte_of_the_manifest_changed__is_refused(tmp_path):
    good = encode_manifest(create_backup(Folder(tmp_path), "a", States().fetch))
    for at in range(len(good)):
        with pytest.raises((CorruptData, ConfigProblem)):
            decode_manifest(good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :], "there")


def test_wrong_s3_settings__one_line_without_the_secret(s3):
    with pytest.raises(ConfigProblem, match="set AWS_SECRET_ACCESS_KEY"):
        open_location(f"s3://{BUCKET}", s3 | {"AWS_SECRET_ACCESS_KEY": ""})
    wrong = open_location(f"s3://{BUCKET}", s3 | {"AWS_SECRET_ACCESS_KEY": "hunter2"})
    with pytest.raises(StorageFailed, match="SignatureDoesNotMatch") as refused:
        wrong.read("ready")
    assert "hunter2" not in refused.value.message
    with pytest.raises(StorageFailed, match="NoSuchBucket"):
        verify(open_location("s3://missing/name", s3))
    for text in ("", "s3://", "gs://bucket"):
        with pytest.raises(Invalid):
            open_location(text, s3)
