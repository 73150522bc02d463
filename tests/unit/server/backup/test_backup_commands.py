"""`dss backup` and `dss restore` from end to end, with a scripted node."""

import json
import os
import signal
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest
from backup_states import LOG_MS, States

from dss.base.errors import (
    EXIT_CONFIG,
    EXIT_FAILED,
    EXIT_TRY_AGAIN,
    EXIT_USAGE,
    ConfigProblem,
    CorruptData,
    Invalid,
    NotFound,
    StorageFailed,
)
from dss.base.levels import FEATURE_LEVEL
from dss.base.limits import MIB
from dss.cli.backup import commands
from dss.cli.common.progress import PROGRESS_EVERY_S
from dss.cli.kube import job
from dss.cli.main import main
from dss.deploy.backup_spec import OPTIONS_VARIABLE
from dss.deploy.model import cluster_of
from dss.deploy.render_local import render_local
from dss.local.options import UpOptions
from dss.local.restore import restore_all
from dss.server.backup import archive
from dss.server.backup.locations import Folder, open_location
from dss.server.config.nodes import NodeConfig, NodeSpec
from dss.server.core.queues.commands import MarkBackup
from dss.server.storage import files
from dss.server.storage.cache_files import CACHE_SEED_NAME, SavedValue, decode_values
from dss.server.storage.seed import SEED_NAME
from helpers.fakes.http_node import Node, dss

MEMBERS, KEYS, STATE = (
    "GET /v1/raft/members",
    "GET /v1/cache:keys.*",
    "GET /v1/raft/groups/1/state.*",
)
HOLD, MARK = "POST /v1/backups/holds", "POST /v1/raft/groups/16/mark"
DENIED = 403, {"code": "forbidden", "detail": "denied"}


@pytest.fixture(autouse=True)
def syncs(monkeypatch):
    """Record the inodes that are synced, without waiting for the disk."""
    inodes = []
    for name in ("_sync", "_datasync"):
        monkeypatch.setattr(files, name, lambda fd: inodes.append(os.fstat(fd).st_ino))
    return inodes


def members(disk):
    return 200, {"groups": [{"members": [{"incarnation": disk}]}]}


def set_roles(node, *roles):
    nodes = [{"id": role, "role": role, "url": node.url} for role in roles]
    node.replies["GET /v1/cluster"] = 200, {"cluster_id": "c", "nodes": nodes}


@pytest.fixture
def node():
    def state(group):
        part, data = states.state(group)
        node.response_headers = {
            "DSS-Cluster-Id": "c", "DSS-SHA256": part.sha256, "DSS-Index": "2",
            "DSS-Log-Ms": str(LOG_MS),
        }  # fmt: skip
        return 200, data

    def export(body):
        return 200, msgspec.msgpack.encode([SavedValue(k, b"v", "", 0, 0) for k in body["keys"]])

    def mark(body):
        command = MarkBackup(body["backup"], body["step"], 60_000)
        status, result = states.machines[16].apply(9, LOG_MS, [command])[0]
        body = msgspec.to_builtins(result)
        return status, body if status == 200 else body | {"detail": body["message"]}

    states = States(FEATURE_LEVEL)
    leader = {"role": "leader", "feature_level": FEATURE_LEVEL}
    leaders = [leader | {"group_id": group} for group in states.machines]
    node = Node({
        "GET /v1/raft/status": (200, {"groups": leaders}),
        MEMBERS: members("disk"),
        KEYS: (200, {"keys": ["celery/revoked/1", "app/a"], "next": None}),
        "POST /v1/cache:export": export,
        HOLD: (200, {"holds": 1, "copies": 0}),
        MARK: mark,
        **{f"GET /v1/raft/groups/{g}/state.*": lambda _, g=g: state(g) for g in states.machines},
    })  # fmt: skip
    set_roles(node, "lock", "queue", "cache")
    yield node
    node.shutdown()
    node.server_close()


@pytest.fixture
def back_up(node, tmp_path, capsys):
    def command(*options, exit_code=0):
        to = str(tmp_path / "backups")
        assert dss(node, "backup", "--to", to, "--wait", "0", *options) == exit_code
        return capsys.readouterr()

    return command


