"""Divides a gather's children into parts, each of which one command can send."""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from dss.base.errors import Invalid, TooLarge
from dss.base.limits import BATCH_ITEMS_MAX, QUEUE_BYTES_MAX
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import MessageWithOptions
from dss.server.core.queues.records import key_hash
from dss.server.core.queues.sizes import payload_bytes
from dss.server.core.queues.workflows.commands import NewPart
from dss.server.core.queues.workflows.runs import PAGE_BYTES, blocked_key
from dss.server.services.queues.replicas.partitions import Partitions

LIMIT_DIVISOR: Final = 10
"""A part takes at most this share of its queue's limits, so that it needs no empty queue."""
ADDED_BYTES: Final = 400
"""About the size of the headers that the courier adds to a child."""

_encode: Final = msgspec.msgpack.Encoder().encode


class Child(NamedTuple):
    number: int
    """The child's index in its gather."""
    queue: str
    message: MessageWithOptions


def parts_of(
    partitions: Partitions, entry: QueueEntry, children: Sequence[Child], parent_key: str | None
) -> Iterator[NewPart]:
    """Return the parts for the children of one queue.

    Raises:
        Invalid, TooLarge: the queue can never accept one of them.
    """
    layout = partitions.layout(entry)
    # There, a shared key would make the children run one at a time, or in one partition.
    inherits = parent_key is not None and not entry.settings.ordered and len(layout) == 1
    by_partition = defaultdict[int, list[Child]](list)
    for child in children:
        item, partition = child.message, layout[0]
        if item.priority and entry.settings.ordered:
            raise Invalid(
                f"field 'priority': queue {entry.name!r} is ordered, so its messages cannot have "
                "priorities",
                field="priority",
            )
        if inherits and item.message.key is None:
            item = replace(item, message=replace(item.message, key=parent_key))
        if len(layout) != 1:
            # A retry must find the child, so the partition depends only on the child itself.
            name = str(child.number) + item.message.body.decode()
            key = item.message.key
            partition = partitions.partition_for(entry, name if key is None else key)
        by_partition[partition].append(child._replace(message=item))
    for partition, own in by_partition.items():
        for some in _batches(entry, own):
            messages = [child.message for child in some]
            keys = {item.message.key for item in messages} if entry.settings.ordered else set()
            yield NewPart(
                entry.name,
                entry.incarnation,
                partition,
                tuple([child.number for child in some]),
                _encode(messages),
                tuple(sorted(blocked_key(entry.name, key_hash(key)) for key in keys - {None})),
            )


def _batches(entry: QueueEntry, children: list[Child]) -> Iterator[list[Child]]:
    max_bytes = entry.settings.max_bytes or QUEUE_BYTES_MAX
    count_max = min(BATCH_ITEMS_MAX, entry.settings.max_length // LIMIT_DIVISOR)
    size_max = min(PAGE_BYTES, max_bytes // LIMIT_DIVISOR)
    batch: list[Child] = []
    size = 0
    for child in children:
        added = payload_bytes(child.message) + ADDED_BYTES
        if added > max_bytes:
            raise TooLarge(
                f"child {child.number} needs about {added:,} bytes, and the max_bytes of queue "
                f"{entry.name!r} is {max_bytes:,}",
                limit=max_bytes,
            )
        if batch and (len(batch) >= count_max or size + added > size_max):
            yield batch
            batch, size = [], 0
        batch.append(child)
        size += added
    yield batch
