"""What a partition keeps of a message, of a dead letter and of a queue.

What must not live here: what commands do to them (the machine's parts), their bytes (snapshots.py).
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
"""From this feature level on a partition knows all that is here. Below, a snapshot can tell neither
tries from deliveries nor when and why a dead letter died, and deliveries have no tokens."""
BACKLOG_LEVEL: Final = 4
"""From this feature level on, a message that expires after a failed attempt becomes a dead letter,
and small queues may exceed the partition's limits."""

READY: Final = 0
LEASED: Final = 1
DELAYED: Final = 2
DEAD: Final = 3
"""Only in snapshots: a dead letter is a Letter."""
GONE: Final = 4
"""Done, dead or taken back; only heaps and lines that it stood in still know the record."""
BEHIND: Final = 5
"""In an ordered queue: an earlier message of its key is not done yet."""
STATES: Final = ("ready", "leased", "delayed", "dead", "gone", "behind")

NACKED: Final = 1
EXPIRED: Final = 2
REJECTED: Final = 3
TTL: Final = 4
CAUSES: Final = (None, "nacked", "expired", "rejected", "ttl")
"""How the last try of a dead letter ended. None: it died below QUEUES_LEVEL."""

DEAD_QUEUE: Final = "dss-dead-queue"
"""The header that says where a message died which came to a `dead_letter_queue`."""

NO_MESSAGE: Final = Message(b"")

_SPARSE_BYTES: Final = 512
"""A dict that takes more per entry is at least three quarters empty."""
_Key = TypeVar("_Key")
_Value = TypeVar("_Value")


class Counters(msgspec.Struct, array_like=True, gc=False):
    """What has happened to a queue in this partition since it was made (part of the state)."""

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
    """Messages whose `ttl_ms` was over."""
    withdrawn: int = 0
    redriven: int = 0
    """Dead letters sent again."""
    dropped: int = 0
    """Dead letters forgotten."""
    duplicates: int = 0


class Plan(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What only some messages have."""

    not_before_ms: int = 0
    """A delay that has not begun to count, as an earlier message of the key is not done."""
    expires_ms: int = 0
    priority: int = 0
    moved: bool = False
    """It died in another queue, and came here as its `dead_letter_queue`."""


def plan_of(priority: int, moved: bool) -> Plan | None:
    """Of a message that has neither a delay nor a life."""
    return Plan(priority=priority, moved=moved) if priority or moved else None


class Record(msgspec.Struct, gc=False):
    """One message and where it stands.

    `due_ms` is when its lease or delay ends, or its life while it has neither; 0: never.
    """

    sequence: int
    message: Message
    sent_ms: int
    state: int = READY
    due_ms: int = 0
    deliveries: int = 0
    """Numbers them, and so names each one's receipt: it only rises."""
    tries: int = 0
    """Deliveries that were not released: what `max_deliveries` bounds."""
    plan: Plan | None = None

    def __lt__(self, other: Record | Run) -> bool:
        """No order: in heaps a record may meet the one that was here under its sequence before."""
        return False


class Run(msgspec.Struct, gc=False):
    """Mere bodies with sequences in a row: all READY and never delivered, or all LEASED for the
    first time. See runs.py."""

    sequence: int
    """Of the first one."""
    bodies: list[bytes]
    size: int
    """Of all bodies."""
    base64: bool
    sent_ms: int
    state: int = READY
    due_ms: int = 0

    plan: ClassVar[None] = None

    def __lt__(self, other: Record | Run) -> bool:
        """As a Record's."""
        return False

    @property
    def deliveries(self) -> int:
        return int(self.state == LEASED)

    def sequences(self) -> range:
        return range(self.sequence, self.sequence + len(self.bodies))

    def record(self, sequence: int) -> Record:
        """What one of its messages would be by itself."""
        message, tries = (
            Message(self.bodies[sequence - self.sequence], self.base64),
            self.deliveries,
        )
        return Record(sequence, message, self.sent_ms, self.state, self.due_ms, tries, tries)

    def behead(self, count: int) -> Run:
        """It loses up to `count` messages at its beginning: they are a run of their own."""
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
    """A dead letter."""

    sequence: int
    message: Message
    sent_ms: int
    deliveries: int
    tries: int
    priority: int = 0
    died_ms: int = 0
    """0: below QUEUES_LEVEL."""
    cause: int = 0
    reason: str = ""
    moved: bool = False
    """As Plan.moved: this is its second death."""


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
        """By sequence; those that came back from the dead stand behind younger ones."""
        self.counts = [0] * len(STATES)
        """Of the records, by state."""
        self.fresh: deque[Record | Run] = deque()
        """Visible, without a plan, by sequence: what was never anything else, and what stood so
        when the queue was last lined up."""
        self.returned: list[tuple[int, Record | Run]] = []
        """A heap of the other visible ones without a priority, by sequence."""
        self.urgent: list[tuple[int, int, Record]] = []
        """A heap of those with one: (-priority, sequence, record)."""
        self.lines: dict[str, list[tuple[int, Record]]] | None = {} if settings.ordered else None
        """Of an ordered queue: who stands behind the first message of a key, a heap by sequence.
        Every key that has a message is here."""
        self.heads: dict[str, Record] = {}
        """The first message of each key in `lines`."""
        self.gone = 0
        """Records in `fresh`, `returned`, `urgent` and `lines` that are GONE."""
        self.dead: dict[int, Letter] = {}
        """By sequence, the longest dead first."""
        self.moved: dict[str, dict[int, Record]] = {}
        """Those of the records whose plan says `moved`: by the queue where they died, in the order
        in which they came."""
        self.ids: dict[str, tuple[int, int]] = {}
        """dedup_id -> (sequence, log time), the oldest first; some are over."""
        self.bytes = 0
        """Of all bodies, the dead letters' too."""
        self.metadata_bytes = 0
        """The length of all keys and headers, including those of dead letters."""
        self.metadata_memory = 0
        """The estimated memory of all keys, headers, plans and dead letters' reasons."""
        self.counters = Counters()
        self.alive = True
        """False once dropped: what the due heap still holds of it is void."""

    def singly(self, newest: bool = False) -> Iterator[Record]:
        """A record for each message, to be read only, in the order of `records` or against it."""
        for sequence, one in reversed(self.records.items()) if newest else self.records.items():
            yield one.record(sequence) if isinstance(one, Run) else one

    def distinct(self) -> Iterator[Record | Run]:
        """Of `records`, each run once."""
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
        """It comes to the queue, and its plan says `moved`."""
        self.moved.setdefault(origin_of(record.message), {})[record.sequence] = record

    def forget_moved(self, record: Record) -> None:
        """It leaves the queue, if it is one of them. Its message is still there."""
        if record.plan is not None and record.plan.moved:
            origin = origin_of(record.message)
            del self.moved[origin][record.sequence]
            if not self.moved[origin]:
                del self.moved[origin]

    def drop_gone(self) -> None:
        """Those in front of the lines: what leaves in order needs no new line-up."""
        while self.fresh and self.fresh[0].state == GONE:
            self.fresh.popleft()
            self.gone -= 1
        while self.returned and self.returned[0][1].state == GONE:
            heappop(self.returned)
            self.gone -= 1

    def line_up(self) -> None:
        """Who stands where follows from the records alone."""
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
            self.lines = _lines(self.singly())  # an ordered queue has no runs
            self.heads = {
                record.message.key: record
                for record in self.singly()
                if record.message.key is not None and record.state != BEHIND
            }


def origin_of(message: Message) -> str:
    """Where a message died that was moved."""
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
