"""Every mistake with every directory: DSS gives advice, and no surviving write is lost.

A test makes the mistake, starts DSS, and writes as far as DSS allows. It then undoes the mistake,
or follows the advice if the data is gone.
"""

import re
import shutil
import subprocess

import pytest
from mistake_lab import ClusterLab, ServeLab, copy_directory, run_copy

from helpers.processes.dss_serve import Serve
from helpers.processes.dss_up import dss, request

pytestmark = [pytest.mark.processes, pytest.mark.slow]

FINE = ""
"""DSS becomes healthy without help."""
NO_LOCKS = "no lock node has any data|queues of an existing cluster"
LOST = "members replace|dss recover"
OLDER = "lacks writes that this node has acknowledged"
NO_LOG = "has no log"
OTHER_LOG = "has an older or foreign log"
EMPTY = "the backing store is empty"
OLDER_STORE = "store adopt older"
OWNER = "belongs to node"
IDS = r"installation [0-9a-f]{16}, but .* [0-9a-f]{16}"
WRITABLE = "cannot be written"
READ_ONLY = "readonly|unable to open"
PROMOTE = r"store promote \S+ --force"
DOWN = "is unreachable"
LOCKS, QUEUES = "lock-1+lock-2+lock-3", "queue-1+queue-2+queue-3"
BOTH = "redis-1+redis-2"

MISTAKES = ("missing", "empty", "older", "swapped", "foreign", "read-only")
ADVICE = {
    # lab, directories, the peer for a swap: what DSS says after each mistake; None skips the cell
    ("serve", "lock-1", "queue-1"):    (NO_LOCKS, NO_LOCKS, OLDER, OWNER, IDS, WRITABLE),
    ("serve", "queue-1", "cache-1"):   (LOST, LOST, OLDER, OWNER, IDS, WRITABLE),
    ("serve", "cache-1", "lock-1"):    (FINE, FINE, FINE, f"{OWNER}|{NO_LOCKS}", FINE, WRITABLE),
    ("serve", "queue-1/wal", ""):      (NO_LOG, NO_LOG, OTHER_LOG, None, OTHER_LOG, None),
    ("serve", "store", ""):            (EMPTY, EMPTY, OLDER_STORE, None, IDS, READ_ONLY),
    ("cluster", "lock-1", "lock-2"):   (LOST, LOST, OLDER, OWNER, IDS, WRITABLE),
    ("cluster", "lock-2", "queue-2"):  (LOST, LOST, OLDER, OWNER, IDS, WRITABLE),
    ("cluster", "queue-1", "queue-2"): (LOST, LOST, OLDER, OWNER, IDS, WRITABLE),
    ("cluster", "cache-1", "cache-2"): (FINE, FINE, FINE, OWNER, FINE, WRITABLE),
    ("cluster", "redis-1", "redis-2"): (PROMOTE, PROMOTE, FINE, FINE, IDS, DOWN),
    ("cluster", "redis-2", ""):        (FINE, FINE, FINE, None, IDS, DOWN),
    ("cluster", LOCKS, ""):            (f"{NO_LOCKS}|{IDS}", None, OLDER, None, IDS, None),
    ("cluster", QUEUES, ""):           (LOST, None, OLDER, None, IDS, None),
    ("cluster", BOTH, ""):             (None, None, None, None, IDS, None),
}  # fmt: skip
CELLS = [
    pytest.param(
        kind, names.split("+"), peer, mistake, advice, id=f"{kind}-{names}-{mistake}",
        marks=[pytest.mark.smoke] if (kind, names, mistake) == ("serve", "lock-1", "older") else [],
    )
    for (kind, names, peer), row in ADVICE.items()
    for mistake, advice in zip(MISTAKES, row, strict=True)
    if advice is not None
]  # fmt: skip

COPIES = {
    # The command, and whether a first pass runs while DSS does. Each copy must start.
    "rsync-twice":        ('rsync -a "$1/" "$2"', True),
    "rsync-twice-delete": ('rsync -a --delete "$1/" "$2"', True),
    "cp-twice":           ('cp -a "$1/." "$2"', True),
    "cp":                 ('cp -a "$1/." "$2"', False),
    "tar":                ('tar -C "$1" -c . | tar -C "$2" -x', False),
    # This loses times, modes, hard links and empty directories, and turns zeros into holes.
    "files-only":         ('rsync -r --sparse --prune-empty-dirs "$1/" "$2"', False),
}  # fmt: skip
COPY_CELLS = [
    pytest.param(
        kind, *copy, id=f"{kind}-{name}",
        marks=[pytest.mark.smoke] if (kind, name) == ("serve", "rsync-twice") else [],
    )
    for kind in ("serve", "cluster")
    for name, copy in COPIES.items()
]  # fmt: skip


