"""What queue requests and answers look like, over HTTP and the stream: shapes and checks.

Over HTTP a message's body is a JSON value or base64 text; over the stream it is bytes, of which the
field's name says whether they are JSON. Everything else is the same on both. What must not live
here: routes, ops, decisions.
"""

from __future__ import annotations

import base64
import binascii
from collections.abc import Sequence
from time import time
from typing import Annotated, Any

import msgspec

from dss.api.problem import wrong_field
from dss.base.errors import Invalid
from dss.base.limits import (
    BATCH_ITEMS_MAX,
    DELAY_MS_MAX,
    HEADERS_MAX,
    VISIBILITY_MS_DEFAULT,
    VISIBILITY_MS_MAX,
    WAIT_MS_MAX,
)
from dss.core.machine import Result
from dss.core.meta.commands import QueueEntry
from dss.core.queueing.commands import (
    BatchSize,
    DedupId,
    Key,
    LongDelayMs,
    Message,
    MessageWithOptions,
    Priority,
    QueueSettings,
    Reason,
    StoredHeaders,
    TtlMs,
    VisibilityMs,
)
from dss.core.queueing.dead_letters import DEAD_LETTER_HEADERS
from dss.core.queueing.receipts import message_id, receipt
from dss.services.queues.base import Outcome
from dss.services.queues.leased import Leased

WaitMs = Annotated[int, msgspec.Meta(ge=0, le=WAIT_MS_MAX)]
Receipt = Annotated[str, msgspec.Meta(max_length=64)]
Receipts = Annotated[list[Receipt], msgspec.Meta(max_length=BATCH_ITEMS_MAX)]


