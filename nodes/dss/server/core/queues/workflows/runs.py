"""A run with its journal and gathers, and the link of a gather's children.

The order of each struct's fields is a disk format.
"""

import struct
from bisect import bisect_right
from collections.abc import Iterator
from hashlib import blake2b
from typing import Annotated, Final, NamedTuple

import msgspec

from dss.base.journals import ChildOutcome, GatherState
from dss.base.limits import KIB
from dss.base.task_ids import OWN_FRAMEWORKS, TaskKind

# The types of a journal's entries.
STEP: Final = 0
VALUE: Final = 1
"""The large value of the next entry. It is separate, so that a status need not read it."""
SIGNAL: Final = 2
PART: Final = 3
OUTCOMES: Final = 4

# The states of a child.
UNSENT: Final = 0
UNFINISHED: Final = 1
SUCCEEDED: Final = 2
FAILED: Final = 3
CANCELLED: Final = 4
KEEP_SUCCESSES: Final = bytes([UNSENT, UNSENT, SUCCEEDED]).ljust(256, bytes([UNSENT]))
"""A table for `translate`, which makes every child without a success unsent."""

# What ends the delay of a run's message.
AWAKE: Final = 0
AWAITS_CHILDREN: Final = 1
AWAITS_SIGNALS: Final = 2
"""The end of a gather wakes such a run too."""

GATHER_ID_BYTES: Final = 13
"""A child's key is its gather's id, followed by its index in three bytes."""
CHILD_MARK: Final = b"\xff\xff\xff"
"""The start of a gather's id. The id of any other task of a `Worker` starts with a time."""
SIGNAL_ID_BYTES: Final = 8
PAGE_BYTES: Final = 512 * KIB
"""A part or a page of outcomes is larger only if it has a single child."""
ENTRY: Final = struct.Struct("<QIB")
"""An entry's sequence number, its size, and its type."""
TIME: Final = struct.Struct("<Q")
"""The Unix time with which the payload of an entry starts."""

Key = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]


class Entry(NamedTuple):
    sequence: int
    size: int
    type: int


class Journal(msgspec.Struct, array_like=True, gc=False):
    """A list of payloads."""

    queue: str
    """The queue whose size includes the payloads."""
    entries: bytearray
    size: int

    @property
    def entry_count(self) -> int:
        return len(self.entries) // ENTRY.size

    def entries_from(self, position: int = 0) -> Iterator[Entry]:
        """Iterate over a copy of the entries."""
        return map(Entry._make, ENTRY.iter_unpack(self.entries[position * ENTRY.size :]))

    def entries_after(self, sequence: int) -> list[Entry]:
        def sequence_at(position: int) -> int:
            return int(ENTRY.unpack_from(self.entries, position * ENTRY.size)[0])

        return list(
            self.entries_from(bisect_right(range(self.entry_count), sequence, key=sequence_at))
        )

    def types(self) -> bytearray:
        return self.entries[ENTRY.size - 1 :: ENTRY.size]

    def append(self, entry: Entry) -> None:
        self.entries += ENTRY.pack(*entry)
        self.size += entry.size


