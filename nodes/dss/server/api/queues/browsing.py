"""The operations that browse a queue's messages, and that list, requeue or delete dead letters."""

from collections.abc import Iterator
from typing import Annotated, Any, ClassVar, Final, Literal

import msgspec
from msgspec import UNSET, UnsetType

from dss.base.errors import Invalid
from dss.base.limits import (
    BATCH_ITEMS_MAX,
    BODY_BYTES_MAX,
    LIST_ITEMS_DEFAULT,
    LIST_ITEMS_MAX,
    PARTITIONS_MAX,
)
from dss.server.api.common.permissions import Permission, Requirement
from dss.server.api.common.routes import Route
from dss.server.api.queues.cutoffs import CutoffText, parse_cutoff
from dss.server.api.queues.execution import (
    QUEUE_PATH,
    READ_ERRORS,
    WRITE_ERRORS,
    BodyRenderer,
    destination,
    on_queue,
    serve,
)
from dss.server.api.queues.schemas import ReceivedMessage
from dss.server.api.queues.waiting import Waiting, explain
from dss.server.api.queues.workers import RunningTask
from dss.server.common.internal_limits import DEAD_REASONS_MAX
from dss.server.config.scopes import QUEUE_MANAGE, QUEUE_PEEK
from dss.server.core.machine import Result
from dss.server.core.queues.commands import Key, Name, Reason
from dss.server.core.queues.failures import pattern_of
from dss.server.core.queues.receipts import message_id, parse_id
from dss.server.core.queues.records import key_hash
from dss.server.core.queues.reports import FailureReport
from dss.server.core.queues.retries import without_retries
from dss.server.core.queues.search import EVERYTHING, Filter
from dss.server.services.queues.admin import peek
from dss.server.services.queues.admin.dead_letters import Group
from dss.server.services.queues.admin.items import PeekedItem
from dss.server.services.queues.admin.management import Selection
from dss.server.services.queues.service import QueueService
from dss.server.services.queues.task_views import TaskView

SEARCH_CHARS_MAX: Final = 256
"""A search text is long enough for a task's name or id."""

Id = Annotated[str, msgspec.Meta(max_length=64)]
Ids = Annotated[list[Id], msgspec.Meta(max_length=BATCH_ITEMS_MAX)]
PageSize = Annotated[int, msgspec.Meta(ge=1, le=LIST_ITEMS_MAX)]
PositionsCursor = Annotated[str, msgspec.Meta(max_length=24 * PARTITIONS_MAX)]
_BodyBytes = Annotated[int, msgspec.Meta(ge=0, le=BODY_BYTES_MAX)]
SearchText = Annotated[str, msgspec.Meta(max_length=SEARCH_CHARS_MAX)]


class PeekRequest(msgspec.Struct, forbid_unknown_fields=True):
    limit: PageSize = 10
    newest: bool = False
    cursor: PositionsCursor | None = None
    state: Literal["ready", "leased", "delayed", "behind"] | None = None
    id: Id | None = None
    body_bytes_max: _BodyBytes | None = None
    search: SearchText | None = None
    substring: bool = False
    key: Key | None = None


class DeadMatch(msgspec.Struct, forbid_unknown_fields=True, omit_defaults=True):
    """Selects the dead letters that meet all of the given conditions."""

    # Null is refused. A caller that passes on a letter's missing reason must not select any reason.
    reason: Reason | UnsetType = UNSET
    """The exact reason. An empty text selects the dead letters without a reason."""
    cause: Literal["nacked", "expired", "rejected", "ttl"] | UnsetType = UNSET
    """How the last delivery attempt ended."""
    contains: Reason | UnsetType = UNSET
    """A text that the reason contains. Case matters."""
    group: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{16}$")] | UnsetType = UNSET
    """The id of a group in the summary of reasons."""
    source: Name | UnsetType = UNSET
    """Selects the messages that this other queue has moved to its `dead_letter_queue`, instead of
    the dead letters of the queue in the path.
    """

    def to_filter(self, sequence: int | None = None) -> Filter:
        return Filter(
            sequence,
            reason=None if self.reason is UNSET else self.reason,
            cause=self.cause or None,
            contains=self.contains or None,
            group=int(self.group, 16) if self.group else None,
            source=self.source or None,
        )


