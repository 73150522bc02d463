"""The in-memory form of a message, a dead letter and a queue within one partition.

`Queue.records` holds the messages. Three indexes give the delivery order of the visible ones:
`fresh`, `requeued` and `by_priority`. Deletion from these indexes is lazy: a removed record stays
there as a tombstone (state GONE) until it reaches the front or the indexes are rebuilt.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from heapq import heapify, heappop
from sys import getsizeof
from typing import ClassVar, Final, TypeVar

import msgspec

from dss.core.queueing.commands import Message, QueueSettings
from dss.core.queueing.sizes import OPTIONS_BYTES, metadata_size, reason_memory

QUEUES_LEVEL: Final = 3
"""The feature level that adds attempt counts, fencing tokens, and the time and cause of
dead-lettering. Snapshots below this level cannot store them.
"""
BACKLOG_LEVEL: Final = 4
"""The feature level from which two rules apply. First, a message whose TTL expires after a failed
attempt becomes a dead letter. Second, a queue with few messages may still accept sends when its
partition is full.
"""

READY: Final = 0
LEASED: Final = 1
DELAYED: Final = 2
DEAD: Final = 3
"""The state code of a dead letter, used only in snapshots. In memory, a dead letter is a
`DeadLetter` object, which has no state field.
"""
GONE: Final = 4
"""A tombstone: the message has left the queue, but an index or timer may still refer to its record.
"""
BEHIND: Final = 5
"""In an ordered queue, the message is blocked behind an earlier message with the same key."""
STATES: Final = ("ready", "leased", "delayed", "dead", "tombstones", "behind")

NACKED: Final = 1
EXPIRED: Final = 2
REJECTED: Final = 3
TTL: Final = 4
CAUSES: Final = (None, "nacked", "expired", "rejected", "ttl")
"""The name of each reason for dead-lettering, indexed by cause code. None means that the cause was
not recorded, which is the case below feature level 3.
"""

DEAD_QUEUE: Final = "dss-dead-queue"
"""The header that names the original queue of a message in a dead-letter queue."""

NO_MESSAGE: Final = Message(b"")

_SPARSE_BYTES: Final = 512
"""A dict that uses more bytes per entry than this is at least three quarters empty, so it is worth
copying to free memory.
"""
_Key = TypeVar("_Key")
_Value = TypeVar("_Value")


class Counters(msgspec.Struct, array_like=True, gc=False):
    """Cumulative event counts of one queue in this partition. They are replicated state."""

    sent: int = 0
    received: int = 0
    redelivered: int = 0
    acked: int = 0
    nacked: int = 0
    expired: int = 0
    dead_lettered: int = 0
    released: int = 0
    rejected: int = 0
    lapsed: int = 0
    """Messages deleted because their TTL expired. (`expired` counts visibility timeouts.)"""
    withdrawn: int = 0
    redriven: int = 0
    """Dead letters that were requeued."""
    dropped: int = 0
    """Dead letters that were deleted."""
    duplicates: int = 0


class DeliveryOptions(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The optional delivery attributes of a stored message. Most messages have none."""

    not_before_ms: int = 0
    """When the message's delay ends, on the leader's clock as recorded in the Raft log. A message
    that waits behind another with the same key gets its delay timer only once it is unblocked.
    """
    expires_ms: int = 0
    priority: int = 0
    moved: bool = False
    """True if the message failed in another queue and was moved to this dead-letter queue."""


def options_for(priority: int, moved: bool) -> DeliveryOptions | None:
    """Return `DeliveryOptions` with just these two fields, or None if neither is set.

    `moved` is True for a message that has been moved to a dead-letter queue.
    """
    return DeliveryOptions(priority=priority, moved=moved) if priority or moved else None


class Record(msgspec.Struct, gc=False):
    """One stored message and its delivery state.

    `due_ms` is when the message's lease or delay ends, on the leader's clock as recorded in the
    Raft log. If the message is neither leased nor delayed, `due_ms` is when its TTL expires. 0
    means that there is no timer.
    """

    sequence: int
    message: Message
    sent_ms: int
    state: int = READY
    due_ms: int = 0
    deliveries: int = 0
    """The number of deliveries so far. It is part of each receipt, so it never decreases."""
    tries: int = 0
    """The number of processing attempts, which `max_deliveries` limits. A delivery that the
    consumer releases unprocessed does not count.
    """
    options: DeliveryOptions | None = None

    def __lt__(self, other: Record | RecordBatch) -> bool:
        """Treat all records as equal, so that a tie in a heap does not raise TypeError.

        Heaps are ordered by sequence number. A tie occurs when a dead letter is requeued while the
        same message's earlier record, marked as removed, is still in the heap.
        """
        return False


