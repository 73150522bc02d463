"""The order in which a fair queue serves its keys, and the limits per key.

A key that has a ready message and a token is a *candidate*. Its *rank* is the priority of its next
message, and then its number of leases. The candidates of each rank form a FIFO queue, which a key
joins at the back whenever its rank changes. Serving the key with the fewest leases shares the
workers' time. Round robin would share only the deliveries, and a key with long jobs would end up
occupying all workers. While tokens are scarcer than workers, turns.py decides instead.

No operation scans a key's backlog. A change of the limits applies at once, but updates the keys'
statistics over several log entries. A snapshot stores the order of the candidates, the buckets,
turns and overrides. The rest is derived from the index, which reports each change of a message.
"""

from array import array
from bisect import insort
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from itertools import chain, compress, groupby, islice
from typing import Final

from dss.server.common.internal_limits import DUE_ITEMS_MAX
from dss.server.core.queues import sizes
from dss.server.core.queues.blocks import READY_CODE, TRIM_ROWS, Column
from dss.server.core.queues.buckets import UNLIMITED, KeyBuckets
from dss.server.core.queues.commands import QueueSettings
from dss.server.core.queues.keys import CHUNK_ITEMS, insert_sorted, remove_sorted
from dss.server.core.queues.overrides import Override, Overrides
from dss.server.core.queues.records import LEASED
from dss.server.core.queues.refunds import Refunds
from dss.server.core.queues.timers import NEVER_MS
from dss.server.core.queues.turns import Turns

NO_KEY: Final = 0
"""The group of the messages without a key, which is exempt from the key limits."""

_SEQUENCE_BITS: Final = 59
_SEQUENCE_MASK: Final = 2**_SEQUENCE_BITS - 1
_COUNT_BITS: Final = UNLIMITED.bit_length()


@dataclass(slots=True, eq=False)  # Assigning a field of a `msgspec.Struct` is slower.
class KeyState:
    """A key that has messages."""

    key: int
    tokens: int
    """A copy of `FairKeys.tokens`."""
    front: Column
    """The next ready messages. Each is its sequence number, with its negated priority in the higher
    bits, so that ascending order is delivery order.
    """
    rest: list[Column] | None = None
    """The ready messages after `front`, which holds at most CHUNK_ITEMS."""
    messages: int = 0
    ready: int = 0
    leased: int = 0
    allowed: int = 0
    """The ready messages that the key limits allow now."""
    prioritized: bool = False
    """False if no ready message has a priority, which saves reading `front`."""
    override: Override | None = None
    is_exempt: bool = False
    """True if `key_max_in_flight` does not apply. A key at a limit of its own is no candidate."""
    rank: Rank | None = None
    previous: KeyState | None = None
    next: KeyState | None = None

    def __repr__(self) -> str:
        return f"KeyState({self.key}, ready={self.ready}, leased={self.leased})"

    @property
    def next_sequence(self) -> int:
        return self.front[0] & _SEQUENCE_MASK if self.ready else 0

    @property
    def rank_number(self) -> int | None:
        return None if self.rank is None else self.rank.number

    def enter(self, sequence: int, code: int) -> None:
        """Count a message that now has the state byte `code`."""
        if code == LEASED:
            self.leased += 1
        elif code >= READY_CODE:
            if self.ready:
                self._edit(insert_sorted, _item(sequence, code))
            else:
                self.front.append(_item(sequence, code))
            self.ready += 1
            self.prioritized |= code > READY_CODE

    def leave(self, sequence: int, code: int) -> None:
        """Undo `enter`."""
        if code == LEASED:
            self.leased -= 1
        elif code >= READY_CODE:
            self._edit(remove_sorted, _item(sequence, code))
            self.ready -= 1

    def _edit(self, change: Callable[[list[Column], int], None], item: int) -> None:
        chunks = self.rest or []
        chunks.insert(0, self.front)
        change(chunks, item)
        self.front = chunks.pop(0) if chunks else array("q")
        self.rest = chunks or None


@dataclass(slots=True, eq=False)
class Rank:
    """The candidates of one rank, as a doubly linked list.

    An `OrderedDict` of thousands of keys would cost several more CPU cache misses per message.
    """

    number: int
    """The keys' leases, with their negated priority in the higher bits. The lowest is the best."""
    allowance: int
    """The most messages that the key limits allow each of these keys at once."""
    first: KeyState | None = None
    last: KeyState | None = None
    exempt: dict[int, KeyState] = field(default_factory=dict)
    """Those of the candidates that need no `allowance`, in the same order."""


