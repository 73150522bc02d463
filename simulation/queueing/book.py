"""What one queue of a partition owes its users, message by message, without heaps and counters.

What must not live here: commands and their answers (account.py).
"""

from __future__ import annotations

import msgspec

from dss.core.queueing.commands import QueueSettings


class Kept(msgspec.Struct):
    """A message that is neither done nor dead.

    Attributes:
        until_ms: it is leased or delayed until then; 0: neither.
        failed: tries of it that ended by nack or with their lease. A release ends none.
        not_before_ms: its sender's delay, which counts as soon as it is its turn.
        story: the headers that it got when it died in another queue.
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
    """`since_ms`, `cause` and `reason` are not known of what died below the feature level."""

    kept: Kept
    since_ms: int
    cause: str | None
    reason: str


class Book:
    """One queue."""

    def __init__(self, name: str, version: int, settings: QueueSettings) -> None:
        self.name = name
        self.version = version
        self.settings = settings
        self.kept: dict[int, Kept] = {}
        self.dead: dict[int, Dead] = {}
        self.ids: dict[str, tuple[int, int]] = {}
        """dedup_id -> (sequence, when)."""
        self._turns: dict[str, int] = {}
        """Of an ordered queue: whose turn it is of each key."""

    def add(self, sequence: int, kept: Kept, now_ms: int) -> None:
        self.kept[sequence] = kept
        if self.settings.ordered and kept.key is not None:
            first = self._turns.get(kept.key)
            if first is not None:
                other = self.kept[first]
                if other.leased or first < sequence:
                    return
                # An earlier one came back: the other waits for it, then for its own delay.
                other.not_before_ms, other.until_ms = other.until_ms or other.not_before_ms, 0
            self._turns[kept.key] = sequence
        self._begin(kept, now_ms)

    def _begin(self, kept: Kept, now_ms: int) -> None:
        kept.until_ms = kept.not_before_ms if kept.not_before_ms > now_ms else 0

    def take(self, sequence: int, now_ms: int) -> Kept:
        """It is no message of this queue any more: the oldest one of its key is next."""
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
        """Whom a receive meets next: the most urgent, then the oldest."""
        found = [
            (-kept.priority, sequence)
            for sequence, kept in self.kept.items()
            if not kept.until_ms and self._turns.get(kept.key or "", sequence) == sequence
        ]
        return min(found)[1] if found and not self.settings.paused else None

    def next_event(self, now_ms: int) -> tuple[int, int] | None:
        """(when, sequence) of the first lease, delay or life that is over by now."""
        events = [
            (when, sequence)
            for sequence, kept in self.kept.items()
            if 0 < (when := _event_ms(kept)) <= now_ms
        ]
        return min(events, default=None)


def lapses(kept: Kept) -> bool:
    """Whether its next event is the end of its life."""
    return not kept.leased and kept.expires_ms > 0 and _event_ms(kept) == kept.expires_ms


def _event_ms(kept: Kept) -> int:
    if kept.leased or not kept.expires_ms:
        return kept.until_ms
    return min(kept.until_ms or kept.expires_ms, kept.expires_ms)
