"""Request and response schemas of the queue API, with their validation and rendering.

Over HTTP, a message's body is a JSON value or base64 text. On the WebSocket stream, the body is
bytes, in the field `body_json` or `body_bytes` (see stream_schemas.py). All other fields are
the same on both transports.
"""

import base64
import binascii
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Annotated, Any, ClassVar, Final, Literal

import msgspec

from dss.base.errors import Invalid
from dss.base.limits import (
    BATCH_ITEMS_MAX,
    DELAY_MS_MAX,
    HEADER_CHARS_MAX,
    HEADERS_MAX,
    VISIBILITY_MS_DEFAULT,
    VISIBILITY_MS_MAX,
    WAIT_MS_MAX,
)
from dss.base.task_ids import ID_HEADER, KIND_HEADER, RETRY_HEADER, fitting_name
from dss.server.api.common.requests import field_error
from dss.server.core.machine import Result
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import (
    BatchSize,
    DedupId,
    Key,
    LongDelayMs,
    Managed,
    Message,
    MessageWithOptions,
    Priority,
    QueueSettings,
    Rate,
    Reason,
    Results,
    StoredHeaders,
    TaskResult,
    TtlMs,
    VisibilityMs,
)
from dss.server.core.queues.receipts import message_id, receipt
from dss.server.core.queues.records import DEAD_HEADERS
from dss.server.core.queues.reports import FailureReport
from dss.server.services.queues.types import Leased, Outcome

_TASK_HEADERS: Final = frozenset({ID_HEADER, KIND_HEADER, RETRY_HEADER})
_fitting_name: Final = lru_cache(maxsize=1_024)(fitting_name)

WaitMs = Annotated[int, msgspec.Meta(ge=0, le=WAIT_MS_MAX)]
Receipt = Annotated[str, msgspec.Meta(max_length=64)]
Receipts = Annotated[list[Receipt], msgspec.Meta(max_length=BATCH_ITEMS_MAX)]


class MessageFields(msgspec.Struct, forbid_unknown_fields=True, kw_only=True):
    """The options that a producer can set on a message, besides its body."""

    headers: StoredHeaders | None = None
    """Up to 32 headers with text values, or null for none. DSS adds four headers of its own when it
    moves a message to a dead-letter queue. A send may include those four beyond the limit, so that
    a dead letter can be forwarded unchanged, but they are not stored. `dss-task-id`, `dss-task`
    and `dss-retry` do not count either.
    """
    key: Key | None = None
    """The ordering key, or null for none. Messages with the same key go to the same partition. An
    `ordered` queue delivers them one at a time, in FIFO order. A `fair` queue shares its consumers
    between the keys.
    """
    delay_ms: LongDelayMs = 0
    """How long the message stays invisible to consumers after the send, in ms."""
    at_ms: Annotated[int, msgspec.Meta(ge=0)] | None = None
    """An alternative to `delay_ms`: the Unix time in ms at which the message becomes visible, at
    most 366 days ahead. A time in the past means now. If null, `delay_ms` applies.
    """
    ttl_ms: TtlMs | None = None
    """The message expires if it is not delivered within this many ms after the send. If null, it
    never expires.
    """
    priority: Priority = 0
    """Messages with a higher priority are delivered first."""
    dedup_id: DedupId | None = None
    """A deduplication id. Another send with this id within the queue's `dedup_window_ms` adds no
    message, and returns the first message's id. If null, every send adds a message.
    """
    unique_id: DedupId | None = None
    """While a message with this id waits for its first delivery, another send with the id adds no
    message, and returns that message's id. If null, the send is not merged.
    """


class NewMessage(MessageFields, forbid_unknown_fields=True, kw_only=True):
    """A message to send, with either `body` (any JSON value) or `body_base64`."""

    body: msgspec.Raw | msgspec.UnsetType = msgspec.UNSET
    """The payload as any JSON value, including null. Consumers receive the exact bytes sent."""
    body_base64: str | msgspec.UnsetType = msgspec.UNSET
    """A binary payload in standard base64, instead of `body`."""


