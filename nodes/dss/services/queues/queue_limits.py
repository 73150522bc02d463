"""Enforces a queue's `max_length` and `max_bytes` on the node that gets a send request.

Both limits are approximate. The node does not count messages that are still being replicated. If it
has no replica of a partition, it assumes that the partition holds the average of the partitions
that it does have.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from dss.base.errors import RemoteError
from dss.base.limits import QUEUE_LENGTH_MAX
from dss.core.meta.commands import QueueEntry
from dss.core.queueing import views
from dss.core.queueing.commands import Message
from dss.core.queueing.machine import QueueMachine
from dss.core.queueing.sizes import payload_bytes
from dss.services.queues.base import AnyMessage, partition_key
from dss.services.queues.partitions import Partitions


def check_limits(partitions: Partitions, entry: QueueEntry, messages: Sequence[AnyMessage]) -> None:
    """Refuse a batch that would take the queue beyond its `max_length` or `max_bytes`.

    Messages that will be dropped as duplicates do not count.

    Raises:
        RemoteError: 429 `queue_full`.
    """
    name, settings = entry.name, entry.settings
    if settings.max_length != QUEUE_LENGTH_MAX:
        held = _total(partitions, name, QueueMachine.length)
        if held + len(messages) > settings.max_length:
            new = len(_new(partitions, name, messages))
            _check(partitions, name, "max_length", "messages", settings.max_length, held, new)
    if settings.max_bytes is not None:
        held = _total(partitions, name, QueueMachine.size)
        new = sum(map(payload_bytes, _new(partitions, name, messages)))
        _check(partitions, name, "max_bytes", "bytes", settings.max_bytes, held, new)


def _total(partitions: Partitions, queue: str, measure: Callable[[QueueMachine, str], int]) -> int:
    machines = partitions.machines.values()
    held = sum(measure(machine, queue) for machine in machines)
    return held * partitions.count // max(1, len(machines))


def _new(partitions: Partitions, queue: str, messages: Sequence[AnyMessage]) -> list[AnyMessage]:
    return [message for message in messages if not _is_duplicate(partitions, queue, message)]


def _is_duplicate(partitions: Partitions, queue: str, message: AnyMessage) -> bool:
    """Check whether a replica on this node remembers the message's `dedup_id`."""
    if isinstance(message, Message) or message.dedup_id is None:
        return False
    machine = partitions.machines.get(partitions.partition_for(queue, partition_key(message) or ""))
    return machine is not None and machine.remembers(queue, message.dedup_id)


def _check(
    partitions: Partitions, name: str, setting: str, unit: str, limit: int, held: int, new: int
) -> None:
    if not new or held + new <= limit:
        return
    counts = partitions.counts(name)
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
