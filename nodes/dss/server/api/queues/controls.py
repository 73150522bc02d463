"""The operations on timed pauses, and on the keys of a queue."""

from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, UnsetType

from dss.server.api.common.audit import QUEUE_PAUSED
from dss.server.api.common.routes import Route
from dss.server.api.queues.browsing import Count
from dss.server.api.queues.cutoffs import CutoffText, parse_cutoff
from dss.server.api.queues.execution import (
    QUEUE_PATH,
    READ_ERRORS,
    WRITE_ERRORS,
    BodyRenderer,
    on_queue,
    serve,
)
from dss.server.config.scopes import QUEUE_MANAGE, QUEUE_PEEK, QUEUE_RECEIVE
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
from dss.server.services.queues.admin.busiest_keys import BusyKeys
from dss.server.services.queues.admin.controls import submit_control
from dss.server.services.queues.admin.key_stats import KeyOverride, KeyStats
from dss.server.services.queues.service import QueueService

BUSIEST_KEYS_MAX: Final = 100
"""How many keys of a fair queue are listed. Each needs a payload read, because keys are hashed."""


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


class PurgeKeyRequest(KeyRequest, forbid_unknown_fields=True):
    """Names the key whose messages are deleted."""

    cutoff: CutoffText | None = None
    """The `cutoff` of a preview, to leave later messages alone. Null selects up to now."""


class ChangeKeyRequest(KeyRequest, forbid_unknown_fields=True):
    """New settings for one key of a fair queue. Omitted settings keep their values."""

    paused: bool | UnsetType = UNSET
    """If true, none of the key's messages are delivered. False also ends a timed pause."""
    max_in_flight: FlowLimit | UnsetType | None = UNSET
    """The key's own concurrency limit, or null to use the queue's `key_max_in_flight`."""
    rate: Rate | UnsetType | None = UNSET
    """The key's own rate limit, or null to use the queue's `key_rate`."""


class KeysRequest(msgspec.Struct, forbid_unknown_fields=True):
    limit: Annotated[int, msgspec.Meta(ge=1, le=BUSIEST_KEYS_MAX)] = 10


class KeyOverrides(msgspec.Struct):
    """The keys of a fair queue that are paused or have limits of their own."""

    items: list[KeyOverride]
    """The keys, in alphabetical order."""


async def _pause(service: QueueService, queue: str, args: PauseRequest, _: BodyRenderer) -> Result:
    command = Pause(queue, args.duration_ms, args.key)
    await submit_control(service.partitions, await service.get(queue), command)
    return 204, None


async def _resume(service: QueueService, queue: str, args: object, _: BodyRenderer) -> Result:
    await submit_control(service.partitions, await service.get(queue), Resume(queue))
    return 204, None


async def _change_key(
    service: QueueService, queue: str, args: ChangeKeyRequest, _: BodyRenderer
) -> Result:
    fields: dict[Any, Any] = msgspec.structs.asdict(args)
    given = {name: value for name, value in fields.items() if value is not UNSET and name != "key"}
    command = ChangeKey(queue, args.key, KeySettings(**given), tuple(given))
    await submit_control(service.partitions, await service.get(queue), command)
    return 204, None


async def _key_stats(
    service: QueueService, queue: str, args: KeyRequest, _: BodyRenderer
) -> Result:
    return 200, await service.keys.stats(await service.get(queue), args.key)


async def _purge_key(
    service: QueueService, queue: str, args: PurgeKeyRequest, _: BodyRenderer
) -> Result:
    cutoff = parse_cutoff(args.cutoff, service.partitions.count)
    return 200, Count(await service.management.purge(queue, args.key, cutoff))


async def _overrides(service: QueueService, queue: str, args: object, _: BodyRenderer) -> Result:
    return 200, KeyOverrides(await service.keys.overrides(await service.get(queue)))


async def _list_keys(
    service: QueueService, queue: str, args: KeysRequest, _: BodyRenderer
) -> Result:
    return 200, await service.busiest_keys.collect(await service.get(queue), args.limit)


ROUTES: Final = (
    Route(
        name="pause", id="pause_queue", method="POST", path=f"{QUEUE_PATH}/pause",
        handler=serve, execute=_pause, permission=on_queue(QUEUE_RECEIVE),
        audit_event=QUEUE_PAUSED,
        request=PauseRequest, status=204, errors=WRITE_ERRORS,
        summary="Pause a queue or one of its keys for a time",
    ),
    Route(
        name="resume", id="resume_queue", method="POST", path=f"{QUEUE_PATH}/resume",
        handler=serve, execute=_resume, permission=on_queue(QUEUE_MANAGE),
        audit_event="queue_resumed",
        status=204, errors=WRITE_ERRORS,
        summary="End the timed pause of a queue",
    ),
    Route(
        name="key.stats", id="get_key_stats", method="GET", path=f"{QUEUE_PATH}/key",
        handler=serve, execute=_key_stats, permission=on_queue(QUEUE_PEEK),
        query={"key": "The key"}, query_types=KeyRequest, response=KeyStats, errors=READ_ERRORS,
        summary="Count the messages of one key, and get its pauses and limits",
    ),
    Route(
        name="key.change", id="change_key", method="PATCH", path=f"{QUEUE_PATH}/key",
        handler=serve, execute=_change_key, permission=on_queue(QUEUE_MANAGE),
        audit_event="key_changed",
        request=ChangeKeyRequest, status=204, errors=WRITE_ERRORS,
        summary="Pause, resume or limit one key of a fair queue",
    ),
    Route(
        name="key.purge", id="purge_key", method="POST", path=f"{QUEUE_PATH}/key/purge",
        handler=serve, execute=_purge_key, permission=on_queue(QUEUE_MANAGE),
        audit_event="key_purged",
        request=PurgeKeyRequest, response=Count, errors=WRITE_ERRORS,
        summary="Delete the messages of one key that no consumer has leased",
    ),
    Route(
        name="queue.overrides", id="list_key_overrides",
        method="GET", path=f"{QUEUE_PATH}/overrides",
        handler=serve, execute=_overrides, permission=on_queue(QUEUE_PEEK),
        response=KeyOverrides, errors=READ_ERRORS,
        summary="List the keys that are paused or have limits of their own",
    ),
    Route(
        name="queue.keys", id="list_busiest_keys", method="GET", path=f"{QUEUE_PATH}/keys",
        handler=serve, execute=_list_keys, permission=on_queue(QUEUE_PEEK),
        query={"limit": "The number of keys, 1 to 100; default 10"}, query_types=KeysRequest,
        response=BusyKeys, errors=(*READ_ERRORS, 409),
        summary="List the busiest keys of a fair queue",
    ),
)  # fmt: skip
