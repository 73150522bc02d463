"""The commands that make a partition's queues match the queue definitions in the metadata."""

from __future__ import annotations

from collections.abc import Iterator

from dss.core.meta.commands import QueueEntry
from dss.core.queueing.commands import Configure, Drop
from dss.core.queueing.machine import QueueMachine


def reconcile_commands(
    queues: dict[str, QueueEntry], version: int, machine: QueueMachine
) -> Iterator[Configure | Drop]:
    """Yield the commands that make a partition's queues match the definitions in `queues`.

    `queues` comes from the cluster metadata at `version`. If the partition has a queue that is not
    in `queues`, that queue is dropped. The exception is a queue whose definition is newer than
    `version`: it may have been created after the metadata was read.
    """
    here = machine.queues()
    for name, entry in queues.items():
        if here.get(name, (0, 0)) < (entry.incarnation, entry.version):
            yield configure(entry)
    for name, (incarnation, configured) in here.items():
        if name not in queues and configured <= version:
            yield Drop(name, incarnation)


def configure(entry: QueueEntry) -> Configure:
    """Return the command that creates or updates a queue in a partition, from its definition."""
    return Configure(entry.name, entry.incarnation, entry.version, entry.settings)