class MessageFields(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """What a producer says of a message, besides its body."""

    headers: StoredHeaders | None = None
    """Up to 32. The four of a death may be there besides, and are not kept: so a message from a
    `dead_letter_queue` can be forwarded as it came."""
    key: Key | None = None
    """Messages of one key keep their order."""
    delay_ms: LongDelayMs = 0
    at_ms: Annotated[int, msgspec.Meta(ge=0)] | None = None
    """Instead of a delay: Unix time in ms, at most 366 days ahead. What is past means now."""
    ttl_ms: TtlMs | None = None
    """Not delivered so long after the send."""
    priority: Priority = 0
    """Higher ones first."""
    dedup_id: DedupId | None = None
    """A repeat within the queue's `dedup_window_ms` adds nothing, and gets the first one's id."""


class NewMessage(MessageFields, forbid_unknown_fields=True, kw_only=True):
    """Exactly one of `body` (any JSON value) and `body_base64`."""

    body: msgspec.Raw | msgspec.UnsetType = msgspec.UNSET
    body_base64: str | msgspec.UnsetType = msgspec.UNSET


class SendRequest(NewMessage, forbid_unknown_fields=True, kw_only=True):
    """One message, or a batch in `messages` (and then nothing else)."""

    messages: Annotated[list[NewMessage], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] | None = None


class ReceiveRequest(msgspec.Struct, forbid_unknown_fields=True):
    max: BatchSize = 1
    wait_ms: WaitMs = 0
    visibility_ms: VisibilityMs | None = None
    """Default: the queue's setting."""


class AckRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Either `receipts`, answered per item, or one `receipt`, answered by the status."""

    receipts: Receipts | None = None
    receipt: Receipt | None = None


class ReleaseRequest(AckRequest, forbid_unknown_fields=True):
    """As an ack."""


class NackRequest(AckRequest, forbid_unknown_fields=True):
    delay_ms: LongDelayMs = 0
    reason: Reason = ""
    """Kept with the dead letter, if this was the last try."""


class RejectRequest(AckRequest, forbid_unknown_fields=True):
    reason: Reason = ""


class ExtendRequest(AckRequest, forbid_unknown_fields=True):
    visibility_ms: VisibilityMs = VISIBILITY_MS_DEFAULT


class SentMessage(msgspec.Struct, omit_defaults=True):
    id: str
    duplicate: bool = False
    """Its `dedup_id` was there before: nothing was added, and this is the first one's id."""


class ItemResult(msgspec.Struct, omit_defaults=True, gc=False):
    """`ok`, or why not: `status` is what the item alone would have been answered with."""

    ok: bool
    id: str | None = None
    duplicate: bool = False
    status: int = 200
    code: str | None = None
    message: str | None = None


class BatchResults(msgspec.Struct):
    results: list[ItemResult]


class SettledAnswer(msgspec.Struct):
    results: list[ItemResult] | msgspec.UnsetType = msgspec.UNSET
    """Absent where one `receipt` was named: the status says it all."""


class ReceivedMessage(msgspec.Struct, omit_defaults=True):
    id: str
    receipt: str
    deliveries: int
    redelivered: bool
    """It was delivered before: whoever had it may have done part of the work."""
    tries: int
    """Deliveries that were not released, this one included: what `max_deliveries` bounds."""
    token: int | None = None
    """Fencing: rises with every delivery, so also from one message of a key to the next. Absent
    below feature level 3."""
    body: msgspec.Raw | msgspec.UnsetType = msgspec.UNSET
    body_base64: str | msgspec.UnsetType = msgspec.UNSET
    headers: dict[str, str] | None = None
    key: str | None = None


class ReceivedMessages(msgspec.Struct):
    messages: list[ReceivedMessage]


class QueueDetail(msgspec.Struct):
    name: str
    visibility_ms: int
    max_deliveries: int
    max_length: int
    max_dead_letters: int
    dead_letter_queue: str | None
    ordered: bool
    dedup_window_ms: int
    paused: bool
    expires_ms: int | None
    max_bytes: int | None
    version: int
    """Rises with each change of the settings."""


class QueueItem(msgspec.Struct):
    name: str
    ready: int
    leased: int
    delayed: int
    dead: int


class QueuePage(msgspec.Struct):
    items: list[QueueItem]
    next: str | None = None


class QueueStats(msgspec.Struct, omit_defaults=True):
    """Counts over all partitions; the second group since the queue was made."""

    name: str
    ready: int
    leased: int
    delayed: int
    behind: int
    """In an ordered queue: an earlier message of the key is not done yet."""
    dead: int
    bytes: int
    sent: int
    received: int
    redelivered: int
    acked: int
    nacked: int
    expired: int
    dead_lettered: int
    released: int
    rejected: int
    lapsed: int
    """Messages whose `ttl_ms` was over."""
    withdrawn: int
    """Purged ones, too."""
    redriven: int
    """Dead letters sent again."""
    dropped: int
    """Dead letters."""
    duplicates: int
    oldest_age_ms: int | None = None


# --- checks and renderings ----------------------------------------------------------------


class SettingsField(msgspec.Struct):
    settings: QueueSettings


def change_of(given: dict[str, Any], *, inside: bool) -> tuple[QueueSettings, tuple[str, ...]]:
    """Settings that a request names, and which these are. Raises Invalid, naming the field.

    Args:
        inside: they are the request's field `settings`, not the request itself.
    """
    try:
        if inside:
            return msgspec.convert({"settings": given}, SettingsField).settings, tuple(given)
        return msgspec.convert(given, QueueSettings), tuple(given)
    except msgspec.ValidationError as error:
        raise wrong_field(str(error), "the settings") from error


def detail(entry: QueueEntry) -> QueueDetail:
    settings = msgspec.structs.asdict(entry.settings)
    return QueueDetail(name=entry.name, version=entry.version, **settings)


def messages_of(body: SendRequest) -> list[Message | MessageWithOptions]:
    """The one message, or those of the batch. Raises Invalid, naming the field."""
    if body.messages is None:
        return [message_of(body, "")]
    if body != SendRequest(messages=body.messages):
        raise batch_alone()
    return [message_of(new, f"messages[{i}].") for i, new in enumerate(body.messages)]


def batch_alone(field: str = "messages") -> Invalid:
    return Invalid(f"a batch has nothing but {field!r}", field=field)


def message_of(new: NewMessage, place: str) -> Message | MessageWithOptions:
    """Raises Invalid, naming the field, unless there is exactly one body."""
    if new.body is not msgspec.UNSET and new.body_base64 is msgspec.UNSET:
        return planned(Message(bytes(new.body), False, new.headers, new.key), new, place)
    if new.body is msgspec.UNSET and new.body_base64 is not msgspec.UNSET:
        try:
            data = base64.b64decode(new.body_base64, validate=True)
        except (binascii.Error, ValueError) as error:
            field = f"{place}body_base64"
            raise Invalid(f"field {field!r} is not base64: {error}", field=field) from error
        return planned(Message(data, True, new.headers, new.key), new, place)
    field = f"{place}body"
    raise Invalid(
        f"field {field!r}: a message has either 'body' (any JSON value) or 'body_base64'",
        field=field,
    )


def planned(message: Message, new: MessageFields, place: str) -> Message | MessageWithOptions:
    """`message` with what else its producer said of it. Raises Invalid, naming the field."""
    if message.headers:
        message = _with_own_headers(message, message.headers, place)
    delay_ms = new.delay_ms if new.at_ms is None else _delay_until(new.at_ms, new, place)
    if new.ttl_ms is None and new.dedup_id is None and not new.priority:
        if not delay_ms:
            return message
        if delay_ms <= VISIBILITY_MS_MAX:  # as in releases that know no longer ones
            return msgspec.structs.replace(message, delay_ms=delay_ms)
    if new.ttl_ms is not None and new.ttl_ms <= delay_ms:
        field = f"{place}ttl_ms"
        raise Invalid(
            f"field {field!r}: the message would be over before its delay of {delay_ms} ms is",
            field=field,
        )
    return MessageWithOptions(message, delay_ms, new.ttl_ms, new.priority, new.dedup_id)


def _with_own_headers(message: Message, headers: dict[str, str], place: str) -> Message:
    """Without those that tell of a death: only the queue itself can say that."""
    if not headers.keys().isdisjoint(DEAD_LETTER_HEADERS):
        headers = {name: text for name, text in headers.items() if name not in DEAD_LETTER_HEADERS}
        message = msgspec.structs.replace(message, headers=headers or None)
    if len(headers) > HEADERS_MAX:
        field, count = f"{place}headers", len(headers)
        raise Invalid(
            f"field {field!r}: a message has at most {HEADERS_MAX} headers, not {count}",
            field=field,
            limit=HEADERS_MAX,
        )
    return message


def _delay_until(at_ms: int, new: MessageFields, place: str) -> int:
    field = f"{place}at_ms"
    delay_ms = max(0, at_ms - round(time() * 1_000))
    if new.delay_ms:
        raise Invalid(f"field {field!r}: give either 'at_ms' or 'delay_ms'", field=field)
    if delay_ms > DELAY_MS_MAX:
        raise Invalid(
            f"field {field!r} is {delay_ms} ms ahead, at most {DELAY_MS_MAX} are allowed",
            field=field,
            limit=DELAY_MS_MAX,
        )
    return delay_ms


def received(taken: Leased) -> ReceivedMessage:
    one = taken.delivered
    message = ReceivedMessage(
        message_id(taken.partition, one.sequence),
        receipt(taken.partition, one.sequence, one.deliveries),
        one.deliveries,
        one.deliveries > 1,
        one.tries or one.deliveries,
        one.token or None,
        headers=one.headers,
        key=one.key,
    )
    if one.base64:
        message.body_base64 = base64.b64encode(one.body).decode()
    else:
        message.body = msgspec.Raw(one.body)
    return message


def receipts_of(body: AckRequest) -> list[str]:
    if (body.receipts is None) == (body.receipt is None):
        raise Invalid("give either 'receipts' (a list) or one 'receipt'", field="receipts")
    return body.receipts if body.receipts is not None else [str(body.receipt)]


def sent(outcomes: Sequence[Outcome], single: bool) -> Result:
    """A send's answer: of one message 201 `{id}` or its failure, else a result per message."""
    if single and outcomes[0].status < 400:
        return 201, SentMessage(message_id(*outcomes[0].body), outcomes[0].duplicate)
    return _results(outcomes, single)


def settled(outcomes: Sequence[Outcome], single: bool) -> Result:
    """The answer to what names receipts or ids: 200 `{}` or its failure, or results."""
    if single and outcomes[0].status < 400:
        return 200, {}
    return _results(outcomes, single)


def _results(outcomes: Sequence[Outcome], single: bool) -> Result:
    """A batch of which no item was surely done is answered as a whole: by a 504 if there is one,
    for then not all may be repeated."""
    if single or (outcomes and all(outcome.status >= 429 for outcome in outcomes)):
        worst = max(outcomes, key=lambda outcome: outcome.status == 504)
        return worst.status, worst.body
    return 200, BatchResults([_result(one) for one in outcomes])


def _result(outcome: Outcome) -> ItemResult:
    if outcome.status < 400:
        name = message_id(*outcome.body) if outcome.body else None
        return ItemResult(True, name, outcome.duplicate)
    code, message = outcome.body["code"], outcome.body["message"]
    return ItemResult(False, status=outcome.status, code=code, message=message)
