"""The reference model's state for one queue.

It uses linear scans instead of heaps and counters, so that it is easy to verify by reading.
"""

from __future__ import annotations

import msgspec

from dss.core.queueing.commands import QueueSettings


class Kept(msgspec.Struct):
    """A message that is still in its queue.

    Attributes:
        until_ms: the end of the message's lease or delay, or 0 if it has neither.
        failed: the number of failed attempts. A release does not count.
        not_before_ms: the end of the producer's delay, applied once the message is unblocked.
        dead_headers: the headers that the message got when it moved to a dead-letter queue.
    """

    body: bytes
    key: str | None = None
    until_ms: int = 0
    leased: bool = False
    deliveries: int = 0
    failed: int = 0
    not_before_ms: int = 0
    expires_ms: int = 0
    priority: int = 0
    story: dict[str, str] | None = None


class Dead(msgspec.Struct, frozen=True):
    """A dead letter. `since_ms`, `cause` and `reason` are not recorded below feature level 3."""

    kept: Kept
    since_ms: int
    cause: str | None
    reason: str


class Book:
    """The messages, dead letters and dedup ids that one queue is expected to hold."""

    def __init__(self, name: str, version: int, settings: QueueSettings) -> None:
        self.name = name
        self.version = version
        self.settings = settings
        self.kept: dict[int, Kept] = {}
        self.dead: dict[int, Dead] = {}
        self.ids: dict[str, tuple[int, int]] = {}
        """dedup_id -> (sequence, log time of the send)."""
        self._turns: dict[str, int] = {}
        """In an ordered queue, the sequence number of each key's first message."""

    def add(self, sequence: int, kept: Kept, now_ms: int) -> None:
        self.kept[sequence] = kept
        if self.settings.ordered and kept.key is not None:
            first = self._turns.get(kept.key)
            if first is not None:
                other = self.kept[first]
                if other.leased or first < sequence:
                    return
                # An earlier message was redriven. The current head waits for it, and then for the
                # rest of its own delay.
                other.not_before_ms, other.until_ms = other.until_ms or other.not_before_ms, 0
            self._turns[kept.key] = sequence
        self._begin(kept, now_ms)

    def _begin(self, kept: Kept, now_ms: int) -> None:
        kept.until_ms = kept.not_before_ms if kept.not_before_ms > now_ms else 0

    def take(self, sequence: int, now_ms: int) -> Kept:
        """Remove and return a message, and unblock the oldest remaining message of its key."""
        kept = self.kept.pop(sequence)
        if kept.key is not None and self._turns.get(kept.key) == sequence:
            others = [at for at, other in self.kept.items() if other.key == kept.key]
            if others:
                self._turns[kept.key] = min(others)
                self._begin(self.kept[min(others)], now_ms)
            else:
                del self._turns[kept.key]
        return kept

    def first(self) -> int | None:
        """Return the sequence number of the next message to deliver, or None if none is visible."""
        found = [
            (-kept.priority, sequence)
            for sequence, kept in self.kept.items()
            if not kept.until_ms and self._turns.get(kept.key or "", sequence) == sequence
        ]
        return min(found)[1] if found and not self.settings.paused else None

    def next_event(self, now_ms: int) -> tuple[int, int] | None:
        """Return (time, sequence) of the earliest lease, delay or TTL that ended by `now_ms`."""
        events = [
            (when, sequence)
            for sequence, kept in self.kept.items()
            if 0 < (when := _event_ms(kept)) <= now_ms
        ]
        return min(events, default=None)


def lapses(kept: Kept) -> bool:
    """Return True if the message's next timer is its TTL."""
    return not kept.leased and kept.expires_ms > 0 and _event_ms(kept) == kept.expires_ms


def _event_ms(kept: Kept) -> int:
    if kept.leased or not kept.expires_ms:
        return kept.until_ms
    return min(kept.until_ms or kept.expires_ms, kept.expires_ms)