def test_backup__reports_its_contents_and_what_retention_deleted(node, back_up):
    handler = signal.getsignal(signal.SIGTERM)
    first = json.loads(back_up("--json", "--cache-prefix", "app/").out)
    expected = {"messages": 3, "cache_keys": 2, "cache_error": None, "retention_error": None}
    assert first.items() >= expected.items()
    out, err = back_up("--keep", "1")
    assert (out.endswith(f"UTC, cache keys 1\ndeleted {first['name']}\n"), err) == (True, "")
    assert not Path(first["location"]).exists()
    node.replies[MEMBERS] = members("new disk")
    assert "the last backup of a previous cluster" in back_up("--keep", "1").err
    node.replies[MEMBERS] = DENIED
    assert "retention cannot tell" in back_up("--keep", "1").err
    set_roles(node, "lock", "queue")
    out, err = back_up()
    assert (out.endswith("UTC\n"), err) == (True, "")
    assert signal.getsignal(signal.SIGTERM) is handler


CHUNK, CHORD = f"celery/message/{'a' * 32}/0", "celery/chord/7/size"


def test_backup__reads_the_cache_after_the_seal_and_adds_what_tasks_have_deleted(node, back_up):
    keys = ["dss/results/q/1", CHUNK, "celery/chord/7/finished"]
    copy = msgspec.msgpack.encode(SavedValue(CHORD, b"3", "", 0, 0))
    node.replies |= {
        KEYS: (200, {"keys": keys, "next": None}),
        HOLD: lambda body: (200, {"holds": 1, "copies": 5 if body["delta"] else 7}),
        "POST /v1/backups/copies": (
            200, msgspec.msgpack.encode([None, SavedValue("7", copy, "", 0, 0)]),
        ),
    }  # fmt: skip
    folder = Folder(Path(json.loads(back_up("--json").out)["location"]))
    [part] = archive.read_manifest(folder).cache
    saved = [value.key for value in decode_values(archive.read_part(folder, part))]
    assert saved == [CHUNK, CHORD, "dss/results/q/1"]
    posts = [body for request, body in node.requests if request.startswith("POST")]
    assert [body.get("step") or body for body in posts] == [
        {"delta": 1}, "begin", "seal", {"keys": keys[1:]}, {"delta": 0}, {"after": 5, "through": 7},
        {"delta": -1, "free_after": 5}, {"keys": keys[:1]}, "end",
    ]  # fmt: skip


@pytest.mark.parametrize("key", [CHUNK, CHORD])
@pytest.mark.parametrize("reply", [(200, {"holds": 0, "copies": 0}), (404, {"code": "not_found"})])
def test_cache_was_not_held__is_incomplete_with_chords_or_large_messages(node, back_up, reply, key):
    node.replies[HOLD] = reply
    back_up()
    node.replies[KEYS] = 200, {"keys": [key], "next": None}
    assert "that ended during the backup may be missing" in back_up(exit_code=1).err


def test_mark_has_expired__the_backup_fails_and_leaves_nothing(node, back_up, tmp_path):
    mark = node.replies[MARK]
    node.replies[MARK] = lambda body: (mark(body), mark(body | {"step": "end"}))[0]
    assert "has expired" in back_up(exit_code=75).err
    assert not list(tmp_path.glob("backups/*/*"))


@pytest.fixture
def lock_node(tmp_path, monkeypatch):
    """Set the environment of the lock node of a new cluster, and return its data directory."""
    nodes = render_local(cluster_of(1, 1, 1), tmp_path / "data", cluster_secret="s" * 16)
    [env] = [each.env for each in nodes if each.role == "lock"]
    for name, value in env.items():
        monkeypatch.setenv(name, value)
    return Path(env["DATA_DIR"])


@pytest.mark.parametrize("options", [(), ("--require-complete",)])
def test_cache_fails__the_backup_fails_and_displaces_no_complete_one(
    node, back_up, tmp_path, options
):
    def name_of(exit_code=0):
        out, err = back_up("--keep", "2", "--json", *options, exit_code=exit_code)
        if exit_code:
            assert json.loads(err)["code"] == "backup_incomplete"
            assert ("--no-require-complete" in err, "denied" in err) == (True, True)
        return json.loads(out)["name"]

    complete = [name_of(), name_of()]
    keys, node.replies[KEYS] = node.replies[KEYS], DENIED
    failed = [name_of(EXIT_FAILED) for _ in range(3)]
    assert set(os.listdir(tmp_path / "backups")) == {*complete, failed[-1]}
    node.replies[KEYS] = keys
    assert {name_of(), complete[1]} == set(os.listdir(tmp_path / "backups"))


