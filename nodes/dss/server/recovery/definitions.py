"""Completes outdated or lost metadata with the queues that the partitions know."""

from collections import defaultdict
from collections.abc import Iterable

from msgspec.structs import replace

from dss.server.core.metadata.commands import QueueEntry, State
from dss.server.recovery.reports import QueueCopy

Sighting = tuple[int, QueueCopy]
"""A partition's number, and a queue that it has."""
Renumbered = dict[int, dict[str, int]]
"""For each partition, the queues that must get another incarnation."""


def merge_queues(state: State, sightings: Iterable[Sighting]) -> tuple[State, Renumbered]:
    """Return `state` with every queue whose deletion it does not record.

    The partitions may disagree on a queue's incarnation. Nothing then shows which messages are
    unwanted, so all of them go to one new incarnation.
    """
    queues, version = {entry.name: entry for entry in state.queues}, state.version
    deletions = state.deletions or ()
    owners = {entry.incarnation: entry.name for entry in state.queues}
    found: dict[str, list[Sighting]] = defaultdict(list)
    for partition, copy in sightings:
        entry, version = copy.entry, max(version, copy.entry.version)
        if owners.get(entry.incarnation) == entry.name or entry.incarnation not in deletions:
            found[entry.name].append((partition, copy))
    renumbered: Renumbered = defaultdict(dict)
    for name, seen in sorted(found.items()):
        entry = _newest(queues.get(name), seen, len(state.table))
        is_agreed = all(copy.entry.incarnation == entry.incarnation for _, copy in seen)
        if not is_agreed or owners.setdefault(entry.incarnation, name) != name:
            version += 1
            entry = replace(entry, incarnation=version, version=version)
            for partition, _ in seen:
                renumbered[partition][name] = version
        queues[name] = entry
    merged = tuple(queues[name] for name in sorted(queues))
    return replace(state, version=version + 1, queues=merged), dict(renumbered)


def _newest(listed: QueueEntry | None, seen: list[Sighting], partitions: int) -> QueueEntry:
    """Return a queue's latest definition. A lost layout becomes the partitions that were used."""
    entry = max((copy.entry for _, copy in seen), key=lambda each: each.version)
    if listed is not None and listed.incarnation == entry.incarnation:
        if listed.version >= entry.version:
            return listed
        if listed.settings.partitions == entry.settings.partitions:
            return replace(entry, layout=listed.layout, former_partitions=listed.former_partitions)
    use = dict(sorted((partition, (copy.is_home, copy.sent)) for partition, copy in seen))
    rotated = [(entry.incarnation + offset) % partitions for offset in range(partitions)]
    ranked = sorted(rotated, key=lambda each: use.get(each, (False, 0)), reverse=True)
    layout = tuple(sorted(ranked[: entry.settings.partitions or 0]))
    used = [partition for partition, (_, sent) in use.items() if sent]
    former = tuple(partition for partition in used if layout and partition not in layout)
    return replace(entry, layout=layout, former_partitions=former)
