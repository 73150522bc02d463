"""Retention: which older backups may be deleted.

A cluster that is recreated empty has the same `CLUSTER_ID` as its predecessor, but must not delete
the predecessor's backups. To tell the two apart, every data directory has a random id, and each
backup records the directory ids of all lock and queue nodes.

Two backups come from the same cluster if they share at least one lock node's directory id and at
least one queue node's directory id. Backups that are linked by a chain of such matches also come
from the same cluster. If all lock nodes, or all queue nodes, lose their disks at once, the chain
breaks, and later backups count as those of a new cluster.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from dss.base.errors import ConfigProblem, CorruptData, NotFound
from dss.server.backup.archive import Backup, list_backups, read_manifest
from dss.server.backup.locations import Location
from dss.server.storage.manifest import MANIFEST_NAME


class Pruned(msgspec.Struct, frozen=True):
    """The result of deleting old backups with `prune`."""

    deleted: Sequence[str] = ()
    """The names of the deleted backups, oldest first."""
    previous: Sequence[Backup] = ()
    """The newest backup of each earlier cluster that had the same cluster id, newest first.

    Clusters are told apart by the disk ids in their backups. All backups that record no disk ids
    count as one cluster.
    """


def prune(location: Location, newest: Backup, keep: int) -> Pruned:
    """Delete all but the latest `keep` backups of the cluster that `newest` was taken from.

    Incomplete backups, and backups created after `newest`, are never deleted. Neither are the
    backups of an earlier cluster that had the same cluster id, nor the latest backup whose cache
    values are complete.
    """
    assert keep >= 1
    found = (
        _read_if_complete(location, name) for name in list_backups(location, newest.cluster_id)
    )
    older = [
        each
        for each in found
        if each and each.cluster_id == newest.cluster_id and each.created < newest.created
    ]
    older.sort(key=lambda each: each.created, reverse=True)
    own, *others = _incarnations([newest, *older])
    with_cache = next((each for each in own if not each.cache_error), None)
    expired = [each for each in reversed(own[keep:]) if each is not with_cache]
    for each in expired:
        location.child(each.name).remove([MANIFEST_NAME, *(part.file for part in each.files)])
    previous = [backups[0] for backups in others]
    unknown = [each for each in previous if not each.lock_disks]
    return Pruned([each.name for each in expired], [b for b in previous if b not in unknown[1:]])


def _incarnations(backups: Sequence[Backup]) -> list[list[Backup]]:
    """Group backups by the cluster they came from. A recreated cluster starts a new group.

    `backups` must be sorted newest first, and so is each group.
    """
    groups: list[list[Backup]] = []
    for backup in backups:
        group = next((each for each in groups if _continues(each[-1], backup)), None)
        if group is None:
            groups.append([backup])
        else:
            group.append(backup)
    return groups


def _continues(newer: Backup, older: Backup) -> bool:
    """Return True if `newer` provably holds a later state of the same cluster as `older`."""
    indexes = {part.group: part.index for part in newer.parts}
    return (
        not set(newer.lock_disks).isdisjoint(older.lock_disks)
        and (not older.queue_disks or not set(newer.queue_disks).isdisjoint(older.queue_disks))
        # Counters only rise. They fall if the disks were rolled back to a volume snapshot.
        and older.counter_max <= newer.counter_max
        and all(part.index <= indexes.get(part.group, 0) for part in older.parts)
    )


def _read_if_complete(location: Location, name: str) -> Backup | None:
    """Return the manifest of backup `name` if all its files have the right size, else None."""
    folder = location.child(name)
    try:
        manifest = read_manifest(folder)
    except (NotFound, CorruptData, ConfigProblem):
        return None
    sizes = folder.file_sizes()
    is_complete = all(sizes.get(part.file) == part.size for part in manifest.files)
    return manifest if is_complete and manifest.name == name else None
