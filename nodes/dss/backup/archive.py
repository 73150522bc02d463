"""Writes and verifies one backup: a state file per Raft group, and a manifest.

The manifest is written last and deleted first, so a backup that has a manifest is complete. Only
one group's state is in memory at a time, and no temporary files are created outside the backup.
"""

from __future__ import annotations

import contextlib
import re
import secrets
from collections.abc import Callable, Set
from datetime import UTC, datetime

import msgspec

import dss
from dss.backup.locations import Location
from dss.base.errors import ConfigProblem, CorruptData, DssError, NotFound, Unavailable
from dss.base.ids import META_GROUP
from dss.base.levels import BASE_LEVEL, FEATURE_LEVEL
from dss.core.locks.machine import LockMachine
from dss.core.meta.machine import MetaMachine
from dss.core.queueing.machine import QueueMachine
from dss.core.restoring import loaded
from dss.storage.manifest import (
    MANIFEST_NAME,
    Manifest,
    Part,
    decode_manifest,
    encode_manifest,
    groups_of,
)

FetchState = Callable[[int], tuple[Part, bytes]]
"""A function that takes a Raft group id and returns the group's manifest entry and state.

The state must include every write that was acknowledged before the call.
"""

_STAMP = r"-\d{8}T\d{6}Z-[0-9a-f]{6}"


class Backup(Manifest, frozen=True, kw_only=True):
    """A backup's manifest, plus the random ids of the backed-up nodes' data directories.

    A recreated cluster keeps its cluster id, but gets new directory ids. `dss backup --keep`
    compares the directory ids, so that it does not delete the previous cluster's backups. Nodes and
    earlier releases ignore the directory ids, and backups made by earlier releases lack them.
    """

    lock_disks: tuple[str, ...] = ()
    """The random ids of the lock nodes' data directories. Empty if they are unknown."""
    queue_disks: tuple[str, ...] = ()
    """The random ids of the data directories of the queue nodes that hold partitions."""


class _ManifestFile(msgspec.Struct):
    backup: Backup


class _Contents(msgspec.Struct):
    """The manifest fields that are computed from the backed-up data, such as the message count."""

    floor: int = 0
    counter_max: int = 0
    feature_level: int = BASE_LEVEL
    partitions: int = 0
    queues: int = 0
    messages: int = 0
    queue_disks: tuple[str, ...] = ()

    def add(self, group: int, data: bytes) -> None:
        """Load and check one Raft group's backed-up state, and update the manifest fields from it.

        Raises:
            CorruptData: the state cannot be loaded.
            ConfigProblem: the state needs a newer release.
        """
        try:
            with loaded(group, data) as machine:
                self._count(group, machine)
                machine.check_invariants()
        except (msgspec.MsgspecError, ValueError, AssertionError) as error:
            raise CorruptData(f"the state of group {group} cannot be loaded: {error}") from error

    def _count(self, group: int, machine: MetaMachine | LockMachine | QueueMachine) -> None:
        if machine.level > FEATURE_LEVEL:
            raise ConfigProblem(
                f"group {group} is at feature level {machine.level}, but this dss supports up to "
                f"{FEATURE_LEVEL}: use the same release as the cluster"
            )
        self.feature_level = max(self.feature_level, machine.level)
        if isinstance(machine, MetaMachine):
            self.partitions, self.queues = len(machine.table), len(machine.queues)
            self.floor = machine.origin.floor if machine.origin else 0
            disks = {replica.incarnation for row in machine.table for replica in row.replicas}
            self.queue_disks = tuple(sorted(disks))
        else:
            self.counter_max = max(self.counter_max, machine.counter_max)
        if isinstance(machine, QueueMachine):
            self.messages += sum(machine.length(q) + machine.dead(q) for q in machine.queues())


def create_backup(
    location: Location,
    cluster_id: str,
    fetch: FetchState,
    *,
    has_queues: bool = True,
    lock_disks: Callable[[], Set[str]] = frozenset,
) -> Backup:
    """Create a backup in a new folder under `location`. On failure, try to remove its files.

    Args:
        has_queues: True if the cluster has queue nodes.
        lock_disks: returns the ids of the lock nodes' data directories.
    """
    created = datetime.now(UTC)
    name = f"{_safe_name(cluster_id)}-{created:%Y%m%dT%H%M%SZ}-{secrets.token_hex(3)}"
    folder = location.child(name)
    contents = _Contents()
    contents.add(META_GROUP, fetch(META_GROUP)[1])
    if has_queues and not contents.partitions:
        raise Unavailable(
            "no backup was created: the cluster has no partitions yet, because not all queue "
            "nodes have started"
        )
    disks_before = lock_disks()
    parts: list[Part] = []
    try:
        for group in groups_of(contents.partitions):
            part, data = fetch(group)
            parts.append(part)
            folder.write(part.file, data)
            del data
            contents.add(group, read_part(folder, part))
        manifest = Backup(
            name=name,
            created=created,
            release=dss.__version__,
            cluster_id=cluster_id,
            parts=tuple(parts),
            # If the cluster was recreated during the backup, this intersection is empty.
            lock_disks=tuple(sorted(disks_before & lock_disks())),
            **msgspec.structs.asdict(contents),
        )
        folder.write(MANIFEST_NAME, encode_manifest(manifest))
        return read_manifest(folder)
    except BaseException:
        with contextlib.suppress(DssError):  # a cleanup error must not hide the original one
            folder.remove([MANIFEST_NAME, *(part.file for part in parts)])
        raise


def read_manifest(folder: Location) -> Backup:
    """Read and validate a backup's manifest.

    Raises:
        NotFound: the folder has no manifest.
        CorruptData: the manifest is damaged.
        ConfigProblem: the manifest's format is not supported.
    """
    data = folder.read(MANIFEST_NAME)
    if data is None:
        backups = [name for name in folder.list_folders() if re.fullmatch(f".+{_STAMP}", name)]
        hint = (
            f". Specify one of the backups in it, such as {folder.address}/{backups[-1]}"
            if backups
            else ""
        )
        raise NotFound(
            f"{folder.address} is not a complete backup: it has no {MANIFEST_NAME}{hint}"
        )
    decode_manifest(data, folder.address)  # checks the format version and the checksum
    return msgspec.json.decode(data, type=_ManifestFile).backup


def read_part(folder: Location, part: Part) -> bytes:
    """Read one Raft group's state file. Raise CorruptData if it is missing or damaged."""
    return part.verify(folder.read(part.file), folder.address)


def verify(folder: Location) -> Manifest:
    """Check that every state file of a backup is intact and loads, and return the manifest."""
    manifest = read_manifest(folder)
    for part in manifest.parts:
        _Contents().add(part.group, read_part(folder, part))
    return manifest


def list_backups(location: Location, cluster_id: str) -> list[str]:
    """List the folders that are named like backups of `cluster_id`."""
    pattern = re.compile(re.escape(_safe_name(cluster_id)) + _STAMP)
    return [name for name in location.list_folders() if pattern.fullmatch(name)]


def _safe_name(cluster_id: str) -> str:
    return cluster_id.replace("/", "-")
