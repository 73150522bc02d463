"""One queue's state within one partition."""

from __future__ import annotations

from dss.base.levels import PAYLOAD_FILES_LEVEL
from dss.core.queues.blocks import KEY, SEQUENCE
from dss.core.queues.commands import QueueSettings
from dss.core.queues.dedup import DedupIds
from dss.core.queues.index import MessageIndex
from dss.core.queues.keys import KeyOrder
from dss.core.queues.ready_clock import ReadyClock
from dss.core.queues.records import BEHIND, Counters
from dss.core.queues.sizes import Totals
from dss.core.queues.timers import Timers


class Queue:
    """One queue's settings, messages, dead letters and deduplication ids in this partition.

    Attributes:
        keys: the per-key order, or None if the queue is not ordered.
    """

    __slots__ = (
        "counters",
        "dead",
        "dedup_ids",
        "incarnation",
        "keys",
        "messages",
        "name",
        "ready_clock",
        "settings",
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
        self.messages = MessageIndex(
            name, partition, timers, track_arrival=level < PAYLOAD_FILES_LEVEL
        )
        self.dead = MessageIndex(name, partition, None, track_arrival=level < PAYLOAD_FILES_LEVEL)
        self.keys = KeyOrder(partition) if settings.ordered else None
        self.dedup_ids = DedupIds(partition)
        self.ready_clock = ReadyClock(self.messages)

    @property
    def is_empty(self) -> bool:
        """True if the queue has no message, dead letter or dedup id."""
        return not (self.held or self.dedup_ids)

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
        return indexes + self.dedup_ids.memory + (self.keys.memory if self.keys else 0)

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
        for part in (self.messages, self.dead, self.dedup_ids, self.keys):
            if part is not None:
                part.clear()

    def shrink(self) -> None:
        """Free memory that is not needed at the moment. Replicated state is unchanged."""
        for part in (self.messages, self.dead, self.dedup_ids, self.keys):
            if part is not None:
                part.shrink()
