"""Writes and verifies a backup: a state file per Raft group, payload and cache files, a manifest.

The manifest is written last and deleted first, so a backup that has a manifest is complete. Only
one group's state and one payload file are in memory at a time, and no temporary files are created
outside the backup.
"""

import contextlib
import re
import secrets
import time
from collections.abc import Callable, Iterable, Set
from datetime import UTC, datetime
from typing import Final, Protocol

import msgspec

import dss
from dss.base.errors import ConfigProblem, CorruptData, DssError, NotFound, Unavailable
from dss.base.ids import FIRST_PARTITION_GROUP, META_GROUP
from dss.base.levels import BASE_LEVEL, FEATURE_LEVEL
from dss.base.limits import BATCH_ITEMS_MAX
from dss.server.backup.cut import Cut, Marks
from dss.server.backup.locations import Location
from dss.server.common.internal_limits import BACKUP_CACHE_FILE_BYTES
from dss.server.core.locks.machine import LockMachine
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.payloads import LivePayloads, Payloads
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.snapshots import LiveBlocks
from dss.server.core.restoring import loaded
from dss.server.storage.cache_files import SavedValue, decode_values
from dss.server.storage.manifest import (
    MANIFEST_NAME,
    AnyPart,
    CachePart,
    Manifest,
    Part,
    PayloadPart,
    decode_manifest,
    digest,
    encode_manifest,
    groups_of,
    verified,
)
from dss.server.storage.payloads import encode_file, file_name

Progress = Callable[[int], None]
"""Is called with the size of each file that was copied or verified."""

EXPORT_ATTEMPTS: Final = 3
"""How many times a partition is exported if its payloads are deleted before they are copied."""


class Source(Protocol):
    """The cluster that is being backed up."""

    @property
    def marks(self) -> Marks:
        """The backup's marks on the partitions."""
        ...

    def state(self, group: int) -> tuple[Part, bytes]:
        """Return a Raft group's manifest entry and its state, with every acknowledged write."""
        ...

    def payloads(self, group: int, after: int, through: int) -> tuple[int, Payloads]:
        """Return the first part of a range: the part's last sequence number, and its payloads."""
        ...

    def release(self, group: int) -> None:
        """Notify the cluster that the payloads of the last state are no longer needed."""


def no_progress(size: int) -> None:
    """Report no progress."""


