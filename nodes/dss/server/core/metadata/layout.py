"""Chooses the partitions of a new queue, so that queues spread evenly over nodes and partitions.

The choice depends on the existing queues and not on the name, because hashing would often put a few
queues on the same node. The metadata state machine calls this module, so changing the result needs
a new feature level.
"""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import chain

from dss.server.core.metadata.commands import Partition, QueueEntry


def choose_layout(
    count: int, table: Sequence[Partition], queues: Iterable[QueueEntry]
) -> tuple[int, ...]:
    """Return `count` distinct partitions, with as many different preferred leaders as possible.

    The leaders with the fewest queues are chosen first, each with its least used partition.
    """
    used = Counter(chain.from_iterable(queue.layout for queue in queues))
    load: Counter[str] = Counter()
    free: dict[str, list[int]] = {}
    for partition in sorted(range(len(table)), key=used.__getitem__):
        leader = table[partition].replicas[0].node_id
        load[leader] += used[partition]
        free.setdefault(leader, []).append(partition)
    ranked = sorted(
        (round_, load[leader], leader, partition)
        for leader, partitions in free.items()
        for round_, partition in enumerate(partitions)
    )
    return tuple(sorted(partition for *_, partition in ranked[:count]))


def resize_layout(
    layout: tuple[int, ...], count: int, table: Sequence[Partition], queues: Iterable[QueueEntry]
) -> tuple[int, ...]:
    """Return `count` partitions, which include as many of those in `layout` as possible."""
    candidates = dict.fromkeys((*layout, *choose_layout(count, table, queues)))
    return tuple(sorted(list(candidates)[:count]))
