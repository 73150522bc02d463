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
from dss.core.queueing.sizes import PLAN_BYTES, metadata_size, reason_memory

QUEUES_LEVEL: Final = 3
"""The feature level that adds attempt counts, fencing tokens, and the time and cause of
dead-lettering. Snapshots below this level cannot store them.
"""
BACKLOG_LEVEL: Final = 4
"""From this feature level on, a message that expires after a failed attempt becomes a dead letter,
and small queues may exceed the partition's limits."""

READY: Final = 0
LEASED: Final = 1
DELAYED: Final = 2
DEAD: Final = 3
"""Used only in snapshots. In memory, a dead letter is a `DeadLetter` and has no state."""
GONE: Final = 4
"""A tombstone: the message has left the queue, but an index or timer may still refer to its record.
"""
BEHIND: Final = 5
"""In an ordered queue, the message is blocked behind an earlier message with the same key."""
STATES: Final = ("ready", "leased", "delayed", "dead", "gone", "behind")

NACKED: Final = 1
EXPIRED: Final = 2
REJECTED: Final = 3
TTL: Final = 4
CAUSES: Final = (None, "nacked", "expired", "rejected", "ttl")
"""Why a message was dead-lettered, by cause code. None means that the cause was not recorded, as
below QUEUES_LEVEL.
"""

DEAD_QUEUE: Final = "dss-dead-queue"
"""The header that names the original queue of a message in a dead-letter queue."""

NO_MESSAGE: Final = Message(b"")

_SPARSE_BYTES: Final = 512
"""A dict that uses more bytes per entry than this is at least three quarters empty."""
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


