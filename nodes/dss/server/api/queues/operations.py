"""The tables of queue operations that HTTP and the WebSocket stream share.

OPERATIONS holds the management operations, such as peek, purge and dead-letter handling.
SETTLEMENTS holds ack, nack, reject, release and extend. A WebSocket request names an operation by
its key in these tables, and has the additional argument `queue`. Send and receive are the hot path,
so each transport has its own handlers for them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from operator import attrgetter
from typing import Any, Final

import msgspec

from dss.base.errors import Invalid
from dss.base.heartbeats import Interruption
from dss.server.api.common.audit import MESSAGES_WITHDRAWN, QUEUE_PAUSED
from dss.server.api.common.callers import Caller
from dss.server.api.queues import browsing, controls
from dss.server.api.queues.browsing import BodyRenderer, Count, Id, Ids
from dss.server.api.queues.schemas import (
    AckRequest,
    ExtendRequest,
    NackRequest,
    QueueStats,
    RejectRequest,
    ReleaseRequest,
    SettleRequest,
    parse_settings,
    render_detail,
    render_settled,
)
from dss.server.core.machine import Result
from dss.server.services.queues.receive.consumers import Consumer
from dss.server.services.queues.receive.settlements import Settlements
from dss.server.services.queues.registry import PRESERVED_SETTINGS
from dss.server.services.queues.service import QueueService
from dss.server.services.queues.types import Outcome


class NoArgs(msgspec.Struct, forbid_unknown_fields=True):
    pass


class WithdrawRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The messages to withdraw (delete) from a queue: several `ids`, or a single `id`.

    With `ids`, the response has one result per item.
    """

    ids: Ids | None = None
    """The ids of several messages. Null if `id` is set."""
    id: Id | None = None
    """The id of one message. Null if `ids` is set."""


class PromoteMessagesRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The delayed messages to deliver now."""

    ids: Ids
    """The ids of the messages."""


async def put(
    service: QueueService, queue: str, fields: dict[str, Any], *, nested: bool = False
) -> Result:
    """Create a queue, or replace its settings with those in `fields`.

    Omitted settings are reset to their defaults, except PRESERVED_SETTINGS, which are kept.

    `nested` is True if `fields` is the request's `settings` field rather than the whole request. It
    only affects the field paths in errors.
    """
    settings, named = parse_settings(fields, nested=nested)
    preserved = tuple(name for name in PRESERVED_SETTINGS if name in named)
    entry, created = await service.put(queue, settings, preserved)
    return 201 if created else 200, render_detail(entry)


async def change(
    service: QueueService, queue: str, fields: dict[str, Any], *, nested: bool = False
) -> Result:
    """Create a queue, or update only the settings that `fields` names."""
    entry, created = await service.change(queue, *parse_settings(fields, nested=nested))
    return 201 if created else 200, render_detail(entry)


async def _get(service: QueueService, queue: str, args: NoArgs, _: BodyRenderer) -> Result:
    return 200, render_detail(await service.get(queue))


async def _delete(service: QueueService, queue: str, args: NoArgs, _: BodyRenderer) -> Result:
    await service.delete(queue)
    return 204, None


async def _stats(service: QueueService, queue: str, args: NoArgs, _: BodyRenderer) -> Result:
    await service.get(queue)
    return 200, QueueStats(queue, **(await service.stats([queue]))[queue])


async def _consumers(service: QueueService, queue: str, args: NoArgs, _: BodyRenderer) -> Result:
    await service.get(queue)
    return 200, await service.consumers.collect(queue)


async def _withdraw(
    service: QueueService, queue: str, args: WithdrawRequest, _: BodyRenderer
) -> Result:
    if (args.ids is None) == (args.id is None):
        raise Invalid("give either 'ids' (a list) or one 'id'", field="ids")
    ids = args.ids if args.ids is not None else [str(args.id)]
    return render_settled(await service.management.withdraw(queue, ids), args.id is not None)


async def _interrupt(
    service: QueueService, queue: str, args: Interruption, _: BodyRenderer
) -> Result:
    await service.get(queue)
    await service.workers.interrupt(queue, args)
    return 204, None


async def _promote(
    service: QueueService, queue: str, args: PromoteMessagesRequest, _: BodyRenderer
) -> Result:
    return 200, Count(await service.management.promote(queue, args.ids))


async def _purge(service: QueueService, queue: str, args: NoArgs, _: BodyRenderer) -> Result:
    return 200, Count(await service.management.purge(queue))


class Operation(msgspec.Struct, frozen=True):
    """The request schema and the handler of a queue management operation, such as purge."""

    schema: Any
    handler: Callable[[QueueService, str, Any, BodyRenderer], Awaitable[Result]]
    audit_event: str = ""
    """The operation's event in the audit log, if it deletes messages or controls deliveries."""

    def run(
        self, service: QueueService, queue: str, args: Any, render: BodyRenderer, caller: Caller
    ) -> Awaitable[Result]:
        work = self.handler(service, queue, args, render)
        if not self.audit_event or not caller.is_audited(self.audit_event):
            return work
        fields = {
            name: value
            for name, value in msgspec.to_builtins(args).items()
            if value or name == "paused"
        }
        return caller.audit_outcome(self.audit_event, work, queue=queue, **fields)


