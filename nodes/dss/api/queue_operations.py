"""The tables of queue operations that HTTP and the WebSocket stream share.

OPERATIONS holds the management operations, such as peek, purge and dead-letter handling.
SETTLEMENTS holds ack, nack, reject, release and extend. A WebSocket request names an operation by
its key in these tables, and has the additional argument `queue`. Send and receive are the hot path,
so each transport has its own handlers for them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Annotated, Any, ClassVar, Final

import msgspec

from dss.api.queue_schemas import (
    AckRequest,
    ExtendRequest,
    NackRequest,
    QueueStats,
    ReceivedMessage,
    RejectRequest,
    ReleaseRequest,
    parse_settings,
    render_detail,
    render_settled,
)
from dss.base.errors import Invalid
from dss.base.limits import BATCH_ITEMS_MAX, LIST_ITEMS_DEFAULT, LIST_ITEMS_MAX
from dss.core.machine import Result
from dss.core.queueing.commands import Name
from dss.core.queueing.receipts import message_id, parse_id
from dss.services.queues.base import Outcome
from dss.services.queues.consumers import Consumer
from dss.services.queues.peek import PeekedItem
from dss.services.queues.registry import PRESERVED_SETTINGS
from dss.services.queues.service import QueueService

Id = Annotated[str, msgspec.Meta(max_length=64)]
Ids = Annotated[list[Id], msgspec.Meta(max_length=BATCH_ITEMS_MAX)]
PageSize = Annotated[int, msgspec.Meta(ge=1, le=LIST_ITEMS_MAX)]
BodyRenderer = Callable[[bytes, bool], dict[str, Any]]
"""The type of `render_body(body, is_binary)`, which returns the response field that holds a
message's body. HTTP and the WebSocket stream each have their own implementation.
"""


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


class PeekRequest(msgspec.Struct, forbid_unknown_fields=True):
    limit: PageSize = 10
    newest: bool = False


class DeadPageRequest(msgspec.Struct, forbid_unknown_fields=True):
    limit: PageSize = LIST_ITEMS_DEFAULT
    cursor: Id | None = None


class DropDeadRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Selects the dead letters to delete: those in `ids`, or every one if `all` is true."""

    ids: Ids | None = None
    """The ids of the dead letters. Null if `all` is true."""
    all: bool = False
    """If true, select all of the queue's dead letters."""


class RedriveRequest(DropDeadRequest, forbid_unknown_fields=True):
    """Selects the dead letters to requeue: those in `ids`, or every one if `all` is true."""

    to: Name | None = None
    """The destination queue. Null means the queue that holds the dead letters."""


class Count(msgspec.Struct):
    """The number of messages that an operation, such as a purge, affected."""

    count: int
    """The number of messages that were deleted, or of dead letters that were requeued."""


class _MessageView(msgspec.Struct, omit_defaults=True, kw_only=True):
    """A stored queue message as the HTTP API shows it.

    On the WebSocket stream, the body is in `body_json` or `body_bytes` instead.
    """

    described_by: ClassVar[type] = ReceivedMessage

    id: str
    """The message's id."""
    tries: int
    """The number of deliveries that count towards `max_deliveries`. A delivery does not count if
    the consumer released (requeued) the message.
    """
    deliveries: int
    """The number of deliveries, including those after which the consumer released (requeued) the
    message.
    """
    age_ms: int
    """The time since the message was sent, in ms."""
    body: Any = None
    body_base64: str | None = None
    headers: dict[str, str] | None = None
    key: str | None = None
    priority: int = 0
    """The message's priority, from 0 to 9. Absent if it is 0."""


class PeekedMessage(_MessageView, omit_defaults=True, kw_only=True):
    """A stored message. Peeking does not lease it or count as a delivery."""

    state: str
    """The message's state: `ready`, `leased`, `delayed`, or `behind` if it waits for an earlier
    message with the same ordering key.
    """
    due_ms: int | None = None
    """The time until the message's lease or delay ends, in ms. Absent if it has neither."""


class PeekedMessages(msgspec.Struct):
    """The result of a peek."""

    items: list[PeekedMessage]
    """The oldest messages, or the newest ones if the request set `newest`."""


class DeadLetter(_MessageView, omit_defaults=True, kw_only=True):
    """A message that was rejected or has used up its delivery attempts."""

    dead_ms: int | None = None
    """The time since the message was dead-lettered, in ms. This field and `cause` are absent if the
    message was dead-lettered before the cluster was upgraded to feature level 3 (the version of its
    feature set).
    """
    cause: str | None = None
    """How the last delivery attempt ended: `nacked`, `rejected`, `expired` (its visibility timeout
    ran out) or `ttl` (the message's `ttl_ms` passed before the next attempt).
    """
    reason: str | None = None
    """The reason that the consumer gave with its nack or reject. Absent if it gave none."""


