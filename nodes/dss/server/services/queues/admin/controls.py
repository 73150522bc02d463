"""Timed pauses of queues and keys, and the settings of single keys."""

from dss.base.errors import Conflict, RemoteError
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import ChangeKey, Pause, Resume
from dss.server.core.queues.flow import not_fair
from dss.server.services.queues.replicas.partitions import Partitions, gather_results


async def submit_control(
    partitions: Partitions, entry: QueueEntry, command: Pause | Resume | ChangeKey
) -> None:
    """Submit a command to each partition that may deliver the queue's messages.

    A partition outside the queue's layout holds only messages that have failed in other queues, so
    its errors are ignored.
    """
    if not isinstance(command, Resume) and command.key is not None and not entry.settings.fair:
        raise Conflict("not_fair", not_fair(entry.name))
    own = partitions.layout(entry)
    targets = own if entry.settings.has_flow_control else range(partitions.count)
    pending = {partition: partitions.submit(partition, command) for partition in targets}
    for status, body in await gather_results([pending[partition] for partition in own]):
        if status >= 400:
            raise RemoteError(status, body)
