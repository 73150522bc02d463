"""Generated losses: `dss recover` keeps what any survivor has, wherever it is interrupted."""

import random
import shutil
from contextlib import closing, suppress
from pathlib import Path

import pytest

from dss.base.ids import LOCK_GROUP, META_GROUP, partition_group
from dss.base.levels import SERVED_LEVEL_MIN
from dss.cli.main import main
from dss.local.datadir import DataDir as ClusterDir
from dss.server.core.locks.commands import Acquire, SessionCreate
from dss.server.core.machine import join_items
from dss.server.core.metadata import commands as meta
from dss.server.core.queues.commands import Configure, Message, QueueSettings, Send
from dss.server.core.raft.membership import encode_level
from dss.server.core.raft.messages import COMMAND, LEVEL, Configuration, Entry, Member
from dss.server.core.restoring import machine_from
from dss.server.recovery.definitions import merge_queues
from dss.server.recovery.reports import QueueCopy
from dss.server.recovery.survey import read_groups, replay, snapshot_of
from dss.server.services.queues.replicas.reconcile import is_deleted, is_unknown
from dss.server.storage.copies import finish_directory
from dss.server.storage.identity import DataDir
from dss.server.storage.lineage import SavedLineage, read_lineage, write_lineage
from dss.server.storage.snapshots import SnapshotStore
from dss.server.storage.wal import Wal

LOCKS = ["lock-1", "lock-2", "lock-3"]
QUEUES = [f"queue-{n}" for n in range(1, 6)]
PARTITIONS = [partition_group(n) for n in range(3)]


@pytest.fixture(autouse=True)
def _small_cluster(monkeypatch):
    monkeypatch.setitem(Wal.open.__func__.__kwdefaults__, "segment_bytes", 16_384)
    monkeypatch.setenv("PARTITIONS", "3")