OPERATIONS: Final[dict[str, Operation]] = {
    "queue.get": Operation(NoArgs, _get),
    "queue.delete": Operation(NoArgs, _delete, "queue_deleted"),
    "queue.stats": Operation(NoArgs, _stats),
    "queue.consumers": Operation(NoArgs, _consumers),
    "queue.keys": Operation(browsing.KeysRequest, browsing.list_keys),
    "queue.overrides": Operation(NoArgs, controls.overrides),
    "key.stats": Operation(controls.KeyRequest, controls.key_stats),
    "key.change": Operation(controls.ChangeKeyRequest, controls.change_key, "key_changed"),
    "key.purge": Operation(controls.KeyRequest, controls.purge_key, "key_purged"),
    "pause": Operation(controls.PauseRequest, controls.pause, QUEUE_PAUSED),
    "resume": Operation(NoArgs, controls.resume, "queue_resumed"),
    "withdraw": Operation(WithdrawRequest, _withdraw, MESSAGES_WITHDRAWN),
    "interrupt": Operation(Interruption, _interrupt, "task_interrupted"),
    "promote": Operation(PromoteMessagesRequest, _promote),
    "purge": Operation(NoArgs, _purge, "queue_purged"),
    "peek": Operation(browsing.PeekRequest, browsing.list_messages),
    "dead.list": Operation(browsing.DeadPageRequest, browsing.list_dead),
    "dead.reasons": Operation(browsing.ReasonsRequest, browsing.list_reasons),
    "dead.redrive": Operation(browsing.RedriveRequest, browsing.redrive),
    "dead.drop": Operation(browsing.DropDeadRequest, browsing.drop_dead, "dead_letters_dropped"),
}


class Settlement(msgspec.Struct, frozen=True):
    """The request schema and the service method of an ack, nack, reject, release or extend."""

    schema: type[SettleRequest]
    method: Callable[..., Awaitable[list[Outcome]]]
    """The `Settlements` method that executes the operation, such as `ack`. It takes the queue's
    name, the receipts and the options.
    """
    options: Callable[[Any], tuple[Any, ...]]
    """Extracts the operation's options, such as a nack's delay, from a request. Requests on the
    WebSocket stream are batched only if their options are equal.
    """


SETTLEMENTS: Final[dict[str, Settlement]] = {
    "ack": Settlement(AckRequest, Settlements.ack, lambda args: (args.unstarted,)),
    "nack": Settlement(NackRequest, Settlements.nack, attrgetter("delay_ms", "reason", "report")),
    "reject": Settlement(
        RejectRequest, Settlements.reject, attrgetter("reason", "report", "unstarted")
    ),
    "release": Settlement(
        ReleaseRequest,
        Settlements.release,
        attrgetter("delay_ms", "interrupted", "unstarted", "snoozed", "reason"),
    ),
    "extend": Settlement(
        ExtendRequest,
        Settlements.extend,
        attrgetter("visibility_ms", "started", "final_delivery", "draining"),
    ),
}
"""The operations on received messages (ack, nack, reject, release and extend), by name. The name is
both the WebSocket stream's op and the last segment of the HTTP path.
"""


def note_settlement(consumer: Consumer, op: str, count: int, options: tuple[Any, ...]) -> None:
    """Record in the list of consumers that a client has settled or extended `count` messages."""
    if op == "extend":
        consumer.extend(count, options[0])
    else:
        consumer.settle(count)
