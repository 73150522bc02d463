"""Helpers that fill a node's disk, damage its log or payload files, and replace a lock node."""

import contextlib
import json
import os
import re
import resource
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from dss.server.storage.durable_mark import DurableMark, Position
from dss.server.storage.files import OsFiles
from dss.server.storage.records import Reader, frame
from helpers.processes.dss_up import dss, request
from helpers.processes.fault_cluster import FaultCluster
from helpers.waiting import wait_until

CORRUPTION_ERROR = re.compile(r"(\S+\.wal) at byte (\d+): (.+) its peers have the data\.")
"""Matches the corruption error's file, offset and remedy: docs/operations/troubleshooting.md."""


SMALL_DISK_MIB = 64
"""Enough for two 16 MiB log segments, snapshots and some headroom."""


@contextlib.contextmanager
def mounted_small_disk(mount_point: Path, size_mib: int = SMALL_DISK_MIB) -> Iterator[str]:
    """Mount a small tmpfs at `mount_point`, which requires root.

    Yield "" on success. On failure, yield the reason and leave `mount_point` as a plain directory.
    """
    mount_point.mkdir()
    size = f"size={size_mib}m"
    command = ["mount", "-t", "tmpfs", "-o", size, "dss-faults", str(mount_point)]
    done = subprocess.run(command, capture_output=True, text=True)
    if done.returncode:
        yield f"cannot mount a tmpfs for the full-disk test: {done.stderr.strip()}"
        return
    try:
        yield ""
    finally:
        subprocess.run(["umount", "-l", str(mount_point)], check=True)


def fill(mount_point: Path) -> Path:
    """Write a filler file until the file system is full, and return the file's path.

    If a node frees space meanwhile, that space is filled too.
    """
    filler = mount_point / "filler"
    with open(filler, "wb", buffering=0) as file:

        def full() -> bool:
            with contextlib.suppress(OSError):
                while file.write(bytes(4096)):
                    pass
            return shutil.disk_usage(mount_point).free < 4096

        wait_until(f"{mount_point} is full", full, 10)
    return filler


class Log(NamedTuple):
    """The last segment of a node's log."""

    path: Path
    bound: Position
    """The position up to which the log was durable."""
    end: int
    """The offset at which the segment's records end."""
    seed: int


def read_log(data: Path) -> Log:
    path = max((data / "wal").glob("*.wal"))
    mark = DurableMark.open(OsFiles(data / "wal"), fresh=False)
    mark.close()
    assert mark.bound is not None
    reader = Reader(path.read_bytes())
    while reader.next() is not None:
        pass
    return Log(path, mark.bound, reader.offset, reader.seed)


def tear_tail(data: Path) -> int:
    """Append a partial record to the WAL, as a crash during a write would. Return its length."""
    log = read_log(data)
    payload = b"x" * 200
    head, _ = frame(log.seed, 5, payload)
    half = (head + payload)[:100]
    with open(log.path, "r+b") as file:
        file.truncate(log.end + len(half))
        file.seek(log.end)
        file.write(half)
    return len(half)


def truncate_below_durable_mark(data: Path) -> int:
    """Cut off log bytes that the node has recorded as durable, and return the new file size."""
    log = read_log(data)
    assert log.bound.offset > 4_000, log
    end = log.bound.offset - 100
    os.truncate(log.path, end)
    return end


def flip_bit(data: Path) -> int:
    """Flip a bit in the middle of the synced part of the last WAL file. Return the byte offset."""
    log = read_log(data)
    at = log.bound.offset // 2
    flip_bit_at(log.path, at)
    return at


def flip_bit_at(path: Path, offset: int) -> None:
    with open(path, "r+b") as file:
        file.seek(offset)
        byte = file.read(1)[0]
        file.seek(offset)
        file.write(bytes([byte ^ 0x10]))


def payload_files(directory: Path) -> dict[Path, os.stat_result]:
    """Return the payload files below `directory`, ordered by Raft group and sequence number."""
    found = {}
    for path in sorted(directory.rglob("*.pay")):
        with contextlib.suppress(FileNotFoundError):  # A running node may delete the file.
            found[path] = path.stat()
    return found


def payload_bytes(directory: Path) -> int:
    return sum(stat.st_size for stat in payload_files(directory).values())


def stop_writes(pid: int) -> None:
    """Make every further file write of the process fail, by setting RLIMIT_FSIZE to 0."""
    hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)[1]
    resource.prlimit(pid, resource.RLIMIT_FSIZE, (0, hard))


def assert_refuses_to_start(cluster: FaultCluster, name: str) -> str:
    """Start a node with a corrupt log, assert that it exits with code 1, and return its error.

    The output must have exactly one error line, with the damaged file, the offset and the remedy.
    """
    log_start = len(cluster.logs[name])
    cluster.start_node(name)
    code = cluster.wait_for_exit(name)
    lines = cluster.logs[name][log_start:]
    assert code == 1, lines
    found = [line for line in lines if CORRUPTION_ERROR.search(line)]
    assert len(found) == 1, lines
    assert str(cluster.dir_of(name)) in found[0]
    assert "re-admitted with an empty data directory" in found[0]
    assert not any("Traceback" in line for line in lines), lines
    return found[0]


def start_empty(cluster: FaultCluster, name: str) -> None:
    """Wipe a node's disk, start the node, and wait until `/readyz` says to replace the node."""
    for path in cluster.dir_of(name).iterdir():
        shutil.rmtree(path) if path.is_dir() else path.unlink()
    cluster.start_node(name)

    def asks_for_replacement() -> bool:
        reply = request("GET", f"{cluster.url(name)}/readyz", timeout=5)
        return reply.status == 503 and f"dss members replace {name}" in json.dumps(reply.body)

    cluster.until(asks_for_replacement, f"{name} asks to be replaced", 30)


def replace(cluster: FaultCluster, name: str) -> None:
    """Run `dss members replace` for a lock node, and check that it becomes a Raft voter again."""
    args = ("members", "replace", name, "--json", "--endpoints", cluster.endpoints())

    def done() -> str | None:
        run = dss(*args, timeout=60)
        if '"unavailable"' in run.stderr:  # not connected yet: peers redial every second
            return None
        assert run.returncode == 0, run.stdout + run.stderr + cluster.report()
        return str(run.stdout)

    groups = json.loads(cluster.until(done, f"{name} is replaced", 10))["groups"]
    roles = [m["role"] for group in groups for m in group["members"] if m["node_id"] == name]
    assert roles == ["voter"] * len(groups), groups
    cluster.until(cluster.all_ready, "every node is ready", 30)