class DeadPageRequest(DeadMatch, forbid_unknown_fields=True):
    limit: PageSize = LIST_ITEMS_DEFAULT
    cursor: Id | None = None
    id: Id | None = None
    body_bytes_max: _BodyBytes | None = None
    search: SearchText | None = None
    substring: bool = False
    key: Key | None = None


class ReasonsRequest(msgspec.Struct, forbid_unknown_fields=True):
    limit: Annotated[int, msgspec.Meta(ge=1, le=DEAD_REASONS_MAX)] = 50
    source: Name | None = None


class DropDeadRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Selects the dead letters to delete, with one of `ids`, `match` and `all`."""

    ids: Ids | None = None
    """The ids of the dead letters."""
    all: bool = False
    """If true, select all of the queue's dead letters."""
    match: DeadMatch | None = None
    """Selects all dead letters that match and were dead when the request began."""
    cutoff: CutoffText | None = None
    """The `cutoff` of a preview, to leave later messages alone. Null selects up to now."""


class RedriveRequest(DropDeadRequest, forbid_unknown_fields=True):
    """Selects the dead letters to requeue, with one of `ids`, `match` and `all`."""

    to: Name | None = None
    """The destination queue. Null means the queue in which each message failed."""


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
    """The time since the message was sent, in ms, without the cluster's downtime."""
    body: Any = None
    body_base64: str | None = None
    headers: dict[str, str] | None = None
    key: str | None = None
    priority: int = 0
    """The message's priority, from 0 to 9. Absent if it is 0."""
    due_ms: int | None = None
    """The time until the message's lease or delay ends, in ms. Absent if it has neither."""
    body_preview: str | None = None
    """The beginning of a body that exceeds `body_bytes_max`, as text, instead of the body."""
    body_size: int | None = None
    """The length of the whole body in bytes. Present only with `body_preview`."""
    body_binary: bool = False
    """True if `body_preview` is from a binary body. Absent otherwise."""
    cause: str | None = None
    """How the last delivery attempt ended: `nacked`, `rejected`, `expired` (its visibility timeout
    ran out) or `ttl` (the message's `ttl_ms` passed before the next attempt). Absent unless
    the message is a dead letter or has a `source`.
    """
    reason: str | None = None
    """The reason that the consumer gave with its nack or reject. Absent if it gave none."""
    source: str | None = None
    """The queue in which the message failed, if that queue has moved it to this dead-letter queue.
    """
    task: TaskView | None = None
    """The message's task, if it is one of `Worker`, Django, Celery or Dramatiq."""
    report: FailureReport | None = None
    """Where the last failed attempt has failed. Absent unless its consumer has reported that."""


class PeekedMessage(_MessageView, omit_defaults=True, kw_only=True):
    """A stored message. Peeking does not lease it or count as a delivery."""

    state: str
    """The message's state: `ready`, `leased`, `delayed`, or `behind` if it waits for an earlier
    message with the same ordering key.
    """
    retry_cause: str | None = None
    """How the last failed attempt of a message that is being retried has ended: `nacked` or
    `expired`. Absent if no attempt has failed.
    """
    retry_reason: str | None = None
    """The reason that the consumer gave for that attempt. Absent if it gave none."""
    throttled_by: str | None = None
    """The limit that holds back a ready message: `max_in_flight`, `rate`, `key_max_in_flight` or
    `key_rate`. `partition` means that the message came from another queue before the limits were
    set, and waits until they are removed. The pauses are `timed_pause`, `key_paused` and
    `key_timed_pause`, and `indexing` means that the queue is becoming fair. Otherwise absent.
    """
    release_reason: str | None = None
    """Why a consumer last requeued the message without an attempt, as for an unknown task."""
    waiting: Waiting | None = None
    """Why the message is not running. Absent for a leased message, unless it is only prefetched."""
    running: RunningTask | None = None
    """Where and for how long a leased message has been running, once its worker reports that."""
    leased_by: str | None = None
    """The `host:pid` of the worker that holds a leased message. Absent if that is not known."""


