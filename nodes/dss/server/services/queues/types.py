"""The types that the parts of the queue service and the API share, and their helpers."""

from collections.abc import Callable, Iterator, Sequence
from itertools import repeat
from typing import Any, Final, overload

import msgspec

from dss.base.errors import Invalid, NotFound
from dss.base.task_ids import ID_HEADER
from dss.server.core.queues.commands import Delivered, Message, MessageWithOptions

AnyMessage = Message | MessageWithOptions


def partition_key(message: AnyMessage) -> str | None:
    """Return the message's key or else its `dedup_id`, which is hashed to choose a partition.

    Return None if the message has neither, and so may go to any partition.
    """
    if isinstance(message, Message):
        return message.key
    content = message.message
    if content.key is not None:
        return content.key
    if message.is_rerun and content.headers:  # All reruns of a task must meet in one partition.
        return content.headers.get(ID_HEADER)
    return message.dedup_id


def with_delivery_options(message: AnyMessage) -> MessageWithOptions:
    """Return a message in the form that can have delivery options."""
    if isinstance(message, MessageWithOptions):
        return message
    delay_ms = message.delay_ms
    if delay_ms:
        message = msgspec.structs.replace(message, delay_ms=0)
    return MessageWithOptions(message, delay_ms=delay_ms)


class Outcome(msgspec.Struct, frozen=True, gc=False):
    """The result for one item of a batch request: a message, a receipt or a message id."""

    status: int
    body: Any = None
    """The error body if `status` >= 400. For a sent message, its (partition, sequence number)."""
    duplicate: bool = False
    """True if the message was deduplicated. `body` then identifies the original message."""


DONE: Final = Outcome(200)


class SentRange(Sequence[Outcome]):
    """The outcomes of a batch of messages sent to one partition. Each is created on access."""

    __slots__ = ("partition", "sequences")

    def __init__(self, partition: int, sequences: range) -> None:
        self.partition = partition
        self.sequences = sequences

    def __len__(self) -> int:
        return len(self.sequences)

    def __iter__(self) -> Iterator[Outcome]:
        return map(Outcome, repeat(200), zip(repeat(self.partition), self.sequences))

    @overload
    def __getitem__(self, at: int) -> Outcome: ...
    @overload
    def __getitem__(self, at: slice) -> SentRange: ...
    def __getitem__(self, at: int | slice) -> Outcome | SentRange:
        if isinstance(at, slice):
            return SentRange(self.partition, self.sequences[at])
        return Outcome(200, (self.partition, self.sequences[at]))


PartitionItems = list[tuple[int, tuple[int, ...]]]
"""The message ids or receipts of a request that belong to one partition. Each item is (position in
the request, numbers), where the numbers are (sequence,) for an id and (sequence, receipt number)
for a receipt.
"""


class Counts:
    """Operation counts for one queue on this node, since the process started."""

    __slots__ = (
        "acked", "extended", "nacked", "received", "redelivered", "rejected", "released", "sent",
    )  # fmt: skip

    def __init__(self) -> None:
        self.sent = self.received = self.redelivered = 0
        self.acked = self.nacked = self.rejected = self.released = self.extended = 0


def group_by_partition(
    names: Sequence[str], parse: Callable[[str], tuple[int, ...]], count: int
) -> tuple[list[Outcome], dict[int, PartitionItems]]:
    """Parse message ids or receipts, and group them by the cluster's `count` partitions.

    Return (outcomes, groups). `outcomes` has an error for each malformed item, and a provisional
    success for every other item.
    """
    outcomes = [DONE] * len(names)
    groups: dict[int, PartitionItems] = {}
    for position, text in enumerate(names):
        try:
            partition, *numbers = parse(text)
            if partition >= count:
                raise Invalid(f"{text!r} is not from this cluster, which has {count} partitions")
        except Invalid as error:
            outcomes[position] = Outcome(error.status, error.body())
            continue
        groups.setdefault(partition, []).append((position, tuple(numbers)))
    return outcomes, groups


def set_outcomes(outcomes: list[Outcome], group: PartitionItems, outcome: Outcome) -> None:
    """Set the outcome of every item in `group`."""
    for position, _ in group:
        outcomes[position] = outcome


def count_succeeded(outcomes: Sequence[Outcome]) -> int:
    """Count the successful outcomes, excluding deduplicated sends."""
    if type(outcomes) is SentRange:
        return len(outcomes.sequences)
    if outcomes.count(DONE) == len(outcomes):
        return len(outcomes)
    return len([one for one in outcomes if one.status < 400 and not one.duplicate])


class Leased(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A message that was leased from `partition`."""

    partition: int
    delivered: Delivered


def as_kind[Kind](kind: type[Kind], body: Any) -> Kind:
    """Return a result body as `kind`, converting it if it was decoded from a peer's response."""
    return body if isinstance(body, kind) else msgspec.convert(body, kind)


def unknown_queue(name: str) -> NotFound:
    """Return the 404 error for a queue that does not exist."""
    error = NotFound(f"queue {name!r} does not exist: create it with PUT /v1/queues/{name}")
    error.code = "unknown_queue"
    return error
