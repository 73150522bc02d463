"""Timed pauses of queues and keys, and the settings of single keys."""

from dss.base.errors import Conflict
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import ChangeKey, Pause, Resume
from dss.server.core.queues.flow import not_fair
from dss.server.services.queues.replicas.partitions import Partitions


async def submit_control(
    partitions: Partitions, entry: QueueEntry, command: Pause | Resume | ChangeKey
) -> None:
    """Submit a command to each partition that may deliver the queue's messages."""
    if not isinstance(command, Resume) and command.key is not None and not entry.settings.fair:
        raise Conflict("not_fair", not_fair(entry.name))
    await partitions.execute_for(entry, command)