class PeekedMessages(msgspec.Struct):
    """The result of a peek."""

    items: list[PeekedMessage]
    """The oldest messages, or the newest ones if the request set `newest`, oldest first."""
    next: str | None = None
    """The `cursor` for the next page, or null if this is the last page."""


class DeadLetter(_MessageView, omit_defaults=True, kw_only=True):
    """A message that was rejected or has used up its delivery attempts."""

    state: str | None = None
    """The state of a message that has a `source`. It cannot be requeued while it is `leased`."""
    dead_ms: int | None = None
    """The time since the message was dead-lettered, in ms. This field and `cause` are absent if the
    message was dead-lettered before the cluster was upgraded to feature level 3 (the version of its
    feature set). This field is also absent if the message has a `source`.
    """


class DeadPage(msgspec.Struct):
    """One page of dead letters."""

    items: list[DeadLetter]
    """The dead letters of this page."""
    next: str | None = None
    """The `cursor` for the next page, or null if this is the last page."""


class DeadReason(msgspec.Struct):
    """Dead letters with the same cause, whose reasons differ at most in ids and numbers."""

    cause: str | None
    """How the last delivery attempt ended, or null if that was not recorded."""
    reason: str | None
    """The reason, or null if the consumer gave none. If the reasons differ, each id or number is
    replaced by `*`.
    """
    example: str | None
    """One of the reasons if they differ, or else null."""
    source: str | None
    """The queue in which the messages failed if it has moved them to this queue, or else null."""
    count: int
    """The number of dead letters in the group."""
    match: DeadMatch
    """Selects exactly this group, as query parameters of the list or in a redrive or drop."""
    exhausted: bool = False
    """True if consumers have rejected the messages because they had used all of their attempts."""


class DeadReasons(msgspec.Struct):
    """A queue's dead letters, grouped by reason."""

    items: list[DeadReason]
    """The largest groups, largest first."""
    other: int
    """The number of dead letters that `items` does not count."""


async def _list_messages(
    service: QueueService, queue: str, args: PeekRequest, render_body: BodyRenderer
) -> Result:
    partition, sequence = _parse_optional_id(args.id)
    request = peek.PeekRequest(
        queue,
        args.limit,
        newest=args.newest,
        positions=parse_positions(args.cursor) if args.cursor else {},
        wanted=Filter(sequence, args.state, key=key_hash(args.key) or None),
        only=partition,
        body_bytes_max=args.body_bytes_max,
        text=args.search or "",
        by_words=not args.substring,
    )
    messages, positions = await service.peek(request)
    items = [_render_message(message, render_body) for message in messages]
    for item, fields in zip(items, await explain(service, queue, messages), strict=True):
        item |= fields
    return 200, {"items": items, "next": render_positions(positions)}


def render_positions(positions: peek.Positions | None) -> str | None:
    return ".".join(message_id(*each) for each in sorted((positions or {}).items())) or None


def _parse_optional_id(text: str | None) -> tuple[int, int] | tuple[None, None]:
    return parse_id(text) if text else (None, None)


def parse_positions(cursor: str) -> peek.Positions:
    """Parse the cursor for messages, which lists the id that was read last in each partition."""
    try:
        return dict(map(parse_id, cursor.split(".")))
    except Invalid:
        raise Invalid(
            f"field 'cursor': {cursor[:40]!r} is not a cursor. Pass the previous page's `next`",
            field="cursor",
        ) from None


