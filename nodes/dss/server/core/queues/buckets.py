"""Token buckets in log time, with integer arithmetic.

A `Meter` counts the tokens that a rate has produced so far. A bucket is a single number: the meter
reading at which it would have been empty. A change of the rate therefore changes only the meter,
however many buckets there are. Log time stops during a failover, so a failover adds no tokens.
"""

from collections.abc import Iterator
from heapq import heapify, heappop, heappush
from typing import Final

from dss.base.limits import FLOW_LIMIT_MAX, RATE_PERIOD_MS_MAX
from dss.server.core.queues.commands import Rate
from dss.server.core.queues.sizes import shrunk
from dss.server.core.queues.timers import NEVER_MS

TOKEN: Final = RATE_PERIOD_MS_MAX
"""One token in the meter's units. They are fine enough that rounding never adds a token."""
UNLIMITED: Final = 2**30 - 1
"""Stands for the tokens or slots of a limit that is not set. CPython computes fastest with numbers
of up to 30 bits.
"""
SWEEP_MS: Final = 1_000
"""Full buckets are forgotten at multiples of this time, so that many share one log entry."""

_KEY_BITS: Final = 64
_KEY_MASK: Final = 2**_KEY_BITS - 1
_TOKENS_BITS: Final = UNLIMITED.bit_length()
_STORED_BYTES: Final = 16

MeterState = tuple[int, bytes, bytes]


def pack(reading: int) -> bytes:
    """Encode a number that may exceed the 64 bits of MessagePack."""
    return reading.to_bytes(_STORED_BYTES)


