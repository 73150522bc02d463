"""The keys of a fair queue that are paused, or have limits of their own."""

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

from dss.server.core.queues.buckets import UNLIMITED, Meter, MeterState, pack
from dss.server.core.queues.commands import KeySettings
from dss.server.core.queues.records import key_hash
from dss.server.core.queues.timers import NEVER_MS

DEFAULTS: Final = KeySettings()

SavedOverride = tuple[str, KeySettings, int, int, int, MeterState, bytes]


@dataclass(slots=True, eq=False)
class Override:
    """An administrator's settings for one key, and any timed pause of that key."""

    name: str
    settings: KeySettings = DEFAULTS
    paused_until_ms: int = 0
    tokens: int = UNLIMITED
    """The tokens of the key's own rate, as of the last `Overrides.store`."""
    due_ms: int = NEVER_MS
    meter: Meter = field(default_factory=Meter)
    bucket: int = 0


class Overrides(dict[int, Override]):
    """The overrides by the hashes of their keys, and their timers."""

    def __init__(self) -> None:
        self.configured: set[int] = set()
        """The keys that have settings, as opposed to only a timed pause."""
        self._timers: list[tuple[int, int]] = []

    @property
    def due_ms(self) -> int:
        return self._timers[0][0] if self._timers else NEVER_MS

    def store(self, key: int, override: Override, now_ms: int) -> None:
        """Store a new or changed override, or delete it if it no longer has an effect."""
        if self.pop(key, None) is not None:
            del self._timers[bisect_left(self._timers, (override.due_ms, key))]
            self.configured.discard(key)
        if override.paused_until_ms <= now_ms:
            override.paused_until_ms = 0
        override.meter.set_rate(override.settings.rate, now_ms)
        override.tokens = override.meter.tokens(override.bucket, now_ms)
        refill_ms = override.meter.next_ms(override.bucket, now_ms)
        override.due_ms = min(override.paused_until_ms or NEVER_MS, refill_ms)
        if override.paused_until_ms or override.settings != DEFAULTS:
            self._add(key, override)

    def _add(self, key: int, override: Override) -> None:
        self[key] = override
        insort(self._timers, (override.due_ms, key))
        if override.settings != DEFAULTS:
            self.configured.add(key)

    def refill(self, now_ms: int) -> Iterator[int]:
        """Yield the keys whose pause has ended, or whose bucket has more tokens."""
        while self.due_ms <= now_ms:
            key = self._timers[0][1]
            self.store(key, self[key], now_ms)
            yield key

    def save(self) -> Iterator[SavedOverride]:
        for one in self.values():
            head = one.name, one.settings, one.paused_until_ms, one.tokens, one.due_ms
            yield *head, one.meter.save(), pack(one.bucket)

    def load(self, saved: Iterable[SavedOverride]) -> None:
        for fields in saved:
            override = Override(*fields[:5], bucket=int.from_bytes(fields[6]))
            override.meter.set_rate(override.settings.rate, 0)
            override.meter.load(fields[5])
            self._add(key_hash(override.name), override)
