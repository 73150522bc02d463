"""The commands and results of a queue partition, as structs with validated bounds.

Bodies are always bytes. A JSON body is stored exactly as the producer sent it. A base64 body is
stored decoded, with `base64` set.

Commands are written to the Raft log with their field names, so fields must not be renamed.
"""

from collections.abc import Sequence
from itertools import repeat
from typing import Annotated, ClassVar, Final, Literal

import msgspec

from dss.base.levels import BACKUP_MARKS_LEVEL, TASK_RECORDS_LEVEL
from dss.base.limits import (
    BATCH_ITEMS_MAX,
    BODY_BYTES_MAX,
    DEDUP_ID_CHARS_MAX,
    DEDUP_WINDOW_MS_DEFAULT,
    DEDUP_WINDOW_MS_MAX,
    DEDUP_WINDOW_MS_MIN,
    DELAY_MS_MAX,
    FLOW_LIMIT_MAX,
    HEADER_CHARS_MAX,
    HEADERS_MAX,
    MESSAGE_PRIORITY_MAX,
    NAME_BYTES_MAX,
    PARTITIONS_MAX,
    PAUSE_MS_MAX,
    QUEUE_BYTES_MAX,
    QUEUE_DELIVERIES_MAX,
    QUEUE_EXPIRES_MS_MIN,
    QUEUE_LENGTH_MAX,
    RATE_PERIOD_MS_MAX,
    REASON_CHARS_MAX,
    RECEIVE_BYTES_MAX,
    VISIBILITY_MS_DEFAULT,
    VISIBILITY_MS_MAX,
)
from dss.base.task_ids import NAME_CHARS_MAX
from dss.server.core.queues.endings import MOVED, Ending
from dss.server.core.queues.reports import FailureReport
from dss.server.core.queues.task_records import TaskRecord

DEAD_LETTER_HEADERS_ADDED: Final = 4
"""How many headers are added to a message when it moves to a `dead_letter_queue`."""
TASK_HEADERS_ADDED: Final = 3
"""The headers of base/task_ids.py, which a node accepts from feature level 8."""
RATE_BURST_MS_DEFAULT: Final = 100
"""A bucket holds the tokens of this long by default, so that none is lost during a log write."""
HOLD_MS_MAX: Final = 60_000
"""The longest `HoldDeliveries`. A queue stands still for this long if the holder's node fails."""

Name = Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_BYTES_MAX)]
Body = Annotated[bytes, msgspec.Meta(max_length=BODY_BYTES_MAX)]
Key = Annotated[str, msgspec.Meta(max_length=NAME_BYTES_MAX)]
HeaderText = Annotated[str, msgspec.Meta(max_length=HEADER_CHARS_MAX)]
StoredHeaders = Annotated[
    dict[HeaderText, HeaderText],
    msgspec.Meta(max_length=HEADERS_MAX + TASK_HEADERS_ADDED + DEAD_LETTER_HEADERS_ADDED),
]
"""The producer's headers, those of a task, and those of a move to a dead-letter queue."""
DelayMs = Annotated[int, msgspec.Meta(ge=0, le=VISIBILITY_MS_MAX)]
LongDelayMs = Annotated[int, msgspec.Meta(ge=0, le=DELAY_MS_MAX)]
TtlMs = Annotated[int, msgspec.Meta(ge=1, le=DELAY_MS_MAX)]
Priority = Annotated[int, msgspec.Meta(ge=0, le=MESSAGE_PRIORITY_MAX)]
DedupId = Annotated[str, msgspec.Meta(min_length=1, max_length=DEDUP_ID_CHARS_MAX)]
Reason = Annotated[str, msgspec.Meta(max_length=REASON_CHARS_MAX)]
VisibilityMs = Annotated[int, msgspec.Meta(ge=1, le=VISIBILITY_MS_MAX)]
BatchSize = Annotated[int, msgspec.Meta(ge=1, le=BATCH_ITEMS_MAX)]
Counter = Annotated[int, msgspec.Meta(ge=0)]
MarkStep = Literal["begin", "seal", "renew", "end"]
PauseMs = Annotated[int, msgspec.Meta(ge=0, le=PAUSE_MS_MAX)]
FlowLimit = Annotated[int, msgspec.Meta(ge=1, le=FLOW_LIMIT_MAX)]
TaskKeys = Annotated[
    tuple[Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)], ...],
    msgspec.Meta(max_length=BATCH_ITEMS_MAX),
]
"""Values of `task_key`."""


