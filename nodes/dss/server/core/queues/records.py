"""What a partition knows about a message without reading its payload."""

from typing import Final

import msgspec

from dss.base.slots import point
from dss.base.task_ids import TaskKind
from dss.server.core.queues.commands import DeadHeaders, Message
from dss.server.core.queues.reports import FailureReport
from dss.server.core.queues.task_records import KEY_HALVES

READY: Final = 0
LEASED: Final = 1
DELAYED: Final = 2
DEAD: Final = 3
ENDED: Final = 4
"""The state of every entry of a queue's history."""
BEHIND: Final = 5
"""In an ordered queue, the message is blocked behind an earlier message with the same key."""
STATES: Final = {
    READY: "ready",
    LEASED: "leased",
    DELAYED: "delayed",
    DEAD: "dead",
    BEHIND: "behind",
}

COUNTED: Final = 0
PROVISIONAL: Final = 1
"""A lease whose consumer has not started the message, so its expiry is not a failed attempt."""
FINAL_DELIVERY: Final = 2
"""A counted lease with `Extend.final_delivery`."""
DRAINING: Final = 4
"""A bit that `Extend.draining` adds to the kind of a counted lease."""
AT_MOST_ONCE: Final = 8
"""A bit that `Start.at_most_once` adds to the kind of a counted lease."""
UNCOUNTED_RECEIPT: Final = 2**63
"""A bit of `Record.late_receipt`: the lease has expired without counting as an attempt."""
WORKER_LOST_REASON: Final = (
    "WorkerLostError: the worker was lost while it ran the task, which must not run twice"
)

NACKED: Final = 1
EXPIRED: Final = 2
REJECTED: Final = 3
TTL: Final = 4
CAUSES: Final = (None, "nacked", "expired", "rejected", "ttl")
"""The name of each reason for dead-lettering, indexed by cause code. None means that the cause was
not recorded, which is the case below feature level 3.
"""
CAUSE_REASONS: Final = {
    "expired": "its worker crashed, was stopped or lost the lease",
    "nacked": "its consumer reported a failure without a reason",
    "rejected": "its consumer rejected it without a reason",
}
"""Describes a failure that has no reason of its own."""
UNKNOWN_MS: Final = -1
"""The `due_ms` of a dead letter whose time of failure was not recorded."""

DEAD_QUEUE: Final = "dss-dead-queue"
"""The header that names the original queue of a message in a dead-letter queue."""
DEAD_HEADERS: Final = (DEAD_QUEUE, "dss-dead-cause", "dss-dead-reason", "dss-dead-tries")
"""The headers added to a message when it moves to a dead-letter queue. Their number must equal
limits.DEAD_LETTER_HEADERS_ADDED.
"""

Origin = tuple[str, int]
"""A queue's name, and `Failure.incarnation`."""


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