_STAMP = r"-\d{8}T\d{6}Z-[0-9a-f]{6}"
_PART_NAME: Final = re.compile(r"group-[0-9]+\.state|[0-9-]+\.pay|cache-[0-9]+\.values")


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
            # Message ids follow the clock. One that was once ahead must not prevent the restore.
            limit = max(machine.last_token, time.time_ns() // 1_000)
            self.counter_max = max(self.counter_max, min(machine.counter_max, limit))
        if isinstance(machine, QueueMachine):
            self.messages += sum(machine.length(q) + machine.dead(q) for q in machine.queues())


def create_backup(
    location: Location,
    cluster_id: str,
    source: Source,
    *,
    has_queues: bool = True,
    lock_disks: Callable[[], Set[str]] = frozenset,
    cache: Iterable[SavedValue] = (),
    progress: Progress = no_progress,
) -> Backup:
    """Create a backup in a new folder under `location`. On failure, try to remove its files.

    Args:
        has_queues: True if the cluster has queue nodes.
        lock_disks: returns the ids of the lock nodes' data directories.
        cache: the cache values to save. If it raises Unavailable, the manifest records that.
    """
    created = datetime.now(UTC)
    name = f"{_safe_name(cluster_id)}-{created:%Y%m%dT%H%M%SZ}-{secrets.token_hex(3)}"
    folder = location.child(name)
    contents = _Contents()
    contents.add(META_GROUP, source.state(META_GROUP)[1])
    if has_queues and not contents.partitions:
        raise Unavailable(
            "no backup was created: the cluster has no partitions yet, because not all queue "
            "nodes have started"
        )
    disks_before = lock_disks()
    groups = groups_of(contents.partitions)
    cut = Cut(source.marks)
    parts: list[Part] = []
    try:
        is_marked = cut.begin(groups[: contents.partitions])
        if is_marked:
            cut.seal(source.state(META_GROUP)[1])
            cache_parts, cache_error = _copy_cache(cache, folder, progress)
        for group in groups:
            part = _copy_group(source, cut, group, folder, progress)
            parts.append(part)
            contents.add(group, read_part(folder, part))
        if not is_marked:
            # The cache comes last, so that it has the chord part of every task that the saved
            # queues no longer hold.
            cache_parts, cache_error = _copy_cache(cache, folder, progress)
        manifest = Backup(
            name=name,
            created=created,
            release=dss.__version__,
            cluster_id=cluster_id,
            parts=tuple(parts),
            cache=cache_parts,
            cache_error=cache_error,
            # If the cluster was recreated during the backup, this intersection is empty.
            lock_disks=tuple(sorted(disks_before & lock_disks())),
            **msgspec.structs.asdict(contents),
        )
        folder.write(MANIFEST_NAME, encode_manifest(manifest))
        return read_manifest(folder)
    except BaseException:
        with contextlib.suppress(DssError):  # a cleanup error must not hide the original one
            folder.remove([MANIFEST_NAME, *filter(_PART_NAME.fullmatch, folder.file_sizes())])
        raise
    finally:
        cut.end()


def _copy_group(source: Source, cut: Cut, group: int, folder: Location, progress: Progress) -> Part:
    """Copy a Raft group's state, and the payloads that this state needs, into `folder`."""
    for _ in range(EXPORT_ATTEMPTS):
        part, data = source.state(group)
        is_held = bool(_live_payloads(group, data).through)
        try:
            part, data = cut.apply(part, data)
            live = _live_payloads(group, data)
            folder.write(part.file, data)
            progress(part.size)
            del data
            payloads = _copy_payloads(source, group, live, folder, progress)
        finally:
            if is_held:
                source.release(group)
        if payloads is not None:
            cut.finish(group)
            return msgspec.structs.replace(part, payloads=payloads)
    raise Unavailable(
        f"no backup was created: group {group} repeatedly deleted payloads before they were "
        "copied, which happens when its nodes restart. Try again"
    )


def _live_payloads(group: int, data: bytes) -> LivePayloads:
    try:
        return LiveBlocks.of_snapshot(data) if group >= FIRST_PARTITION_GROUP else LiveBlocks(0, ())
    except (msgspec.MsgspecError, ValueError) as error:
        raise CorruptData(f"the state of group {group} cannot be loaded: {error}") from error


def _copy_payloads(
    source: Source, group: int, live: LivePayloads, folder: Location, progress: Progress
) -> tuple[PayloadPart, ...] | None:
    """Copy the payloads in `live`. Return None, and leave no files, if the cluster lacks some."""
    parts: list[PayloadPart] = []
    [(left, _)], after = live.usage([live.through]), 0
    while left:
        through, found = source.payloads(group, after, live.through)
        wanted = live.sequences(after, through)
        if not all(map(found.__contains__, wanted)):
            folder.remove(part.file for part in parts)
            return None
        if wanted:
            data = b"".join(encode_file(group, after, through, {n: found[n] for n in wanted}))
            part = PayloadPart(file_name(group, after, through), len(data), digest(data))
            folder.write(part.file, data)
            read_part(folder, part)
            parts.append(part)
            progress(part.size)
        after, left = through, left - len(wanted)
    return tuple(parts)


def _copy_cache(
    values: Iterable[SavedValue], folder: Location, progress: Progress
) -> tuple[tuple[CachePart, ...], str]:
    """Copy cache values into `folder`. Return their files, and why the rest is missing or ""."""
    parts: list[CachePart] = []
    remaining, error = iter(values), ""
    while not error:
        batch, size = [], 0
        try:
            for saved in remaining:
                batch.append(saved)
                size += len(saved.value)
                if size >= BACKUP_CACHE_FILE_BYTES or len(batch) == BATCH_ITEMS_MAX:
                    break
        except Unavailable as outage:
            error = outage.message
        if not batch:
            break
        data = msgspec.msgpack.encode(batch)
        part = CachePart(f"cache-{len(parts):06d}.values", len(data), digest(data), len(batch))
        folder.write(part.file, data)
        read_part(folder, part)
        parts.append(part)
        progress(part.size)
    return tuple(parts), error


def read_manifest(folder: Location) -> Backup:
    """Read and validate a backup's manifest.

    Raises:
        NotFound: the folder has no manifest.
        CorruptData: the manifest is damaged.
        ConfigProblem: the manifest's format is not supported.
    """
    data = folder.read(MANIFEST_NAME)
    if data is None:
        raise NotFound(f"no backup in {folder.address}: it has no {MANIFEST_NAME}")
    decode_manifest(data, folder.address)  # checks the format version and the checksum
    return msgspec.json.decode(data, type=_ManifestFile).backup


def read_part(folder: Location, part: AnyPart) -> bytes:
    """Read one file of a backup. Raise CorruptData if it is missing or damaged."""
    return verified(part, folder.read(part.file), folder.address)


def verify(folder: Location, progress: Progress = no_progress) -> Manifest:
    """Check that every file of a backup is intact and that every state loads."""
    manifest = read_manifest(folder)
    for part in manifest.files:
        data = read_part(folder, part)
        if isinstance(part, Part):
            _Contents().add(part.group, data)
        elif isinstance(part, CachePart):
            decode_values(data)
        progress(part.size)
    return manifest


def list_backups(location: Location, cluster_id: str) -> list[str]:
    """List the folders that are named like backups of `cluster_id`."""
    pattern = re.compile(re.escape(_safe_name(cluster_id)) + _STAMP)
    return [name for name in location.list_folders() if pattern.fullmatch(name)]


def _safe_name(cluster_id: str) -> str:
    return cluster_id.replace("/", "-")
