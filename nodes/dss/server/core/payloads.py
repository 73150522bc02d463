"""The boundary between a state machine and the files that store its message payloads.

A queue partition keeps only an index of its messages. Their payloads (body, headers and key) start
in a `PayloadBuffer`. A message that is consumed promptly never leaves the buffer. The engine spills
the others to files (engine/payloads.py).

A payload's address is its message's sequence number. Payloads never change, sequence numbers are
never reused, and a deleted message never returns. Any replica's copy of a payload is therefore as
good as any other, and replicas need not agree on which payloads they have spilled.
"""

from collections.abc import Iterable, Iterator, Sequence
from itertools import repeat, takewhile
from typing import Final, Protocol

from dss.server.core.machine import SnapshotData

Payloads = dict[int, bytes]
"""Encoded payloads by sequence number, in ascending order."""

BUFFER_ENTRY_BYTES: Final = 160
"""The memory of a buffered payload, apart from its content."""


class PayloadBuffer:
    """The payloads of one partition that are not in files yet.

    Attributes:
        spilled: the highest sequence number that has left the buffer. The payloads of all existing
            messages up to this number are in files.
        newest: the highest sequence number that was added.
        size: the total length of the buffered payloads.
    """

    def __init__(self, spilled: int = 0, newest: int = 0, payloads: Payloads | None = None) -> None:
        self.spilled = spilled
        self.newest = newest
        self._payloads = payloads or {}
        self.size = sum(map(len, self._payloads.values()))
        self._dropped = 0

    def __len__(self) -> int:
        return len(self._payloads)

    @property
    def memory(self) -> int:
        return self.size + len(self._payloads) * BUFFER_ENTRY_BYTES

    def add(self, sequences: Sequence[int], payloads: Sequence[bytes]) -> None:
        """Add payloads whose sequence numbers ascend, and are higher than all earlier ones."""
        assert sequences[0] > self.newest, (sequences[0], self.newest)
        self._payloads.update(zip(sequences, payloads, strict=True))
        self.size += sum(map(len, payloads))
        self.newest = sequences[-1]

    def drop(self, sequences: Sequence[int]) -> None:
        """Forget the payloads of deleted messages. Files are cleaned up after the next snapshot."""
        self.size -= sum(map(len, map(self._payloads.pop, sequences, repeat(b""))))
        self._dropped += len(sequences)

    def get(self, sequences: Sequence[int]) -> list[bytes | None]:
        """Return the payload of each sequence number, or None if it is not in the buffer."""
        return list(map(self._payloads.get, sequences))

    def items(self) -> Iterator[tuple[int, bytes]]:
        """Iterate over (sequence number, payload) in ascending order, possibly in another thread.

        No payloads may be added or dropped meanwhile. `evict` and `shrink` are safe.
        """
        return iter(self._payloads.items())

    def copy(self) -> Payloads:
        return self._payloads.copy()

    def evict(self, through: int) -> None:
        """Free the payloads up to sequence number `through`, now that their files are durable."""
        newer = takewhile(lambda item: item[0] > through, reversed(self._payloads.items()))
        self._payloads = dict(reversed(list(newer)))
        self.size = sum(map(len, self._payloads.values()))
        self.spilled = through

    def shrink(self) -> None:
        """Copy the dict if it is mostly empty, because Python never shrinks a dict on deletion."""
        if self._dropped > 4 * len(self._payloads):
            self._payloads, self._dropped = dict(self._payloads.items()), 0


def split_payloads(
    items: Iterable[tuple[int, bytes]], size: int, count: int | None = None
) -> Iterator[Payloads]:
    """Divide (sequence number, payload) pairs into batches of at least `size` bytes of memory.

    The last batch may be smaller, and so may a batch that has reached `count` items.
    """
    batch: Payloads = {}
    filled = 0
    for sequence, payload in items:
        batch[sequence] = payload
        filled += len(payload) + BUFFER_ENTRY_BYTES
        if filled >= size or len(batch) == count:
            yield batch
            batch, filled = {}, 0
    if batch:
        yield batch


class LivePayloads(Protocol):
    """The spilled payloads that one snapshot needs. The object is immutable and thread-safe.

    A range (`after`, `through`) holds the sequence numbers above `after`, up to and including
    `through`.
    """

    @property
    def through(self) -> int:
        """The highest sequence number whose payload the snapshot expects in a file."""
        ...

    def sequences(self, after: int, through: int) -> list[int]:
        """Return the sorted sequence numbers of the existing messages in a range."""
        ...

    def usage(self, bounds: Sequence[int]) -> list[tuple[int, int]]:
        """Return (messages, approximate payload bytes) of each range that ends at one of `bounds`.

        `bounds` must ascend. The first range starts at 0, and each other one where the last ended.
        """
        ...


class PayloadMachine(Protocol):
    """A state machine whose payloads the engine stores in files."""

    payloads: PayloadBuffer

    @property
    def can_spill(self) -> bool:
        """False below feature level 4, whose snapshots contain all payloads."""
        ...

    @property
    def payload_bytes(self) -> int:
        """The size of all payloads, buffered or spilled, as `LivePayloads.usage` counts it."""
        ...

    def live_payloads(self, snapshot: SnapshotData | None = None) -> LivePayloads:
        """Return the spilled payloads that `snapshot` needs, by default the current state.

        With `snapshot`, this may run in another thread. Without it, this is cheap only if the state
        has not changed since a snapshot was encoded or restored.
        """
        ...