@pytest.fixture(scope="module")
def labs():
    prepared = {}
    yield prepared
    for each in prepared.values():
        shutil.rmtree(each.folder)


@pytest.fixture
def lab(kind, labs, tmp_path_factory):
    found = labs.get(kind)
    try:
        if found is None:
            found = (ServeLab if kind == "serve" else ClusterLab)(tmp_path_factory.mktemp(kind))
            found.prepare()
            labs[kind] = found
        found.reset()
        yield found
    finally:
        found.stop()


def make(mistake, lab, name, peer):
    """Make a mistake with a directory, and return the function that undoes it."""
    path, aside = lab.data / name, lab.data / f"aside-{name.replace('/', '-')}"

    def swap():
        path.rename(aside)
        (lab.data / peer).rename(path)
        aside.rename(lab.data / peer)

    def put_back():
        shutil.rmtree(path, ignore_errors=True)
        aside.rename(path)

    if mistake == "swapped":
        swap()
        return swap
    if mistake == "read-only":
        subprocess.run(["chmod", "-R", "a-w", path], check=True)
        return lambda: subprocess.run(["chmod", "-R", "u+w", path], check=True)
    path.rename(aside)
    if mistake == "empty":
        path.mkdir()
    elif mistake != "missing":
        copy_directory(lab.folder / mistake / name, path)
    return put_back


@pytest.mark.parametrize(("kind", "names", "peer", "mistake", "advice"), CELLS)
def test_mistake_is_undone__every_write_is_there(lab, kind, names, peer, mistake, advice):
    undo = [make(mistake, lab, name, peer) for name in names]
    lab.start()
    if advice:
        lab.wait_for_advice(advice)
    else:
        lab.wait("the start", lab.is_healthy)
    lab.write("meanwhile", timeout_s=3)
    if names == ["store"] and advice == EMPTY:
        lab.keys.discard("meanwhile")  # Putting the store back deletes the key's only copy.
    if mistake == "foreign" and names[0].startswith("redis"):
        [key] = lab.redis[names[0]].call("KEYS", "*:line:*")
        assert key.endswith(":foreign")
    lab.stop(*names, *[peer] * (mistake == "swapped"))
    for each in undo:
        each()
    lab.start()
    lab.assert_has_everything()


@pytest.mark.parametrize(("kind", "command", "has_first_pass"), COPY_CELLS)
def test_data_is_moved__the_copy_has_exactly_the_latest_writes(lab, kind, command, has_first_pass):
    new_disk = lab.folder / "new-disk"
    shutil.rmtree(new_disk, ignore_errors=True)
    lab.start()
    lab.wait("the start", lambda: lab.is_healthy() and lab.write("session"))
    if has_first_pass:
        run_copy(command, lab.data, new_disk, is_live=True)
        lab.turn_over_log()
    lab.delete("session")
    assert lab.write("between")
    lab.shut_down()
    run_copy(command, lab.data, new_disk)
    lab.move_to(new_disk)
    lab.start()
    lab.assert_has_everything()


@pytest.mark.parametrize("kind", ["serve"])
def test_last_write_is_in_the_second_of_the_first_pass__rsync_copies_it(lab, kind):
    new_disk, command = lab.folder / "same-second", COPIES["rsync-twice-delete"][0]
    lab.start()
    lab.wait("the start", lambda: lab.is_healthy() and lab.write("first"))
    run_copy(command, lab.data, new_disk, is_live=True)
    assert lab.write("between")
    for file in lab.data.glob("queue-1/wal/*"):  # As if no time had passed since the first pass.
        shutil.copystat(file, new_disk / file.relative_to(lab.data))
    lab.shut_down()
    run_copy(command, lab.data, new_disk)
    lab.move_to(new_disk)
    lab.start()
    lab.assert_has_everything()


@pytest.mark.parametrize(("kind", "name"), [("serve", "queue-1"), ("cluster", "lock-1")])
def test_latest_directory_is_copied_over_a_refused_one__it_starts(lab, kind, name):
    make("older", lab, name, "")
    lab.start()
    lab.wait_for_advice(OLDER)
    lab.stop(name)
    run_copy(COPIES["rsync-twice"][0], lab.folder / "latest" / name, lab.data / name)
    lab.start()
    lab.assert_has_everything()


@pytest.mark.parametrize("kind", ["serve"])
def test_cluster_is_recovered_between_two_passes__the_copy_starts(lab, kind):
    new_disk, command = lab.folder / "recovered", COPIES["rsync-twice"][0]
    lab.start()
    lab.wait("the start", lab.is_healthy)
    lab.turn_over_log()
    lab.shut_down()
    run_copy(command, lab.data, new_disk)
    assert lab.dss("recover", f"--data-dir={lab.data}", "--force"), lab.output[-1]
    run_copy(command, lab.data, new_disk)
    lab.move_to(new_disk)
    lab.start()
    lab.assert_has_everything()