class RecordBatch(msgspec.Struct, gc=False):
    """Consecutive messages without a key, headers or options, stored as one record.

    All its messages have the same state: either they have never been delivered (READY), or they are
    on their first delivery (LEASED). See batches.py.
    """

    sequence: int
    """The sequence number of the first message."""
    bodies: list[bytes]
    size: int
    """The total length of the bodies."""
    base64: bool
    sent_ms: int
    state: int = READY
    due_ms: int = 0

    options: ClassVar[None] = None

    def __lt__(self, other: Record | RecordBatch) -> bool:
        """Treat all records as equal, so that a tie in a heap does not raise TypeError."""
        return False

    @property
    def deliveries(self) -> int:
        return int(self.state == LEASED)

    def sequences(self) -> range:
        return range(self.sequence, self.sequence + len(self.bodies))

    def record(self, sequence: int) -> Record:
        """Return a new, equivalent `Record` for one message of the batch."""
        message, tries = (
            Message(self.bodies[sequence - self.sequence], self.base64),
            self.deliveries,
        )
        return Record(sequence, message, self.sent_ms, self.state, self.due_ms, tries, tries)

    def split_front(self, count: int) -> RecordBatch:
        """Remove up to `count` messages from the front, and return them as a new batch."""
        if count >= len(self.bodies):
            bodies, size, self.bodies = self.bodies, self.size, []
        else:
            bodies = self.bodies[:count]
            size = sum(map(len, bodies))
            del self.bodies[:count]
        head = RecordBatch(
            self.sequence, bodies, size, self.base64, self.sent_ms, self.state, self.due_ms
        )
        self.sequence += len(bodies)
        self.size -= size
        return head


class DeadLetter(msgspec.Struct, frozen=True, gc=False):
    """A message that was rejected or ran out of attempts, with the details of its failure."""

    sequence: int
    message: Message
    sent_ms: int
    deliveries: int
    tries: int
    priority: int = 0
    died_ms: int = 0
    """When the message was dead-lettered, on the leader's clock as recorded in the Raft log. It is
    0 below feature level 3.
    """
    cause: int = 0
    reason: str = ""
    moved: bool = False
    """True if the message had already been moved to a dead-letter queue, and failed there too."""


