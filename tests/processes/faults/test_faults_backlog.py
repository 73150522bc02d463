"""A backlog on disk survives crashes, disk faults, moves and a restore, in bounded memory.

BACKLOG_MIB sets the size of the backlog. The default and minimum is 100. With
`BACKLOG_MIB=1024 make faults ARGS="-k faults_backlog"`, it is four times a node's memory limit.
That run needs 8 GiB of disk space, and prints the time and the peak memory of each test.
"""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from itertools import permutations
from pathlib import Path

import pytest
from fault_backlog import BODY_BYTES, MESSAGES_PER_MIB, Backlog, body_of
from fault_restarts import levels

from dss.base.levels import FEATURE_LEVEL
from dss.base.limits import KIB, MIB
from dss.server.storage.manifest import MANIFEST_NAME
from dss.server.storage.payloads import decode_file
from helpers.processes.dss_up import environment, request
from helpers.processes.fault_disk import (
    fill,
    flip_bit_at,
    mounted_small_disk,
    payload_bytes,
    payload_files,
)
from helpers.processes.fault_growing_cluster import PARTITIONS, GrowingCluster
from helpers.processes.fault_proxy import PASS
from helpers.waiting import wait_until

pytestmark = pytest.mark.faults

BACKLOG_MIB = max(100, int(os.environ.get("BACKLOG_MIB", "0")))
MESSAGES = BACKLOG_MIB * MESSAGES_PER_MIB
MEMORY_MIB = 256
"""The memory limit of a queue node. No node or `dss` command may ever use more."""
COPY_S = 120 + BACKLOG_MIB
"""The timeout for copying the backlog. It only stops a test that hangs."""


def peak_mib(pid: int) -> int:
    """Return the highest resident memory that a process has had, or 0 if it has exited."""
    with contextlib.suppress(OSError):
        if found := re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{pid}/status").read_text()):
            return int(found[1]) // KIB
    return 0


class MeasuredCluster(GrowingCluster):
    """A queue cluster that records the peak memory of its nodes, and of commands run against it."""

    def __init__(self, data_dir: Path, dirs: Mapping[str, Path] | None = None) -> None:
        super().__init__(data_dir, {"QUEUE_MEMORY_MIB": str(MEMORY_MIB)}, dirs)
        self.peaks = Counter[str]()

    def measure(self, name: str, pid: int) -> None:
        self.peaks[name] = max(self.peaks[name], peak_mib(pid))

    def kill(self, name: str) -> int:
        self.measure(name, self.pid(name))
        return super().kill(name)

    def kill_all(self) -> None:
        """Kill all nodes. They are paused first, so that none sees the others fail."""
        names = self.running()
        self.send(names, signal.SIGSTOP)
        for name in names:
            self.kill(name)

    @contextlib.contextmanager
    def command(self, *words: str, node: str = "") -> Iterator[subprocess.Popen[bytes]]:
        """Start a `dss` command, if given with a node's environment. Kill it after the block."""
        env = self.env_of(node) if node else environment() | {"DSS_ENDPOINTS": self.endpoints()}
        with subprocess.Popen([sys.executable, "-m", "dss.cli.main", *words], env=env) as process:
            try:
                yield process
            finally:
                process.kill()

    def finish(self, process: subprocess.Popen[bytes]) -> None:
        """Wait for a command, and assert that it succeeds."""

        def has_exited() -> bool:
            self.measure("command", process.pid)
            return process.poll() is not None

        self.until(has_exited, f"{process.args!r} exits", COPY_S)
        assert process.returncode == 0, self.report()

    def files_of(self, name: str) -> dict[Path, os.stat_result]:
        return payload_files(self.dir_of(name))

    def backlog_leader(self) -> str:
        """Return the leader of the first partition that has payload files."""
        group = group_of(min(self.files_of("queue-1")))

        def find() -> str | None:
            rows = ((name, row) for name in self.running() for row in self.raft_groups(name))
            wanted = (group, "leader")
            return next((n for n, row in rows if (row["group_id"], row["role"]) == wanted), None)

        return self.until(find, f"group {group} has a leader")


