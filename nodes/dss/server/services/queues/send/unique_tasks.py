"""Keeps a `unique_id` from merging `Worker` or Django tasks that have different names.

A partition knows only the hash of an id, so the node that proposes a send combines the id with the
task's name. Releases before 0.4.0 stored the plain id, so a task keeps its plain id while the same
task still waits with it.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from dss.base.task_formats import scoped_unique_id
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import MessageWithOptions, decode_payload
from dss.server.services.queues.payloads import PayloadLoader
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.task_views import worker_task_name
from dss.server.services.queues.types import AnyMessage


class UniqueTasks:
    def __init__(self, partitions: Partitions, payloads: PayloadLoader) -> None:
        self._partitions = partitions
        self._payloads = payloads

    async def scoped(self, entry: QueueEntry, messages: Sequence[AnyMessage]) -> list[AnyMessage]:
        """Return `messages` with the ids to store. The queue must have one partition."""
        [partition] = entry.layout
        holders: dict[str, str | None] = {}
        """The name of the task that waits with each plain id, or None if no message does."""
        result = list(messages)
        for position, item in enumerate(messages):
            if not isinstance(item, MessageWithOptions) or not item.unique_id:
                continue
            if item.message.base64 or (name := worker_task_name(item.message.body)) is None:
                continue
            plain = item.unique_id
            if plain not in holders:
                holders[plain] = await self._waiting_task(entry.name, partition, plain)
            if holders[plain] != name:
                result[position] = replace(item, unique_id=scoped_unique_id(name, plain))
        return result

    async def _waiting_task(self, queue: str, partition: int, unique_id: str) -> str | None:
        """Return the name of the task that waits with an id, "" for another message, or None."""
        machine = self._partitions.machines.get(partition)
        if machine is None or (sequence := machine.waiting_with(queue, unique_id)) is None:
            return None
        payload = (await self._payloads.read(partition, [sequence])).get(sequence)
        return (payload and worker_task_name(decode_payload(payload).body)) or ""