class Rate(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A rate limit: at most `burst + count * T / per_ms` deliveries in any T milliseconds."""

    count: FlowLimit
    """The number of deliveries per period. Redeliveries count too."""
    per_ms: Annotated[int, msgspec.Meta(ge=1, le=RATE_PERIOD_MS_MAX)] = 1_000
    """The length of the period in ms."""
    burst: FlowLimit | None = None
    """How many deliveries can happen at once after an idle time. If null, that is the deliveries of
    100 ms, and at least one.
    """

    @property
    def capacity(self) -> int:
        """The most tokens that a bucket holds."""
        default = self.count * RATE_BURST_MS_DEFAULT // self.per_ms
        return self.burst or max(1, min(default, FLOW_LIMIT_MAX))


class Managed(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The settings of a queue that a controller, such as the Kubernetes operator, declares."""

    by: Annotated[str, msgspec.Meta(min_length=1, max_length=384)]
    """Where the settings are declared, such as `DSSQueue shop/mail`."""
    settings: Annotated[
        tuple[Annotated[str, msgspec.Meta(max_length=24)], ...], msgspec.Meta(max_length=32)
    ]
    """The names of the settings."""
    enforced: bool = False
    """If true, `ordered` and `partitions` can change, and a deletion or expiry replaces the queue
    with an empty one that has the same settings.
    """


class QueueSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """The user-configurable settings of a queue. Times are in milliseconds."""

    visibility_ms: Annotated[int, msgspec.Meta(ge=1, le=VISIBILITY_MS_MAX)] = VISIBILITY_MS_DEFAULT
    """The default visibility timeout in ms: how long a received message is hidden from other
    consumers.
    """
    max_deliveries: Annotated[int, msgspec.Meta(ge=1, le=QUEUE_DELIVERIES_MAX)] = 20
    """A message becomes a dead letter after this many failed attempts. A delivery that the consumer
    releases unprocessed does not count as an attempt.
    """
    max_length: Annotated[int, msgspec.Meta(ge=1, le=QUEUE_LENGTH_MAX)] = QUEUE_LENGTH_MAX
    """The maximum number of messages, excluding dead letters. Further sends fail with `queue_full`.
    """
    max_dead_letters: Annotated[int, msgspec.Meta(ge=0, le=QUEUE_LENGTH_MAX)] = QUEUE_LENGTH_MAX
    """The maximum number of dead letters. The oldest are dropped beyond it, so that neglected
    failures cannot block the queue.
    """
    dead_letter_queue: Name | None = None
    """The queue that receives failed messages. If null, they stay in this queue as dead letters."""
    ordered: bool = False
    """Enforce FIFO order per key: a message is delivered only after all earlier messages with its
    key have left the queue. Only a queue that a DSSQueue declares can change this setting.
    """
    dedup_window_ms: Annotated[
        int, msgspec.Meta(ge=DEDUP_WINDOW_MS_MIN, le=DEDUP_WINDOW_MS_MAX)
    ] = DEDUP_WINDOW_MS_DEFAULT
    """How long a `dedup_id` is remembered, in ms."""
    paused: bool = False
    """If true, no messages are delivered. All other operations still work."""
    expires_ms: Annotated[int, msgspec.Meta(ge=QUEUE_EXPIRES_MS_MIN, le=DELAY_MS_MAX)] | None = None
    """The queue and its messages are deleted once the queue has been unused for this many ms. If
    null, the queue never expires.
    """
    max_bytes: Annotated[int, msgspec.Meta(ge=1, le=QUEUE_BYTES_MAX)] | None = None
    """The limit in bytes on the bodies, headers and keys of the queue's messages and dead letters.
    A send beyond it is refused with `queue_full`. If null, only the cluster's capacity limits them.
    """
    partitions: Annotated[int, msgspec.Meta(ge=1, le=PARTITIONS_MAX)] | None = None
    """How many of the cluster's partitions the queue uses. Only a queue that a DSSQueue
    declares can change this setting. A new queue has one by default, which makes it FIFO within a
    priority. A queue that reports null uses all partitions.
    """
    max_in_flight: FlowLimit | None = None
    """The most messages that all consumers together can have leased, or null for no limit."""
    rate: Rate | None = None
    """The limit on the deliveries to all consumers together, or null for no limit."""
    fair: bool = False
    """Among the messages of the highest priority, deliver one of the key that has the fewest
    leases. The keys share a `rate` equally.
    """
    key_max_in_flight: FlowLimit | None = None
    """In a fair queue, the most leased messages of each key, or null for no limit."""
    key_rate: Rate | None = None
    """In a fair queue, the limit on the deliveries of each key, or null for no limit."""
    managed: Managed | None = None
    """The settings that keep their values in every request that omits this field, or null for none.
    Such a request still succeeds, so that a worker with other settings can start.
    """
    history_ms: Annotated[int, msgspec.Meta(ge=1_000, le=DELAY_MS_MAX)] | None = None
    """How long the history keeps a message that has ended, with its outcome, in ms. If null, the
    queue has no history, and an existing one is deleted.
    """
    history_max_bytes: Annotated[int, msgspec.Meta(ge=1, le=QUEUE_BYTES_MAX)] | None = None
    """The size in bytes beyond which the oldest entries of the history are deleted. Null means
    1 GiB. The history does not count towards `max_bytes`.
    """

    @property
    def is_enforced(self) -> bool:
        return self.managed is not None and self.managed.enforced

    @property
    def limits_concurrency(self) -> bool:
        return self.max_in_flight is not None or self.key_max_in_flight is not None

    @property
    def has_flow_control(self) -> bool:
        """True if the queue is fair or has any limit on its deliveries."""
        return bool(self.fair or self.rate or self.key_rate or self.limits_concurrency)


class KeySettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The settings of one key of a fair queue."""

    paused: bool = False
    """If true, none of the key's messages are delivered."""
    max_in_flight: FlowLimit | None = None
    """The key's own concurrency limit, or null to use the queue's `key_max_in_flight`."""
    rate: Rate | None = None
    """The key's own rate limit, or null to use the queue's `key_rate`."""


# --- commands -----------------------------------------------------------------------------


class Message(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """A message as the producer sent it. It is stored unchanged until it is acknowledged."""

    body: Body
    base64: bool = False
    headers: StoredHeaders | None = None
    key: Key | None = None
    delay_ms: DelayMs = 0


_encode_message = msgspec.msgpack.Encoder().encode
_split_array = msgspec.msgpack.Decoder(list[msgspec.Raw]).decode
decode_payload = msgspec.msgpack.Decoder(Message).decode


def encode_payloads(messages: Sequence[Message]) -> list[bytes]:
    """Encode `messages` as the payloads that a partition stores."""
    # Encoded one by one, each payload would keep up to 1.5 times its length allocated.
    return list(map(bytes, _split_array(_encode_message(messages))))


class MessageWithOptions(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """A message with delivery options: a TTL, a priority, a deduplication id or a long delay.

    The delay is in this struct's `delay_ms`, which has a higher limit than `Message.delay_ms`. The
    nested `message.delay_ms` is always 0.
    """

    message: Message
    delay_ms: LongDelayMs = 0
    ttl_ms: TtlMs | None = None
    priority: Priority = 0
    dedup_id: DedupId | None = None
    unique_id: DedupId | None = None
    """Valid only in `SendUnique`, because an older release would ignore the field."""
    is_rerun: bool = False
    """If true, the send is refused while the partition has an unfinished message of the same task.
    Below feature level 8, no message has a task id, so the field has no effect.
    """


class Configure(msgspec.Struct, frozen=True, omit_defaults=True):
    """Create a queue in this partition, or update its settings.

    `incarnation` distinguishes queues that reuse a name, and `version` orders changes of the
    settings. The command is ignored if the partition already has a newer incarnation of the queue,
    or a newer version of its settings. It replaces an older incarnation. From feature level 6, that
    one must be empty, or be deleted by a `Drop` first.
    """

    queue: Name
    incarnation: Counter
    version: Counter
    settings: QueueSettings
    home: Counter | None = None
    """The only partition that may deliver the messages of a queue with flow control."""
    drops: Counter | None = None
    """How many of the partition's `Drop`s the proposer's metadata is known to reflect. From feature
    level 6, a queue that a later `Drop` may have deleted is not created again. None skips the
    check.
    """


class Drop(msgspec.Struct, frozen=True, omit_defaults=True):
    """Delete a queue and its messages, unless the queue has since been recreated.

    A recreated queue has the same name but a higher `incarnation`.
    """

    queue: Name
    incarnation: Counter


class Send(msgspec.Struct, frozen=True, omit_defaults=True):
    """Append messages to a queue atomically.

    `incarnation` distinguishes a queue from deleted queues of the same name. If it differs from the
    partition's value, the send fails: the queue was recreated, and either the partition or the
    sending node has not learned of that yet.
    """

    queue: Name
    incarnation: Counter
    messages: Annotated[tuple[Message, ...], msgspec.Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]


class SendBodies(msgspec.Struct, frozen=True, omit_defaults=True):
    """A compact form of `Send` for messages without options. Only nodes of 0.1.0 propose it."""

    queue: Name
    incarnation: Counter
    bodies: Annotated[list[Body], msgspec.Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]
    base64: bool = False

    def expand(self) -> Send:
        """Return the equivalent `Send`."""
        messages = map(Message, self.bodies, repeat(self.base64))
        return Send(self.queue, self.incarnation, tuple(messages))


class SendWithOptions(msgspec.Struct, frozen=True, omit_defaults=True):
    """Append messages that have delivery options.

    A message whose `dedup_id` was already used within the queue's deduplication window is skipped.
    """

    queue: Name
    incarnation: Counter
    messages: Annotated[
        tuple[MessageWithOptions, ...], msgspec.Meta(min_length=1, max_length=BATCH_ITEMS_MAX)
    ]


class SendUnique(SendWithOptions, frozen=True, omit_defaults=True):
    """Like `SendWithOptions`, but also skip a message if a waiting one has its `unique_id`."""


class Fragment(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A piece of a run's journal. See workflows/restores.py."""

    type: Annotated[int, msgspec.Meta(ge=-2, le=4)]
    data: bytes


class RestoredMessage(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """A message or dead letter from a backup. See `Record` and `Failure` for most fields."""

    message: Message
    position: Annotated[int, msgspec.Meta(ge=1, lt=2**53)]
    original: tuple[Counter, Counter] | None = None
    """The message's sequence number and time of sending, if the queue may still hold it."""
    delay_ms: LongDelayMs = 0
    ttl_ms: TtlMs | None = None
    priority: Priority = 0
    unique_hash: Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)] | None = None
    tries: Annotated[int, msgspec.Meta(ge=0, le=2 * QUEUE_DELIVERIES_MAX)] = 0
    uncounted: Annotated[int, msgspec.Meta(ge=0, lt=2**53)] = 0
    dead: bool = False
    cause: Annotated[int, msgspec.Meta(ge=0, le=4)] = 0
    reason: Reason = ""
    report: FailureReport | None = None
    moved_from: Counter | None = None
    """`Failure.incarnation`, if the message was moved to this queue after failing in another."""
    aliases: TaskKeys = ()
    """The sends that were merged into this message. The field is ignored below feature level 8."""
    is_cancelled: bool = False
    """True if the proposer has found the task cancelled since the backup, so that only `position`
    counts. The field is ignored below feature level 8.
    """
    fragment: Fragment | None = None
    """If set, the item is no message, but belongs to the next one. The proposer must have checked
    for feature level 8.
    """


class RestoredEntry(RestoredMessage, frozen=True, omit_defaults=True, gc=False, kw_only=True):
    """An entry of a backup's history. Its times, also that in `original`, are Unix times."""

    outcome: Annotated[int, msgspec.Meta(ge=0, le=MOVED)]
    sent_at_ms: Annotated[int, msgspec.Meta(ge=1, lt=2**53)]
    started_at_ms: Annotated[int, msgspec.Meta(ge=0, lt=2**53)] = 0
    ended_at_ms: Annotated[int, msgspec.Meta(ge=1, lt=2**53)]


class Restore(msgspec.Struct, frozen=True, omit_defaults=True):
    """Append those messages whose position the restore `id` has not reached in this partition."""

    queue: Name
    incarnation: Counter
    id: DedupId
    messages: Annotated[tuple[RestoredMessage, ...], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] = ()
    history: Annotated[tuple[RestoredEntry, ...], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] = ()
    """Entries whose positions lie between those of `messages`. They are ignored if the queue has no
    history.
    """


class RestoredRecord(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """An ended record of a backup. Its position follows those of all messages of its restore."""

    record: TaskRecord
    position: Annotated[int, msgspec.Meta(ge=1)]
    message: Message | None = None
    """The payload that the record keeps."""


class RestoreRecords(msgspec.Struct, frozen=True, omit_defaults=True):
    """Do as `Restore` for ended records."""

    since_level: ClassVar[int] = TASK_RECORDS_LEVEL

    queue: Name
    incarnation: Counter
    id: DedupId
    records: Annotated[tuple[RestoredRecord, ...], msgspec.Meta(max_length=BATCH_ITEMS_MAX)]


Sequences = Annotated[tuple[Counter, ...], msgspec.Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]


class Withdraw(msgspec.Struct, frozen=True, omit_defaults=True):
    """Delete the given messages, except those that are leased."""

    queue: Name
    sequences: Sequences


class Cancel(msgspec.Struct, frozen=True, omit_defaults=True):
    """End a message as cancelled. The result is that of a `Withdraw` of the message.

    A partition cannot know whether a consumer is running a leased message. With `leased`, such a
    message stays leased, and is never delivered again: it ends as cancelled when its lease ends,
    unless the consumer acknowledges or rejects it.
    """

    queue: Name
    sequence: Counter
    leased: bool = False


class CancelTasks(msgspec.Struct, frozen=True, omit_defaults=True):
    """Do as `Cancel` for many messages: those in `sequences`, and those that have one of `keys`.

    With `leased`, each of `keys` gets a tombstone, even if it has no message in this partition. So
    does the key of each message that is marked. The result is `Cancelled`.
    """

    since_level: ClassVar[int] = TASK_RECORDS_LEVEL

    queue: Name
    sequences: Annotated[tuple[Counter, ...], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] = ()
    keys: TaskKeys = ()
    leased: bool = True


class SetTombstones(msgspec.Struct, frozen=True, omit_defaults=True):
    """Place or renew the tombstones of `keys` for a minute, or with `remove` delete them.

    A partition keeps a tombstone by itself only while it has the marked lease.
    """

    since_level: ClassVar[int] = TASK_RECORDS_LEVEL

    queue: Name
    keys: TaskKeys
    remove: bool = False


class HoldDeliveries(msgspec.Struct, frozen=True, omit_defaults=True):
    """Deliver nothing from a queue for `duration_ms`, or with 0 end the hold of `holder`.

    Holds are independent of each other, and of `Pause` and `Resume`.
    """

    since_level: ClassVar[int] = TASK_RECORDS_LEVEL

    queue: Name
    holder: Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]
    """A random number that identifies the hold."""
    duration_ms: Annotated[int, msgspec.Meta(ge=0, le=HOLD_MS_MAX)]


class TrimRecords(msgspec.Struct, frozen=True, omit_defaults=True):
    """Drop the expired records and tombstones of all queues, and close the pages that are old.

    The leader proposes this from `QueueMachine.records_due_ms` on. The result is a `BulkResult`,
    whose `until` is the part of `optional` that is yet to be dropped.
    """

    since_level: ClassVar[int] = TASK_RECORDS_LEVEL

    optional: Counter = 0
    """Also drop about this many of the oldest records of kinds without a result TTL."""


class RefuseResults(msgspec.Struct, frozen=True):
    """Set whether acks and rejects store their outcomes without their results."""

    since_level: ClassVar[int] = TASK_RECORDS_LEVEL

    refuse: bool


class TrimHistory(msgspec.Struct, frozen=True, omit_defaults=True):
    """Delete up to SWEEP_ITEMS_MAX entries of a queue's history, in the order of their ends.

    The command deletes those that have ended by the Unix time `until_ms`, and further ones until it
    has freed `size` bytes. The result's `until` is the part of `size` that is yet to be freed.
    """

    queue: Name
    until_ms: Counter = 0
    size: Counter = 0


class MarkBackup(msgspec.Struct, frozen=True):
    """Begin, seal, renew or end a backup's mark on this partition (marks.py).

    Every step is idempotent. The mark expires `ttl_ms` after the last one.
    """

    since_level: ClassVar[int] = BACKUP_MARKS_LEVEL

    backup: Name
    step: MarkStep
    ttl_ms: Counter


class Purge(msgspec.Struct, frozen=True, omit_defaults=True):
    """Delete messages that are not leased, up to sequence number `through`.

    One command deletes at most SWEEP_ITEMS_MAX messages. The result says whether more remain.
    """

    queue: Name
    through: Counter | None = None
    """The highest sequence number to delete. If None, the partition's newest sequence number is
    used, and returned in the result's `until`.
    """


class Receive(msgspec.Struct, frozen=True, omit_defaults=True):
    """Lease up to `max` visible messages, highest priority first and then oldest first.

    Their bodies, headers and keys total at most `bytes_max`, but the first message is always
    delivered, whatever its size.
    """

    queue: Name
    max: BatchSize = 1
    visibility_ms: VisibilityMs | None = None
    bytes_max: Annotated[int, msgspec.Meta(ge=1, le=RECEIVE_BYTES_MAX)] = RECEIVE_BYTES_MAX
    mark: Counter = 0
    """A random id by which the proposing node recognizes this command when it is applied. If the
    node has given up on the receive by then, it releases the leased messages.

    Replicated state does not depend on the id, so older releases can ignore it.
    """
    secret: Counter = 0
    """The random number for the receipts of the leased messages (see receipts.py), or 0 for none.

    A partition below feature level 4 ignores it, just as older releases do. The proposer therefore
    need not know the level at which the command will be applied.
    """
    provisional: bool = False
    """If True, a lease that expires before `Extend.started` does not count as an attempt. Like
    `secret`, the field is ignored below its feature level, which is 5.
    """


Delivery = tuple[Counter, Counter]
"""A message's sequence number and its receipt number, which together identify one delivery."""
Deliveries = Annotated[tuple[Delivery, ...], msgspec.Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]


class Ack(msgspec.Struct, frozen=True, omit_defaults=True):
    """Acknowledge deliveries, which deletes their messages or moves them to the history."""

    queue: Name
    deliveries: Deliveries
    unstarted: bool = False
    """If True, refund the deliveries' tokens (refunds.py). Like the other fields of feature level 6
    in settlements, it is ignored below that level, because an older leader does not refuse it.
    """
    ending: Ending | None = None


class AckRanges(msgspec.Struct, frozen=True, omit_defaults=True):
    """A compact form of `Ack` for consecutive messages whose receipt number is 1.

    Each item of `runs` is a range, given as (first sequence number, count). From feature level 4,
    nodes propose `AckReceiptRanges` instead.
    """

    queue: Name
    runs: Annotated[
        tuple[tuple[Counter, BatchSize], ...],
        msgspec.Meta(min_length=1, max_length=BATCH_ITEMS_MAX),
    ]

    def __post_init__(self) -> None:
        if sum(count for _, count in self.runs) > BATCH_ITEMS_MAX:
            raise ValueError(f"more than {BATCH_ITEMS_MAX} deliveries")

    def expand(self) -> Ack:
        """Return the equivalent `Ack`."""
        ranges = (range(first, first + count) for first, count in self.runs)
        return Ack(self.queue, tuple((sequence, 1) for row in ranges for sequence in row))


class AckReceiptRanges(msgspec.Struct, frozen=True, omit_defaults=True):
    """A compact form of `Ack` for consecutive messages that have the same receipt number.

    Each range is given as (first sequence number, count, receipt number).
    """

    queue: Name
    ranges: Annotated[
        tuple[tuple[Counter, BatchSize, Counter], ...],
        msgspec.Meta(min_length=1, max_length=BATCH_ITEMS_MAX),
    ]
    ending: Ending | None = None

    def __post_init__(self) -> None:
        if sum(count for _, count, _ in self.ranges) > BATCH_ITEMS_MAX:
            raise ValueError(f"more than {BATCH_ITEMS_MAX} deliveries")

    def expand(self) -> Ack:
        """Return the equivalent `Ack`."""
        deliveries = (
            (first + at, number) for first, count, number in self.ranges for at in range(count)
        )
        return Ack(self.queue, tuple(deliveries), ending=self.ending)


class TaskResult(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What a task has returned."""

    value: Body
    """Opaque JSON."""
    ttl_ms: TtlMs
    name: Annotated[str, msgspec.Meta(max_length=NAME_CHARS_MAX)] = ""
    """The task's `fitting_name`, for the record of a message that has no kind."""


Results = Annotated[tuple[TaskResult | None, ...], msgspec.Meta(max_length=BATCH_ITEMS_MAX)]
"""One item for each delivery of a command, in the same order."""


class AckWithResults(Ack, frozen=True, omit_defaults=True):
    """An `Ack` that stores results. It is a command of its own, so an older leader refuses it."""

    since_level: ClassVar[int] = TASK_RECORDS_LEVEL

    results: Results = ()


class AckRangesWithResults(AckReceiptRanges, frozen=True, omit_defaults=True):
    """The compact form of `AckWithResults`."""

    since_level: ClassVar[int] = TASK_RECORDS_LEVEL

    results: Results = ()

    def expand(self) -> AckWithResults:
        """Return the equivalent `AckWithResults`."""
        deliveries = AckReceiptRanges.expand(self).deliveries
        return AckWithResults(self.queue, deliveries, ending=self.ending, results=self.results)


class Nack(msgspec.Struct, frozen=True, omit_defaults=True):
    """Report that processing failed. The messages become visible again after `delay_ms`."""

    queue: Name
    deliveries: Deliveries
    delay_ms: DelayMs = 0


class Fail(msgspec.Struct, frozen=True, omit_defaults=True):
    """Report failed attempts like `Nack`, but allow a longer delay and take a `reason`.

    The reason is stored with any message that becomes a dead letter. From feature level 5, a
    message that is retried keeps it too.
    """

    queue: Name
    deliveries: Deliveries
    delay_ms: LongDelayMs = 0
    reason: Reason = ""
    report: FailureReport | None = None
    """The field is ignored below feature level 5, just as older releases ignore it."""


class Reject(msgspec.Struct, frozen=True, omit_defaults=True):
    """Dead-letter messages immediately, even if they have attempts left."""

    queue: Name
    deliveries: Deliveries
    reason: Reason = ""
    report: FailureReport | None = None
    """See `Fail.report`."""
    unstarted: bool = False
    """If True, refund the tokens. From feature level 8, the delivery is not an attempt either."""


class RejectWithResults(Reject, frozen=True, omit_defaults=True):
    """A `Reject` that stores results. See `AckWithResults`."""

    since_level: ClassVar[int] = TASK_RECORDS_LEVEL

    results: Results = ()


class Release(msgspec.Struct, frozen=True, omit_defaults=True):
    """Requeue leased messages that the consumer did not process, without counting an attempt.

    The messages become visible again after `delay_ms`.
    """

    queue: Name
    deliveries: Deliveries
    delay_ms: LongDelayMs = 0
    interrupted: bool = False
    """If True, count an interruption. The field is ignored below feature level 5."""
    unstarted: bool = False
    snoozed: bool = False
    """If True, the work has ended in good order, which resets `Record.interruptions`."""
    reason: Reason = ""
    """Why the messages wait. It is stored as a `Failure` without a cause."""


class Extend(msgspec.Struct, frozen=True, omit_defaults=True):
    """Reset the visibility timeout of leased messages to `visibility_ms` from now."""

    queue: Name
    deliveries: Deliveries
    visibility_ms: VisibilityMs
    started: bool = False
    """If True, a provisional lease counts as an attempt from now on. Other leases ignore this."""
    final_delivery: bool = False
    """With `started`: if this attempt is the last and fails, deliver the message once more instead
    of dead-lettering it. The consumer that gets it stores the failure and rejects the message.
    """
    draining: bool = False
    """Like `started`, but the consumer is shutting down, so an expiry is not an interruption."""


class Start(Extend, frozen=True, omit_defaults=True):
    """An `Extend` that reports a start, whatever `started` says. The result is `Started`."""

    since_level: ClassVar[int] = TASK_RECORDS_LEVEL

    before_start: bool = False
    """If True, the consumer waits for the result, so a cancelled message ends instead."""
    at_most_once: bool = False
    """If True, the message is never delivered again by itself. It becomes a dead letter instead,
    unless its consumer releases it as `unstarted` or `snoozed`.
    """
    is_check: bool = False
    """If True, no start is reported, so `before_start` only ends the cancelled messages."""


class Pause(msgspec.Struct, frozen=True, omit_defaults=True):
    """Deliver nothing from a queue, or from one key, for at least `duration_ms` of log time."""

    queue: Name
    duration_ms: PauseMs
    key: Key | None = None


class Resume(msgspec.Struct, frozen=True, omit_defaults=True):
    """End the `Pause` of a whole queue."""

    queue: Name


class ChangeKey(msgspec.Struct, frozen=True, omit_defaults=True):
    """Update the `named` settings of a key. Setting `paused` to False also ends a `Pause`."""

    queue: Name
    key: Key
    settings: KeySettings
    named: tuple[Literal["paused", "max_in_flight", "rate"], ...]


class Promote(msgspec.Struct, frozen=True, omit_defaults=True):
    """End the delay of those of the messages that are in the state `delayed`."""

    queue: Name
    sequences: Annotated[tuple[Counter, ...], msgspec.Meta(max_length=BATCH_ITEMS_MAX)]


class Redrive(msgspec.Struct, frozen=True, omit_defaults=True):
    """Requeue dead letters, so that they are delivered again.

    `sequences` selects the dead letters by sequence number. If it is empty, the command selects all
    messages that were dead-lettered by the time `until_ms`, up to SWEEP_ITEMS_MAX of them. The
    messages keep their sequence numbers, and their attempt count is reset. If `queue` receives the
    dead letters of other queues, those messages return to the queues that they came from.
    """

    queue: Name
    sequences: Annotated[tuple[Counter, ...], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] = ()
    until_ms: Counter | None = None
    """Only messages dead-lettered by this time are requeued. If None, the timestamp of this
    command's Raft log entry is used, and returned in the result's `until`.
    """
    to: Name | None = None
    """The queue to which the dead letters are requeued, instead of their original queue. It must
    not be an ordered queue.
    """


class DropDead(msgspec.Struct, frozen=True, omit_defaults=True):
    """Delete the dead letters whose sequence numbers are in `sequences`.

    If `sequences` is empty, delete all that were dead-lettered by the time `until_ms`, at most
    SWEEP_ITEMS_MAX per command.
    """

    queue: Name
    sequences: Annotated[tuple[Counter, ...], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] = ()
    until_ms: Counter | None = None


class Expire(msgspec.Struct, frozen=True, omit_defaults=True):
    """Process due visibility timeouts, delivery delays and TTLs. Only the leader proposes this.

    A partition takes its time from the timestamps of log entries, so an idle partition needs this
    empty command to advance its clock. The command does not list messages: it affects whatever is
    due when it is applied. It therefore cannot undo an earlier ack or extend, and a late or
    duplicate `Expire` is harmless.
    """


class SetClock(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """Record the Unix time at this command's log entry. Only the leader proposes this.

    The partition derives the wall-clock time of later entries from their log time.
    """

    wall_ms: int | None
    """None if the leader no longer knows the time."""
    own_ms: int = 0
    """The leader's own clock, in its first entry. Message ids follow it if `wall_ms` is None."""


QUEUE_OPS: dict[str, type[msgspec.Struct]] = {
    "configure": Configure,
    "drop": Drop,
    "send": Send,
    "send_bodies": SendBodies,
    "send_planned": SendWithOptions,
    "send_unique": SendUnique,
    "withdraw": Withdraw,
    "purge": Purge,
    "receive": Receive,
    "ack": Ack,
    "ack_runs": AckRanges,
    "ack_ranges": AckReceiptRanges,
    "nack": Nack,
    "fail": Fail,
    "reject": Reject,
    "release": Release,
    "extend": Extend,
    "redrive": Redrive,
    "drop_dead": DropDead,
    "expire": Expire,
    "set_clock": SetClock,
    "restore": Restore,
    "pause": Pause,
    "resume": Resume,
    "change_key": ChangeKey,
    "promote": Promote,
    "cancel": Cancel,
    "trim_history": TrimHistory,
    "mark_backup": MarkBackup,
    "ack_results": AckWithResults,
    "ack_ranges_results": AckRangesWithResults,
    "reject_results": RejectWithResults,
    "start": Start,
    "cancel_tasks": CancelTasks,
    "set_tombstones": SetTombstones,
    "hold_deliveries": HoldDeliveries,
    "trim_records": TrimRecords,
    "refuse_results": RefuseResults,
    "restore_records": RestoreRecords,
}


# --- results ------------------------------------------------------------------------------


class Sent(msgspec.Struct, frozen=True, gc=False):
    """The result of a send. Its messages have consecutive sequence numbers starting at `first`."""

    first: int


class SentWithOptions(msgspec.Struct, frozen=True, gc=False):
    """The result of `SendWithOptions`: each message's sequence number, in request order.

    A message that is skipped as a duplicate gets the sequence number of the original message.
    """

    sequences: tuple[int, ...]
    duplicates: tuple[int, ...] = ()
    """The positions in the request of the messages that were duplicates."""


class Restored(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """The result of `Restore`, with the position reached and what the queue now holds."""

    added: int
    position: int
    messages: int
    dead: int
    history_added: int = 0
    records_added: int = 0
    cancelled: int = 0
    """How many messages were skipped for `is_cancelled`."""


class Marked(msgspec.Struct, frozen=True, gc=False):
    """A backup's mark on a partition."""

    began_ms: int
    """The log time at which the mark was created."""


DeadHeaders = tuple[tuple[str, str], ...]
"""The (name, value) pairs of the headers that dead-lettering adds to a message."""


class OnDisk(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Marks a message whose payload is in a file, which a state machine cannot read."""

    dead_headers: DeadHeaders | None = None
    """See `Failure.headers`."""


class Delivered(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A leased message in a receive result."""

    sequence: int
    deliveries: int
    body: bytes
    base64: bool = False
    headers: dict[str, str] | None = None
    key: str | None = None
    tries: int = 0
    """The attempt number: the count of deliveries, including this one, that the consumer did not
    release unprocessed.
    """
    token: int = 0
    """The fencing token of this delivery. It increases with every delivery in the partition, so a
    key's later message always has a higher token. It is 0 below feature level 3.
    """
    more: tuple[bytes, ...] = ()
    """Always empty. It keeps the positions of the later fields in the encoded array."""
    secret: int = 0
    """The random number in this delivery's receipt, or 0 if the receipt has none."""
    on_disk: OnDisk | None = None
    """If set, the body, headers and key are missing, and the queue service must read them."""
    lost_leases: int | None = None
    """See `Record.lost_leases`. None if this lease is not provisional."""
    interruptions: int = 0
    """See `Record.interruptions`. It is reported only with a provisional lease."""

    @property
    def receipt_number(self) -> int:
        """The last part of this delivery's receipt. See receipts.py."""
        return self.secret or self.deliveries


class Settled(msgspec.Struct, frozen=True, gc=False):
    """The result of an ack, nack, reject, release or extend.

    `stale` lists the deliveries whose lease had already ended, by their index in the request.
    """

    stale: tuple[int, ...] = ()


class Started(Settled, frozen=True, gc=False):
    """The result of `Start`. `stale` also lists the deliveries in `cancelled`."""

    cancelled: tuple[int, ...] = ()
    """The deliveries that have ended as cancelled instead of starting, by their index."""


class Cancelled(msgspec.Struct, frozen=True, gc=False):
    """The result of `CancelTasks`. It omits the messages that were not in the queue."""

    ended: tuple[int, ...] = ()
    """The sequence numbers of the waiting messages, which have ended."""
    leased: tuple[tuple[int, int], ...] = ()
    """(sequence number, delivery count) of each leased message. With `leased`, it is now marked."""
    more: bool = False
    """True if the keys have further messages. The caller must then send the command again."""


class Withdrawn(msgspec.Struct, frozen=True, gc=False):
    """The result of `Withdraw`: the messages that were not deleted, by their index in the request.

    `missing` lists those that were not found, and `leased` those that a consumer holds.
    """

    missing: tuple[int, ...] = ()
    leased: tuple[int, ...] = ()


class BulkResult(msgspec.Struct, frozen=True, gc=False):
    """The result of a purge, redrive or dead-letter drop: `count` messages were affected.

    If `more` is True, the command reached its limit, and the caller must send it again for the
    remaining messages. The caller passes `until` (a sequence number or a time) as that command's
    cutoff, so that messages that arrived after the first command are not affected.
    """

    count: int
    more: bool = False
    until: int = 0
