"""The order in which a fair queue serves its keys, and the limits per key.

A key that has a ready message and a token is a *candidate*. Its *rank* is the priority of its next
message, and then its number of leases. The candidates of each rank form a FIFO queue, which a key
joins at the back whenever its rank changes. Serving the key with the fewest leases shares the
workers' time. Round robin would share only the deliveries, and a key with long jobs would end up
occupying all workers.

No operation scans a key's backlog or visits all keys. A snapshot stores the order of the candidates
and the buckets. The rest is derived from the index, which reports each change of a message's state.
"""

from __future__ import annotations

from array import array
from bisect import insort
from collections import OrderedDict
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Final

import msgspec

from dss.core.queues import sizes
from dss.core.queues.blocks import CODES, READY_CODE, Column
from dss.core.queues.buckets import UNLIMITED, KeyBuckets
from dss.core.queues.commands import QueueSettings
from dss.core.queues.keys import insert_sorted, remove_sorted
from dss.core.queues.records import LEASED

NO_KEY: Final = 0
"""The group of the messages without a key, which is exempt from the key limits."""
ABSENT: Final = -1
"""The state byte of a message that is not in the index, and the rank of a key that has none."""

_SEQUENCE_BITS: Final = 59
_SEQUENCE_MASK: Final = 2**_SEQUENCE_BITS - 1
_COUNT_BITS: Final = UNLIMITED.bit_length()


class KeyState(msgspec.Struct, gc=False):
    """A key that has messages."""

    key: int
    tokens: int
    """A copy of `KeyBuckets.tokens`."""
    messages: int = 0
    ready: int = 0
    leased: int = 0
    head: int = 0
    """The next ready message, or 0. Its inverted priority is in the bits above its sequence number,
    so that ascending order is delivery order.
    """
    rest: list[Column] | None = None
    """The other ready messages, in the same form."""
    rank: int = ABSENT
    load: int = 0
    """The key's entry in `FairKeys._loads`, or 0 for none."""

    @property
    def next_sequence(self) -> int:
        return self.head & _SEQUENCE_MASK

    def add_ready(self, item: int) -> None:
        self.ready += 1
        if item < self.head or not self.head:
            item, self.head = self.head, item
        if self.rest:
            insert_sorted(self.rest, item)
        elif item:
            self.rest = [array("q", (item,))]

    def remove_ready(self, item: int) -> None:
        self.ready -= 1
        rest = self.rest
        if rest is None:
            self.head = 0
            return
        if item == self.head:
            self.head = rest[0].pop(0)
            if not rest[0]:
                del rest[0]
        else:
            remove_sorted(rest, item)
        self.rest = rest or None


