"""The commands and results of a queue partition: plain structs, bounds included.

Bodies are bytes: of a JSON body exactly the bytes that the producer sent; of a base64 body the raw
bytes, with `base64` set. What must not live here: the state machine, HTTP's shapes (api/queues.py).
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import repeat
from typing import Annotated, ClassVar

import msgspec

from dss.base.limits import (
    BATCH_ITEMS_MAX,
    BODY_BYTES_MAX,
    DEAD_LETTER_HEADERS_ADDED,
    DEDUP_ID_CHARS_MAX,
    DEDUP_WINDOW_MS_DEFAULT,
    DEDUP_WINDOW_MS_MAX,
    DEDUP_WINDOW_MS_MIN,
    DELAY_MS_MAX,
    HEADER_CHARS_MAX,
    HEADERS_MAX,
    MESSAGE_PRIORITY_MAX,
    NAME_BYTES_MAX,
    QUEUE_BYTES_MAX,
    QUEUE_DELIVERIES_MAX,
    QUEUE_EXPIRES_MS_MIN,
    QUEUE_LENGTH_MAX,
    REASON_CHARS_MAX,
    RECEIVE_BYTES_MAX,
    VISIBILITY_MS_DEFAULT,
    VISIBILITY_MS_MAX,
)
from dss.core.machine import CommandCodec

Name = Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_BYTES_MAX)]
Body = Annotated[bytes, msgspec.Meta(max_length=BODY_BYTES_MAX)]
Key = Annotated[str, msgspec.Meta(max_length=NAME_BYTES_MAX)]
HeaderText = Annotated[str, msgspec.Meta(max_length=HEADER_CHARS_MAX)]
KeptHeaders = Annotated[
    dict[HeaderText, HeaderText], msgspec.Meta(max_length=HEADERS_MAX + DEAD_LETTER_HEADERS_ADDED)
]
"""Those that a message was sent with, and those that it got with its death."""
DelayMs = Annotated[int, msgspec.Meta(ge=0, le=VISIBILITY_MS_MAX)]
LongDelayMs = Annotated[int, msgspec.Meta(ge=0, le=DELAY_MS_MAX)]
TtlMs = Annotated[int, msgspec.Meta(ge=1, le=DELAY_MS_MAX)]
Priority = Annotated[int, msgspec.Meta(ge=0, le=MESSAGE_PRIORITY_MAX)]
DedupId = Annotated[str, msgspec.Meta(min_length=1, max_length=DEDUP_ID_CHARS_MAX)]
Reason = Annotated[str, msgspec.Meta(max_length=REASON_CHARS_MAX)]
VisibilityMs = Annotated[int, msgspec.Meta(ge=1, le=VISIBILITY_MS_MAX)]
BatchSize = Annotated[int, msgspec.Meta(ge=1, le=BATCH_ITEMS_MAX)]
Counter = Annotated[int, msgspec.Meta(ge=0)]


class QueueSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """What a user may set of a queue. Times in ms."""

    field_levels: ClassVar[dict[str, int]] = {
        "max_dead_letters": 3,
        "dead_letter_queue": 3,
        "ordered": 3,
        "dedup_window_ms": 3,
        "paused": 3,
        "expires_ms": 3,
        "max_bytes": 4,
    }
    """See core.machine.CommandCodec; counts for every command that has settings."""

    visibility_ms: Annotated[int, msgspec.Meta(ge=1, le=VISIBILITY_MS_MAX)] = VISIBILITY_MS_DEFAULT
    """How long a received message stays hidden when the receive does not say."""
    max_deliveries: Annotated[int, msgspec.Meta(ge=1, le=QUEUE_DELIVERIES_MAX)] = 20
    """After so many tries without an ack the message goes to the dead letters. A delivery that was
    released is no try."""
    max_length: Annotated[int, msgspec.Meta(ge=1, le=QUEUE_LENGTH_MAX)] = QUEUE_LENGTH_MAX
    """Messages kept, dead letters apart: beyond, sends are refused with `queue_full`."""
    max_dead_letters: Annotated[int, msgspec.Meta(ge=0, le=QUEUE_LENGTH_MAX)] = QUEUE_LENGTH_MAX
    """Beyond, the oldest dead letters are dropped: nobody's work stands still because nobody looks
    at old failures."""
    dead_letter_queue: Name | None = None
    """Where messages go that die, instead of this queue's own dead letters."""
    ordered: bool = False
    """At most one message of a key is leased, and nothing later of that key before it is done.
    Fixed when the queue is made."""
    dedup_window_ms: Annotated[
        int, msgspec.Meta(ge=DEDUP_WINDOW_MS_MIN, le=DEDUP_WINDOW_MS_MAX)
    ] = DEDUP_WINDOW_MS_DEFAULT
    """How long a `dedup_id` is remembered."""
    paused: bool = False
    """Nothing is delivered; everything else goes on."""
    expires_ms: Annotated[int, msgspec.Meta(ge=QUEUE_EXPIRES_MS_MIN, le=DELAY_MS_MAX)] | None = None
    """The queue is deleted, with its messages, when nobody has used it for so long."""
    max_bytes: Annotated[int, msgspec.Meta(ge=1, le=QUEUE_BYTES_MAX)] | None = None
    """The limit on the bodies, headers and keys of the queue's messages and dead letters. A send
    beyond it is refused with `queue_full`."""