def test_incomplete_backups_are_accepted__they_count_and_the_last_complete_one_stays(
    node, back_up, tmp_path
):
    complete = json.loads(back_up("--json").out)["name"]
    node.replies[KEYS] = DENIED
    runs = [back_up("--keep", "2", "--json", "--no-require-complete") for _ in range(3)]
    assert all("lacks cache values" in run.err for run in runs)
    newest = [json.loads(run.out)["name"] for run in runs[1:]]
    assert set(os.listdir(tmp_path / "backups")) == {complete, *newest}


@pytest.mark.parametrize("target", ["--check", "--node", "--data-dir"])
def test_incomplete_backup__is_restored_only_on_request(node, back_up, lock_node, capsys, target):
    node.replies[KEYS] = DENIED
    source = back_up(exit_code=EXIT_FAILED).out.split()[0]
    data = [str(lock_node.parent)] if target == "--data-dir" else []
    command = ["restore", "--from", source, target, *data]
    assert main(command) == EXIT_FAILED
    out, err = capsys.readouterr()
    assert (out, "--no-require-complete" in err, lock_node.parent.exists()) == ("", True, False)
    assert main([*command, "--no-require-complete"]) == 0
    out, err = capsys.readouterr()
    assert ("INCOMPLETE" in out, "lacks cache values" in err) == (True, True)
    assert (lock_node / SEED_NAME).exists() == (target != "--check")


@pytest.mark.parametrize(("options", "exit_code"), [("", 1), ("--no-require-complete", 0)])
def test_incomplete_backup_in_a_pod__fails_its_job_and_names_the_cause(
    node, tmp_path, monkeypatch, options, exit_code
):
    monkeypatch.setattr(job, "RESULT", tmp_path / "result")
    monkeypatch.setenv(OPTIONS_VARIABLE, options)
    node.replies[KEYS] = DENIED
    assert job.main("--to", str(tmp_path), "--endpoints", node.url) == exit_code
    assert "denied" in json.loads(job.RESULT.read_text())["cache_error"]


def test_results_and_sessions__are_saved_or_reported_as_missing(node, back_up):
    session = "django:::1:django.contrib.sessions.cacheabc"
    keys = ["celery/task/1", "dss/results/q/1", "shop/task/7", session, "a"]
    node.replies[KEYS] = 200, {"keys": keys, "next": None}
    summary, *notes = back_up().out.splitlines()[1:]
    assert summary.endswith("cache keys 2")
    assert notes == [
        "not saved: other values that are named like results (1 cache key). To save them, add "
        "--include results",
        "not saved: sessions (1 cache key). To save them, add --include sessions",
    ]
    assert back_up("--include=results", "--include=sessions").out.endswith("cache keys 4\n")
    assert back_up("--include=cache").out.endswith("cache keys 5\n")
    assert back_up("--include=cache", "--exclude=results").out.endswith("cache keys 3\n")
    assert "cache keys" not in back_up("--exclude=results").out
    both = back_up("--include=results", "--exclude=results", exit_code=EXIT_USAGE)
    assert "contradicts" in both.err


def test_backups__lists_times_counts_and_states_newest_first(node, back_up, tmp_path, capsys):
    first = json.loads(back_up("--json").out)
    node.replies[KEYS] = DENIED
    second = json.loads(back_up("--json", exit_code=EXIT_FAILED).out)
    assert main(["backups", str(tmp_path), "--json"]) == 0
    newer, older = json.loads(capsys.readouterr().out)["backups"]
    for field in ("location", "created", "queues", "messages", "cache_keys", "bytes"):
        assert (older[field], newer[field]) == (first[field], second[field])
    assert (older["path"], older["state"]) == (f"backups/{first['name']}", "complete")
    assert (newer["state"], "denied" in newer["problem"]) == ("incomplete", True)
    assert main(["backups", str(tmp_path)]) == 0
    _, _, row, problem = capsys.readouterr().out.splitlines()
    counts = ["1", "3", "1", str(first["bytes"])]
    assert row.split() == [first["created"], "complete", *counts, first["location"]]
    assert problem == f"{newer['path']}: {newer['problem']}"