class FairKeys:
    """The keys of a fair queue. Keys are hashes (`key_hash`), and messages are sequence numbers."""

    def __init__(self, partition: sizes.Totals) -> None:
        self.keys: dict[int, KeyState] = {}
        self.buckets = KeyBuckets()
        self.memory = 0
        self._partition = partition
        self._max_in_flight = self._burst = UNLIMITED
        self._candidates: dict[int, OrderedDict[int, KeyState]] = {}
        self._ranks: list[int] = []
        """The ranks that have candidates, best first."""
        self._loads: dict[int, int] = {}
        """How many candidates have each (leases, ready messages that have a token). A change of the
        limits computes `_allowed` from these few entries.
        """
        self._allowed = 0
        self._messages = self._backlogged_keys = 0

    def configure(self, settings: QueueSettings, now_ms: int) -> None:
        self.buckets.meter.set_rate(settings.key_rate, now_ms)
        self._burst = settings.key_rate.capacity if settings.key_rate else UNLIMITED
        self._max_in_flight = settings.key_max_in_flight or UNLIMITED
        self._allowed = sum(self._allowed_of(load) * keys for load, keys in self._loads.items())

    # --- reading -------------------------------------------------------------------------

    @property
    def allowed(self) -> int:
        """How many messages the key limits allow now. It is 0 exactly if `next_key` finds none."""
        keyless = self.keys.get(NO_KEY)
        return self._allowed + (keyless.ready if keyless else 0)

    def _allowed_of(self, load: int) -> int:
        allowed = min(load & UNLIMITED, self._burst, self._max_in_flight - (load >> _COUNT_BITS))
        return allowed if allowed > 0 else 0

    def next_key(self) -> KeyState | None:
        """Return the key to serve next, or None if no key may have a further lease."""
        for rank in self._ranks:
            candidates = self._candidates[rank]
            if rank & UNLIMITED < self._max_in_flight:
                return candidates[next(iter(candidates))]
            if NO_KEY in candidates:
                return candidates[NO_KEY]
        return None

    def throttled_by(self, key: int) -> str | None:
        """Return the name of a limit that the key has reached, or None."""
        state = self.keys.get(key)
        if state is None or key == NO_KEY:
            return None
        if state.leased >= self._max_in_flight:
            return "key_max_in_flight"
        return None if state.tokens else "key_rate"

    @property
    def candidate_count(self) -> int:
        return sum(map(len, self._candidates.values()))

    def order(self) -> Iterator[int]:
        """Iterate over the candidates, best first."""
        return chain.from_iterable(map(self._candidates.__getitem__, self._ranks))

    # --- changing ------------------------------------------------------------------------

    def lease(self, state: KeyState, now_ms: int) -> None:
        """Record a lease of the key's next message. The caller then calls `count_memory`."""
        state.remove_ready(state.head)
        state.leased += 1
        if self._burst != UNLIMITED and state.key != NO_KEY:
            state.tokens = self.buckets.take(state.key, now_ms)
        self._place(state)

    def move(self, rows: Iterable[tuple[int, int, int, int]]) -> None:
        """Record changes of state, each as (key, sequence number, old and new state byte)."""
        keys = self.keys
        for key, sequence, old, new in rows:
            state = keys.get(key)
            if state is None:
                state = keys[key] = KeyState(key, self.buckets.tokens(key))
            if old == ABSENT:
                self._messages += 1
                self._backlogged_keys += state.messages == 1
                state.messages += 1
            elif old == LEASED:
                state.leased -= 1
            elif old >= READY_CODE:
                state.remove_ready(CODES - 1 - old << _SEQUENCE_BITS | sequence)
            if new >= READY_CODE:
                state.add_ready(CODES - 1 - new << _SEQUENCE_BITS | sequence)
            elif new == LEASED:
                state.leased += 1
            elif new == ABSENT:
                state.messages -= 1
                self._backlogged_keys -= state.messages == 1
                self._messages -= 1
                if not state.messages:
                    del keys[key]
            self._place(state)
        self.count_memory()

    def refill(self, now_ms: int) -> int:
        """Update the keys whose buckets are due, and return their number."""
        count = 0
        for key in self.buckets.refill(now_ms):
            count += 1
            if (state := self.keys.get(key)) is not None:
                state.tokens = self.buckets.tokens(key)
                self._place(state)
        self.count_memory()
        return count

    def _place(self, state: KeyState) -> None:
        """Update the rank and the load of a key that has changed."""
        rank, load = ABSENT, 0
        if usable := state.ready if state.ready < state.tokens else state.tokens:
            rank = state.head >> _SEQUENCE_BITS << _COUNT_BITS | state.leased
            load = state.leased << _COUNT_BITS | usable
        if rank != state.rank:
            self._set_rank(state, rank)
        if load != state.load and state.key != NO_KEY:
            loads, old, state.load = self._loads, state.load, load
            if old and (others := loads.pop(old) - 1):
                loads[old] = others
            if load:
                loads[load] = loads.get(load, 0) + 1
            if self._max_in_flight == self._burst == UNLIMITED:
                self._allowed += usable - (old & UNLIMITED)
            else:
                self._allowed += self._allowed_of(load) - self._allowed_of(old)

    def _set_rank(self, state: KeyState, rank: int) -> None:
        candidates, old = self._candidates, state.rank
        if old != ABSENT:
            del candidates[old][state.key]
            if not candidates[old]:
                del candidates[old]
                self._ranks.remove(old)
        if rank != ABSENT:
            if rank not in candidates:
                candidates[rank] = OrderedDict()
                insort(self._ranks, rank)
            candidates[rank][state.key] = state
        state.rank = rank

    def restore_order(self, order: Iterable[int]) -> None:
        """Arrange the candidates as `order` listed them, after all messages have been added."""
        for key in order:
            self._candidates[self.keys[key].rank].move_to_end(key)

    def count_memory(self) -> None:
        """Update the estimate. Each key reserves a bucket, because a receive is never refused."""
        keys = len(self.keys)
        memory = (
            keys * sizes.FAIR_KEY_BYTES
            + (keys + len(self.buckets)) * sizes.BUCKET_BYTES
            + self._backlogged_keys * sizes.BLOCKED_KEY_BYTES
            + self._messages * sizes.BLOCKED_BYTES
        )
        self._partition.memory += memory - self.memory
        self.memory = memory

    def clear(self) -> None:
        """Subtract the memory from the partition's total, because the queue is being deleted."""
        self._partition.memory -= self.memory

    def shrink(self) -> None:
        self.keys = sizes.shrunk(self.keys)
        self._candidates = {rank: sizes.shrunk(keys) for rank, keys in self._candidates.items()}
        self.buckets.shrink()