async def _list_dead(
    service: QueueService, queue: str, args: DeadPageRequest, render_body: BodyRenderer
) -> Result:
    partition, sequence = _parse_optional_id(args.id)
    request = peek.PeekRequest(
        queue,
        args.limit,
        dead=True,
        after=parse_id(args.cursor) if args.cursor else (-1, 0),
        wanted=msgspec.structs.replace(args.to_filter(sequence), key=key_hash(args.key) or None),
        only=partition,
        body_bytes_max=args.body_bytes_max,
        text=args.search or "",
        by_words=not args.substring,
    )
    messages, last = await service.dead_letters(request)
    items = [_render_message(message, render_body) for message in messages]
    return 200, {"items": items, "next": message_id(*last) if last is not None else None}


async def _list_reasons(
    service: QueueService, queue: str, args: ReasonsRequest, _: BodyRenderer
) -> Result:
    groups, other = await service.dead_groups(queue, args.source, args.limit)
    return 200, DeadReasons([_render_group(group) for group in groups], other)


async def _redrive(
    service: QueueService, queue: str, args: RedriveRequest, _: BodyRenderer
) -> Result:
    cutoff = parse_cutoff(args.cutoff, service.partitions.count)
    return 200, Count(await service.management.redrive(queue, _selection(args), args.to, cutoff))


def _redrive_requirements(args: dict[str, Any]) -> Iterator[Requirement]:
    yield Requirement(QUEUE_MANAGE, str(args.get("queue", "")))
    # Without `to`, a message returns to the queue in which it failed. That queue needs no check,
    # because its manager chose this queue as its dead-letter queue.
    yield from destination(args.get("to"))


async def _drop_dead(
    service: QueueService, queue: str, args: DropDeadRequest, _: BodyRenderer
) -> Result:
    cutoff = parse_cutoff(args.cutoff, service.partitions.count)
    return 200, Count(await service.management.drop_dead(queue, _selection(args), cutoff))


def _selection(args: DropDeadRequest) -> Selection:
    if (args.ids is not None) + (args.match is not None) + args.all != 1:
        raise Invalid(
            "give either 'ids' (a list of dead letters), 'match' or 'all': true", field="ids"
        )
    if args.ids is not None and args.cutoff is not None:
        raise Invalid("field 'cutoff' does not apply to 'ids': leave it out", field="cutoff")
    if args.match is None:
        return args.ids
    if args.match.to_filter() == EVERYTHING:
        raise Invalid(
            "field 'match' has no condition. To select all dead letters, give 'all': true instead",
            field="match",
        )
    return args.match.to_filter()


def _render_group(group: Group) -> DeadReason:
    cause, reason, source = group.example
    match = DeadMatch(group=f"{group.id:016x}", source=source or UNSET)
    shown, example = (pattern_of(reason), reason) if group.varies else (reason or None, None)
    return DeadReason(cause, shown, example, source, group.count, match, group.exhausted)


def _render_message(message: PeekedItem, render_body: BodyRenderer) -> dict[str, Any]:
    """Render a stored message with the fields of PeekedMessage or DeadLetter, omitting nulls."""
    view: dict[str, Any] = {
        "id": message_id(message.partition, message.sequence),
        "tries": message.tries,
        "deliveries": message.deliveries,
        "age_ms": message.age_ms,
        "state": message.state if message.state != "dead" else None,
        "priority": message.priority or None,
        "task": message.task,
        "report": without_retries(message.report),
        "throttled_by": message.throttled_by,
        "release_reason": message.released,
    }
    if message.retried is not None:
        view["retry_cause"], view["retry_reason"] = (text or None for text in message.retried)
    if message.body_size is None:
        view |= render_body(message.body, message.base64)
    else:
        # The cut can split the last character of a JSON body.
        view["body_preview"] = message.body.decode(errors="replace" if message.base64 else "ignore")
        view["body_binary"] = message.base64 or None
    for name in ("body_size", "headers", "key", "due_ms", "dead_ms", "cause", "reason", "source"):
        view[name] = getattr(message, name)
    return {name: value for name, value in view.items() if value is not None}


