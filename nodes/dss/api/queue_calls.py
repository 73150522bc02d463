"""Requests to queues that are not on every message's way: the same over HTTP and the stream.

A call takes a queue's name and its args, and answers like a state machine. Over the stream the op
is the key of CALLS, and the args have `queue` besides. Messages are shown as each way shows bodies.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Annotated, Any, Final

import msgspec

from dss.api.queue_shapes import (
    AckRequest,
    ExtendRequest,
    NackRequest,
    QueueItem,
    QueuePage,
    QueueStats,
    RejectRequest,
    ReleaseRequest,
    change_of,
    detail,
    settled,
)
from dss.base.errors import Invalid
from dss.base.limits import BATCH_ITEMS_MAX, LIST_ITEMS_DEFAULT, LIST_ITEMS_MAX
from dss.core.machine import Result
from dss.core.queueing.commands import Name
from dss.core.queueing.receipts import message_id, parse_id
from dss.services.queues.base import Outcome
from dss.services.queues.peek import PeekedItem
from dss.services.queues.registry import PRESERVED_SETTINGS
from dss.services.queues.service import QueueService

Id = Annotated[str, msgspec.Meta(max_length=64)]
Ids = Annotated[list[Id], msgspec.Meta(max_length=BATCH_ITEMS_MAX)]
PageSize = Annotated[int, msgspec.Meta(ge=1, le=LIST_ITEMS_MAX)]
Bodies = Callable[[bytes, bool], dict[str, Any]]
"""bodies(body, is it base64): the member that shows a message's body."""


class NoArgs(msgspec.Struct, forbid_unknown_fields=True):
    pass


class WithdrawRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Either `ids`, answered per item, or one `id`, answered by the status."""

    ids: Ids | None = None
    id: Id | None = None


class PeekRequest(msgspec.Struct, forbid_unknown_fields=True):
    limit: PageSize = 10
    newest: bool = False


class DeadPageRequest(msgspec.Struct, forbid_unknown_fields=True):
    limit: PageSize = LIST_ITEMS_DEFAULT
    cursor: Id | None = None


class DropDeadRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Either `ids` or `all`."""

    ids: Ids | None = None
    all: bool = False


class RedriveRequest(DropDeadRequest, forbid_unknown_fields=True):
    to: Name | None = None
    """Another queue."""


class Count(msgspec.Struct):
    count: int


class _Shown(msgspec.Struct, omit_defaults=True, kw_only=True):
    """A message as over HTTP; the stream has `body_json` or `body_bytes`."""

    id: str
    tries: int
    deliveries: int
    age_ms: int
    """Since it was sent."""
    body: Any = None
    body_base64: str | None = None
    headers: dict[str, str] | None = None
    key: str | None = None
    priority: int = 0


class PeekedMessage(_Shown, omit_defaults=True, kw_only=True):
    state: str
    """`ready`, `leased`, `delayed`, or `behind` an earlier message of its key."""
    due_ms: int | None = None
    """Until its lease or delay ends."""


class PeekedMessages(msgspec.Struct):
    items: list[PeekedMessage]


class DeadLetter(_Shown, omit_defaults=True, kw_only=True):
    dead_ms: int | None = None
    """Since it died. This and `cause` are absent if that was below feature level 3."""
    cause: str | None = None
    """How its last try ended: `nacked`, `expired` (its lease) or `rejected`."""
    reason: str | None = None
    """What the consumer said."""


class DeadPage(msgspec.Struct):
    items: list[DeadLetter]
    next: str | None = None
    """The next page's `cursor`; null: this is the last."""


async def put(
    service: QueueService, queue: str, given: dict[str, Any], *, inside: bool = False
) -> Result:
    """See queue_shapes.change_of for the args."""
    settings, named = change_of(given, inside=inside)
    lasting = tuple(name for name in PRESERVED_SETTINGS if name in named)
    entry, created = await service.put(queue, settings, lasting)
    return 201 if created else 200, detail(entry)


async def change(
    service: QueueService, queue: str, given: dict[str, Any], *, inside: bool = False
) -> Result:
    """As `put`."""
    entry, created = await service.change(queue, *change_of(given, inside=inside))
    return 201 if created else 200, detail(entry)


async def _get(service: QueueService, queue: str, args: NoArgs, _: Bodies) -> Result:
    return 200, detail(await service.get(queue))


async def _delete(service: QueueService, queue: str, args: NoArgs, _: Bodies) -> Result:
    await service.delete(queue)
    return 204, None


async def _stats(service: QueueService, queue: str, args: NoArgs, _: Bodies) -> Result:
    await service.get(queue)
    return 200, QueueStats(queue, **(await service.stats([queue]))[queue])