@pytest.mark.parametrize("kind", ["serve"])
def test_older_store_is_accepted_as_advised__its_values_are_served(lab, kind):
    make("older", lab, "store", "")
    lab.start()
    command = lab.wait_for_advice(OLDER_STORE).split()
    assert request("GET", f"{lab.url('cache')}/v1/cache/older", timeout=60).status != 200
    assert lab.dss(*command), lab.output[-1]
    lab.keys, lab.deleted_keys = {"older"}, {"latest"}
    lab.assert_has_everything()


@pytest.mark.parametrize("kind", ["serve", "cluster"])
def test_store_of_a_running_installation__is_not_adopted_and_keeps_serving(lab, kind, tmp_path):
    lab.start()
    lab.wait("the start", lambda: lab.is_healthy() and lab.write("first"))
    drill = Serve(tmp_path)
    try:
        drill.launch(PARTITIONS="2", MEMORY_URL=lab.memory_url)
        advice = r"take over its data with: dss (store adopt \w+)"
        status = f"{drill.url}/v1/store"
        found = lab.wait("the advice", lambda: re.search(advice, str(request("GET", status))))
        done = dss(*found[1].split(), env={"DSS_ENDPOINTS": drill.url})
        assert (done.returncode, "is running" in done.stderr) == (1, True), done.stderr
        lab.assert_has_everything()
        assert not request("GET", status).body["reachable"]
        assert "belongs to another installation" not in lab.said()
    finally:
        drill.kill()


@pytest.mark.parametrize(
    ("kind", "name"), [row[:2] for row in ADVICE if not {"+", "/"} & {*row[1]}]
)
def test_directory_is_deleted_while_running__the_advice_recovers_the_rest(lab, kind, name):
    lab.start()
    lab.wait("the start", lab.is_healthy)
    shutil.rmtree((lab.data / name).rename(lab.data / "deleted"))
    has_log = name.startswith(("lock", "queue"))
    if has_log or name == "store":
        lab.wait_for_advice("was deleted, moved or replaced")
    lab.write("meanwhile", timeout_s=3)
    lab.stop(name)
    if kind == "serve" and name in ("queue-1", "store"):  # There was no other copy.
        gone = lab.keys if name == "store" else lab.messages
        assert "meanwhile" not in gone
        gone.clear()
    if has_log and kind == "serve":
        command = [lab.wait_for_advice("(?<=dss )recover"), f"--data-dir={lab.data}"]
        if not lab.dss(*command):
            assert lab.dss(*command, lab.wait_for_advice("--accept-lost-partitions"))
    lab.start()
    if has_log and kind == "cluster":
        command = lab.wait_for_advice(f"members replace {name}").split()
        lab.wait("the replacement", lambda: lab.dss(*command))
    lab.assert_has_everything()


@pytest.mark.parametrize(("kind", "names"), [("serve", "store"), ("cluster", BOTH)])
def test_foreign_store_is_adopted_as_advised__its_values_are_served(lab, kind, names):
    for name in names.split("+"):
        make("foreign", lab, name, "")
    lab.start()
    lab.wait_for_advice(IDS)
    assert lab.dss(*lab.wait_for_advice(r"store adopt \w+").split()), lab.output[-1]
    lab.keys, lab.deleted_keys = {"foreign"}, set()
    lab.assert_has_everything()


@pytest.mark.parametrize("kind", ["serve"])
def test_copy_of_a_running_lock_node_is_refused__the_latest_directory_still_starts(lab, kind):
    lab.start()
    lab.wait("the start", lab.is_healthy)
    copy_directory(lab.data / "lock-1", lab.folder / "running" / "lock-1")
    assert lab.write("later")
    lab.stop()
    undo = make("running", lab, "lock-1", "")
    lab.start()
    lab.wait_for_advice("which the lock nodes never recorded")
    lab.server.process.wait(60)
    undo()
    lab.start()
    lab.assert_has_everything()


@pytest.mark.parametrize(("kind", "name"), [("serve", "lock-1"), ("serve", "queue-1")])
def test_identity_and_node_counts_are_lost__the_advice_keeps_everything(lab, kind, name):
    (lab.data / name / "identity.json").unlink()
    lab.start()
    lab.wait_for_advice("keep the directory and run dss recover")
    lab.stop()
    (lab.data / "cluster.json").unlink()
    assert not lab.dss("recover", f"--data-dir={lab.data}")
    (lab.data / "cluster.json").write_text(lab.wait_for_advice(r'\{"lock.*\}'))
    assert lab.dss("recover", f"--data-dir={lab.data}"), lab.output[-1]
    lab.start()
    lab.assert_has_everything()
