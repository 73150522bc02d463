"""The operations on timed pauses and on single keys, with their request schemas."""

from __future__ import annotations

import msgspec

from dss.api.queues.browsing import BodyRenderer
from dss.core.machine import Result
from dss.core.queues.commands import Key, Pause, PauseMs, Resume
from dss.services.queues.admin.controls import submit_control
from dss.services.queues.service import QueueService


class PauseRequest(msgspec.Struct, forbid_unknown_fields=True):
    """A timed pause of a queue, or of one key of a fair queue."""

    duration_ms: PauseMs
    """How long nothing is delivered, in ms. A longer pause that is in effect is not shortened."""
    key: Key | None = None
    """The key to pause, or null for the whole queue."""


async def pause(service: QueueService, queue: str, args: PauseRequest, _: BodyRenderer) -> Result:
    command = Pause(queue, args.duration_ms, args.key)
    await submit_control(service.partitions, await service.get(queue), command)
    return 204, None


async def resume(service: QueueService, queue: str, args: object, _: BodyRenderer) -> Result:
    await submit_control(service.partitions, await service.get(queue), Resume(queue))
    return 204, None