class DeadPage(msgspec.Struct):
    """One page of dead letters."""

    items: list[DeadLetter]
    """The dead letters of this page."""
    next: str | None = None
    """The `cursor` for the next page, or null if this is the last page."""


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
    return render_settled(await service.withdraw(queue, ids), args.id is not None)


async def _purge(service: QueueService, queue: str, args: NoArgs, _: BodyRenderer) -> Result:
    return 200, Count(await service.purge(queue))


async def _peek(
    service: QueueService, queue: str, args: PeekRequest, render_body: BodyRenderer
) -> Result:
    messages = await service.peek(queue, args.limit, args.newest)
    return 200, {"items": [_render_message(message, render_body) for message in messages]}


async def _list_dead(
    service: QueueService, queue: str, args: DeadPageRequest, render_body: BodyRenderer
) -> Result:
    after = parse_id(args.cursor) if args.cursor else (-1, 0)
    messages, last = await service.dead_letters(queue, args.limit, after)
    items = [_render_message(message, render_body) for message in messages]
    return 200, {"items": items, "next": message_id(*last) if last is not None else None}


async def _redrive(
    service: QueueService, queue: str, args: RedriveRequest, _: BodyRenderer
) -> Result:
    return 200, Count(await service.redrive(queue, _selected_ids(args), args.to))


async def _drop_dead(
    service: QueueService, queue: str, args: DropDeadRequest, _: BodyRenderer
) -> Result:
    return 200, Count(await service.drop_dead(queue, _selected_ids(args)))


def _selected_ids(args: DropDeadRequest) -> list[str] | None:
    """Return the ids of the selected dead letters, or None if the request selects all of them."""
    if (args.ids is None) != args.all:
        raise Invalid("give either 'ids' (a list of dead letters) or 'all': true", field="ids")
    return args.ids


def _render_message(message: PeekedItem, render_body: BodyRenderer) -> dict[str, Any]:
    """Render a stored message with the fields of PeekedMessage or DeadLetter, omitting nulls."""
    view: dict[str, Any] = {
        "id": message_id(message.partition, message.sequence),
        "tries": message.tries,
        "deliveries": message.deliveries,
        "age_ms": message.age_ms,
        "state": message.state if message.state != "dead" else None,
        "priority": message.priority or None,
        **render_body(message.body, message.base64),
    }
    for name in ("headers", "key", "due_ms", "dead_ms", "cause", "reason"):
        view[name] = getattr(message, name)
    return {name: value for name, value in view.items() if value is not None}


class Operation(msgspec.Struct, frozen=True):
    """The request schema and the handler of a queue management operation, such as purge."""

    schema: Any
    run: Callable[[QueueService, str, Any, BodyRenderer], Awaitable[Result]]


OPERATIONS: Final[dict[str, Operation]] = {
    "queue.get": Operation(NoArgs, _get),
    "queue.delete": Operation(NoArgs, _delete),
    "queue.stats": Operation(NoArgs, _stats),
    "queue.consumers": Operation(NoArgs, _consumers),
    "withdraw": Operation(WithdrawRequest, _withdraw),
    "purge": Operation(NoArgs, _purge),
    "peek": Operation(PeekRequest, _peek),
    "dead.list": Operation(DeadPageRequest, _list_dead),
    "dead.redrive": Operation(RedriveRequest, _redrive),
    "dead.drop": Operation(DropDeadRequest, _drop_dead),
}


class Settlement(msgspec.Struct, frozen=True):
    """The request schema and the service method of an ack, nack, reject, release or extend."""

    schema: type[AckRequest]
    method: Callable[..., Awaitable[list[Outcome]]]
    """The QueueService method that executes the operation, such as `ack`. It takes the queue's
    name, the receipts and the options.
    """
    options: Callable[[Any], tuple[Any, ...]]
    """Extracts the operation's options, such as a nack's delay, from a request. Requests on the
    WebSocket stream are batched only if their options are equal.
    """


SETTLEMENTS: Final[dict[str, Settlement]] = {
    "ack": Settlement(AckRequest, QueueService.ack, lambda args: ()),
    "nack": Settlement(NackRequest, QueueService.nack, lambda args: (args.delay_ms, args.reason)),
    "reject": Settlement(RejectRequest, QueueService.reject, lambda args: (args.reason,)),
    "release": Settlement(ReleaseRequest, QueueService.release, lambda args: ()),
    "extend": Settlement(ExtendRequest, QueueService.extend, lambda args: (args.visibility_ms,)),
}
"""The operations on received messages (ack, nack, reject, release and extend), by name. The name is
both the WebSocket stream's op and the last segment of the HTTP path.
"""


def note_settlement(consumer: Consumer, op: str, count: int, options: tuple[Any, ...]) -> None:
    """Record in the list of consumers that a client has settled or extended `count` messages."""
    if op == "extend":
        consumer.extend(count, *options)
    else:
        consumer.settle(count)
