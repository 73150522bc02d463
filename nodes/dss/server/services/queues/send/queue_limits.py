"""Enforces a queue's `max_length` and `max_bytes` on the node that gets a send request.

Both limits are approximate, because messages that are still being replicated are not counted. A
node that has no replica of one of the queue's partitions requests the figures from a node that has.
For a queue that uses all partitions, it extrapolates from its own replicas instead.
"""

from collections.abc import Collection, Sequence
from contextlib import suppress
from typing import Any, Final

import msgspec

from dss.base.errors import DssError, RemoteError
from dss.base.limits import QUEUE_LENGTH_MAX
from dss.base.task_formats import OUTBOX_HOLD_HEADER
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues import views
from dss.server.core.queues.commands import MessageWithOptions, QueueSettings
from dss.server.core.queues.sizes import payload_bytes
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.types import AnyMessage, partition_key
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

_DedupIds = dict[int, list[tuple[Any, ...]]]
"""For each partition, the (position in the batch, `dedup_id`) of the messages that go to it. A
message's `unique_id` is a third item, if it has one.
"""


class _Usage(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What one partition holds of a queue."""

    length: int
    size: int
    counts: dict[str, int]
    """The number of messages in each state. Empty if the partition holds none."""
    duplicates: list[int]
    """The positions in the batch of the messages that would be duplicates."""


USAGE: Final = Method[tuple[str, _DedupIds], dict[int, _Usage]]("queue.usage", 1_000)


def has_limits(settings: QueueSettings) -> bool:
    return settings.max_length != QUEUE_LENGTH_MAX or settings.max_bytes is not None


class QueueLimits:
    """Checks sends against their queue's limits, and serves the `queue.usage` RPC."""

    def __init__(self, transport: Transport, partitions: Partitions) -> None:
        self._transport = transport
        self._partitions = partitions

    def start(self) -> None:
        USAGE.serve(self._transport, lambda _, request: self._local_usages(*request))

    async def check(self, entry: QueueEntry, messages: Sequence[AnyMessage]) -> None:
        """Refuse a batch that would take the queue beyond its `max_length` or `max_bytes`.

        Messages that will be dropped as duplicates do not count.

        Raises:
            RemoteError: 429 `queue_full`.
        """
        name, settings, partitions = entry.name, entry.settings, self._partitions
        usages = (await self._usages(entry, self._dedup_ids(entry, messages))).values()
        scale = 1 if entry.layout else partitions.count / max(1, len(usages))
        duplicates = {position for usage in usages for position in usage.duplicates}
        if duplicates:
            messages = [one for position, one in enumerate(messages) if position not in duplicates]
        if settings.max_length != QUEUE_LENGTH_MAX:
            held, new = int(scale * sum(usage.length for usage in usages)), len(messages)
            _check(usages, name, "max_length", "messages", settings.max_length, held, new)
        if settings.max_bytes is not None:
            held = int(scale * sum(usage.size for usage in usages))
            new = sum(map(payload_bytes, messages))
            _check(usages, name, "max_bytes", "bytes", settings.max_bytes, held, new)

    def _dedup_ids(self, entry: QueueEntry, messages: Sequence[AnyMessage]) -> _DedupIds:
        ids: _DedupIds = {}
        for position, message in enumerate(messages):
            if isinstance(message, MessageWithOptions) and (message.dedup_id or message.unique_id):
                if OUTBOX_HOLD_HEADER in (message.message.headers or ()):
                    continue  # It is stored even if another task has its `dedup_id`.
                partition = self._partitions.partition_for(entry, partition_key(message) or "")
                item = (position, message.dedup_id, message.unique_id)
                ids.setdefault(partition, []).append(item if message.unique_id else item[:2])
        return ids

    async def _usages(self, entry: QueueEntry, ids: _DedupIds) -> dict[int, _Usage]:
        """Return the usage of the local replicas, and of all reachable partitions of the layout."""
        usages = self._local_usages(entry.name, ids)
        called: set[str] = set()
        for partition in entry.layout:
            for node in () if partition in usages else self._partitions.reachable_peers(partition):
                if partition not in usages and node not in called:
                    called.add(node)
                    with suppress(DssError):
                        usages = await USAGE.call(self._transport, node, (entry.name, ids)) | usages
        return usages

    def _local_usages(self, queue: str, ids: _DedupIds) -> dict[int, _Usage]:
        return {
            partition: _Usage(
                machine.length(queue),
                machine.size(queue),
                machine.counts(queue),
                [at for at, *each in ids.get(partition, ()) if machine.remembers(queue, *each)],
            )
            for partition, machine in self._partitions.machines.items()
        }


def _check(
    usages: Collection[_Usage], name: str, setting: str, unit: str, limit: int, held: int, new: int
) -> None:
    if not new or held + new <= limit:
        return
    counts = {state: sum(one.counts.get(state, 0) for one in usages) for state in views.STATES}
    message = f"queue {name!r} holds {held} {unit}, its {setting} is {limit}"
    if new <= limit:  # Otherwise draining the queue would not help.
        message += f": {views.describe_counts(counts)}. {views.suggest_remedy(name, counts)}"
    if new > limit or held < limit:
        message += (
            f". A batch of {new} new {unit} does not fit: send smaller batches, or raise "
            f"{setting} (dss queue create --{setting.replace('_', '-')} N {name})"
        )
    body = {"code": "queue_full", "message": message, "retry_after_ms": 1_000, "resource": setting}
    raise RemoteError(429, body | counts)