def group_of(payload_file: Path) -> int:
    return int(payload_file.name.split("-")[0])


def versions(files: Mapping[Path, os.stat_result]) -> set[tuple[str, int]]:
    """Identify files by name and modification time, to show that they were not written again."""
    return {(path.name, stat.st_mtime_ns) for path, stat in files.items()}


@contextlib.contextmanager
def measured(cluster: MeasuredCluster) -> Iterator[MeasuredCluster]:
    """After the block, check the cluster's logs and peak memory. Then stop it and free its disk."""
    began_s = time.monotonic()
    try:
        yield cluster
        cluster.kill_all()
        print(f"\n{time.monotonic() - began_s:.0f} s, peak MiB: {dict(cluster.peaks)}")
        assert 0 < max(cluster.peaks.values()) <= MEMORY_MIB, cluster.peaks
        for name, lines in cluster.logs.items():
            assert not any("Traceback" in line for line in lines), "\n".join([name, *lines])
    finally:
        cluster.stop(signal.SIGKILL)
        shutil.rmtree(cluster.data_dir, ignore_errors=True)


@contextlib.contextmanager
def empty_backlog(
    directory: Path, partitions: int = 1, dirs: Mapping[str, Path] | None = None
) -> Iterator[tuple[MeasuredCluster, Backlog]]:
    with measured(MeasuredCluster(directory / "data", dirs)) as cluster:
        cluster.start()
        cluster.until(lambda: levels(cluster) == {FEATURE_LEVEL}, "the feature level rises")
        with contextlib.closing(Backlog(cluster, partitions=partitions)) as backlog:
            yield cluster, backlog