class SendRequest(NewMessage, forbid_unknown_fields=True, kw_only=True):
    """Either one message, or a batch in `messages` with no other fields."""

    messages: Annotated[list[NewMessage], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] | None = None
    """A batch of messages, each of which succeeds or fails on its own. Null for a single message.
    """


class ReceiveRequest(msgspec.Struct, forbid_unknown_fields=True):
    """How many messages to receive, how long to wait, and how long to lease them."""

    max: BatchSize = 1
    """The maximum number of messages to return. The response can have fewer."""
    wait_ms: WaitMs = 0
    """How long to wait if no message is ready (long polling), in ms. 0 responds immediately."""
    visibility_ms: VisibilityMs | None = None
    """The visibility timeout for these messages, in ms. If null, the queue's setting applies."""
    provisional: bool = False
    """If true, a lease that expires does not count as an attempt, unless the consumer has extended
    it with `started`.
    """


class SettleRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Identifies one received message (`receipt`) or several (`receipts`).

    With `receipts`, the response has one result per message.
    """

    receipts: Receipts | None = None
    """The receipts of several received messages. Null if `receipt` is set."""
    receipt: Receipt | None = None
    """The receipt of one received message. Null if `receipts` is set."""


class _RefundingRequest(SettleRequest, forbid_unknown_fields=True):
    unstarted: bool = False
    """True if the work never started, which refunds the delivery's tokens to the rate limits."""


class ResultFields(msgspec.Struct, forbid_unknown_fields=True, kw_only=True, gc=False):
    ttl_ms: TtlMs
    """How long the result is kept, in ms."""
    name: Annotated[str, msgspec.Meta(max_length=HEADER_CHARS_MAX)] = ""
    """The task's name. It is needed only for a message without a task id."""


class NewResult(ResultFields, forbid_unknown_fields=True, kw_only=True, gc=False):
    """The result of a task, which is stored with its outcome."""

    value: msgspec.Raw
    """Any JSON value."""


class _EndingRequest(_RefundingRequest, forbid_unknown_fields=True):
    results: Annotated[list[NewResult | None], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] | None = (
        None
    )
    """A result or null for each receipt. Null if no task has a result."""


class AckRequest(_EndingRequest, forbid_unknown_fields=True):
    """Identifies the received messages to end: either `receipts` or one `receipt`."""

    outcome: Literal["succeeded", "failed", "cancelled", "expired", "retried", "started"] | None = (
        None
    )
    """How the work has ended, for the task's status and the queue's history. `retried` means that
    the task was sent again as a new message, and `started` that it runs after this ack. If null,
    the state is `acknowledged`.
    """
    reason: Reason = ""
    """The error of this attempt, which the queue's history keeps."""
    report: FailureReport | None = None
    """Where the attempt has failed. The history keeps it with the reason."""


class ReleaseRequest(_RefundingRequest, forbid_unknown_fields=True):
    """Identifies the received messages to requeue: either `receipts` or one `receipt`."""

    delay_ms: LongDelayMs = 0
    """How long to wait before the messages are redelivered, in ms."""
    interrupted: bool = False
    """True if the work had started, and was stopped for a reason other than the message. After five
    `interruptions`, such a release counts as an attempt.
    """
    snoozed: bool = False
    """True if the work has itself requested the delay. That resets `interruptions`."""
    reason: Reason = ""
    """Why the messages wait. Listings show it."""


class NackRequest(SettleRequest, forbid_unknown_fields=True):
    """Identifies the received messages that failed: either `receipts` or one `receipt`."""

    delay_ms: LongDelayMs = 0
    """How long to wait before the messages are redelivered, in ms."""
    reason: Reason = ""
    """The failure reason. Listings show it until the next failure, and the dead letter keeps it."""
    report: FailureReport | None = None
    """Where the attempt has failed. It is stored and listed with the reason."""


class RejectRequest(_EndingRequest, forbid_unknown_fields=True):
    """Identifies the received messages to dead-letter: either `receipts` or one `receipt`."""

    reason: Reason = ""
    """The failure reason, which is stored with the dead letter."""
    report: FailureReport | None = None
    """Where the attempt has failed. It is stored and listed with the reason."""


