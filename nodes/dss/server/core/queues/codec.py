"""Collects all commands of a queue partition."""

from dss.server.core.machine import CommandCodec
from dss.server.core.queues.commands import QUEUE_OPS
from dss.server.core.queues.schedule_commands import SCHEDULE_OPS
from dss.server.core.queues.workflows.commands import WORKFLOW_OPS


def queue_codec() -> CommandCodec:
    """Return the command codec for the Raft groups of queue partitions."""
    return CommandCodec(QUEUE_OPS | SCHEDULE_OPS | WORKFLOW_OPS)