def test_all_nodes_killed_during_fill_and_drain__nothing_is_lost(tmp_path: Path) -> None:
    with empty_backlog(tmp_path) as (cluster, backlog), ThreadPoolExecutor(1) as pool:
        filling = pool.submit(backlog.fill, MESSAGES)
        for sent in (MESSAGES // 3, 2 * MESSAGES // 3):
            cluster.until(lambda n=sent: backlog.sent > n or filling.done(), "the fill", COPY_S)
            cluster.kill_all()
            cluster.start()
        filling.result()
        for _ in range(2):
            cluster.kill_all()
            cluster.start()
            backlog.consume(MESSAGES // 3)
        backlog.drain()


def copy_with_a_crash(cluster: MeasuredCluster, backlog: Backlog, verb: str, name: str) -> None:
    """Run `dss members VERB NAME`, and kill that node while it is fetching payloads.

    Check that the node keeps the files that it has fetched, instead of starting over.
    """
    # On slow links the copy takes long enough that the kill cannot come too late.
    cluster.proxy.change(permutations(cluster.others(), 2), PASS, 40)
    assert cluster.members(verb, name, "--wait", "0", expect=75)

    def reports_progress() -> bool:
        url = f"{cluster.url(cluster.others(name)[0])}/v1/partitions?detail=true"
        moves = [move for row in request("GET", url).body["items"] for move in row.get("moves", ())]
        return any(0 < (move["progress"] or 0) < 0.9 for move in moves)

    cluster.until(reports_progress, "a move reports its progress", COPY_S)
    cluster.until(lambda: len(cluster.files_of(name)) >= 2, f"{name} fetches payloads", COPY_S)
    cluster.kill(name)
    fetched = cluster.files_of(name)
    assert payload_bytes(cluster.dir_of(name)) < BACKLOG_MIB * MIB // 3
    cluster.heal()
    cluster.start_node(name)
    backlog.fill(MESSAGES // 10)
    cluster.until(cluster.settled, "all replicas are in place", COPY_S)
    cluster.wait_ready()
    assert versions(fetched) <= versions(cluster.files_of(name))


def drain_from(cluster: MeasuredCluster, backlog: Backlog, name: str) -> None:
    """Delete all other copies of the payload files of node `name`, and drain the queue."""
    cluster.kill_all()
    groups = set(map(group_of, cluster.files_of(name)))
    for other in cluster.others(name):
        for path in cluster.files_of(other):
            if group_of(path) in groups:
                path.unlink()
    cluster.start()
    backlog.drain()


def test_lost_disk__catch_up_resumes_after_a_crash_and_copies_every_payload(tmp_path: Path) -> None:
    with empty_backlog(tmp_path) as (cluster, backlog):
        backlog.fill(MESSAGES)
        victim = cluster.backlog_leader()
        cluster.lose_disk(victim)
        url = f"{cluster.url(victim)}/readyz"
        cluster.until(lambda: "disk was lost" in str(request("GET", url)), "the loss is noticed")
        copy_with_a_crash(cluster, backlog, "replace", victim)
        drain_from(cluster, backlog, victim)


def test_partition_move__resumes_after_a_crash_and_frees_the_old_replica(tmp_path: Path) -> None:
    with empty_backlog(tmp_path, PARTITIONS) as (cluster, backlog):
        backlog.fill(MESSAGES)
        cluster.grow(4)
        copy_with_a_crash(cluster, backlog, "add", "queue-4")
        assert cluster.replica_counts()["queue-4"] == 3 * PARTITIONS // 4

        def old_replicas_are_deleted() -> bool:
            held = [set(map(group_of, cluster.files_of(name))) for name in cluster.others()]
            return sum(map(len, held)) == 3 * PARTITIONS

        cluster.until(old_replicas_are_deleted, "the old replicas' files are deleted", COPY_S)
        drain_from(cluster, backlog, "queue-4")


def test_full_disk_in_the_only_quorum__sends_are_refused_until_a_drain(tmp_path: Path) -> None:
    victim, disk = "queue-2", tmp_path / "small"
    # The extra space is for the Raft log and the reserve that sends must leave free.
    with mounted_small_disk(disk, BACKLOG_MIB * 5 // 4 + 128) as problem:
        if problem:
            pytest.skip(problem)
        with empty_backlog(tmp_path, dirs={victim: disk / "node"}) as (cluster, backlog):
            backlog.fill(MESSAGES)
            cluster.kill("queue-3")
            error = backlog.fill_until_refused()
            assert f"{victim} has too little disk left" in error.message
            cluster.kill(victim)
            cluster.start_node(victim)
            url = f"{cluster.url(victim)}/readyz"
            cluster.until(lambda: request("GET", url).status == 200, "the full node is ready")
            backlog.drain()
            cluster.start_node("queue-3")
            backlog.fill(MESSAGES // 2)
            backlog.drain()
            assert cluster.running() == cluster.all_names(), cluster.report()


@pytest.mark.parametrize("filled_by", ["the backlog", "another program"])
def test_one_full_disk__sends_continue_and_a_drain_lets_it_catch_up(
    tmp_path: Path, filled_by: str
) -> None:
    victim, disk = "queue-2", tmp_path / "small"
    with mounted_small_disk(disk, 2 * BACKLOG_MIB) as problem:
        if problem:
            pytest.skip(problem)
        with empty_backlog(tmp_path, 2, {victim: disk / "node"}) as (cluster, backlog):
            backlog.fill(MESSAGES)
            if filled_by == "another program":
                fill(disk)
            backlog.fill(2 * MESSAGES)
            assert any("its disk is full" in line for line in cluster.logs[victim])
            cluster.kill(victim)
            if filled_by == "another program":
                # Depending on timing, entries have used up the spare segments. Make that certain.
                for spare in (disk / "node" / "wal").glob("spare-*"):
                    spare.unlink()
                fill(disk)
            cluster.start_node(victim)
            cluster.wait_ready()
            backlog.drain()

            def has_recovered() -> bool:
                problems = request("GET", f"{cluster.url(victim)}/v1/raft/status").body.get(
                    "problems"
                )
                applied = [
                    [row["applied_index"] for row in cluster.raft_groups(name)]
                    for name in (victim, "queue-1")
                ]
                return not problems and applied[0] == applied[1]

            cluster.until(has_recovered, "the full node frees its space and catches up", COPY_S)
            cluster.kill("queue-3")
            backlog.fill(MESSAGES // 20)
            backlog.drain()


def back_up_while_the_leader_fails(cluster: MeasuredCluster, directory: Path) -> Path:
    leader = cluster.backlog_leader()
    with cluster.command("backup", "--to", str(directory)) as backup:
        wait_until("the backup starts", lambda: payload_files(directory), every_s=0.005)
        backup.send_signal(signal.SIGSTOP)
        [folder] = directory.iterdir()
        assert not (folder / MANIFEST_NAME).exists()
        cluster.kill(leader)
        backup.send_signal(signal.SIGCONT)
        cluster.finish(backup)
    return folder


def interrupt_restore(cluster: MeasuredCluster, backup: Path, name: str) -> None:
    """Kill a node's restore halfway, where it blocks because a file is replaced by a named pipe."""
    files = list(payload_files(backup))
    half = len(files) // 2
    hidden = files[half].rename(backup.parent / "hidden")
    os.mkfifo(files[half])
    with cluster.command("restore", "--from", str(backup), "--node", node=name):
        cluster.until(lambda: len(cluster.files_of(name)) == half, "half is restored", COPY_S)
    hidden.rename(files[half])


def test_backup_and_restore_interrupted__both_resume_and_nothing_is_lost(tmp_path: Path) -> None:
    with empty_backlog(tmp_path) as (old, backlog):
        backlog.fill(MESSAGES)
        backup = back_up_while_the_leader_fails(old, old.data_dir / "backups")
        old.kill_all()
        with measured(MeasuredCluster(tmp_path / "restored")) as new:
            interrupt_restore(new, backup, "queue-1")
            copied = new.files_of("queue-1")
            for name in new.all_names():
                with new.command("restore", "--from", str(backup), "--node", node=name) as restore:
                    new.finish(restore)
            assert versions(copied) < versions(new.files_of("queue-1"))
            new.start()
            backlog.move_to(new)
            backlog.drain()


def test_damaged_payload_file_on_the_leader__is_repaired_and_never_delivered(
    tmp_path: Path,
) -> None:
    with empty_backlog(tmp_path) as (cluster, backlog):
        backlog.fill(MESSAGES)
        leader = cluster.backlog_leader()
        first, *others = cluster.files_of(leader)
        intact = decode_file(group_of(first), first.read_bytes())
        flip_bit_at(first, BODY_BYTES // 2)

        def is_repaired() -> bool:
            assert [message.body_bytes for message in backlog.queue.peek(1)] == [body_of(0)]
            return not first.exists()

        cluster.until(is_repaired, "the damaged file is replaced", COPY_S)
        repaired = min(cluster.files_of(leader))
        assert decode_file(group_of(repaired), repaired.read_bytes()) == intact
        assert any(first.name in line and "checksum" in line for line in cluster.logs[leader])

        for path in others[::3]:  # This damage is found only while messages are being delivered.
            flip_bit_at(path, path.stat().st_size // 2)
        backlog.drain()


def test_one_old_delayed_message_remains__disk_space_is_reclaimed(tmp_path: Path) -> None:
    with empty_backlog(tmp_path) as (cluster, backlog):
        backlog.queue.send(body_of(-1), delay=86_400)
        backlog.fill(MESSAGES)

        def sizes() -> list[int]:
            return [payload_bytes(cluster.dir_of(name)) for name in cluster.others()]

        cluster.until(lambda: min(sizes()) > BACKLOG_MIB * MIB // 2, "the payloads are in files")
        backlog.drain(delayed=1)
        cluster.until(lambda: max(sizes()) < MIB, "the disk space is reclaimed", COPY_S)
        cluster.kill_all()
        cluster.start()
        assert [message.body_bytes for message in backlog.queue.peek()] == [body_of(-1)]