class History:
    """One group's log, with the snapshot and the number of writes after each entry."""

    def __init__(self, group, level, members):
        self.group, self.machine = group, machine_from(group, None)
        self.members = Configuration(tuple(members[:3]), tuple(members[3:]), level)
        self.machine.set_level(1, 0, level)
        self.entries = [Entry(1, 1, LEVEL, 0, encode_level(level))]
        self.snapshots, self.writes = [self._snapshot()], [0]
        self.held = {}

    def _snapshot(self):
        """Return None at an old level, whose format this release cannot write."""
        return self.machine.snapshot() if self.machine.level >= SERVED_LEVEL_MIN else None

    def add(self, command):
        index = len(self.entries) + 1
        payload = join_items(1, [self.machine.codec.encode_item(1, command)])
        self.entries.append(Entry(index, 1 + index // 5, COMMAND, index, payload))
        [(status, body)] = self.machine.apply(index, index, [command])
        assert status < 400, body
        self.snapshots.append(self._snapshot())
        self.writes.append(self.writes[-1] + isinstance(command, Send))
        return body

    def store(self, rng, node, wal, snapshots):
        end = rng.randint(1, len(self.entries))
        self.held[node] = self.writes[end - 1]
        wal.create_group(self.group, Configuration(self.members.voters, self.members.learners))
        wal.save_state(self.group, self.entries[end - 1].term, None)
        wal.append(self.group, self.entries[:end])
        if (index := rng.randint(0, end)) and self.snapshots[index - 1]:
            mark = (self.group, index, self.entries[index - 1].term, index, self.members)
            snapshots.save(*mark, [self.snapshots[index - 1]])
            wal.snapshot(*mark)


def make_cluster(rng, path):
    """Write a cluster whose replicas, some of them learners, lag by random amounts."""
    ClusterDir(path).save_counts(3, 5, 1)
    dirs = {node: DataDir.open(path / node, "local", node) for node in LOCKS + QUEUES}
    level, groups = rng.choice([5, 6, 7, 7]), {}
    for group in (META_GROUP, LOCK_GROUP, *PARTITIONS):
        nodes = rng.sample(QUEUES, rng.choice([3, 4])) if group in PARTITIONS else LOCKS
        groups[group] = History(group, level, [Member(n, dirs[n].incarnation) for n in nodes])
    rows = (groups[group].members.voters for group in PARTITIONS)
    table = (tuple(meta.Replica(each.node_id, each.incarnation) for each in row) for row in rows)
    groups[META_GROUP].add(meta.SetTable(0, tuple(map(meta.Partition, table))))
    groups[META_GROUP].add(meta.SwapStoreRoles(meta.StoreRoles(1, "redis-1", "standby")))
    groups[LOCK_GROUP].add(SessionCreate(session="a" * 32, ttl_ms=60_000))
    for name in "abc":
        groups[LOCK_GROUP].add(Acquire(session="a" * 32, name=name))
        settings = QueueSettings(partitions=rng.choice([None, 1, 2]))
        queue = groups[META_GROUP].add(meta.PutQueue(name, settings))["queue"]
        for group in PARTITIONS:
            groups[group].add(Configure(name, queue.incarnation, queue.version, settings))
        for partition in rng.choices(queue.layout or range(3), k=6):
            groups[PARTITIONS[partition]].add(Send(name, queue.incarnation, (Message(b"1"),)))
    for node, data in dirs.items():
        with closing(data), closing(Wal.open(data.files("wal"))[0]) as wal:
            for each in groups.values():
                if Member(node, data.incarnation) in each.members.voters + each.members.learners:
                    each.store(rng, node, wal, SnapshotStore(data.files("snapshots")))
            wal.write()
            wal.sync()
    return groups


def replicas(path, group):
    """Yield the node, the members and the state of each of the group's replicas."""
    for node in LOCKS + QUEUES:
        if state := read_groups(path / node).get(group):
            machine = machine_from(group, snapshot_of(path / node, state))
            yield node, replay(state, machine), machine


def contents(path):
    return {file: file.read_bytes() for file in path.glob("*/**/*") if file.is_file()}


def interrupt(command, renames):
    """Run the command, and crash it after this many renames."""
    rename, left = Path.rename, iter(range(renames))

    def crashing(source, target):
        if next(left, None) is None:
            raise SystemExit
        return rename(source, target)

    with pytest.MonkeyPatch.context() as patch, suppress(SystemExit):
        patch.setattr(Path, "rename", crashing)
        main(command)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(40))
def test_any_loss__one_owner_per_group_keeps_every_surviving_write(tmp_path, seed):
    rng = random.Random(seed)
    groups = make_cluster(rng, tmp_path)
    lost = rng.sample(LOCKS, rng.randint(0, 3))
    lost += rng.sample(QUEUES, rng.randint(0, 2 if len(lost) == 3 else 5))
    for node in lost:
        shutil.rmtree(tmp_path / node)
    command = ["recover", f"--data-dir={tmp_path}", "--accept-lost-partitions", "--force"]
    before = contents(tmp_path)
    assert main([*command, "--dry-run"]) == 0
    assert contents(tmp_path) == before
    for _ in range(rng.randint(0, 2)):
        interrupt(command, rng.randint(0, 45))
    assert main(command) == 0

    kept = set(contents(tmp_path).values())
    assert all(data in kept for file, data in before.items() if file.name != "lock")
    assert len({read_lineage(tmp_path / node).recoveries for node in LOCKS + QUEUES}) == 1
    [(_, _, metadata)] = replicas(tmp_path, META_GROUP)
    metadata.check_invariants()
    assert len(metadata.table) == 3
    assert len(set(LOCKS) - set(lost)) > 1 or not metadata.store_roles.standby
    for group in (LOCK_GROUP, *PARTITIONS):
        history, found = groups[group], list(replicas(tmp_path, group))
        if found[0][1] == history.members:
            assert sum(voter.node_id not in lost for voter in history.members.voters) >= 2
            assert {node for node, _, _ in found} == history.held.keys() - lost
        else:
            [(node, members, machine)] = found
            assert ([voter.node_id for voter in members.voters], members.learners) == ([node], ())
            assert machine.counter_max > history.machine.counter_max
            machine.check_invariants()
        if group in PARTITIONS:
            newest = max((n for node, n in history.held.items() if node not in lost), default=0)
            assert max(machine.messages_held for _, _, machine in found) == newest
            for name, (incarnation, _) in (row for *_, m in found for row in m.queues().items()):
                queue = (metadata.state(), metadata.queues, name, incarnation)
                assert (is_deleted(*queue), is_unknown(*queue)) == (False, False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second", "error"),
    [
        (SavedLineage("a"), SavedLineage("b"), "different installations"),
        (SavedLineage(recoveries=("a",)), SavedLineage(recoveries=("b",)), "separate recoveries"),
        (SavedLineage(), SavedLineage(starts=(2**52,)), "Correct the clock"),
    ],
)
def test_contradiction__is_refused_even_with_force(tmp_path, capsys, first, second, error):
    make_cluster(random.Random(0), tmp_path)
    shutil.rmtree(tmp_path / "lock-1")
    shutil.rmtree(tmp_path / "lock-2")
    write_lineage(tmp_path / "queue-1", first)
    write_lineage(tmp_path / "queue-2", second)
    assert main(["recover", f"--data-dir={tmp_path}", "--force"]) == 78
    assert error in capsys.readouterr().err


@pytest.mark.slow
def test_recovery_right_after_a_clean_stop__rsync_sees_that_the_durable_mark_changed(tmp_path):
    make_cluster(random.Random(0), tmp_path)
    mark = tmp_path / "lock-1/wal/durable"
    mark.touch()
    finish_directory(tmp_path / "lock-1")
    copied_s = int(mark.stat().st_mtime)
    assert main(["recover", f"--data-dir={tmp_path}", "--force"]) == 0
    assert int(mark.stat().st_mtime) > copied_s


def sighting(partition, name, incarnation, sent=0):
    entry = meta.QueueEntry(name, incarnation, incarnation, QueueSettings(partitions=1))
    return partition, QueueCopy(entry, False, sent)


def test_merge__skips_deleted_queues_and_resolves_conflicting_incarnations():
    table = (meta.Partition((meta.Replica("queue-1", "disk"),)),) * 3
    listed = meta.QueueEntry("listed", 5, 5, QueueSettings())
    state = meta.State(6, 1, table, queues=(listed,), deletions=meta.Deletions(0, (4,)))
    seen = [sighting(0, "deleted", 4), sighting(0, "clash", 5), sighting(2, "new", 9, sent=1)]
    seen += [sighting(0, "new", 9), sighting(0, "twice", 7), sighting(1, "twice", 8)]
    merged, renumbered = merge_queues(state, seen)
    incarnations = {queue.name: queue.incarnation for queue in merged.queues}
    assert incarnations == {"clash": 10, "listed": 5, "new": 9, "twice": 11}
    assert renumbered == {0: {"clash": 10, "twice": 11}, 1: {"twice": 11}}
    assert (merged.queues[2].layout, merged.version) == ((2,), 12)