class FairKeys:
    """The keys of a fair queue. Keys are hashes (`key_hash`), and messages are sequence numbers."""

    def __init__(self, partition: sizes.Totals) -> None:
        self.keys: dict[int, KeyState] = {}
        self.buckets = KeyBuckets()
        self.overrides = Overrides()
        self.turns: Turns | None = None
        self.unindexed = range(0)
        """The older messages that a queue which has just become fair has yet to add. It delivers
        nothing until then, because the keys' leases and priorities are not all known.
        """
        self.memory = 0
        self._partition = partition
        self._max_in_flight = self._burst = UNLIMITED
        self._ranks: dict[int, Rank] = {}
        self._rank_numbers: list[int] = []
        """The ranks that have candidates, best first."""
        self._allowed = 0
        """The sum of `KeyState.allowed`."""
        self._outdated: list[int] = []
        """The keys whose `allowed` may predate the current limits. Not replicated."""
        self._messages = self._newest = self.candidate_count = 0

    def __del__(self) -> None:
        """Break the reference cycles of the lists, because a node seldom collects garbage."""
        for state in self.keys.values():
            state.rank = state.previous = state.next = None

    def configure(self, settings: QueueSettings, now_ms: int) -> None:
        self.buckets.meter.set_rate(settings.key_rate, now_ms)
        if settings.rate is None:
            self.turns = None
            self.count_memory()
        burst = settings.key_rate.capacity if settings.key_rate else UNLIMITED
        limits = burst, settings.key_max_in_flight or UNLIMITED
        if limits != (self._burst, self._max_in_flight):
            self._burst, self._max_in_flight = limits
            for rank in self._ranks.values():
                rank.allowance = self._allowance(rank.number)
            self._outdated = list(self.keys)
            self.recount(DUE_ITEMS_MAX)

    # --- reading -------------------------------------------------------------------------

    @property
    def allowed(self) -> int:
        """How many messages the key limits allow now. It is 0 exactly if `next_key` finds none."""
        if self._outdated or self.unindexed:
            return 0 if self.next_key() is None else max(1, self._allowed)
        return self._allowed

    def due_ms(self, now_ms: int) -> int:
        """Return when `refill`, `sweep`, `recount` or the indexing next has work."""
        if self.unindexed:
            return now_ms
        return min(
            self.buckets.due_ms(), self.overrides.due_ms, now_ms if self._outdated else NEVER_MS
        )

    def refill_ms(self) -> int:
        """Return when `refill` next has work. All replicas agree on this time."""
        return min(self.buckets.refill_ms(), self.overrides.due_ms)

    def tokens(self, key: int) -> int:
        """Return a lower bound of the key's tokens, which is 0 while the key is paused."""
        if (override := self.overrides.get(key)) is not None:
            if override.settings.paused or override.paused_until_ms:
                return 0
            if override.settings.rate is not None:
                return override.tokens
        return self.buckets.tokens(key)

    def _allowance(self, rank_number: int) -> int:
        return max(0, min(self._burst, self._max_in_flight - (rank_number & UNLIMITED)))

    def next_key(self) -> KeyState | None:
        """Return the key to serve next, or None if no key may have a further lease."""
        if self.unindexed:
            return None
        if self.turns is not None and self.turns.is_scarce:
            return self._next_in_turn(self.turns)
        for number in self._rank_numbers:
            rank = self._ranks[number]
            if rank.allowance:
                return rank.first
            if rank.exempt:
                return next(iter(rank.exempt.values()))
        return None

    def _next_in_turn(self, turns: Turns) -> KeyState | None:
        keys: list[int] = []
        for _, numbers in groupby(self._rank_numbers, lambda number: number >> _COUNT_BITS):
            for rank in map(self._ranks.__getitem__, numbers):
                assert rank.first is not None
                if not rank.allowance:
                    keys += rank.exempt
                elif rank.first.key in turns.of:
                    keys.append(turns.first(rank.number))
                else:
                    keys.append(rank.first.key)
            if keys:
                return self.keys[min(keys, key=lambda key: turns.of.get(key, 0))]
        return None

    def throttled_by(self, key: int) -> str | None:
        """Return the name of the pause or limit that holds back the key, or None."""
        state, override = self.keys.get(key), self.overrides.get(key)
        if override is not None and (override.settings.paused or override.paused_until_ms):
            return "key_paused" if override.settings.paused else "key_timed_pause"
        if state is None or key == NO_KEY:
            return None
        if state.leased >= self._slots(state):
            return "key_max_in_flight"
        return None if state.tokens else "key_rate"

    def _slots(self, state: KeyState) -> int:
        own = None if state.override is None else state.override.settings.max_in_flight
        return own or self._max_in_flight

    def order(self) -> Iterator[int]:
        """Iterate over the candidates, best first."""
        return (state.key for state in self._candidates())

    def upcoming(self, count: int) -> list[int]:
        """Guess the next `count` messages, assuming that the candidates take turns."""
        depth, extra = divmod(count, max(1, self.candidate_count))
        states = islice(self._candidates(), count)
        if not depth:
            return [state.front[0] & _SEQUENCE_MASK for state in states]
        fronts = (state.front[: depth + (at < extra)] for at, state in enumerate(states))
        return [item & _SEQUENCE_MASK for front in fronts for item in front]

    def _candidates(self) -> Iterator[KeyState]:
        for number in self._rank_numbers:
            state = self._ranks[number].first
            while state is not None:
                yield state
                state = state.next

    # --- changing ------------------------------------------------------------------------

    def add(self, keys: Sequence[int], sequences: Sequence[int], codes: bytes) -> None:
        """Record new messages with these keys and state bytes. `sequences` must ascend."""
        are_newest, self._newest = sequences[0] > self._newest, max(sequences[-1], self._newest)
        self._messages += len(keys)
        # Lookups in a separate pass let the CPU overlap their cache misses.
        known = list(map(self.keys.get, keys))
        for key, found, sequence, code in zip(keys, known, sequences, codes, strict=True):
            state = found or self.keys.get(key)
            if state is None:
                state = self.keys[key] = KeyState(key, self.buckets.tokens(key), array("q"))
                if key == NO_KEY or key in self.overrides:
                    self._refresh(state)
            state.messages += 1
            back, rank = state.rest[-1] if state.rest else state.front, state.rank
            if code != READY_CODE or not are_newest or len(back) >= CHUNK_ITEMS:
                state.enter(sequence, code)
                self._place(state)
                continue
            back.append(sequence)  # The usual case, in which a candidate keeps its rank.
            state.ready = ready = state.ready + 1
            if rank and ready <= rank.allowance and ready <= state.tokens and not state.override:
                state.allowed += 1
                self._allowed += 1
            else:
                self._place(state)
        self.count_memory()

    def lease(self, count: int, now_ms: int, refunds: Refunds | None) -> list[int]:
        """Record leases of up to `count` messages, and return them in delivery order."""
        sequences = []
        for _ in range(count):
            if (state := self.next_key()) is None:
                break
            sequences.append(state.front.pop(0) & _SEQUENCE_MASK)
            if not len(state.front) % TRIM_ROWS:
                state.front = (
                    state.rest.pop(0) if state.rest and not state.front else state.front[:]
                )
            state.ready -= 1
            state.leased += 1
            if self.turns is not None:
                self.turns.serve(state.key, state.rank_number)
            if self._burst != UNLIMITED or state.override is not None:
                self._take_token(state, sequences[-1], now_ms, refunds)
            self._place(state)
        self.count_memory()
        return sequences

    def _take_token(
        self, state: KeyState, sequence: int, now_ms: int, refunds: Refunds | None
    ) -> None:
        key, override = state.key, state.override
        if override is not None and override.settings.rate is not None:
            meter, bucket = override.meter, override.bucket
            override.bucket = meter.take(bucket, 1, now_ms)
            self.overrides.store(key, override, now_ms)
            state.tokens = override.tokens
        elif self._burst != UNLIMITED and key != NO_KEY:
            meter, bucket = self.buckets.meter, self.buckets.bucket(key)
            state.tokens = self.buckets.take(key, now_ms)
        else:
            return
        if refunds is not None:
            refunds.charge(key, (sequence,), meter.headroom(bucket, now_ms))

    def refund(self, key: int, credit: int, now_ms: int) -> None:
        """Return a lease's credit and turn to its key."""
        if self.turns is not None:
            self.turns.refund(key, self.keys[key].rank_number)
        override = self.overrides.get(key)
        if override is not None and override.settings.rate is not None:
            override.bucket -= credit
            self.overrides.store(key, override, now_ms)
        else:
            self.buckets.refund(key, credit, now_ms)
        self._update([key])

    def set_override(self, key: int, override: Override, now_ms: int) -> None:
        self.overrides.store(key, override, now_ms)
        self._update([key])

    def change(self, key: int, sequence: int, old: int, new: int) -> None:
        """Record a change of a message's state byte."""
        if sequence in self.unindexed:
            return
        state = self.keys[key]
        state.leave(sequence, old)
        state.enter(sequence, new)
        self._place(state)

    def remove(self, keys: Iterable[int], sequences: Sequence[int], codes: Iterable[int]) -> None:
        """Record the removal of messages with these keys and state bytes."""
        if self.unindexed:
            known = [sequence not in self.unindexed for sequence in sequences]
            keys, codes = compress(keys, known), compress(codes, known)
            sequences = list(compress(sequences, known))
        states = list(map(self.keys.__getitem__, keys))
        for state, sequence, code in zip(states, sequences, codes, strict=False):
            if code == LEASED:
                state.leased -= 1
            else:
                state.leave(sequence, code)
            state.messages -= 1
            if state.rank is not None or state.override is not None:
                self._place(state)
            if not state.messages:
                del self.keys[state.key]
                if self.turns is not None:
                    self.turns.of.pop(state.key, None)
        self._messages -= len(sequences)
        self.count_memory()

    def refill(self, now_ms: int, limit: int) -> int:
        """Update up to `limit` keys that have a token again, and return their number."""
        keys = chain(self.overrides.refill(now_ms), self.buckets.refill(now_ms))
        return self._update(list(islice(keys, limit)))

    def sweep(self, now_ms: int, limit: int) -> int:
        """Like `refill`, for the keys whose buckets may be full. No key changes its rank."""
        return self._update(list(islice(self.buckets.sweep(now_ms), limit)))

    def recount(self, limit: int) -> int:
        """Like `sweep`, for the keys that a change of the limits has not reached yet."""
        return self._update([self._outdated.pop() for _ in range(min(limit, len(self._outdated)))])

    def _update(self, keys: list[int]) -> int:
        for state in filter(None, map(self.keys.get, keys)):
            self._refresh(state)
            self._place(state)
        self.count_memory()
        return len(keys)

    def _refresh(self, state: KeyState) -> None:
        """Copy a key's tokens and override into its state. Call `_place` afterwards."""
        override = state.override = self.overrides.get(state.key)
        is_exempt = state.key == NO_KEY or bool(override and override.settings.max_in_flight)
        if is_exempt != state.is_exempt:
            self._move(state, None)
        state.tokens, state.is_exempt = self.tokens(state.key), is_exempt

    def _place(self, state: KeyState) -> None:
        """Update the rank and the allowed messages of a key that has changed."""
        rank = None
        allowed = state.ready if state.ready < state.tokens else state.tokens
        override = state.override
        if allowed and not (override and state.is_exempt and state.leased >= self._slots(state)):
            number = state.leased
            if state.prioritized:
                number |= state.front[0] >> _SEQUENCE_BITS << _COUNT_BITS
                state.prioritized = number < 0
            rank = self._ranks.get(number)
            if rank is None:
                rank = self._ranks[number] = Rank(number, self._allowance(number))
                insort(self._rank_numbers, number)
            if override is not None:
                burst = UNLIMITED if override.settings.rate else self._burst
                allowed = max(0, min(allowed, burst, self._slots(state) - state.leased))
            elif allowed > rank.allowance and state.key != NO_KEY:
                allowed = rank.allowance
        else:
            allowed = 0
        if allowed != state.allowed:
            self._allowed += allowed - state.allowed
            state.allowed = allowed
        if rank is not state.rank:
            self._move(state, rank)

    def _move(self, state: KeyState, rank: Rank | None) -> None:
        """Unlink a key from its rank, and append it to `rank` unless that is None."""
        old, previous, following = state.rank, state.previous, state.next
        if self.turns is not None:
            self.turns.move(state.key, state.rank_number, None if rank is None else rank.number)
        if state.is_exempt:
            if old is not None:
                del old.exempt[state.key]
            if rank is not None:
                rank.exempt[state.key] = state
        if old is None:
            self.candidate_count += 1
        else:
            if previous is None:
                old.first = following
            else:
                previous.next = following
            if following is not None:
                following.previous = previous
            else:
                old.last = previous
                if previous is None and old is not rank:
                    del self._ranks[old.number]
                    self._rank_numbers.remove(old.number)
        state.rank, state.next = rank, None
        if rank is None:
            self.candidate_count -= 1
            state.previous = None
            return
        last = state.previous = rank.last
        rank.last = state
        if last is None:
            rank.first = state
        else:
            last.next = state

    def restore_order(self, order: Iterable[int]) -> None:
        """Arrange the candidates as `order` listed them, after all messages have been added."""
        for state in map(self.keys.__getitem__, order):
            self._move(state, state.rank)

    def count_memory(self) -> None:
        """Update the estimate. Each key reserves a bucket, because a receive is never refused."""
        keys = len(self.keys)
        memory = (
            keys * (sizes.FAIR_KEY_BYTES + (0 if self.turns is None else sizes.TURN_BYTES))
            + (keys + len(self.buckets)) * sizes.BUCKET_BYTES
            + len(self.overrides) * sizes.OVERRIDE_BYTES
            + self._messages * sizes.BLOCKED_BYTES
        )
        self._partition.memory += memory - self.memory
        self.memory = memory

    def clear(self) -> None:
        """Subtract the memory from the partition's total, because the queue is being deleted."""
        self._partition.memory -= self.memory

    def shrink(self) -> None:
        self.keys = sizes.shrunk(self.keys)
        self.buckets.shrink()
        if self.turns is not None:
            self.turns.of = sizes.shrunk(self.turns.of)


def _item(sequence: int, code: int) -> int:
    """Return a ready message's entry in `KeyState.front`."""
    return READY_CODE - code << _SEQUENCE_BITS | sequence
