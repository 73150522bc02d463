"""What requests to queues share: the queue, its partitions, what became of each item."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import repeat
from typing import Any, Final, overload

import msgspec

from dss.base.errors import Invalid
from dss.core.queueing.commands import Message, Planned
from dss.services.metadata.view import MetadataView
from dss.services.queues.admission import Admission
from dss.services.queues.partitions import Partitions
from dss.services.queues.registry import Registry
from dss.services.queues.upkeep import Upkeep
from dss.topology.nodes import NodeConfig
from dss.transport.ports import Transport

AnyMessage = Message | Planned


def partition_key(message: AnyMessage) -> str | None:
    """Return the text that selects the message's partition, or None if any partition will do."""
    if isinstance(message, Message):
        return message.key
    return message.message.key if message.message.key is not None else message.dedup_id


class Outcome(msgspec.Struct, frozen=True, gc=False):
    """What became of one message of a batch, or of one receipt or id."""

    status: int
    body: Any = None
    """From 400 on `{code, message, …}`; of a sent message its (partition, sequence)."""
    duplicate: bool = False
    """A message with its `dedup_id` was there before: that is the one of `body`."""


DONE: Final = Outcome(200)


class Bodies(Sequence[Message]):
    """Messages that have nothing but a body, without an object for each."""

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


class SentInRow(Sequence[Outcome]):
    """The outcomes of messages that one partition has all taken, without an object for each."""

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
    def __getitem__(self, at: slice) -> SentInRow: ...
    def __getitem__(self, at: int | slice) -> Outcome | SentInRow:
        if isinstance(at, slice):
            return SentInRow(self.partition, self.sequences[at])
        return Outcome(200, (self.partition, self.sequences[at]))


Group = list[tuple[int, tuple[int, ...]]]
"""Of one partition: (position in the request, the numbers of an id or a receipt behind it)."""


class Counts:
    """What this node has done for one queue since the process started."""

    __slots__ = (
        "acked", "extended", "nacked", "received", "redelivered", "rejected", "released", "sent",
    )  # fmt: skip

    def __init__(self) -> None:
        self.sent = self.received = self.redelivered = 0
        self.acked = self.nacked = self.rejected = self.released = self.extended = 0


class QueueBase:
    """See the module. The parts of the service stand on it: settlements.py, sweeps.py."""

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
        self._registry = Registry(view, partitions, config.node_id)
        self._upkeep = Upkeep(transport, partitions, view, self._registry, lambda: view.queue_nodes)

    async def _use(self, name: str) -> None:
        """Somebody does something with the queue. Raises as Registry.get."""
        self._upkeep.used(await self._registry.get(name))

    def _count(self, queue: str) -> Counts:
        counts = self.counts.get(queue)
        if counts is None:
            counts = self.counts[queue] = Counts()
        return counts

    def _grouped(
        self, names: Sequence[str], parse: Callable[[str], tuple[int, ...]]
    ) -> tuple[list[Outcome], dict[int, Group]]:
        """Ids or receipts by partition; and the outcomes, already bad where a name is none."""
        outcomes = [DONE] * len(names)
        groups: dict[int, Group] = {}
        count = self.partitions.count
        for position, text in enumerate(names):
            try:
                partition, *numbers = parse(text)
                if partition >= count:
                    raise Invalid(f"{text!r} is not of this cluster: it has {count} partitions")
            except Invalid as error:
                outcomes[position] = Outcome(error.status, error.body())
                continue
            groups.setdefault(partition, []).append((position, tuple(numbers)))
        return outcomes, groups


def tell_all(outcomes: list[Outcome], group: Group, outcome: Outcome) -> None:
    """One outcome for everything of a partition."""
    for position, _ in group:
        outcomes[position] = outcome


def done(outcomes: Sequence[Outcome]) -> int:
    """How many were carried out; a repeated send is not."""
    if type(outcomes) is SentInRow or outcomes.count(DONE) == len(outcomes):
        return len(outcomes)
    return len([one for one in outcomes if one.status < 400 and not one.duplicate])