class Meter:
    """The token supply of any number of buckets with the same rate. Bucket 0 is full."""

    __slots__ = ("_base", "_floor", "_since_ms", "burst", "rate")

    def __init__(self) -> None:
        self.rate: Rate | None = None
        self.burst = FLOW_LIMIT_MAX
        self._since_ms = self._base = 0
        """The time and the reading of the last change of the rate."""
        self._floor = 0
        """The fullest possible bucket at that change, so that a higher burst adds no tokens."""

    def set_rate(self, rate: Rate | None, now_ms: int) -> None:
        """Change the rate. The buckets keep their tokens, but adding or removing it fills them."""
        if rate == self.rate:
            return
        self._base, self._since_ms = self.reading(now_ms), now_ms
        if rate is None or self.rate is None:
            self._base += FLOW_LIMIT_MAX * TOKEN
        else:
            self._floor = max(self._floor, self._base - self.burst * TOKEN)
        self.rate, self.burst = rate, rate.capacity if rate else FLOW_LIMIT_MAX

    def reading(self, now_ms: int) -> int:
        rate = self.rate
        if rate is None or now_ms <= self._since_ms:
            return self._base
        return self._base + (now_ms - self._since_ms) * rate.count * TOKEN // rate.per_ms

    def tokens(self, bucket: int, now_ms: int) -> int:
        if self.rate is None:
            return UNLIMITED
        return min(self.burst, (self.reading(now_ms) - max(bucket, self._floor)) // TOKEN)

    def take(self, bucket: int, count: int, now_ms: int) -> int:
        """Return `bucket` without `count` of its tokens."""
        return max(bucket, self._floor, self.reading(now_ms) - self.burst * TOKEN) + count * TOKEN

    def headroom(self, bucket: int, now_ms: int) -> int:
        """Return how much `bucket` lacks to be full. If it has overflowed, that is negative."""
        return max(bucket, self._floor) + self.burst * TOKEN - self.reading(now_ms)

    def next_ms(self, bucket: int, now_ms: int) -> int:
        """Return when `bucket` gets a token if it is empty, and otherwise when it is full.

        The latter timer makes the leader log checkpoints, so that a failover loses little refill.
        """
        tokens = self.tokens(bucket, now_ms)
        if not tokens:
            return self.due_ms(bucket, 1)
        return self.due_ms(bucket, self.burst, SWEEP_MS) if tokens < self.burst else NEVER_MS

    def due_ms(self, bucket: int, tokens: int, step_ms: int = 1) -> int:
        """Return when `bucket` has that many tokens, rounded up to a multiple of `step_ms`."""
        missing = max(bucket, self._floor) + tokens * TOKEN - self._base
        if self.rate is None or missing <= 0:
            return self._since_ms
        due_ms = self._since_ms - (-missing * self.rate.per_ms // (self.rate.count * TOKEN))
        return due_ms + -due_ms % step_ms

    def save(self) -> MeterState:
        return self._since_ms, pack(self._base), pack(self._floor)

    def load(self, state: MeterState) -> None:
        self._since_ms, self._base, self._floor = state[0], *map(int.from_bytes, state[1:])


class KeyBuckets:
    """The buckets of a fair queue's keys. A bucket is kept until it is full, even without messages.

    Pairs of numbers are packed into one integer, which takes a third of a tuple's memory.
    """

    def __init__(self) -> None:
        self.meter = Meter()
        self._buckets: dict[int, int] = {}
        """Each key's (bucket, `tokens`)."""
        self._empty: list[int] = []
        """A heap of (bucket, key) for the keys that wait for a token. A refund leaves a stale
        entry, but never at the top.
        """
        self._filling: list[int] = []
        """A heap of (lower bound of the bucket, key) for all keys."""

    def __len__(self) -> int:
        return len(self._buckets)

    def tokens(self, key: int) -> int:
        """Return the key's tokens as of its last `take` or `refill`, or UNLIMITED if it is full."""
        return self._buckets.get(key, UNLIMITED) & UNLIMITED

    def bucket(self, key: int) -> int:
        return self._buckets.get(key, 0) >> _TOKENS_BITS

    def take(self, key: int, now_ms: int) -> int:
        """Take one token, and return how many are left."""
        bucket = self.meter.take(self.bucket(key), 1, now_ms)
        tokens = self.meter.tokens(bucket, now_ms)
        self._store(key, bucket, tokens)
        return tokens

    def refund(self, key: int, credit: int, now_ms: int) -> None:
        if credit and key in self._buckets:
            bucket = self.bucket(key) - credit
            self._store(key, bucket, self.meter.tokens(bucket, now_ms))
            if len(self._empty) > 2 * len(self._buckets):
                self._empty = list(filter(self._is_current, dict.fromkeys(self._empty)))
                heapify(self._empty)
            self._skip_stale()

    def _is_current(self, entry: int) -> bool:
        return self._buckets.get(entry & _KEY_MASK) == entry >> _KEY_BITS << _TOKENS_BITS

    def _skip_stale(self) -> None:
        while self._empty and not self._is_current(self._empty[0]):
            heappop(self._empty)

    def _store(self, key: int, bucket: int, tokens: int) -> None:
        entry = bucket << _KEY_BITS | key
        if key not in self._buckets:
            heappush(self._filling, entry)
        if not tokens:
            heappush(self._empty, entry)
        self._buckets[key] = bucket << _TOKENS_BITS | tokens

    def _due_ms(self, heap: list[int], tokens: int, step_ms: int = 1) -> int:
        return self.meter.due_ms(heap[0] >> _KEY_BITS, tokens, step_ms) if heap else NEVER_MS

    def refill_ms(self) -> int:
        """Return when the next empty bucket has a token. All replicas agree on this time."""
        return self._due_ms(self._empty, 1)

    def due_ms(self) -> int:
        """Return when `refill` or `sweep` next has work."""
        return min(self.refill_ms(), self._due_ms(self._filling, self.meter.burst, SWEEP_MS))

    def refill(self, now_ms: int) -> Iterator[int]:
        """Yield the keys whose bucket has a token again."""
        while self.refill_ms() <= now_ms:
            bucket, key = divmod(heappop(self._empty), _KEY_MASK + 1)
            self._store(key, bucket, self.meter.tokens(bucket, now_ms))
            self._skip_stale()
            yield key

    def sweep(self, now_ms: int) -> Iterator[int]:
        """Forget full buckets, and yield each key that was examined. `refill` must finish first."""
        meter, is_refilled = self.meter, self.refill_ms() > now_ms
        while is_refilled and self._due_ms(self._filling, meter.burst, SWEEP_MS) <= now_ms:
            key = heappop(self._filling) & _KEY_MASK
            bucket = self._buckets[key] >> _TOKENS_BITS
            if meter.due_ms(bucket, meter.burst, SWEEP_MS) <= now_ms:
                del self._buckets[key]
            else:
                heappush(self._filling, bucket << _KEY_BITS | key)
            yield key

    def save(self) -> Iterator[tuple[int, bytes]]:
        return zip(self._buckets, map(pack, self._buckets.values()), strict=True)

    def load(self, key: int, saved: bytes) -> None:
        self._store(key, *divmod(int.from_bytes(saved), UNLIMITED + 1))

    def shrink(self) -> None:
        self._buckets = shrunk(self._buckets)