class Queue:
    """One queue's messages in this partition."""

    __slots__ = (
        "alive",
        "by_priority",
        "bytes",
        "counters",
        "counts",
        "dead",
        "dedup_ids",
        "fresh",
        "incarnation",
        "key_heads",
        "key_queues",
        "metadata_bytes",
        "metadata_memory",
        "moved",
        "name",
        "records",
        "requeued",
        "settings",
        "tombstones",
        "version",
    )

    def __init__(self, name: str, incarnation: int, version: int, settings: QueueSettings) -> None:
        self.name = name
        self.incarnation = incarnation
        self.version = version
        self.settings = settings
        self.records: dict[int, Record | RecordBatch] = {}
        """Maps sequence numbers to messages. The dict is in insertion order, so a requeued dead
        letter comes after newer messages. A `RecordBatch` appears once for each of its messages.
        """
        self.counts = [0] * len(STATES)
        """The number of messages in each state."""
        self.fresh: deque[Record | RecordBatch] = deque()
        """The main FIFO of visible messages, in sequence order. It holds only messages without
        delivery options. A message that becomes visible again later goes into `requeued` instead,
        until the indexes are rebuilt.
        """
        self.requeued: list[tuple[int, Record | RecordBatch]] = []
        """A heap, by sequence number, of the visible messages that have no priority and are not in
        the `fresh` FIFO, such as those that were nacked or delayed.
        """
        self.by_priority: list[tuple[int, int, Record]] = []
        """A heap of the visible messages with a priority, as (-priority, sequence, record)."""
        self.key_queues: dict[str, list[tuple[int, Record]]] | None = (
            {} if settings.ordered else None
        )
        """Maps each message key to a heap of the messages that are blocked behind that key's first
        message. None if the queue is not ordered.
        """
        self.key_heads: dict[str, Record] = {}
        """For each message key of an ordered queue, the one message that is not blocked by
        others.
        """
        self.tombstones = 0
        """The number of already removed messages that still have an entry in `fresh`, `requeued`,
        `by_priority` or `key_queues`.
        """
        self.dead: dict[int, DeadLetter] = {}
        """The dead letters by sequence number, in the order in which they were dead-lettered."""
        self.moved: dict[str, dict[int, Record]] = {}
        """The messages that were moved to this dead-letter queue. Maps the name of each original
        queue to its messages, in order of arrival.
        """
        self.dedup_ids: dict[str, tuple[int, int]] = {}
        """For each deduplication id, the (sequence number, send time) of the message that used it,
        oldest first. Some may have expired.
        """
        self.bytes = 0
        """The total length of all bodies, including those of dead letters."""
        self.metadata_bytes = 0
        """The length of all keys and headers, including those of dead letters."""
        self.metadata_memory = 0
        """The estimated memory of all keys, headers, options and dead letters' reasons."""
        self.counters = Counters()
        self.alive = True
        """False once the queue is deleted. Its remaining timers are then ignored."""

    def expanded(self, newest: bool = False) -> Iterator[Record]:
        """Yield a `Record` for every message, including those stored together in a `RecordBatch`.

        The order is insertion order, or the reverse if `newest` is set. The caller must not modify
        the records.
        """
        for sequence, one in reversed(self.records.items()) if newest else self.records.items():
            yield one.record(sequence) if isinstance(one, RecordBatch) else one

    def distinct(self) -> Iterator[Record | RecordBatch]:
        """Yield each `Record` and each `RecordBatch` (several messages stored together) once.

        `records` itself lists a batch repeatedly, under the sequence number of each of its
        messages.
        """
        return (one for sequence, one in self.records.items() if one.sequence == sequence)

    def count_metadata(self, item: Record | DeadLetter, sign: int) -> int:
        """Update the queue's size totals for a message's key and headers.

        `sign` is 1 when the message is added, and -1 when it is removed. Return the change in
        estimated memory, which also includes delivery options or a dead letter's failure reason.
        """
        size, memory = metadata_size(item.message, ordered=self.key_queues is not None)
        if isinstance(item, DeadLetter):
            memory += reason_memory(item.reason)
        elif item.options is not None:
            memory += OPTIONS_BYTES
        memory *= sign
        self.metadata_bytes += sign * size
        self.metadata_memory += memory
        return memory

    def shrink(self) -> None:
        """Copy the dicts that are mostly empty, because Python never shrinks a dict on deletion."""
        self.records, self.dead = _shrunk(self.records), _shrunk(self.dead)
        if self.key_queues is not None:
            self.key_queues, self.key_heads = _shrunk(self.key_queues), _shrunk(self.key_heads)

    def free(self) -> None:
        """Free a deleted queue's messages now, even though pending timers still refer to them."""
        for record in self.distinct():
            if isinstance(record, RecordBatch):
                record.bodies = []
            else:
                record.message = NO_MESSAGE
        for container in (
            self.records,
            self.fresh,
            self.requeued,
            self.by_priority,
            self.key_heads,
        ):
            container.clear()
        self.key_queues, self.dead, self.moved, self.dedup_ids = None, {}, {}, {}

    def index_moved(self, record: Record) -> None:
        """Add a message that was dead-lettered into this queue to the index `moved`.

        The index key is the name of the queue that the message came from.
        """
        self.moved.setdefault(origin_of(record.message), {})[record.sequence] = record

    def unindex_moved(self, record: Record) -> None:
        """Remove a message from `moved`, the index of messages dead-lettered into this queue.

        Do nothing if the message did not arrive that way. Call this before clearing
        `record.message`, because the index key (the original queue's name) is read from the
        message's headers.
        """
        if record.options is not None and record.options.moved:
            origin = origin_of(record.message)
            del self.moved[origin][record.sequence]
            if not self.moved[origin]:
                del self.moved[origin]

    def drop_tombstones(self) -> None:
        """Pop removed messages (tombstones) from the front of `fresh` and `requeued`.

        Those two indexes give the delivery order. As long as messages are removed in that order,
        this is enough to clear all tombstones without a rebuild.
        """
        while self.fresh and self.fresh[0].state == GONE:
            self.fresh.popleft()
            self.tombstones -= 1
        while self.requeued and self.requeued[0][1].state == GONE:
            heappop(self.requeued)
            self.tombstones -= 1

    def rebuild_indexes(self) -> None:
        """Rebuild the delivery-order and per-key indexes, dropping entries for removed messages."""
        self.tombstones = 0
        ready = [record for record in self.distinct() if record.state == READY]
        ready.sort(key=_sequence)
        self.fresh = deque(record for record in ready if record.options is None)
        with_options = [
            (one, one.options)
            for one in ready
            if one.options is not None and isinstance(one, Record)
        ]
        self.requeued = [
            (one.sequence, one) for one, options in with_options if not options.priority
        ]
        self.by_priority = [
            (-options.priority, one.sequence, one)
            for one, options in with_options
            if options.priority
        ]
        heapify(self.by_priority)
        if self.key_queues is not None:
            self.key_queues = _build_key_queues(
                self.expanded()
            )  # An ordered queue has no record batches.
            self.key_heads = {
                record.message.key: record
                for record in self.expanded()
                if record.message.key is not None and record.state != BEHIND
            }


def origin_of(message: Message) -> str:
    """Return the original queue of a message that was moved to a dead-letter queue."""
    return (message.headers or {}).get(DEAD_QUEUE, "")


def _shrunk(table: dict[_Key, _Value]) -> dict[_Key, _Value]:
    return dict(table) if getsizeof(table) > _SPARSE_BYTES * (len(table) + 8) else table


def _sequence(record: Record | RecordBatch) -> int:
    return record.sequence


def _build_key_queues(records: Iterable[Record]) -> dict[str, list[tuple[int, Record]]]:
    key_queues: dict[str, list[tuple[int, Record]]] = {}
    for record in records:
        if record.message.key is not None:
            blocked = key_queues.setdefault(record.message.key, [])
            if record.state == BEHIND:
                blocked.append((record.sequence, record))
    for blocked in key_queues.values():
        heapify(blocked)
    return key_queues