class ExtendRequest(SettleRequest, forbid_unknown_fields=True):
    """Extends the visibility timeout of a received message (`receipt`) or several (`receipts`)."""

    visibility_ms: VisibilityMs = VISIBILITY_MS_DEFAULT
    """The new visibility timeout in ms, counted from now."""
    started: bool = False
    """True if the work has started, so that a provisional lease now counts as an attempt."""
    final_delivery: bool = False
    """With `started`: if this attempt is the last and fails, the message is delivered once more,
    with `tries` above `max_deliveries`. A consumer can then store the failure and reject it.
    """
    draining: bool = False
    """Like `started`, for a consumer that is shutting down. The expiry of
    this lease does not add to `interruptions`.
    """
    before_start: bool = False
    """Like `started`, for a consumer that starts the work only after the response. A message that
    has been cancelled then ends, and its result is 409 `cancelled`.
    """
    at_most_once: bool = False
    """Like `started`. If this lease expires, the message becomes a dead letter, and is not
    delivered again.
    """
    check_cancelled: bool = False
    """For messages that have not started: one that has been cancelled ends as with `before_start`,
    but the others' leases stay provisional. The other flags take precedence.
    """


class SentMessage(msgspec.Struct, omit_defaults=True):
    """Confirms that a message is stored durably."""

    id: str
    """The message's id. Use it to withdraw the message, or to select it among the dead letters."""
    duplicate: bool = False
    """True if an earlier send had the same `dedup_id` or `unique_id`. No message was added, and
    `id` is the id of the earlier message.
    """


class ItemResult(msgspec.Struct, omit_defaults=True, gc=False):
    """The result of one batch item. `status` is the HTTP status it would have had on its own."""

    ok: bool
    """True if the item succeeded."""
    id: str | None = None
    """The id of the message that was sent. Absent for failures and for other operations."""
    duplicate: bool = False
    """True if the `dedup_id` or `unique_id` was known, so nothing was added. Else absent."""
    status: int = 200
    """The HTTP status of the failure. Absent if the item succeeded."""
    code: str | None = None
    """The stable error code, such as `stale_receipt`. Absent if the item succeeded."""
    message: str | None = None
    """A human-readable description of the failure. Absent if the item succeeded."""


class BatchResults(msgspec.Struct):
    """The results of sending a batch."""

    results: list[ItemResult]
    """One result per message, in request order."""


class SettledAnswer(msgspec.Struct):
    """The result of an ack, nack, reject, release, extend or withdraw of one or more messages."""

    results: list[ItemResult] | msgspec.UnsetType = msgspec.UNSET
    """One result per receipt or id, in request order. Absent if the request had a single `receipt`
    or `id`.
    """


class ReceivedMessage(msgspec.Struct, omit_defaults=True):
    """A message that is leased to the consumer until its visibility timeout ends."""

    id: str
    """The message's id, which is the same in every delivery."""
    receipt: str
    """Identifies this delivery. Send it to ack, nack, reject, release or extend the message."""
    deliveries: int
    """The number of deliveries so far, including this one and those after which a consumer released
    (requeued) the message.
    """
    redelivered: bool
    """True if the message was delivered before, so another consumer may have partly processed it.
    """
    tries: int
    """The number of deliveries that count towards `max_deliveries`, including this one. A delivery
    does not count if the consumer released (requeued) the message, or a provisional lease expired.
    """
    token: int | None = None
    """A fencing token, which increases with every delivery. Messages with the same ordering key
    therefore get increasing tokens.
    """
    body: msgspec.Raw | msgspec.UnsetType = msgspec.UNSET
    """The JSON payload, exactly as it was sent. Absent if the payload is binary."""
    body_base64: str | msgspec.UnsetType = msgspec.UNSET
    """The binary payload in base64. Absent if the payload is JSON."""
    headers: dict[str, str] | None = None
    """The message's headers. Absent if it has none."""
    key: str | None = None
    """The message's ordering key. Absent if it has none."""
    lost_leases: int | None = None
    """How many provisional leases of the message have expired. After 20, each counts as an attempt.
    Absent if this lease is not provisional.
    """
    interruptions: int = 0
    """How many attempts since the last nack ended with an expired lease or an `interrupted`
    release, up to five. Absent if it is 0, or if this lease is not provisional.
    """


