"""Backups in a folder and on a real S3 server: written, checked, pruned."""

import secrets

import pytest
from backup_states import LOG_MS, SpilledStates, States
from msgspec.structs import replace

from dss.base.errors import (
    ConfigProblem,
    CorruptData,
    Invalid,
    NotFound,
    StorageFailed,
    Unavailable,
)
from dss.server.backup import listing
from dss.server.backup.archive import EXPORT_ATTEMPTS, create_backup, verify
from dss.server.backup.locations import Folder, open_location
from dss.server.backup.retention import Pruned, prune
from dss.server.core.metadata.commands import Partition, Replica
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.queues.commands import Message, Send, Withdraw
from dss.server.storage.manifest import MANIFEST_NAME, decode_manifest, encode_manifest
from dss.server.storage.payloads import decode_file
from helpers.marks import SLOW_SMOKE
from helpers.processes.s3_server import BUCKET, s3_server


@pytest.fixture(scope="module")
def s3(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_EC2_METADATA_DISABLED", "true")
        patch.setenv("no_proxy", "127.0.0.1")
        with s3_server(tmp_path_factory.mktemp("s3")) as variables:
            yield variables


@pytest.fixture(
    params=["folder", pytest.param("s3", marks=[*SLOW_SMOKE, pytest.mark.xdist_group("s3")])]
)
def location(request, tmp_path):
    if request.param == "folder":
        return open_location(str(tmp_path / "a" / "b"), {})
    url = f"s3://{BUCKET}/team/{secrets.token_hex(4)}/"
    return open_location(url, request.getfixturevalue("s3"))


def test_backup__is_read_back_and_damage_is_named(location):
    made = create_backup(location, "team/a", States())
    folder = location.child(made.name)
    assert verify(folder) == made
    assert (made.partitions, made.queues, made.messages, made.counter_max) == (1, 1, 3, 3)
    with pytest.raises(NotFound, match=f"it has no {MANIFEST_NAME}"):
        verify(location)
    file = made.parts[0].file
    folder.write(file, folder.read(file).replace(b"ready", b"reedy"))
    with pytest.raises(CorruptData, match=f"{file} is damaged"):
        verify(folder)
    folder.remove([file])
    with pytest.raises(CorruptData, match=f"{file} is missing"):
        verify(folder)


def _payloads_in(folder):
    """Return the payloads of all payload files in a backup."""
    files = [name for name in sorted(folder.file_sizes()) if name.endswith(".pay")]
    return {n: one for name in files for n, one in decode_file(16, folder.read(name))[2].items()}


def test_spilled_payloads__are_copied_and_a_damaged_file_is_named(location):
    states, sizes = SpilledStates(), []
    made = create_backup(location, "a", states, progress=sizes.append)
    folder = location.child(made.name)
    assert (verify(folder), made.messages, made.feature_level) == (made, 7, 7)
    assert (_payloads_in(folder), len(made.parts[0].payloads)) == (states.spilled, 3)
    assert sum(sizes) == made.size == sum(map(len, map(folder.read, (f.file for f in made.files))))
    file = made.parts[0].payloads[0].file
    folder.write(file, folder.read(file).replace(b"ready", b"reedy"))
    with pytest.raises(CorruptData, match=f"{file} is damaged"):
        verify(folder)
    folder.remove([file])
    with pytest.raises(CorruptData, match=f"{file} is missing"):
        verify(folder)


def test_payloads_of_deleted_messages__are_not_copied(tmp_path):
    states = SpilledStates()
    states.partition.apply(5, LOG_MS, [Withdraw("q", (2, 3, 4, 6))])
    made = create_backup(Folder(tmp_path), "a", states)
    assert list(_payloads_in(Folder(tmp_path / made.name))) == [1, 5]
    assert len(made.parts[0].payloads) == 2
    assert states.released == [16]


def test_payloads_are_deleted_midway__the_partition_is_exported_again(location):
    class Draining(SpilledStates):
        def payloads(self, group, after, through):
            if after == 4 and 5 in self.spilled:
                self.partition.apply(5, LOG_MS, [Withdraw("q", (3, 4, 5))])
                self.spilled = {n: self.spilled[n] for n in (1, 2, 6)}
            return super().payloads(group, after, through)

    states = Draining()
    made = create_backup(location, "a", states)
    folder = location.child(made.name)
    assert (verify(folder).messages, _payloads_in(folder)) == (4, states.spilled)
    assert set(folder.file_sizes()) == {MANIFEST_NAME, *(each.file for each in made.files)}


def test_payload_stays_missing__the_backup_fails_and_leaves_nothing(tmp_path):
    states = SpilledStates()
    del states.spilled[6]
    with pytest.raises(Unavailable, match="no backup was created: group 16"):
        create_backup(Folder(tmp_path), "a", states)
    assert (states.requests.count(0), list(tmp_path.iterdir())) == (EXPORT_ATTEMPTS, [])


def test_cluster_fails_midway__the_backup_leaves_nothing(location):
    class Failing(SpilledStates):
        def payloads(self, group, after, through):
            if after:
                raise Unavailable("no node responds")
            return super().payloads(group, after, through)

    states = Failing()
    with pytest.raises(Unavailable, match="no node responds"):
        create_backup(location, "a", states)
    assert states.released == [16]
    assert not any(location.child(name).file_sizes() for name in location.list_folders())


def test_retention__deletes_payload_files_and_does_not_count_a_backup_that_lacks_one(location):
    old, kept, lacking, newest = (
        create_backup(location, "a", SpilledStates(), lock_disks=lambda: {"a"}) for _ in range(4)
    )
    location.child(lacking.name).remove([lacking.parts[0].payloads[1].file])
    assert prune(location, newest, 2).deleted == [old.name]
    assert location.child(old.name).file_sizes() == {}
    assert verify(location.child(kept.name)) == kept


@pytest.mark.parametrize("name", ["../1.pay", "/1.pay", "1.pay\n", MANIFEST_NAME])
def test_manifest_names_a_file_that_is_no_payload_file__is_refused(tmp_path, name):
    made = create_backup(Folder(tmp_path), "a", SpilledStates())
    part = replace(made.parts[0], payloads=(replace(made.parts[0].payloads[0], file=name),))
    with pytest.raises(CorruptData):
        decode_manifest(encode_manifest(replace(made, parts=(part, *made.parts[1:]))), "there")


def _take(location, locks="a", queues="q", cluster_id="a/b", sent=0):
    """Back up a cluster. Each letter of `locks` and `queues` is the id of one disk."""
    states = States()
    states.machines[0].table = (Partition(tuple(Replica(disk, disk) for disk in queues)),)
    states.machines[16].apply(3, 5_000, [Send("q", 3, (Message(b"more"),))] * sent)
    return create_backup(location, cluster_id, states, lock_disks=lambda: set(locks))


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


def test_one_group_was_reverted__retention_keeps_the_backup_from_before(tmp_path):
    location = Folder(tmp_path)
    old = _take(location)
    ahead = replace(old.parts[0], index=old.parts[0].index + 1)
    manifest = encode_manifest(replace(old, parts=(ahead, *old.parts[1:])))
    location.child(old.name).write(MANIFEST_NAME, manifest)
    assert prune(location, _take(location), 1).deleted == []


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
    made = create_backup(Folder(tmp_path), "a", States(), lock_disks=lambda: next(disks))
    assert made.lock_disks == ()


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.xdist_group("s3")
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
        create_backup(Folder(tmp_path), "a", States())
    assert not list(tmp_path.iterdir())


def test_no_partition_table__is_a_backup_only_without_queue_nodes(tmp_path):
    states = States()
    states.machines[0] = MetaMachine()
    states.machines[0].set_level(0, 0, states.machines[1].level)
    with pytest.raises(Unavailable, match="no partitions yet"):
        create_backup(Folder(tmp_path), "a", states)
    assert create_backup(Folder(tmp_path), "a", states, has_queues=False).partitions == 0


def test_any_byte_of_the_manifest_changed__is_refused(tmp_path):
    good = encode_manifest(create_backup(Folder(tmp_path), "a", States()))
    for at in range(len(good)):
        with pytest.raises((CorruptData, ConfigProblem)):
            decode_manifest(good[:at] + bytes([good[at] ^ 1]) + good[at + 1 :], "there")


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.xdist_group("s3")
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


def _outage():
    raise Unavailable("no primary")
    yield


def test_listing__finds_every_backup_below_a_location_and_tells_their_states(location):
    nightly = location.child("shop").child("nightly")
    complete = create_backup(nightly, "c", States())
    incomplete = create_backup(nightly, "c", States(), cache=_outage())
    truncated, garbled, newer, unfinished = (create_backup(location, "c", States()) for _ in "abcd")
    location.child(truncated.name).write(truncated.parts[0].file, b"short")
    location.child(garbled.name).write(MANIFEST_NAME, b"{")
    location.child(newer.name).write(MANIFEST_NAME, b'{"format_version": 99}')
    location.child(unfinished.name).remove([MANIFEST_NAME])
    location.child("website").write(MANIFEST_NAME, b'{"icons": []}')
    for name in nightly.child(complete.name).file_sizes():
        location.child("renamed").write(name, nightly.child(complete.name).read(name))
    found = listing.find_backups(location)
    assert {backup.path: backup.state for backup in found.backups} == {
        f"shop/nightly/{complete.name}": "complete",
        f"shop/nightly/{incomplete.name}": "incomplete",
        truncated.name: "damaged",
        garbled.name: "damaged",
        newer.name: "unreadable",
        unfinished.name: "unfinished",
        "renamed": "complete",
    }
    times = [backup.created for backup in found.backups]
    assert (times, found.is_truncated) == (sorted(times, reverse=True), False)
    assert listing.find_backups(location.child("typo")).backups == []


@pytest.mark.parametrize(("limit", "listed"), [("FOLDERS_SEARCHED_MAX", 0), ("LISTED_MAX", 1)])
def test_listing_reaches_a_limit__says_so(tmp_path, monkeypatch, limit, listed):
    for _ in range(2):
        create_backup(Folder(tmp_path), "c", States())
    monkeypatch.setattr(listing, limit, 1)
    found = listing.find_backups(Folder(tmp_path))
    assert (len(found.backups), found.is_truncated) == (listed, True)


def test_subfolder_cannot_be_read__is_listed_and_hides_no_other_backup(tmp_path):
    made = create_backup(Folder(tmp_path), "c", States())
    for name in ("other", "lost+found"):
        (tmp_path / name / MANIFEST_NAME).mkdir(parents=True)
    found = [(each.path, each.state) for each in listing.find_backups(Folder(tmp_path)).backups]
    assert found == [(made.name, "complete"), ("other", "unreadable")]
    with pytest.raises(StorageFailed):
        listing.find_backups(Folder(tmp_path / "other"))
