"""The types and state shared by the parts of the queue service."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import repeat
from typing import Any, Final, overload

import msgspec

from dss.base.errors import Invalid
from dss.config.nodes import NodeConfig
from dss.core.queues.commands import Message, MessageWithOptions
from dss.services.metadata.view import MetadataView
from dss.services.queues.admin.dead_letters import Letters
from dss.services.queues.admin.maintenance import Maintenance
from dss.services.queues.levels import Levels
from dss.services.queues.polls import Polls
from dss.services.queues.registry import Registry
from dss.services.queues.replicas.partitions import Partitions
from dss.services.queues.scheduler import Scheduler
from dss.services.queues.send.admission import Admission
from dss.transport.ports import Transport

AnyMessage = Message | MessageWithOptions


def partition_key(message: AnyMessage) -> str | None:
    """Return the message's key or else its `dedup_id`, which is hashed to choose a partition.

    Return None if the message has neither, and so may go to any partition.
    """
    if isinstance(message, Message):
        return message.key
    return message.message.key if message.message.key is not None else message.dedup_id


class Outcome(msgspec.Struct, frozen=True, gc=False):
    """The result for one item of a batch request: a message, a receipt or a message id."""

    status: int
    body: Any = None
    """The error body if `status` >= 400. For a sent message, its (partition, sequence number)."""
    duplicate: bool = False
    """True if the message was deduplicated. `body` then identifies the original message."""


DONE: Final = Outcome(200)


class Bodies(Sequence[Message]):
    """A batch of messages that have only a body. `Message` objects are created on access."""

    __slots__ = ("base64", "bodies")

    def __init__(self, bodies: list[bytes], base64: bool) -> None:
        self.bodies = bodies
        self.base64 = base64

    def __len__(self) -> int:
        return len(self.bodies)

    def __iter__(self) -> Iterator[Message]:
        return map(Message, self.bodies, repeat(self.base64))

    @overload
    def __getitem__(self, at: int) -> Message: ...
    @overload
    def __getitem__(self, at: slice) -> Bodies: ...
    def __getitem__(self, at: int | slice) -> Message | Bodies:
        if isinstance(at, slice):
            return Bodies(self.bodies[at], self.base64)
        return Message(self.bodies[at], self.base64)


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


class QueueBase:
    """The state and helpers shared by `QueueService` and its mixins."""

    def __init__(
        self,
        transport: Transport,
        view: MetadataView,
        partitions: Partitions,
        config: NodeConfig,
        admission: Admission,
    ) -> None:
        self.admission = admission
        self.partitions = partitions
        self.counts: dict[str, Counts] = {}
        self.polls = Polls(transport, lambda: view.queue_nodes)
        self._scheduler = Scheduler(partitions, self.polls)
        self._letters = Letters(transport, partitions)
        levels = Levels(transport, view, partitions, config)
        self._registry = Registry(transport, view, partitions, levels, config.node_id)
        self._maintenance = Maintenance(
            transport, partitions, view, self._registry, lambda: view.queue_nodes
        )

    async def _touch(self, name: str) -> None:
        """Check that the queue exists, and reset the idle timer that `expires_ms` depends on.

        Raises the same errors as `Registry.get`.
        """
        self._maintenance.used(await self._registry.get(name))

    def _counts_of(self, queue: str) -> Counts:
        counts = self.counts.get(queue)
        if counts is None:
            counts = self.counts[queue] = Counts()
        return counts

    def _group_by_partition(
        self, names: Sequence[str], parse: Callable[[str], tuple[int, ...]]
    ) -> tuple[list[Outcome], dict[int, PartitionItems]]:
        """Parse message ids or receipts, and group them by partition.

        Return (outcomes, groups). `outcomes` has an error for each malformed item, and a
        provisional success for every other item.
        """
        outcomes = [DONE] * len(names)
        groups: dict[int, PartitionItems] = {}
        count = self.partitions.count
        for position, text in enumerate(names):
            try:
                partition, *numbers = parse(text)
                if partition >= count:
                    raise Invalid(
                        f"{text!r} is not from this cluster, which has {count} partitions"
                    )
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
    if type(outcomes) is SentRange or outcomes.count(DONE) == len(outcomes):
        return len(outcomes)
    return len([one for one in outcomes if one.status < 400 and not one.duplicate])