class ReceivedMessages(msgspec.Struct):
    """The response to a receive request."""

    messages: list[ReceivedMessage]
    """The leased messages. The list is empty if none became ready within `wait_ms`."""


class QueueDetail(msgspec.Struct, omit_defaults=True):
    """A queue's name and current settings."""

    described_by: ClassVar[type] = QueueSettings

    name: str
    """The name of the queue."""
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
    partitions: int | None
    max_in_flight: int | None
    rate: Rate | None
    fair: bool
    key_max_in_flight: int | None
    key_rate: Rate | None
    version: int
    """A number that increases with every change of the settings."""
    managed: Managed | None = None
    history_ms: int | None = None
    history_max_bytes: int | None = None


class QueueStats(msgspec.Struct, omit_defaults=True):
    """A queue's current message counts and lifetime counters, summed over all partitions."""

    name: str
    """The name of the queue."""
    ready: int
    """The number of messages that wait for a consumer, including the `throttled` ones."""
    leased: int
    """The number of messages that consumers have received and not yet acknowledged or returned."""
    delayed: int
    """The number of messages whose delay has not ended yet."""
    behind: int
    """The number of messages in an ordered queue that wait for an earlier message with the same
    ordering key.
    """
    dead: int
    """The number of dead letters in the queue."""
    bytes: int
    """The current size of the queue's messages and dead letters, in bytes."""
    sent: int
    """The total number of messages that were added."""
    received: int
    """The total number of deliveries, including redeliveries."""
    redelivered: int
    """The total number of deliveries of messages that had been delivered before."""
    acked: int
    """The total number of messages that were acknowledged."""
    nacked: int
    """The total number of deliveries that ended with a nack."""
    expired: int
    """The total number of deliveries whose visibility timeout ran out."""
    dead_lettered: int
    """The total number of messages that became dead letters."""
    released: int
    """The total number of deliveries that ended because the consumer released (requeued) the
    message.
    """
    rejected: int
    """The total number of deliveries that were rejected."""
    lapsed: int
    """The total number of messages that expired because their `ttl_ms` passed."""
    withdrawn: int
    """The total number of messages that were deleted by a withdraw or a purge."""
    redriven: int
    """The total number of dead letters that were sent again."""
    dropped: int
    """The total number of dead letters that were deleted."""
    duplicates: int
    """The total number of sends that added no message because of a `dedup_id` or `unique_id`."""
    throttled: int
    """How many of the ready messages a limit holds back. With `key_rate`, this is an estimate."""
    demand: int
    """The leased messages plus those that further consumers could receive now. It excludes paused,
    delayed and throttled messages, so it is the figure by which to scale consumers.
    """
    oldest_age_ms: int | None = None
    """The age of the oldest stored message, in ms. Absent if there is none."""
    oldest_ready_age_ms: int | None = None
    """How long the oldest ready message has waited for a consumer, in ms. A delay or an earlier
    delivery does not count as waiting. Absent if no message is ready.
    """
    pause_left_ms: int = 0
    """The rest of the queue's timed pause, in ms. Absent if it has none."""
    dead_from_others: int = 0
    """How many of the messages failed in queues that use this one as their dead-letter queue.
    Absent if there are none.
    """
    history: int = 0
    """The number of entries in the queue's history. Absent if there are none."""
    history_bytes: int = 0
    """The size that `history_max_bytes` limits. Absent if the history is empty."""
    records: int = 0
    """The number of records of ended tasks. Absent if there are none."""
    records_bytes: int = 0
    """The size of those records with their results. Absent if there are none."""
    leaderless_partitions: int = 0
    """How many of the queue's partitions have no reachable leader. Their counts may be stale or
    missing. Absent if there are none.
    """


# --- parsing and rendering ----------------------------------------------------------------


class SettingsField(msgspec.Struct):
    settings: QueueSettings