class Failure(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """What is recorded about a message's last failure. Equal values are stored only once."""

    cause: int = 0
    reason: str = ""
    moved: bool = False
    """True if the message failed in another queue, and was moved to this dead-letter queue."""
    headers: DeadHeaders | None = None
    """The message's current DEAD_HEADERS, or None if it has never had any. A stored payload never
    changes, so these replace the payload's own headers of those names when the message is read.
    """
    incarnation: int = 0
    """The incarnation of a moved message's original queue, if that queue is ordered and has its own
    partitions. A later queue of that name may keep the message's key in another partition.
    """
    report: FailureReport | None = None

    @property
    def stored_fields(self) -> tuple[object, ...]:
        """The fields without `report`, which feature level 4 does not have."""
        return self.cause, self.reason, self.moved, self.headers, self.incarnation

    @property
    def is_exhausted(self) -> bool:
        """True if a consumer has rejected the message because it had no attempt left."""
        return self.report is not None and self.report.exhausted

    @property
    def origin(self) -> Origin:
        """The original queue of a message that was moved to a dead-letter queue."""
        return dict(self.headers or ()).get(DEAD_QUEUE, ""), self.incarnation


NO_FAILURE: Final = Failure()


class Record(msgspec.Struct, gc=False):
    """A copy of one message's row in a `MessageIndex`. Changing the copy does not change the row.

    Times are on the leader's clock as recorded in the Raft log, and 0 means none. Each field up to
    `kind_number` is a column of blocks.py, so the order of the fields is part of the disk format.
    """

    sequence: int
    sent_ms: int
    size: int
    """The length of the body."""
    metadata_size: int = 0
    """The length of the key and headers."""
    due_ms: int = 0
    """When the message's lease or delay ends. If it has neither, the end of its TTL. For a dead
    letter, the time at which it was dead-lettered.
    """
    receipt_number: int = 0
    """The number that a command must present to settle the lease, or 0 if the message is not
    leased. It must never appear in a response other than that of the receive.
    """
    tries: int = 0
    """The number of processing attempts, which `max_deliveries` limits. A delivery that the
    consumer releases unprocessed does not count.
    """
    priority: int = 0
    not_before_ms: int = 0
    """When the delay of a message in an ordered queue ends. A message that waits behind another
    with the same key gets its delay timer only once it is unblocked.
    """
    expires_ms: int = 0
    key: int = 0
    """A hash of the message's key (`key_hash`), or 0 if it has no key."""
    failure_id: int = 0
    """A hash of `failure`, or 0 if the message has none. The index sets it."""
    uncounted: int = 0
    """The deliveries that `tries` omits, because they were released or the count was reset. Unlike
    the delivery count itself, this is usually 0, so its column usually takes no memory.
    """
    visible_at_ms: int = 0
    """The Unix time at which the message's delay ends. From feature level 5, a new delay is stored
    here instead of in `due_ms` and `not_before_ms`, so that it also counts downtime.
    """
    lease_kind: int = COUNTED
    """COUNTED, PROVISIONAL or FINAL_DELIVERY. It is COUNTED while the message is not leased."""
    lost_leases: int = 0
    """The provisional leases that have expired, up to LOST_LEASES_MAX."""
    interruptions: int = 0
    """The attempts since the last nack that ended without an outcome, up to INTERRUPTIONS_MAX. Each
    may have crashed its consumer. They are counted from feature level 5.
    """
    started_at_ms: int = 0
    """The Unix time at which the last attempt has started. It needs a task id or a history."""
    outcome: int = 0
    """How an entry of the history has ended (endings.py). A leased message has CANCELLED here if it
    must end with its lease.
    """
    late_receipt: int = 0
    """The receipt number of the last lease, if that has expired. It is void during the next lease.
    Like `receipt_number`, it must never appear in a response.
    """
    task_high: int = 0
    task_low: int = 0
    """The halves of `task_key`."""
    kind_number: int = 0
    """The number of `kind` within its index, or 0 without a task id. The index sets it."""
    state: int = READY
    failure: Failure = NO_FAILURE
    kind: TaskKind | None = None

    @property
    def task_key(self) -> bytes | None:
        """The key of the message's task id, or None if it has none."""
        return KEY_HALVES.pack(self.task_high, self.task_low) if self.kind else None

    @property
    def must_not_rerun(self) -> bool:
        """True if the message is leased, and its consumer has started it with `at_most_once`."""
        return self.state == LEASED and bool(self.lease_kind & AT_MOST_ONCE)

    @property
    def deliveries(self) -> int:
        """The number of deliveries so far. A receipt may contain it, so it never decreases."""
        return self.tries + self.uncounted

    def discount_tries(self, count: int) -> None:
        """Lower the attempt count by `count`, without changing the delivery count."""
        self.tries -= count
        self.uncounted += count

    @property
    def died_ms(self) -> int:
        """When a dead letter was dead-lettered, or 0 if that was not recorded."""
        return max(0, self.due_ms)


def key_hash(key: str | None) -> int:
    """Return a 64-bit hash of a message key, or 0 for no key.

    Two keys with the same hash would share one order, which is stricter than each key needs.
    """
    return 0 if key is None else point(key.encode("utf-8", "surrogatepass")) or 1


def dead_headers_of(message: Message) -> DeadHeaders | None:
    """Return those DEAD_HEADERS that `message` contains, or None if it has none of them."""
    headers = message.headers
    if headers is None or headers.keys().isdisjoint(DEAD_HEADERS):
        return None
    return tuple((name, headers[name]) for name in DEAD_HEADERS if name in headers)


def with_dead_headers(message: Message, dead_headers: DeadHeaders | None) -> Message:
    """Return `message` with `dead_headers` in place of its own DEAD_HEADERS.

    None also removes them, because a payload that came from another replica may have stale ones.
    """
    if dead_headers is None and dead_headers_of(message) is None:
        return message
    own = {name: text for name, text in (message.headers or {}).items() if name not in DEAD_HEADERS}
    return msgspec.structs.replace(message, headers=own | dict(dead_headers or ()) or None)
