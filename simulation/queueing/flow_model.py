"""The reference model of one queue's limits and fair order.

Tokens are fractions, no key's bucket is ever forgotten, and leases and ranks are counted again from
the messages each time. The state machine does none of this, so the two are unlikely to share a bug.
"""

from __future__ import annotations

import copy
import math
from collections import Counter
from fractions import Fraction
from typing import TYPE_CHECKING

from dss.core.queues.commands import Rate
from dss.core.queues.records import key_hash

if TYPE_CHECKING:
    from simulation.queueing.queue_model import QueueModel

Key = str | None


def burst_of(rate: Rate) -> int:
    return rate.burst or max(1, rate.count * 100 // rate.per_ms)


class Bucket:
    """A token bucket in log time, which starts full."""

    def __init__(self, rate: Rate, now_ms: int) -> None:
        self.rate = rate
        self._tokens = Fraction(burst_of(rate))
        self._at_ms = now_ms
        self.token_ms = Fraction(now_ms)
        """The time from which the bucket has a whole token."""

    def tokens(self, now_ms: int) -> Fraction:
        added = Fraction((now_ms - self._at_ms) * self.rate.count, self.rate.per_ms)
        return min(self._tokens + added, Fraction(burst_of(self.rate)))

    def take(self, now_ms: int) -> None:
        self._set(self.tokens(now_ms) - 1, now_ms)

    def change(self, rate: Rate, now_ms: int) -> None:
        tokens, self.rate = self.tokens(now_ms), rate
        self._set(tokens, now_ms)

    def _set(self, tokens: Fraction, now_ms: int) -> None:
        assert tokens >= 0
        self._tokens, self._at_ms = tokens, now_ms
        if tokens < 1:
            self.token_ms = now_ms + (1 - tokens) * self.rate.per_ms / self.rate.count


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

    def configure(self, is_home: bool, now_ms: int) -> None:
        """Apply the queue's current settings."""
        settings = self._queue.settings
        self.is_home = is_home or not settings.has_flow_control
        self.had_key_rate |= settings.key_rate is not None
        self.bucket = _changed(self.bucket, settings.rate, now_ms)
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
        return list(map(math.ceil, due_ms))

    def take_tokens(self, key: Key, now_ms: int) -> int:
        """Take the tokens for one lease, and return their number."""
        taken = 0
        if self.bucket is not None:
            taken += 1
            self.bucket.take(now_ms)
        if self._unseen is not None and key is not None:
            taken += 1
            bucket = self._key_buckets.setdefault(key, copy.copy(self._unseen))
            bucket.take(now_ms)
            if bucket.tokens(now_ms) < 1:
                self.exhausted[key] = bucket
        return taken

    def refill_ms(self) -> float:
        """Return when the first key is due, or the last change of `key_rate` if that is later."""
        due_ms = [b.token_ms if k in self._key_buckets else 0 for k, b in self.exhausted.items()]
        return max(self._key_rate_ms, min(map(math.ceil, due_ms), default=math.inf))

    def admit_keys(self, now_ms: int, limit: int) -> int:
        """Admit up to `limit` keys that have a token again, and return how many have one."""
        due = sorted(
            (bucket.token_ms, key_hash(key), key)
            for key, bucket in self.exhausted.items()
            if bucket.token_ms <= now_ms or key not in self._key_buckets
        )
        for _, _, key in due[:limit]:
            del self.exhausted[key]
            self.rank(key)
        return len(due)

    def rank(self, key: Key) -> None:
        """Update the key's position in the rotation, after one of its messages has changed."""
        queue = self._queue
        if not queue.settings.fair:
            return
        priorities = [one.priority for one in queue.ready().values() if one.key == key]
        if not priorities or key in self.exhausted:
            self.rotation.pop(key, None)
        elif self.rotation.get(key) != (rank := (-max(priorities), self.leases()[key])):
            self.rotation.pop(key, None)
            self.rotation[key] = rank

    def leases(self) -> Counter[Key]:
        return Counter(one.key for one in self._queue.messages.values() if one.leased)

    def limits_reached(self, key: Key, now_ms: int) -> list[str]:
        """Return the names of the limits that hold back a ready message with `key`."""
        settings = self._queue.settings
        if not settings.has_flow_control:
            return []
        leases = self.leases()
        reached = {
            "partition": not self.is_home,
            "max_in_flight": 0 < (settings.max_in_flight or 0) <= leases.total(),
            "rate": self.bucket is not None and self.bucket.token_ms > now_ms,
            "key_max_in_flight": key and 0 < (settings.key_max_in_flight or 0) <= leases[key],
            "key_rate": key in self.exhausted,
        }
        return [name for name, is_reached in reached.items() if is_reached]

    def allowed(self, now_ms: int) -> int:
        """Return how many ready messages the limits other than `key_rate` allow."""
        settings, leases = self._queue.settings, self.leases()
        ready = Counter(one.key for one in self._queue.ready().values())
        if settings.key_max_in_flight:
            for key in filter(None, ready):
                ready[key] = min(ready[key], max(0, settings.key_max_in_flight - leases[key]))
        bounds = [ready.total() * self.is_home]
        if settings.max_in_flight:
            bounds.append(max(0, settings.max_in_flight - leases.total()))
        if self.bucket is not None:
            bounds.append(math.floor(self.bucket.tokens(now_ms)))
        return min(bounds)

    def first(self, now_ms: int) -> int | None:
        """Return the sequence number of the next message to deliver, or None."""
        queue = self._queue
        if queue.settings.paused or self.limits_reached(None, now_ms):
            return None
        ready = queue.ready()
        if queue.settings.fair:
            keys = [key for key in self.rotation if not self.limits_reached(key, now_ms)]
            best = sorted(keys, key=self.rotation.__getitem__)[:1]  # The sort is stable.
            ready = {sequence: one for sequence, one in ready.items() if one.key in best}
        return min(ready, key=lambda sequence: (-ready[sequence].priority, sequence), default=None)