def parse_settings(
    fields: dict[str, Any], *, nested: bool
) -> tuple[QueueSettings, tuple[str, ...]]:
    """Validate queue settings, and return them with the names of those that the request set.

    Args:
        nested: True if the request holds `fields` under its `settings` key. Errors then name a
            field as `settings.<name>`.

    Raises:
        Invalid: a setting is unknown or out of range.
    """
    try:
        if nested:
            return msgspec.convert({"settings": fields}, SettingsField).settings, tuple(fields)
        return msgspec.convert(fields, QueueSettings), tuple(fields)
    except msgspec.ValidationError as error:
        raise field_error(str(error), "the settings") from error


def render_detail(entry: QueueEntry) -> QueueDetail:
    settings = msgspec.structs.asdict(entry.settings)
    return QueueDetail(name=entry.name, version=entry.version, **settings)


def parse_messages(
    body: SendRequest, unix_ms: Callable[[], int]
) -> list[Message | MessageWithOptions]:
    """Return the messages of a send request. Raise Invalid if a field is invalid."""
    if body.messages is None:
        return [parse_message(body, "", unix_ms)]
    if body != SendRequest(messages=body.messages):
        raise mixed_batch_error()
    return [parse_message(new, f"messages[{i}].", unix_ms) for i, new in enumerate(body.messages)]


def mixed_batch_error(field: str = "messages") -> Invalid:
    """Return the error for a send request that has both a batch (in `field`) and other fields."""
    return Invalid(f"a batch must have no fields other than {field!r}", field=field)


def parse_message(
    new: NewMessage, field_prefix: str, unix_ms: Callable[[], int]
) -> Message | MessageWithOptions:
    """Validate one message of a send request, and convert it to the queue service's type.

    An error names the invalid field, with `field_prefix` (such as `messages[3].`) before the name.
    """
    if new.body is not msgspec.UNSET and new.body_base64 is msgspec.UNSET:
        return with_options(
            Message(bytes(new.body), False, new.headers, new.key), new, field_prefix, unix_ms
        )
    if new.body is msgspec.UNSET and new.body_base64 is not msgspec.UNSET:
        try:
            data = base64.b64decode(new.body_base64, validate=True)
        except (binascii.Error, ValueError) as error:
            field = f"{field_prefix}body_base64"
            raise Invalid(f"field {field!r} is not base64: {error}", field=field) from error
        return with_options(Message(data, True, new.headers, new.key), new, field_prefix, unix_ms)
    field = f"{field_prefix}body"
    raise Invalid(
        f"field {field!r}: a message has either 'body' (any JSON value) or 'body_base64'",
        field=field,
    )


def with_options(
    message: Message, new: MessageFields, field_prefix: str, unix_ms: Callable[[], int]
) -> Message | MessageWithOptions:
    """Validate the options in `new` (headers, key, delay, …), and return `message` with them."""
    if message.headers:
        message = _without_dead_letter_headers(message, message.headers, field_prefix)
    delay_ms = new.delay_ms
    if new.at_ms is not None:
        delay_ms = _delay_until(new.at_ms, unix_ms(), new, field_prefix)
    if new.ttl_ms is None and new.dedup_id is None and new.unique_id is None and not new.priority:
        if not delay_ms:
            return message
        # A plain Message holds a short delay, and is smaller in the log.
        if delay_ms <= VISIBILITY_MS_MAX:
            return msgspec.structs.replace(message, delay_ms=delay_ms)
    if new.ttl_ms is not None and new.ttl_ms <= delay_ms:
        field = f"{field_prefix}ttl_ms"
        raise Invalid(
            f"field {field!r}: the message would expire before its delay of {delay_ms} ms ends",
            field=field,
        )
    return MessageWithOptions(
        message, delay_ms, new.ttl_ms, new.priority, new.dedup_id, new.unique_id
    )


def _without_dead_letter_headers(
    message: Message, headers: dict[str, str], field_prefix: str
) -> Message:
    """Remove the headers that DSS adds to dead letters, and check the number of remaining ones.

    Producers may not set the dead-letter headers. The headers of a task do not count.
    """
    if not headers.keys().isdisjoint(DEAD_HEADERS):
        headers = {name: text for name, text in headers.items() if name not in DEAD_HEADERS}
        message = msgspec.structs.replace(message, headers=headers or None)
    if len(headers) > HEADERS_MAX and (count := len(headers.keys() - _TASK_HEADERS)) > HEADERS_MAX:
        field = f"{field_prefix}headers"
        raise Invalid(
            f"field {field!r}: a message has at most {HEADERS_MAX} headers, not {count}",
            field=field,
            limit=HEADERS_MAX,
        )
    return message


