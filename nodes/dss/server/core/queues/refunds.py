"""The tokens that each lease can return if its consumer does not start the message.

A refund must leave a bucket no fuller than if the lease had never been granted. Otherwise, with a
burst of one, a late refund would allow a start right after that of the next token. Each lease
therefore has a *credit* of up to one token. Whenever a bucket is used, the oldest credits are cut
until they all fit into the bucket.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

import msgspec

from dss.server.core.queues.buckets import TOKEN
from dss.server.core.queues.sizes import REFUND_BYTES, Totals, shrunk

REFUNDABLE_LEASES_MAX: Final = 4_000
"""How many of a queue's newest leases can refund their tokens. A receive is never refused, so the
memory for this must be bounded.
"""
WHOLE_QUEUE: Final = 0
"""Identifies the bucket of the whole queue. No key has this hash."""

SavedCredit = tuple[int, int, int, int]
"""A lease's sequence number, its key, and its credits in the queue's and in the key's bucket."""


class _Ledger(msgspec.Struct, gc=False):
    """The credits of one bucket by sequence number, oldest first."""

    credits: dict[int, int] = {}
    total: int = 0


class Refunds:
    """The credits of one queue's leases, in the units of a `Meter`."""

    __slots__ = ("_ledgers", "_partition", "leases")

    def __init__(self, partition: Totals) -> None:
        self.leases: dict[int, int] = {}
        """The key whose bucket each lease has used, or else WHOLE_QUEUE."""
        self._ledgers: dict[int, _Ledger] = {}
        self._partition = partition

    @property
    def memory(self) -> int:
        return len(self.leases) * REFUND_BYTES

    def charge(self, key: int, sequences: Sequence[int], headroom: int) -> None:
        """Record that leases take a token each from a bucket that has this `Meter.headroom`."""
        self.trim(key, max(0, headroom))
        self._add(key, sequences, TOKEN)
        while len(self.leases) > REFUNDABLE_LEASES_MAX:
            self.pop(next(iter(self.leases)))

    def _add(self, key: int, sequences: Sequence[int], credit: int) -> None:
        ledger = self._ledgers.get(key) or self._ledgers.setdefault(key, _Ledger())
        self._partition.memory -= self.memory
        for sequence in sequences:
            # The key is charged first. Moving the lease keeps all ledgers in the order of `leases`.
            self.leases[sequence] = self.leases.pop(sequence, key)
            ledger.credits[sequence] = credit
        ledger.total += credit * len(sequences)
        self._partition.memory += self.memory

    def trim(self, key: int, total: int) -> None:
        """Cut the oldest credits of a bucket, until at most `total` is left."""
        ledger = self._ledgers.get(key)
        while ledger is not None and (excess := ledger.total - total) > 0:
            oldest = next(iter(ledger.credits))
            if ledger.credits[oldest] <= excess:
                self._remove(key, oldest)
            else:
                ledger.credits[oldest] -= excess
                ledger.total = total

    def _remove(self, key: int, sequence: int) -> int:
        if (ledger := self._ledgers.get(key)) is None:
            return 0
        credit = ledger.credits.pop(sequence, 0)
        ledger.total -= credit
        if not ledger.credits:
            del self._ledgers[key]
        return credit

    def pop(self, sequence: int) -> tuple[int, int]:
        """Forget a lease, and return its credits in the queue's and in the key's bucket."""
        key = self.leases.pop(sequence)
        self._partition.memory -= REFUND_BYTES
        return self._remove(WHOLE_QUEUE, sequence), key and self._remove(key, sequence)

    def forget(self, sequences: Iterable[int]) -> None:
        """Forget the leases of these messages, which have ended without a refund."""
        for sequence in filter(self.leases.__contains__, sequences):
            self.pop(sequence)

    def save(self) -> Iterator[SavedCredit]:
        def credit(key: int, sequence: int) -> int:
            return self._ledgers[key].credits.get(sequence, 0) if key in self._ledgers else 0

        for sequence, key in self.leases.items():
            yield sequence, key, credit(WHOLE_QUEUE, sequence), key and credit(key, sequence)

    def load(self, saved: Iterable[SavedCredit]) -> None:
        for sequence, key, queue_credit, key_credit in saved:
            self._add(key, (sequence,), key_credit)
            self._add(WHOLE_QUEUE, (sequence,), queue_credit)

    def clear(self) -> None:
        self._partition.memory -= self.memory
        self.leases, self._ledgers = {}, {}

    def shrink(self) -> None:
        self.leases, self._ledgers = shrunk(self.leases), shrunk(self._ledgers)