class Plan(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The optional delivery attributes of a stored message. Most messages have none."""

    not_before_ms: int = 0
    """The log time at which the message's delay ends. A message that is blocked behind its key gets
    a timer for this only once it is unblocked.
    """
    expires_ms: int = 0
    priority: int = 0
    moved: bool = False
    """True if the message failed in another queue and was moved to this dead-letter queue."""


def plan_of(priority: int, moved: bool) -> Plan | None:
    """Return the options of a message without a delay or TTL, or None if all are defaults."""
    return Plan(priority=priority, moved=moved) if priority or moved else None


class Record(msgspec.Struct, gc=False):
    """One stored message and its delivery state.

    `due_ms` is the log time at which the lease or delay ends. If the message has neither, it is the
    end of its TTL. 0 means that there is no timer.
    """

    sequence: int
    message: Message
    sent_ms: int
    state: int = READY
    due_ms: int = 0
    deliveries: int = 0
    """The number of deliveries so far. It is part of each receipt, so it never decreases."""
    tries: int = 0
    """The number of attempts: deliveries that were not released. `max_deliveries` limits it."""
    plan: Plan | None = None

    def __lt__(self, other: Record | Run) -> bool:
        """Treat all records as equal, so that a tie in a heap does not raise TypeError.

        A tie occurs when a redriven message meets the tombstone with its own sequence number.
        """
        return False


class Run(msgspec.Struct, gc=False):
    """Body-only messages with consecutive sequence numbers, stored as one record.

    They are either all READY and never delivered, or all LEASED for the first time. See batches.py.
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

    plan: ClassVar[None] = None

    def __lt__(self, other: Record | Run) -> bool:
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

    def behead(self, count: int) -> Run:
        """Remove up to `count` messages from the front, and return them as a new batch."""
        if count >= len(self.bodies):
            bodies, size, self.bodies = self.bodies, self.size, []
        else:
            bodies = self.bodies[:count]
            size = sum(map(len, bodies))
            del self.bodies[:count]
        head = Run(self.sequence, bodies, size, self.base64, self.sent_ms, self.state, self.due_ms)
        self.sequence += len(bodies)
        self.size -= size
        return head


class Letter(msgspec.Struct, frozen=True, gc=False):
    """A message that was rejected or ran out of attempts, with the details of its failure."""

    sequence: int
    message: Message
    sent_ms: int
    deliveries: int
    tries: int
    priority: int = 0
    died_ms: int = 0
    """The log time at which the message was dead-lettered. It is 0 below QUEUES_LEVEL."""
    cause: int = 0
    reason: str = ""
    moved: bool = False
    """True if the message had already been moved to a dead-letter queue, and failed there too."""


class Queue:
    """One queue's messages in this partition."""

    __slots__ = (
        "alive",
        "bytes",
        "counters",
        "counts",
        "dead",
        "fresh",
        "gone",
        "heads",
        "ids",
        "incarnation",
        "lines",
        "metadata_bytes",
        "metadata_memory",
        "moved",
        "name",
        "records",
        "returned",
        "settings",
        "urgent",
        "version",
    )

    def __init__(self, name: str, incarnation: int, version: int, settings: QueueSettings) -> None:
        self.name = name
        self.incarnation = incarnation
        self.version = version
        self.settings = settings
        self.records: dict[int, Record | Run] = {}
        """The messages by sequence number, in insertion order. A redriven message comes after newer
        ones. A record batch appears once for each of its messages.
        """
        self.counts = [0] * len(STATES)
        """The number of messages in each state."""
        self.fresh: deque[Record | Run] = deque()
        """A FIFO of visible messages without options, in sequence order. It holds those that have
        been visible since they were sent, or since the indexes were last rebuilt.
        """
        self.returned: list[tuple[int, Record | Run]] = []
        """A heap, by sequence number, of all other visible messages without a priority."""
        self.urgent: list[tuple[int, int, Record]] = []
        """A heap of the visible messages with a priority, as (-priority, sequence, record)."""
        self.lines: dict[str, list[tuple[int, Record]]] | None = {} if settings.ordered else None
        """For each key that has messages, a heap of those blocked behind its first message. None if
        the queue is not ordered.
        """
        self.heads: dict[str, Record] = {}
        """The first message of each key in `key_queues`."""
        self.gone = 0
        """The number of GONE records in `fresh`, `requeued`, `by_priority` and `key_queues`."""
        self.dead: dict[int, Letter] = {}
        """The dead letters by sequence number, in the order in which they were dead-lettered."""
        self.moved: dict[str, dict[int, Record]] = {}
        """The messages moved here as dead letters, by original queue and in order of arrival."""
        self.ids: dict[str, tuple[int, int]] = {}
        """dedup_id -> (sequence, log time of the send), oldest first. Some may have expired."""
        self.bytes = 0
        """The total length of all bodies, including those of dead letters."""
        self.metadata_bytes = 0
        """The length of all keys and headers, including those of dead letters."""
        self.metadata_memory = 0
        """The estimated memory of all keys, headers, options and dead letters' reasons."""
        self.counters = Counters()
        self.alive = True
        """False once the queue is deleted. Its remaining timers are then ignored."""

    def singly(self, newest: bool = False) -> Iterator[Record]:
        """Yield a read-only record per message, in insertion order or, if `newest`, in reverse."""
        for sequence, one in reversed(self.records.items()) if newest else self.records.items():
            yield one.record(sequence) if isinstance(one, Run) else one

    def distinct(self) -> Iterator[Record | Run]:
        """Yield each record and each record batch once."""
        return (one for sequence, one in self.records.items() if one.sequence == sequence)

    def count_metadata(self, item: Record | Letter, sign: int) -> int:
        """Add (`sign` 1) or remove (-1) a message's metadata. Return the change in memory."""
        size, memory = metadata_size(item.message, ordered=self.lines is not None)
        if isinstance(item, Letter):
            memory += reason_memory(item.reason)
        elif item.plan is not None:
            memory += PLAN_BYTES
        memory *= sign
        self.metadata_bytes += sign * size
        self.metadata_memory += memory
        return memory

    def shrink(self) -> None:
        """Copy the dicts that have become sparse: a dict keeps its table when entries leave."""
        self.records, self.dead = _shrunk(self.records), _shrunk(self.dead)
        if self.lines is not None:
            self.lines, self.heads = _shrunk(self.lines), _shrunk(self.heads)

    def free(self) -> None:
        """Free the messages of a deleted queue, which the partition's timers still refer to."""
        for record in self.distinct():
            if isinstance(record, Run):
                record.bodies = []
            else:
                record.message = NO_MESSAGE
        for container in (self.records, self.fresh, self.returned, self.urgent, self.heads):
            container.clear()
        self.lines, self.dead, self.moved, self.ids = None, {}, {}, {}

    def note_moved(self, record: Record) -> None:
        """Index a message that was moved to this dead-letter queue under its original queue."""
        self.moved.setdefault(origin_of(record.message), {})[record.sequence] = record

    def forget_moved(self, record: Record) -> None:
        """Remove a record from the `moved` index, if present. Its message must still be set."""
        if record.plan is not None and record.plan.moved:
            origin = origin_of(record.message)
            del self.moved[origin][record.sequence]
            if not self.moved[origin]:
                del self.moved[origin]

    def drop_gone(self) -> None:
        """Pop leading tombstones, so that removing messages in order needs no index rebuild."""
        while self.fresh and self.fresh[0].state == GONE:
            self.fresh.popleft()
            self.gone -= 1
        while self.returned and self.returned[0][1].state == GONE:
            heappop(self.returned)
            self.gone -= 1

    def line_up(self) -> None:
        """Rebuild the delivery-order and per-key indexes from `records`, without tombstones."""
        self.gone = 0
        ready = [record for record in self.distinct() if record.state == READY]
        ready.sort(key=_sequence)
        self.fresh = deque(record for record in ready if record.plan is None)
        planned = [
            (one, one.plan) for one in ready if one.plan is not None and isinstance(one, Record)
        ]
        self.returned = [(one.sequence, one) for one, plan in planned if not plan.priority]
        self.urgent = [
            (-plan.priority, one.sequence, one) for one, plan in planned if plan.priority
        ]
        heapify(self.urgent)
        if self.lines is not None:
            self.lines = _lines(self.singly())  # An ordered queue has no record batches.
            self.heads = {
                record.message.key: record
                for record in self.singly()
                if record.message.key is not None and record.state != BEHIND
            }


def origin_of(message: Message) -> str:
    """Return the original queue of a message that was moved to a dead-letter queue."""
    return (message.headers or {}).get(DEAD_QUEUE, "")


def _shrunk(table: dict[_Key, _Value]) -> dict[_Key, _Value]:
    return dict(table) if getsizeof(table) > _SPARSE_BYTES * (len(table) + 8) else table


def _sequence(record: Record | Run) -> int:
    return record.sequence


def _lines(records: Iterable[Record]) -> dict[str, list[tuple[int, Record]]]:
    lines: dict[str, list[tuple[int, Record]]] = {}
    for record in records:
        if record.message.key is not None:
            line = lines.setdefault(record.message.key, [])
            if record.state == BEHIND:
                line.append((record.sequence, record))
    for line in lines.values():
        heapify(line)
    return lines