@pytest.mark.parametrize(
    "words", ["restore --check", "restore --data-dir=new", "restore --node", "queue restore q"]
)
def test_restore_from_a_folder__lists_its_backups_and_chooses_none(
    back_up, lock_node, tmp_path, monkeypatch, capsys, words
):
    monkeypatch.chdir(tmp_path)
    names = [json.loads(back_up("--json").out)["name"] for _ in range(2)]
    assert main([*words.split(), "--from", "backups"]) == EXIT_FAILED
    error = capsys.readouterr().err
    assert error.index(names[1]) < error.index(names[0])
    assert "messages" in error
    assert len(error.splitlines()) == (1 if "--node" in words else 4)
    assert main([*words.split(), "--from", "typo"]) == EXIT_FAILED
    assert f"no backup in {tmp_path}/typo" in capsys.readouterr().err
    assert os.listdir(tmp_path) == ["backups"]


def test_retention_fails__the_command_fails_but_reports_the_backup(back_up, monkeypatch):
    monkeypatch.setattr(commands, "prune", Mock(side_effect=StorageFailed("read-only")))
    out, _ = back_up("--keep", "1", "--json", exit_code=EXIT_FAILED)
    assert json.loads(out.splitlines()[0])["retention_error"] == "read-only"


def test_state_cannot_be_read__the_error_says_why_and_whether_to_retry(node, back_up, tmp_path):
    for reply, exit_code, words in [
        ((200, b"other"), EXIT_FAILED, "checksum mismatch"),
        (DENIED, EXIT_FAILED, "denied"),
        ((404, {}), EXIT_TRY_AGAIN, "a release without backups?\n"),
        *[((n, {"detail": "busy"}), EXIT_TRY_AGAIN, "group 1: busy") for n in (429, 502, 503, 504)],
    ]:
        node.replies[STATE] = reply
        assert words in back_up(exit_code=exit_code).err
    node.replies["GET /v1/raft/status"] = DENIED
    assert f"No response from {node.url}" in back_up(exit_code=EXIT_TRY_AGAIN).err
    assert list(tmp_path.glob("backups/*")) == []


def test_local_restore__resumes_but_never_overwrites_a_cluster(back_up, tmp_path, capsys):
    source, data = back_up().out.split()[0], tmp_path / "data"
    command = [
        "restore",
        "--from",
        source,
        f"--data-dir={data}",
        "--lock=1",
        "--queue=1",
        "--cache=1",
    ]
    partition = Path(source) / archive.read_manifest(Folder(Path(source))).parts[-1].file
    hidden = partition.rename(tmp_path / "hidden")
    assert main(command) != 0
    hidden.rename(partition)
    assert main(command) == 0
    out = capsys.readouterr().out
    assert "restored: queues 1" in out
    assert "Or, in one process" in out
    assert sorted(path.parent.name for path in data.glob(f"*/{SEED_NAME}")) == ["lock-1", "queue-1"]
    assert [path.parent.name for path in data.glob(f"*/{CACHE_SEED_NAME}")] == ["lock-1"]
    assert main(command) == EXIT_CONFIG
    assert "already holds a cluster" in capsys.readouterr().err


def test_local_restore__names_a_mistaken_destination(back_up, tmp_path, capsys):
    source, node = back_up().out.split()[0], tmp_path / "queue-1"
    (node / "wal").mkdir(parents=True)
    (node / "identity.json").touch()
    assert main(["restore", "--from", source, f"--data-dir={node}"]) == EXIT_CONFIG
    assert "dss members replace" in capsys.readouterr().err
    assert sorted(path.name for path in node.iterdir()) == ["identity.json", "wal"]
    assert main(["restore", "--from", source, f"--data-dir={source}/data"]) == 0
    assert "is in the backup's folder" in capsys.readouterr().err


def test_progress__prints_the_total_every_few_seconds(fake_clock, capsys):
    report = commands._progress("copied")
    for size in (MIB, 2 * MIB - 1, MIB):
        fake_clock.advance(0.6 * PROGRESS_EVERY_S)
        report(size)
    assert capsys.readouterr().err == "copied 2 MiB so far\n"