def _delay_until(at_ms: int, now_ms: int, new: MessageFields, field_prefix: str) -> int:
    field = f"{field_prefix}at_ms"
    delay_ms = max(0, at_ms - now_ms)
    if new.delay_ms:
        raise Invalid(f"field {field!r}: give either 'at_ms' or 'delay_ms'", field=field)
    if delay_ms > DELAY_MS_MAX:
        raise Invalid(
            f"field {field!r} is {delay_ms} ms ahead, at most {DELAY_MS_MAX} are allowed",
            field=field,
            limit=DELAY_MS_MAX,
        )
    return delay_ms


def render_received(taken: Leased) -> ReceivedMessage:
    one = taken.delivered
    message = ReceivedMessage(
        message_id(taken.partition, one.sequence),
        receipt(taken.partition, one.sequence, one.receipt_number),
        one.deliveries,
        one.deliveries > 1,
        one.tries or one.deliveries,
        one.token or None,
        headers=one.headers,
        key=one.key,
        lost_leases=one.lost_leases,
        interruptions=one.interruptions,
    )
    if one.base64:
        message.body_base64 = base64.b64encode(one.body).decode()
    else:
        message.body = msgspec.Raw(one.body)
    return message


def parse_receipts(body: SettleRequest) -> list[str]:
    if (body.receipts is None) == (body.receipt is None):
        raise Invalid("give either 'receipts' (a list) or one 'receipt'", field="receipts")
    return body.receipts if body.receipts is not None else [str(body.receipt)]


def parse_results(items: Sequence[NewResult | None], receipts: int) -> Results | None:
    """Return the results of an ack or a reject, or None if it has none."""
    check_result_count(len(items), receipts)
    results = tuple(stored_result(bytes(item.value), item) if item else None for item in items)
    return results if any(results) else None


def check_result_count(results: int, receipts: int) -> None:
    if results != receipts:
        raise Invalid(
            f"field 'results' has {results} items for {receipts} receipts: give one for each, "
            "or null",
            field="results",
        )


def stored_result(value: bytes, fields: ResultFields) -> TaskResult:
    name = fields.name
    return TaskResult(value, fields.ttl_ms, name and _fitting_name(name))


def render_sent(outcomes: Sequence[Outcome], single: bool) -> Result:
    """Render the response to a send.

    A single message gets 201 `{id}` or its error. A batch gets one result per message.
    """
    if single and (outcome := outcomes[0]).status < 400:
        return 201, SentMessage(message_id(*outcome.body), outcome.duplicate)
    return _render_outcomes(outcomes, single)


def render_settled(outcomes: Sequence[Outcome], single: bool) -> Result:
    """Render the response to an ack, nack or similar operation.

    A single item gets 200 `{}` or its error. A batch gets one result per item.
    """
    if single and outcomes[0].status < 400:
        return 200, {}
    return _render_outcomes(outcomes, single)


def _render_outcomes(outcomes: Sequence[Outcome], single: bool) -> Result:
    """Render the response to a batch request, normally with one result per item.

    If every item failed with status 429 or above, return one error for the whole batch. A 504
    (outcome unknown) takes precedence, because it tells the client that a retry is not safe.
    """
    if single or (outcomes and all(outcome.status >= 429 for outcome in outcomes)):
        worst = max(outcomes, key=lambda outcome: outcome.status == 504)
        return worst.status, worst.body
    return 200, BatchResults([_render_item(one) for one in outcomes])


def _render_item(outcome: Outcome) -> ItemResult:
    if outcome.status < 400:
        name = message_id(*outcome.body) if outcome.body else None
        return ItemResult(True, name, outcome.duplicate)
    code, message = outcome.body["code"], outcome.body["message"]
    return ItemResult(False, status=outcome.status, code=code, message=message)