SEARCH_QUERY: Final = {
    "search": "Only the messages that have all of these words in their task's name, arguments, key "
    "or error, or this id. Case is ignored. Arguments that are not JSON, or belong to a large "
    "Celery message, are searched only as far as they are listed. A search is incomplete until "
    "`next` is null",
    "substring": "`true` to find `search` also inside words and ids, but not in errors; default "
    "`false`",
}
_BROWSE_QUERY: Final = {
    "cursor": "The `next` cursor of the previous page",
    "id": "Only the message with this id",
    "key": "Only the messages with this key",
    "body_bytes_max": "Replace a longer body with `body_preview` and `body_size`",
    **SEARCH_QUERY,
}
_PEEK_QUERY: Final = {
    "limit": "The number of messages, 1 to 1,000; default 10",
    "newest": "`true` for the newest messages instead of the oldest; default `false`",
    "state": "Only messages that are `ready`, `leased`, `delayed` or `behind`",
    **_BROWSE_QUERY,
}
_DEAD_QUERY: Final = {
    "limit": "The page size, 1 to 1,000; default 100",
    **_BROWSE_QUERY,
    "reason": "Only dead letters with exactly this reason",
    "contains": "Only dead letters whose reason contains this text",
    "cause": "Only dead letters with this cause: `nacked`, `expired`, `rejected` or `ttl`",
    "group": "Only the group with this id, from the `match` of a reason",
    "source": "List the messages that this other queue has moved here, instead of dead letters",
}
_REASONS_QUERY: Final = {
    "limit": "The number of groups, 1 to 200; default 50",
    "source": "Count only the messages that this other queue has moved here",
}

PEEK: Final = Route(
    name="peek", id="peek_messages", method="GET", path=f"{QUEUE_PATH}/messages",
    handler=serve, execute=_list_messages, permission=on_queue(QUEUE_PEEK), bulk_read=True,
    query=_PEEK_QUERY, query_types=PeekRequest, response=PeekedMessages, errors=READ_ERRORS,
    summary="Peek at the oldest or the newest messages without receiving them",
)  # fmt: skip
DEAD_LETTER_ROUTES: Final = (
    Route(
        name="dead.list", id="list_dead_letters", method="GET", path=f"{QUEUE_PATH}/dead",
        handler=serve, execute=_list_dead, permission=on_queue(QUEUE_PEEK), bulk_read=True,
        query=_DEAD_QUERY, query_types=DeadPageRequest, response=DeadPage, errors=READ_ERRORS,
        summary="List dead letters, oldest first",
    ),
    Route(
        name="dead.reasons", id="list_dead_letter_reasons",
        method="GET", path=f"{QUEUE_PATH}/dead/reasons",
        handler=serve, execute=_list_reasons, permission=on_queue(QUEUE_PEEK),
        query=_REASONS_QUERY, query_types=ReasonsRequest, response=DeadReasons, errors=READ_ERRORS,
        summary="Count the dead letters by cause and reason",
    ),
    Route(
        name="dead.redrive", id="redrive_dead_letters",
        method="POST", path=f"{QUEUE_PATH}/dead/redrive",
        handler=serve, execute=_redrive, permission=Permission(QUEUE_MANAGE, _redrive_requirements),
        request=RedriveRequest, response=Count, errors=WRITE_ERRORS,
        summary="Send dead letters again, to their own queue or to another one",
    ),
    Route(
        name="dead.drop", id="drop_dead_letters", method="POST", path=f"{QUEUE_PATH}/dead/drop",
        handler=serve, execute=_drop_dead, permission=on_queue(QUEUE_MANAGE),
        audit_event="dead_letters_dropped",
        request=DropDeadRequest, response=Count, errors=WRITE_ERRORS,
        summary="Delete dead letters",
    ),
)  # fmt: skip