class Part(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Some children of a gather that go to one queue and partition."""

    sequence: int
    """The entry that has their messages."""
    partition: int
    first: int
    """The index of one of them."""


class Gather(msgspec.Struct, array_like=True, gc=False):
    """The children of one step, as their parent knows them."""

    fail_fast: bool
    states: bytearray
    places: bytearray
    """For each child, the position of its queue in `queues`."""
    queues: list[tuple[str, int]]
    """The name and the incarnation of each queue."""
    parts: list[Part]
    """The parts of the current round."""
    unsent: int
    unfinished: int = 0
    round: int = 0
    is_cancelled: bool = False
    is_restored: bool = False
    """True if children may exist without a link, because `dss queue restore` has copied them."""
    ended_at_ms: int = 0

    @property
    def is_done(self) -> bool:
        return not self.unfinished and (self.is_cancelled or not self.unsent)

    @property
    def has_succeeded(self) -> bool:
        return self.is_done and self.states.count(SUCCEEDED) == len(self.states)

    def view(self) -> GatherState:
        total = len(self.states)
        first_unsent = self.states.find(UNSENT) if self.unsent else total
        return GatherState(total, self.unsent, first_unsent, self.round, self.is_done)


class Run(Journal, array_like=True, gc=False):
    """The state of a run besides its message."""

    incarnation: int
    """That of `queue`. Deleting a queue leaves its runs, which may be many, to the courier."""
    key: bytes
    writes: int = 0
    written_at_ms: int = 0
    delivery: int = 0
    """The message's delivery count at the last write."""
    step_entries: int = 0
    events: int = 0
    wakes: int = AWAKE
    until_ms: int = 0
    """The deadline of the last suspension, or 0."""
    redrives: int = 0
    is_cancelled: bool = False
    signal_ids: bytearray = msgspec.field(default_factory=bytearray)
    """The digest of each signal's `dedup_id`."""
    gathers: dict[str, Gather] = {}
    children: int = 0
    parts: int = 0
    """The number of PART entries."""
    salt: bytes = b""
    """Makes the ids of the run's gathers unique. It is empty until the first one."""
    parent: tuple[str, bytes] | None = None
    """The queue and the key of the run that has sent this one."""
    ended_at_ms: int = 0
    """When the message has ended, or 0. The run then only awaits its children and its timeline."""
    keep_ms: int = 0
    """How long the timeline is kept after that."""
    first_sequence: int = 0
    """If a new message continues the run, the sequence number by which its links know it."""

    @property
    def signal_count(self) -> int:
        return len(self.signal_ids) // SIGNAL_ID_BYTES

    @property
    def has_unfinished_children(self) -> bool:
        return any(gather.unfinished for gather in self.gathers.values())

    def gather_id(self, name: str) -> bytes:
        digest = bytearray(
            CHILD_MARK + digest_of(GATHER_ID_BYTES - len(CHILD_MARK), self.salt, name)
        )
        digest[6] &= 0x0F  # This digit of a task id says that the task is in no outbox.
        return bytes(digest)


class Parent(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The gather to which a link reports."""

    partition: Annotated[int, msgspec.Meta(ge=0)]
    sequence: int
    queue: str
    key: Key
    gather: str
    blocked: tuple[bytes, ...]
    """The `blocked_key` of each ancestor's queue, and of its key if that queue is ordered."""

    @property
    def address(self) -> tuple[int, int]:
        return self.partition, self.sequence


class Link(Journal, array_like=True, gc=False):
    """The children of a gather in one partition. Each entry is a page of their outcomes."""

    parent: Parent
    states: bytearray
    places: bytearray
    queues: list[tuple[str, int]]
    """See `Gather.places`."""
    fence: int
    """The lowest fence of a command that cannot be older than an earlier link of this gather."""
    round: int = 0
    unfinished: int = 0
    has_failures: bool = False
    """True if any child has ever ended without success, so that the parent may retry it."""
    ended_runs: dict[int, int] = {}
    """The sequence numbers of the journals that a retry continues, by the children's indexes."""

    @property
    def last_page(self) -> int:
        """The sequence number of the newest page, or 0."""
        return next(self.entries_from(self.entry_count - 1)).sequence if self.entries else 0

    def has_queue(self, name: str) -> bool:
        return any(queue == name for queue, _ in self.queues)


class OutcomePage(msgspec.Struct, frozen=True, array_like=True):
    round: int
    children: list[ChildOutcome]


def place_of(queues: list[tuple[str, int]], queue: str, incarnation: int) -> int:
    """Return the position of a queue in the list of a gather or a link, and add it if needed."""
    if (queue, incarnation) not in queues:
        queues.append((queue, incarnation))
    return queues.index((queue, incarnation))


def digest_of(size: int, *parts: bytes | str | int) -> bytes:
    return blake2b(msgspec.msgpack.encode(parts), digest_size=size).digest()


def blocked_key(queue: str, key_hash: int = 0) -> bytes:
    """Identify a key of an ordered queue, or without `key_hash` a queue."""
    return digest_of(8, queue, key_hash)


def child_key(gather_id: bytes, index: int) -> bytes:
    return gather_id + index.to_bytes(16 - GATHER_ID_BYTES)


def child_index(key: bytes) -> int:
    return int.from_bytes(key[GATHER_ID_BYTES:])


def is_child(kind: TaskKind | None, key: bytes) -> bool:
    """Return True for the task of a gather, even if its link has been closed."""
    return key.startswith(CHILD_MARK) and kind is not None and kind.framework in OWN_FRAMEWORKS


def timeline_key(run_key: bytes) -> bytes:
    """Return the key of the record that has an ended run's timeline."""
    return digest_of(16, "timeline", run_key)


def has_signal(signal_ids: bytes | bytearray, signal_id: bytes) -> bool:
    offset = signal_ids.find(signal_id)
    while offset > 0 and offset % SIGNAL_ID_BYTES:
        offset = signal_ids.find(signal_id, offset + 1)
    return offset >= 0


def state_of(outcome: ChildOutcome) -> int:
    """Return the state byte of an ended child."""
    if outcome.state == "succeeded":
        return SUCCEEDED
    return CANCELLED if outcome.state == "cancelled" else FAILED


def outcome_bytes(outcome: ChildOutcome) -> int:
    """Return about how much space an outcome takes in a page."""
    texts = (outcome.result or "") + (outcome.error or "")
    return 80 + (len(texts) if texts.isascii() else len(texts.encode()))