async def list_queues(service: QueueService) -> QueuePage:
    stats = await service.stats([entry.name for entry in await service.list_queues()])
    return QueuePage(
        [
            QueueItem(name, part["ready"], part["leased"], part["delayed"], part["dead"])
            for name, part in stats.items()
        ]
    )


async def _withdraw(service: QueueService, queue: str, args: WithdrawRequest, _: Bodies) -> Result:
    if (args.ids is None) == (args.id is None):
        raise Invalid("give either 'ids' (a list) or one 'id'", field="ids")
    ids = args.ids if args.ids is not None else [str(args.id)]
    return settled(await service.withdraw(queue, ids), args.id is not None)


async def _purge(service: QueueService, queue: str, args: NoArgs, _: Bodies) -> Result:
    return 200, Count(await service.purge(queue))


async def _peek(service: QueueService, queue: str, args: PeekRequest, bodies: Bodies) -> Result:
    seen = await service.peek(queue, args.limit, args.newest)
    return 200, {"items": [_shown(one, bodies) for one in seen]}


async def _dead(service: QueueService, queue: str, args: DeadPageRequest, bodies: Bodies) -> Result:
    after = parse_id(args.cursor) if args.cursor else (-1, 0)
    seen, last = await service.dead_letters(queue, args.limit, after)
    items = [_shown(one, bodies) for one in seen]
    return 200, {"items": items, "next": message_id(*last) if last is not None else None}


async def _redrive(service: QueueService, queue: str, args: RedriveRequest, _: Bodies) -> Result:
    return 200, Count(await service.redrive(queue, _letters(args), args.to))


async def _drop_dead(service: QueueService, queue: str, args: DropDeadRequest, _: Bodies) -> Result:
    return 200, Count(await service.drop_dead(queue, _letters(args)))


def _letters(args: DropDeadRequest) -> list[str] | None:
    """The named ones; None: all."""
    if (args.ids is None) != args.all:
        raise Invalid("give either 'ids' (a list of dead letters) or 'all': true", field="ids")
    return args.ids


def _shown(seen: PeekedItem, bodies: Bodies) -> dict[str, Any]:
    """A PeekedMessage or a DeadLetter."""
    shown: dict[str, Any] = {
        "id": message_id(seen.partition, seen.sequence),
        "tries": seen.tries,
        "deliveries": seen.deliveries,
        "age_ms": seen.age_ms,
        "state": seen.state if seen.state != "dead" else None,
        "priority": seen.priority or None,
        **bodies(seen.body, seen.base64),
    }
    for name in ("headers", "key", "due_ms", "dead_ms", "cause", "reason"):
        shown[name] = getattr(seen, name)
    return {name: value for name, value in shown.items() if value is not None}


class Call(msgspec.Struct, frozen=True):
    """What a call takes, and what it does."""

    args: Any
    run: Callable[[QueueService, str, Any, Bodies], Awaitable[Result]]


CALLS: Final[dict[str, Call]] = {
    "queue.get": Call(NoArgs, _get),
    "queue.delete": Call(NoArgs, _delete),
    "queue.stats": Call(NoArgs, _stats),
    "withdraw": Call(WithdrawRequest, _withdraw),
    "purge": Call(NoArgs, _purge),
    "peek": Call(PeekRequest, _peek),
    "dead.list": Call(DeadPageRequest, _dead),
    "dead.redrive": Call(RedriveRequest, _redrive),
    "dead.drop": Call(DropDeadRequest, _drop_dead),
}


class Settlement(msgspec.Struct, frozen=True):
    """An operation on received messages, which the consumer identifies by their receipts."""

    schema: type[AckRequest]
    method: Callable[..., Awaitable[list[Outcome]]]
    """The QueueService method. It takes the queue's name, the receipts and the options."""
    options: Callable[[Any], tuple[Any, ...]]
    """Extracts the method's remaining arguments from a request. The stream batches only requests
    with equal options."""


SETTLEMENTS: Final[dict[str, Settlement]] = {
    "ack": Settlement(AckRequest, QueueService.ack, lambda args: ()),
    "nack": Settlement(NackRequest, QueueService.nack, lambda args: (args.delay_ms, args.reason)),
    "reject": Settlement(RejectRequest, QueueService.reject, lambda args: (args.reason,)),
    "release": Settlement(ReleaseRequest, QueueService.release, lambda args: ()),
    "extend": Settlement(ExtendRequest, QueueService.extend, lambda args: (args.visibility_ms,)),
}
"""The settlements, by op name. The op name is also the last segment of the HTTP path."""
