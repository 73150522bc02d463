"""One queue's state within one partition."""

from __future__ import annotations

from dss.base.levels import PAYLOAD_FILES_LEVEL
from dss.core.queues.blocks import KEY, SEQUENCE
from dss.core.queues.commands import QueueSettings
from dss.core.queues.dedup import DedupIds
from dss.core.queues.fair_index import FairIndex
from dss.core.queues.fairness import FairKeys
from dss.core.queues.flow import Flow
from dss.core.queues.index import MessageIndex
from dss.core.queues.keys import KeyOrder
from dss.core.queues.ready_clock import ReadyClock
from dss.core.queues.records import BEHIND, Counters
from dss.core.queues.sizes import Totals
from dss.core.queues.timers import Timers
from dss.core.queues.unique import UniqueIds


class Queue:
    """One queue's settings, messages, dead letters and deduplication ids in this partition.

    Attributes:
        keys: the per-key order, or None if the queue is not ordered.
        flow: the limits, or None if the queue is neither fair nor limited.
        restores: the position that each recent restore has reached, oldest first (restores.py).
    """

    __slots__ = (
        "counters",
        "dead",
        "dedup_ids",
        "flow",
        "incarnation",
        "keys",
        "messages",
        "name",
        "ready_clock",
        "restores",
        "settings",
        "unique_ids",
        "version",
    )  # fmt: skip

    def __init__(
        self,
        name: str,
        incarnation: int,
        version: int,
        settings: QueueSettings,
        partition: Totals,
        timers: Timers,
        level: int,
    ) -> None:
        self.name = name
        self.incarnation = incarnation
        self.version = version
        self.settings = settings
        self.counters = Counters()
        track_arrival = level < PAYLOAD_FILES_LEVEL
        self.messages = (
            FairIndex(name, partition, timers)
            if settings.fair
            else MessageIndex(name, partition, timers, track_arrival=track_arrival)
        )
        self.dead = MessageIndex(name, partition, None, track_arrival=track_arrival)
        self.keys = KeyOrder(partition) if settings.ordered else None
        self.dedup_ids = DedupIds(partition)
        self.ready_clock = ReadyClock(self.messages)
        self.unique_ids = UniqueIds(partition)
        self.flow: Flow | None = None
        self.restores: dict[str, int] = {}

    def configure_flow(self, is_home: bool, now_ms: int) -> Flow | None:
        """Apply the limits in `settings`, and return `flow`."""
        if self.settings.has_flow_control:
            self.flow = self.flow or Flow(self.messages)
            self.flow.configure(self.settings, is_home, now_ms)
        else:
            self.flow = None
        return self.flow

    @property
    def is_empty(self) -> bool:
        """True if the queue has no message, dead letter, dedup id or bucket of a key."""
        fair = self.messages.fair
        return not (self.held or self.dedup_ids or (fair and fair.buckets))

    @property
    def held(self) -> int:
        """The number of messages, including dead letters."""
        return self.messages.totals.messages + self.dead.totals.messages

    @property
    def bytes(self) -> int:
        """The total length of all bodies, including those of dead letters."""
        return self.messages.totals.bytes + self.dead.totals.bytes

    @property
    def size(self) -> int:
        """The total length of all bodies, keys and headers, including those of dead letters."""
        return self.bytes + self.messages.totals.metadata_bytes + self.dead.totals.metadata_bytes

    @property
    def memory(self) -> int:
        """The estimated memory of everything but the payloads."""
        indexes = self.messages.totals.memory + self.dead.totals.memory
        return indexes + sum([part.memory for part in self._tables()])

    def _tables(self) -> list[DedupIds | UniqueIds | KeyOrder | FairKeys]:
        parts = (self.dedup_ids, self.unique_ids, self.keys, self.messages.fair)
        return [part for part in parts if part is not None]

    def restore_keys(self) -> None:
        """Rebuild the per-key order of an ordered queue, after its messages have been loaded."""
        if self.keys is None:
            return
        for block in self.messages.blocks:
            rows = zip(block.columns[KEY], block.columns[SEQUENCE], block.states, strict=False)
            for key, sequence, state in rows:
                if state == BEHIND:
                    self.keys.block(key, sequence)
                elif key:
                    self.keys.set_head(key, sequence)
            block.shrink()

    def clear(self) -> None:
        """Remove everything, and subtract it from the partition's totals."""
        for part in (self.messages, self.dead, *self._tables()):
            part.clear()

    def shrink(self) -> None:
        """Free memory that is not needed at the moment. Replicated state is unchanged."""
        for part in (self.messages, self.dead, *self._tables()):
            part.shrink()
