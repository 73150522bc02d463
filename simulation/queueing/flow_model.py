"""The reference model of one queue's limits and fair order.

Tokens are fractions, no key's bucket is ever forgotten, and leases and ranks are counted again from
the messages each time. The state machine does none of this, so the two are unlikely to share a bug.
"""

import copy
import math
from collections import Counter, defaultdict
from dataclasses import dataclass, field
from fractions import Fraction
from typing import TYPE_CHECKING

from dss.server.core.queues.commands import KeySettings, Rate
from dss.server.core.queues.records import key_hash
from simulation.queueing.share_model import Key, ShareModel

if TYPE_CHECKING:
    from simulation.queueing.queue_model import QueueModel

STARTS_CHECKED = 30


def burst_of(rate: Rate) -> int:
    return rate.burst or max(1, rate.count * 100 // rate.per_ms)


class Bucket:
    """A token bucket in log time, which starts full."""

    def __init__(self, rate: Rate, now_ms: int) -> None:
        self.rate = rate
        self._tokens = Fraction(10**6)
        self._at_ms = now_ms
        self.token_ms = Fraction(now_ms)
        """The time from which the bucket has a whole token."""
        self.credits: dict[int, Fraction] = {}
        """How much each leased message may refund."""
        self._starts: list[tuple[int, int]] = []
        """The (message, time) of the latest deliveries that were not refunded."""

    def uncapped(self, now_ms: int) -> Fraction:
        return self._tokens + Fraction((now_ms - self._at_ms) * self.rate.count, self.rate.per_ms)

    def tokens(self, now_ms: int) -> Fraction:
        return min(self.uncapped(now_ms), Fraction(burst_of(self.rate)))

    def take(self, sequence: int, now_ms: int) -> None:
        rate, left = self.rate, burst_of(self.rate) - self.tokens(now_ms)
        for each in reversed(self.credits):
            self.credits[each] = min(self.credits[each], left)
            left -= self.credits[each]
        self.credits[sequence] = Fraction(1)
        self._set(self.tokens(now_ms) - 1, now_ms)
        self._starts = [(sequence, now_ms), *self._starts[:STARTS_CHECKED]]
        for count, (_, at_ms) in enumerate(self._starts, 1):
            is_allowed = (count - burst_of(rate)) * rate.per_ms <= (now_ms - at_ms) * rate.count
            assert is_allowed, f"{count} starts in {now_ms - at_ms} ms exceed {rate}"

    def refund(self, sequence: int, now_ms: int) -> Fraction:
        credit = self.credits.pop(sequence, Fraction(0))
        if credit:
            latest = [start for start in self._starts if start[0] == sequence][:1]
            self._starts = [start for start in self._starts if start not in latest]
            self.token_ms = min(self.token_ms, Fraction(now_ms))
            self._set(self.uncapped(now_ms) + credit, now_ms)
        return credit

    def change(self, rate: Rate, now_ms: int) -> None:
        if rate != self.rate:
            tokens, self.rate, self.credits, self._starts = self.tokens(now_ms), rate, {}, []
            self._set(tokens, now_ms)

    def due_ms(self, now_ms: int) -> float:
        """Return when an empty bucket has a token, or the second in which another one is full."""
        if self.tokens(now_ms) < 1:
            return math.ceil(self.token_ms)
        left_ms = (burst_of(self.rate) - self.tokens(now_ms)) * self.rate.per_ms / self.rate.count
        return 1_000 * math.ceil((now_ms + left_ms) / 1_000) if left_ms else math.inf

    def _set(self, tokens: Fraction, now_ms: int) -> None:
        assert tokens >= 0
        self._tokens, self._at_ms = tokens, now_ms
        if tokens < 1:
            self.token_ms = now_ms + (1 - tokens) * self.rate.per_ms / self.rate.count


@dataclass
class KeyModel:
    """A key's own settings and timed pause, as of the last log entry that updated them."""

    settings: KeySettings = field(default_factory=KeySettings)
    until_ms: int = 0
    bucket: Bucket | None = None
    is_exhausted: bool = False
    due_ms: float = math.inf

    def update(self, now_ms: int) -> None:
        self.until_ms *= self.until_ms > now_ms
        bucket = self.bucket = _changed(self.bucket, self.settings.rate, now_ms)
        self.is_exhausted = bucket is not None and bucket.tokens(now_ms) < 1
        self.due_ms = min(self.until_ms or math.inf, bucket.due_ms(now_ms) if bucket else math.inf)


def _changed(bucket: Bucket | None, rate: Rate | None, now_ms: int) -> Bucket | None:
    if rate is None:
        return None
    bucket = bucket or Bucket(rate, now_ms)
    bucket.change(rate, now_ms)
    return bucket


class FlowModel:
    """Decides which of a queue's ready messages may be leased next."""

    def __init__(self, queue: QueueModel) -> None:
        self._queue = queue
        self.is_home = True
        self.had_key_rate = False
        self._key_rate_ms = 0
        self.bucket: Bucket | None = None
        self._key_buckets: dict[str, Bucket] = {}
        self._unseen: Bucket | None = None
        """The bucket of every key that has never had a delivery."""
        self.exhausted: dict[str, Bucket] = {}
        """The keys that have used their last token, until a log entry admits them again."""
        self.rotation: dict[Key, tuple[int, int]] = {}
        """The rank of each candidate key, in the order in which the keys got their ranks."""
        self.own: defaultdict[Key, KeyModel] = defaultdict(KeyModel)
        self.paused_until_ms = 0
        self.holds: dict[int, int] = {}
        """When the hold of each holder ends."""
        self.shares: ShareModel | None = None
        self.unindexed = range(0)
        self.refundable: set[int] = set()

    def fairness_changed(self) -> None:
        self.own.clear()
        self.rotation, self.exhausted, self._key_buckets = {}, {}, {}
        self.shares = self._unseen = None
        self.unindexed = range(
            max(self._queue.messages, default=-1) + 1 if self._queue.settings.fair else 0
        )

    def index(self, limit: int) -> int:
        """Let the keys learn of up to `limit` older messages, and return their number."""
        left = sorted(filter(self.unindexed.__contains__, self._queue.messages))
        for sequence in left[:limit]:
            self.unindexed = range(sequence + 1, self.unindexed.stop)
            self.rank(self._queue.messages[sequence].key)
        if len(left) <= limit:
            self.unindexed = range(0)
        return len(left[:limit])

    def change_key(self, key: Key, settings: KeySettings, until_ms: int, now_ms: int) -> None:
        own = self.own[key]
        if bool(own.settings.max_in_flight) != bool(settings.max_in_flight):
            self.rotation.pop(key, None)
        if own.settings.rate != settings.rate and key in self._key_buckets:
            self._key_buckets[key].credits = {}
        self.had_key_rate |= settings.rate is not None
        own.settings, own.until_ms = settings, until_ms
        own.update(now_ms)
        self.rank(key)

    def controls_due_ms(self) -> list[int]:
        """Return when the timed pauses end, and the keys' own buckets need a log entry."""
        due_ms = [self.paused_until_ms or math.inf, *(own.due_ms for own in self.own.values())]
        return [int(each) for each in (*due_ms, *self.holds.values()) if each < math.inf]

    def configure(self, is_home: bool, now_ms: int) -> None:
        """Apply the queue's current settings."""
        settings = self._queue.settings
        self.is_home = is_home or not settings.has_flow_control
        self.had_key_rate |= settings.key_rate is not None
        self.bucket = _changed(self.bucket, settings.rate, now_ms)
        if settings.rate is None:
            self.shares = None
        if settings.key_rate != (self._unseen and self._unseen.rate):
            self._key_rate_ms = now_ms
        self._unseen = _changed(self._unseen, settings.key_rate, now_ms)
        if settings.key_rate is None:
            self._key_buckets = {}
        for bucket in self._key_buckets.values():
            _changed(bucket, settings.key_rate, now_ms)

    @property
    def bucket_count(self) -> int:
        return len(self._key_buckets) + (self.bucket is not None)

    def tokens_due_ms(self, now_ms: int) -> list[int]:
        """Return the time at which each empty bucket needs a log entry."""
        due_ms = [b.token_ms if k in self._key_buckets else 0 for k, b in self.exhausted.items()]
        if self.bucket is not None and self.bucket.token_ms > now_ms:
            due_ms.append(self.bucket.token_ms)
        return (
            list(map(math.ceil, due_ms)) + self.controls_due_ms() + [now_ms] * bool(self.unindexed)
        )

    def begin_receive(self, wanted: int, now_ms: int) -> None:
        """Decide whether tokens are scarce."""
        settings, bucket = self._queue.settings, self.bucket
        is_blocked = settings.paused or {*self.limits_reached(None, now_ms)} - {"indexing"}
        if bucket is None or not settings.fair or is_blocked:
            return
        if settings.max_in_flight:
            wanted = min(wanted, settings.max_in_flight - self.leases().total())
        burst, left = burst_of(bucket.rate), bucket.tokens(now_ms) - wanted
        per_s = Fraction(1_000 * bucket.rate.count, bucket.rate.per_ms)
        wasted = bucket.uncapped(now_ms) - burst
        is_ahead = 2 * left < burst or left < burst - per_s
        self.shares = self.shares or ShareModel()
        self.shares.is_scarce = left < 0 or (is_ahead and (wasted < 1 or wasted < per_s / 4))

    def _buckets_of(self, key: Key) -> list[Bucket]:
        shared = None if key is None else self._key_buckets.get(key)
        return list(filter(None, [self.bucket, self.own[key].bucket or shared]))

    def take_tokens(self, sequence: int, key: Key, now_ms: int) -> int:
        """Take the tokens for a message that is about to be leased, and return their number."""
        if self.shares is not None and self.bucket is not None:
            self.shares.serve(key, self._rivals(now_ms), burst_of(self.bucket.rate))
        if self._unseen is not None and key is not None and key not in self._key_buckets:
            self._key_buckets[key] = copy.deepcopy(self._unseen)
        for bucket in self._buckets_of(key):
            bucket.take(sequence, now_ms)
            self.refundable.add(sequence)
        self._count_tokens(key, now_ms)
        return len(self._buckets_of(key))

    def _count_tokens(self, key: Key, now_ms: int) -> None:
        if self.own[key].bucket is not None:
            self.own[key].update(now_ms)
        elif key is not None and key in self._key_buckets:
            self.exhausted.pop(key, None)
            if self._key_buckets[key].tokens(now_ms) < 1:
                self.exhausted[key] = self._key_buckets[key]

    def refund(self, sequence: int, key: Key, now_ms: int) -> list[Fraction]:
        """Refund a lease that was not started, and return how much each of its buckets gets."""
        if sequence not in self.refundable:
            return []
        if self.shares is not None:
            self.shares.refund(key)
        amounts = [bucket.refund(sequence, now_ms) for bucket in self._buckets_of(key)]
        if any(amounts[-1:]) or self.own[key].bucket is not None:
            self._count_tokens(key, now_ms)
        self.rank(key)
        return amounts

    def keep_credits(self, sequences: set[int]) -> None:
        """Forget the credits of all but these messages."""
        if ended := self.refundable - sequences:
            self.refundable -= ended
            own = [each.bucket for each in self.own.values()]
            for bucket in filter(None, [self.bucket, *self._key_buckets.values(), *own]):
                bucket.credits = {at: n for at, n in bucket.credits.items() if at in sequences}

    def refill_ms(self) -> float:
        """Return when the first key is due, or the last change of `key_rate` if that is later."""
        due_ms = [b.token_ms if k in self._key_buckets else 0 for k, b in self.exhausted.items()]
        shared_ms = max(self._key_rate_ms, min(map(math.ceil, due_ms), default=math.inf))
        return min([shared_ms, *(own.due_ms for own in self.own.values())])

    def admit_keys(self, now_ms: int, limit: int) -> int:
        """Admit up to `limit` keys that have a token again, and return how many have one."""
        self.paused_until_ms *= self.paused_until_ms > now_ms
        self.holds = {holder: end_ms for holder, end_ms in self.holds.items() if end_ms > now_ms}
        own = [key for key in self.own if self.own[key].due_ms <= now_ms]
        admitted = sorted(own, key=lambda key: (self.own[key].due_ms, key_hash(key)))[:limit]
        for each in admitted:
            self.own[each].update(now_ms)
        due = sorted(
            (bucket.token_ms, key_hash(key), key)
            for key, bucket in self.exhausted.items()
            if bucket.token_ms <= now_ms or key not in self._key_buckets
        )
        for _, _, key in due[: max(0, limit - len(own))]:
            del self.exhausted[key]
            admitted.append(key)
        # If one entry ends a key's pause and refills its bucket, the pause decides its position.
        for each in admitted:
            self.rank(each)
        return len(own) + len(due)

    def rank(self, key: Key) -> None:
        """Update the key's position in the rotation, after one of its messages has changed."""
        queue = self._queue
        if not queue.settings.fair:
            return
        known = {
            at: one
            for at, one in queue.messages.items()
            if one.key == key and at not in self.unindexed
        }
        priorities = [one.priority for at, one in queue.ready().items() if at in known]
        leases, own = sum(one.leased for one in known.values()), self.own[key]
        is_held = own.settings.paused or own.until_ms or self._is_exhausted(key)
        if not priorities or is_held or 0 < (own.settings.max_in_flight or 0) <= leases:
            self.rotation.pop(key, None)
            if self.shares is not None and not known:
                self.shares.leave(key)
        elif self.rotation.get(key) != (rank := (-max(priorities), leases)):
            self.rotation.pop(key, None)
            self.rotation[key] = rank
            if self.shares is not None:
                self.shares.join(key)

    def _is_exhausted(self, key: Key) -> bool:
        return self.own[key].is_exhausted if self.own[key].bucket else key in self.exhausted

    def _slots(self, key: Key) -> int:
        limit = self.own[key].settings.max_in_flight or self._queue.settings.key_max_in_flight
        return limit if key and limit else 10**9

    def leases(self) -> Counter[Key]:
        return Counter(one.key for one in self._queue.messages.values() if one.leased)

    def limits_reached(self, key: Key, now_ms: int) -> list[str]:
        """Return the names of the limits that hold back a ready message with `key`."""
        settings = self._queue.settings
        if not settings.has_flow_control:
            return ["timed_pause"] * bool(self.paused_until_ms or self.holds)
        leases = self.leases()
        reached = {
            "partition": not self.is_home,
            "max_in_flight": 0 < (settings.max_in_flight or 0) <= leases.total(),
            "rate": self.bucket is not None and self.bucket.token_ms > now_ms,
            "key_max_in_flight": self._slots(key) <= leases[key],
            "key_rate": self._is_exhausted(key),
            "timed_pause": self.paused_until_ms or self.holds,
            "key_paused": self.own[key].settings.paused,
            "key_timed_pause": self.own[key].until_ms,
            "indexing": self.unindexed,
        }
        return [name for name, is_reached in reached.items() if is_reached]

    def allowed(self, now_ms: int) -> int:
        """Return how many ready messages the limits other than `key_rate` allow."""
        settings, leases = self._queue.settings, self.leases()
        ready = Counter(one.key for one in self._queue.ready().values())
        keys = [key for key in ready if not self.limits_reached(key, now_ms)]
        bounds = [sum(min(ready[key], self._slots(key) - leases[key]) for key in keys)]
        if settings.max_in_flight:
            bounds.append(max(0, settings.max_in_flight - leases.total()))
        if self.bucket is not None:
            bounds.append(math.floor(self.bucket.tokens(now_ms)))
        return min(bounds)

    def _rivals(self, now_ms: int) -> list[Key]:
        """Return the keys that may get a message of the highest priority, fewest leases first."""
        keys = [key for key in self.rotation if not self.limits_reached(key, now_ms)]
        keys.sort(key=self.rotation.__getitem__)  # The sort is stable.
        return [key for key in keys if self.rotation[key][0] == self.rotation[keys[0]][0]]

    def first(self, now_ms: int) -> int | None:
        """Return the sequence number of the next message to deliver, or None."""
        queue = self._queue
        if queue.settings.paused or self.limits_reached(None, now_ms):
            return None
        ready = queue.ready()
        if queue.settings.fair:
            keys, shares = self._rivals(now_ms), self.shares
            best = [shares.first(keys)] if keys and shares and shares.is_scarce else keys[:1]
            ready = {sequence: one for sequence, one in ready.items() if one.key in best}
        return min(ready, key=lambda sequence: (-ready[sequence].priority, sequence), default=None)