# --- commands -----------------------------------------------------------------------------


class Message(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """What a producer sent. It is kept as it is until the ack."""

    body: Body
    base64: bool = False
    headers: KeptHeaders | None = None
    key: Key | None = None
    delay_ms: DelayMs = 0


class Planned(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """A message with what only some have. `message.delay_ms` is 0."""

    message: Message
    delay_ms: LongDelayMs = 0
    ttl_ms: TtlMs | None = None
    priority: Priority = 0
    dedup_id: DedupId | None = None


class Configure(msgspec.Struct, frozen=True, omit_defaults=True):
    """Bring a queue to this version. An older incarnation or version changes nothing."""

    queue: Name
    incarnation: Counter
    version: Counter
    settings: QueueSettings


class Drop(msgspec.Struct, frozen=True, omit_defaults=True):
    """Delete a queue and its messages, unless a newer incarnation has taken the name."""

    queue: Name
    incarnation: Counter


class Send(msgspec.Struct, frozen=True, omit_defaults=True):
    """Add messages, all or none. `incarnation` is the queue that the producer's node knows."""

    queue: Name
    incarnation: Counter
    messages: Annotated[tuple[Message, ...], msgspec.Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]


class SendBodies(msgspec.Struct, frozen=True, omit_defaults=True):
    """As Send, of messages that have nothing but a body."""

    since_level: ClassVar[int] = 3

    queue: Name
    incarnation: Counter
    bodies: Annotated[list[Body], msgspec.Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]
    base64: bool = False

    def spelled_out(self) -> Send:
        """What does the same."""
        messages = map(Message, self.bodies, repeat(self.base64))
        return Send(self.queue, self.incarnation, tuple(messages))


class SendPlanned(msgspec.Struct, frozen=True, omit_defaults=True):
    """As Send. What repeats a `dedup_id` within the queue's window is not added again."""

    since_level: ClassVar[int] = 3

    queue: Name
    incarnation: Counter
    messages: Annotated[tuple[Planned, ...], msgspec.Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]


Sequences = Annotated[tuple[Counter, ...], msgspec.Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]


class Withdraw(msgspec.Struct, frozen=True, omit_defaults=True):
    """Take messages back that nobody has."""

    since_level: ClassVar[int] = 3

    queue: Name
    sequences: Sequences


class Purge(msgspec.Struct, frozen=True, omit_defaults=True):
    """Take back all that nobody has, up to the sequence `through`, some of them at a time."""

    since_level: ClassVar[int] = 3

    queue: Name
    through: Counter | None = None
    """None: up to the newest one now; the answer says which that is."""


class Receive(msgspec.Struct, frozen=True, omit_defaults=True):
    """Lease up to `max` visible messages, oldest first, of `bytes_max` (but at least one): bodies,
    headers and keys."""

    queue: Name
    max: BatchSize = 1
    visibility_ms: VisibilityMs | None = None
    bytes_max: Annotated[int, msgspec.Meta(ge=1, le=RECEIVE_BYTES_MAX)] = RECEIVE_BYTES_MAX
    mark: Counter = 0
    """By which its asker knows it again in the log. No state depends on it, so that nodes of an
    older release may pass over it."""


Delivery = tuple[Counter, Counter]
"""(sequence, deliveries): which message, and the how-manieth delivery of it."""
Deliveries = Annotated[tuple[Delivery, ...], msgspec.Meta(min_length=1, max_length=BATCH_ITEMS_MAX)]


class Ack(msgspec.Struct, frozen=True, omit_defaults=True):
    queue: Name
    deliveries: Deliveries


class AckRuns(msgspec.Struct, frozen=True, omit_defaults=True):
    """As Ack, of first deliveries with sequences in a row: (the first one, how many) of each."""

    since_level: ClassVar[int] = 3

    queue: Name
    runs: Annotated[
        tuple[tuple[Counter, BatchSize], ...],
        msgspec.Meta(min_length=1, max_length=BATCH_ITEMS_MAX),
    ]

    def __post_init__(self) -> None:
        if sum(count for _, count in self.runs) > BATCH_ITEMS_MAX:
            raise ValueError(f"more than {BATCH_ITEMS_MAX} deliveries")

    def spelled_out(self) -> Ack:
        """What does the same."""
        rows = (range(first, first + count) for first, count in self.runs)
        return Ack(self.queue, tuple((sequence, 1) for row in rows for sequence in row))


class Nack(msgspec.Struct, frozen=True, omit_defaults=True):
    """Give messages back: visible again at once, or after `delay_ms`."""

    queue: Name
    deliveries: Deliveries
    delay_ms: DelayMs = 0


class Fail(msgspec.Struct, frozen=True, omit_defaults=True):
    """As Nack, with a longer delay, or a reason that is kept if this was the last try."""

    since_level: ClassVar[int] = 3

    queue: Name
    deliveries: Deliveries
    delay_ms: LongDelayMs = 0
    reason: Reason = ""


class Reject(msgspec.Struct, frozen=True, omit_defaults=True):
    """Messages are dead now, whatever tries they have left."""

    since_level: ClassVar[int] = 3

    queue: Name
    deliveries: Deliveries
    reason: Reason = ""


class Release(msgspec.Struct, frozen=True, omit_defaults=True):
    """Give back messages that nobody has begun with: visible again at once, and no try."""

    since_level: ClassVar[int] = 3

    queue: Name
    deliveries: Deliveries


class Extend(msgspec.Struct, frozen=True, omit_defaults=True):
    """The leases end `visibility_ms` from now, whatever was left of them."""

    queue: Name
    deliveries: Deliveries
    visibility_ms: VisibilityMs


class Redrive(msgspec.Struct, frozen=True, omit_defaults=True):
    """Send dead letters again: the named ones, or all that died until `until_ms`, some at a time.

    They keep their sequences, and their tries begin anew. Messages that the queue has as somebody's
    `dead_letter_queue` go back to where they died.
    """

    since_level: ClassVar[int] = 3

    queue: Name
    sequences: Annotated[tuple[Counter, ...], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] = ()
    until_ms: Counter | None = None
    """None: until now; the answer says which log time that is."""
    to: Name | None = None
    """Another queue, which is not ordered."""


class DropDead(msgspec.Struct, frozen=True, omit_defaults=True):
    """Forget dead letters: the named ones, or all that died until `until_ms`, some at a time."""

    since_level: ClassVar[int] = 3

    queue: Name
    sequences: Annotated[tuple[Counter, ...], msgspec.Meta(max_length=BATCH_ITEMS_MAX)] = ()
    until_ms: Counter | None = None


class Expire(msgspec.Struct, frozen=True, omit_defaults=True):
    """Internal: end the leases, delays and lives that are due at this entry's log time.

    It names nothing: what is due is decided by the state when it is applied, so that an ack or an
    extend before it in the log wins, and a late or repeated one does nothing.
    """


QUEUE_OPS: dict[str, type[msgspec.Struct]] = {
    "configure": Configure,
    "drop": Drop,
    "send": Send,
    "send_bodies": SendBodies,
    "send_planned": SendPlanned,
    "withdraw": Withdraw,
    "purge": Purge,
    "receive": Receive,
    "ack": Ack,
    "ack_runs": AckRuns,
    "nack": Nack,
    "fail": Fail,
    "reject": Reject,
    "release": Release,
    "extend": Extend,
    "redrive": Redrive,
    "drop_dead": DropDead,
    "expire": Expire,
}


def queue_codec() -> CommandCodec:
    """The codec of partition groups."""
    return CommandCodec(QUEUE_OPS)


# --- results ------------------------------------------------------------------------------


class Sent(msgspec.Struct, frozen=True, gc=False):
    """The messages of a send have the sequences `first`, `first` + 1, …"""

    first: int


class SentPlanned(msgspec.Struct, frozen=True, gc=False):
    """The sequence of each message, in order; of a duplicate, that of the first one."""

    sequences: tuple[int, ...]
    duplicates: tuple[int, ...] = ()
    """Positions."""


class Delivered(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One message as `receive` answers it, or the first one of a run."""

    sequence: int
    deliveries: int
    body: bytes
    base64: bool = False
    headers: dict[str, str] | None = None
    key: str | None = None
    tries: int = 0
    """Deliveries that were not released, this one included. 0: its node is of a release that
    counts none, and each delivery is a try."""
    token: int = 0
    """Rises with every delivery in the partition, so also from one message of a key to the next. 0:
    below feature level 3."""
    more: Sequence[bytes] = ()
    """The bodies of the run's other messages. Their sequences and tokens count on from this one's,
    and all else is the same."""

    def part(self, begin: int, end: int) -> Delivered:
        """Of the run's messages, at least one."""
        return msgspec.structs.replace(
            self,
            sequence=self.sequence + begin,
            body=self.more[begin - 1] if begin else self.body,
            token=self.token + begin,
            more=self.more[begin : end - 1] or (),
        )

    def singly(self) -> list[Delivered]:
        """One for each message."""
        return [
            Delivered(
                self.sequence + at, self.deliveries, body, self.base64, self.headers, self.key,
                self.tries, self.token + at,
            )
            for at, body in enumerate((self.body, *self.more))
        ]  # fmt: skip


class Settled(msgspec.Struct, frozen=True, gc=False):
    """Of what names deliveries: the positions of those that were stale."""

    stale: tuple[int, ...] = ()


class Withdrawn(msgspec.Struct, frozen=True, gc=False):
    """The positions that were not withdrawn: there is no such message, or somebody has it."""

    missing: tuple[int, ...] = ()
    leased: tuple[int, ...] = ()


class Counted(msgspec.Struct, frozen=True, gc=False):
    """So many messages; `more`: there are others, ask again with `until`."""

    count: int
    more: bool = False
    until: int = 0