def test_cache_files__are_limited_in_bytes_and_keys_and_count_as_progress(tmp_path, monkeypatch):
    monkeypatch.setattr(archive, "BACKUP_CACHE_FILE_BYTES", 4)
    monkeypatch.setattr(archive, "BATCH_ITEMS_MAX", 3)
    values = [SavedValue("key", bytes(size), "", 0, 0) for size in (2, 2, 3, 0, 0, 1)]
    folder, copied, verified = Folder(tmp_path), [], []
    backup = archive.create_backup(folder, "c", States(), cache=values, progress=copied.append)
    archive.verify(folder.child(backup.name), verified.append)
    assert [part.keys for part in backup.cache] == [2, 3, 1]
    assert (sum(copied), sum(verified), backup.floor) == (backup.size, backup.size, 0)


def test_folder__writes_privately_and_durably_over_a_leftover(tmp_path, syncs):
    path = tmp_path / "a/b"
    Folder(path).write("file", b"first")
    assert syncs == [each.stat().st_ino for each in (tmp_path, path.parent, path / "file", path)]
    assert path.stat().st_mode & 0o777 == 0o700
    (path / "file.tmp").write_bytes(b"a longer leftover")
    Folder(path).write("file", b"")
    assert Folder(path).file_sizes() == {"file": 0}
    (tmp_path / "link").symlink_to(path)
    with pytest.raises(StorageFailed, match=r"a: Is a directory \(as uid"):
        Folder(tmp_path).write("a", b"")
    assert (Folder(tmp_path).list_folders(), Folder(tmp_path).file_sizes()) == (["a"], {})
    Folder(path).remove(["missing", "file"])
    assert not path.exists()


@pytest.mark.parametrize("text", ["", "gs://bucket", "s3://"])
def test_location_is_neither_a_folder_nor_a_bucket__is_refused(text):
    with pytest.raises(Invalid, match="s3://bucket/prefix"):
        open_location(text, {})


def test_manifest__counts_all_partitions_and_refuses_unusable_states(monkeypatch):
    contents, data = archive._Contents(), States().state(16)[1]
    for _ in range(2):
        contents.add(16, data)
    assert contents.messages == 6
    with pytest.raises(CorruptData, match="not a snapshot of the lock group"):
        contents.add(1, b"other")
    monkeypatch.setattr(archive, "FEATURE_LEVEL", 2)
    with pytest.raises(ConfigProblem, match="use the same release"):
        contents.add(16, data)


@pytest.mark.parametrize(
    ("tls", "scheme", "ca"), [("allow", "http", None), ("require", "https", "ca")]
)
def test_backup_is_gone__a_node_starts_empty_only_if_a_peer_is_ready(
    tmp_path, monkeypatch, tls, scheme, ca
):
    peers = tuple(NodeSpec(name, name, 1, 2) for name in "ab")
    config = NodeConfig(
        node_id="a",
        role="lock",
        data_dir=str(tmp_path),
        raft_peers=peers,
        tls=tls,
        tls_ca_file="ca",
    )
    monkeypatch.setattr(commands, "HttpClient", client := Mock())
    client.return_value.get_from.side_effect = [None, "ready"]
    open_source = Mock(side_effect=NotFound("gone"))
    with pytest.raises(NotFound):
        commands.restore_node(open_source, config)
    assert "starting empty" in commands.restore_node(open_source, config)
    client.assert_called_with([f"{scheme}://b:1"], ca_file=ca)


def test_damaged_backup__does_not_keep_another_one_out_of_the_data_directory(tmp_path):
    location, values = Folder(tmp_path), [SavedValue("celery/revoked/1", b"v", "", 0, 0)]
    damaged = location.child(archive.create_backup(location, "c", States(), cache=values).name)
    intact = location.child(archive.create_backup(location, "c", States()).name)
    damaged.write("group-0016.state", damaged.read("group-0016.state")[::-1])
    options = UpOptions(data_dir=tmp_path / "new")
    with pytest.raises(CorruptData):
        restore_all(damaged, options)
    assert not list(tmp_path.glob("new/*/restore-cache"))
    assert intact.address.endswith(restore_all(intact, options).name)
