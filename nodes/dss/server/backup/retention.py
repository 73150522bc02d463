"""Retention: which older backups may be deleted.

A cluster that is recreated empty has the same `CLUSTER_ID` as its predecessor, but must not delete
the predecessor's backups. To tell the two apart, every data directory has a random id, and each
backup records the directory ids of all lock and queue nodes.

Two backups come from the same cluster if they share at least one lock node's directory id and at
least one queue node's directory id. Backups that are linked by a chain of such matches also come
from the same cluster. If all lock nodes, or all queue nodes, lose their disks at once, the chain
breaks, and later backups count as those of a new cluster.
"""

from collections.abc import Sequence

import msgspec

from dss.server.backup.archive import Backup, list_backups
from dss.server.backup.listing import inspect_backup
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


def prune(
    location: Location, newest: Backup, keep: int, *, require_complete: bool = True
) -> Pruned:
    """Delete all but the latest `keep` backups of the cluster that `newest` was taken from.

    Damaged and unfinished backups, and backups created after `newest`, are never deleted. Neither
    are the backups of an earlier cluster that had the same cluster id, nor the latest complete one.

    With `require_complete`, an incomplete backup does not count, and stays only until the next one.
    Failed backups therefore neither displace good ones nor fill the destination.
    """
    assert keep >= 1
    found = (_read_if_intact(location, name) for name in list_backups(location, newest.cluster_id))
    older = [
        each
        for each in found
        if each and each.cluster_id == newest.cluster_id and each.created < newest.created
    ]
    older.sort(key=lambda each: each.created, reverse=True)
    own, *others = _incarnations([newest, *older])
    complete = [backup for backup in own if not backup.cache_error]
    kept = [newest, *complete[:keep]] if require_complete else [*own[:keep], *complete[:1]]
    kept_names = {backup.name for backup in kept}
    expired = [backup for backup in reversed(own) if backup.name not in kept_names]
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


def _read_if_intact(location: Location, name: str) -> Backup | None:
    """Return the manifest of backup `name` if all its files have the right size, else None."""
    found = inspect_backup(location.child(name), name)
    manifest = found.manifest
    return manifest if manifest and found.is_intact and manifest.name == name else None
