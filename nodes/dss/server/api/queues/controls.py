"""The operations on timed pauses and on single keys, with their request schemas."""

from __future__ import annotations

from typing import Any

import msgspec
from msgspec import UNSET, UnsetType

from dss.server.api.queues.browsing import BodyRenderer, Count
from dss.server.core.machine import Result
from dss.server.core.queues.commands import (
    ChangeKey,
    FlowLimit,
    Key,
    KeySettings,
    Pause,
    PauseMs,
    Rate,
    Resume,
)
from dss.server.services.queues.admin.controls import submit_control
from dss.server.services.queues.admin.key_stats import KeyOverride
from dss.server.services.queues.service import QueueService


class PauseRequest(msgspec.Struct, forbid_unknown_fields=True):
    """A timed pause of a queue, or of one key of a fair queue."""

    duration_ms: PauseMs
    """How long nothing is delivered, in ms. A longer pause that is in effect is not shortened."""
    key: Key | None = None
    """The key to pause, or null for the whole queue."""


class KeyRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Names one key of a queue."""

    key: Key
    """The key with which the messages were sent."""


class ChangeKeyRequest(KeyRequest, forbid_unknown_fields=True):
    """New settings for one key of a fair queue. Omitted settings keep their values."""

    paused: bool | UnsetType = UNSET
    """If true, none of the key's messages are delivered. False also ends a timed pause."""
    max_in_flight: FlowLimit | UnsetType | None = UNSET
    """The key's own concurrency limit, or null to use the queue's `key_max_in_flight`."""
    rate: Rate | UnsetType | None = UNSET
    """The key's own rate limit, or null to use the queue's `key_rate`."""


class KeyOverrides(msgspec.Struct):
    """The keys of a fair queue that are paused or have limits of their own."""

    items: list[KeyOverride]
    """The keys, in alphabetical order."""


async def pause(service: QueueService, queue: str, args: PauseRequest, _: BodyRenderer) -> Result:
    command = Pause(queue, args.duration_ms, args.key)
    await submit_control(service.partitions, await service.get(queue), command)
    return 204, None


async def resume(service: QueueService, queue: str, args: object, _: BodyRenderer) -> Result:
    await submit_control(service.partitions, await service.get(queue), Resume(queue))
    return 204, None


async def change_key(
    service: QueueService, queue: str, args: ChangeKeyRequest, _: BodyRenderer
) -> Result:
    fields: dict[Any, Any] = msgspec.structs.asdict(args)
    given = {name: value for name, value in fields.items() if value is not UNSET and name != "key"}
    command = ChangeKey(queue, args.key, KeySettings(**given), tuple(given))
    await submit_control(service.partitions, await service.get(queue), command)
    return 204, None


async def key_stats(service: QueueService, queue: str, args: KeyRequest, _: BodyRenderer) -> Result:
    return 200, await service.keys.stats(await service.get(queue), args.key)


async def purge_key(service: QueueService, queue: str, args: KeyRequest, _: BodyRenderer) -> Result:
    return 200, Count(await service.management.purge(queue, args.key))


async def overrides(service: QueueService, queue: str, args: object, _: BodyRenderer) -> Result:
    return 200, KeyOverrides(await service.keys.overrides(await service.get(queue)))
