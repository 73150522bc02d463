"""One queue's state within one partition.

Every partition knows every queue, but most queues use only one partition. Until its first message,
a queue therefore shares one set of empty tables with all others, which nothing may write to.
"""

from functools import lru_cache
from typing import Final

from dss.base.levels import PAYLOAD_FILES_LEVEL
from dss.base.limits import QUEUES_MAX
from dss.server.core.queues import sizes
from dss.server.core.queues.blocks import KEY, SEQUENCE
from dss.server.core.queues.commands import QueueSettings
from dss.server.core.queues.dedup import DedupIds
from dss.server.core.queues.fair_index import FairIndex
from dss.server.core.queues.fairness import FairKeys
from dss.server.core.queues.flow import Flow
from dss.server.core.queues.history import History
from dss.server.core.queues.index import MessageIndex
from dss.server.core.queues.keys import KeyOrder
from dss.server.core.queues.ready_clock import ReadyClock
from dss.server.core.queues.records import BEHIND, Counters
from dss.server.core.queues.refunds import Refunds
from dss.server.core.queues.sizes import Totals
from dss.server.core.queues.task_tables import TaskTables
from dss.server.core.queues.timers import Timers
from dss.server.core.queues.unique import UniqueIds

_NO_TOTALS: Final = Totals()
_NO_COUNTERS: Final = Counters()
NO_MESSAGES: Final = MessageIndex("", _NO_TOTALS, None, track_arrival=False)
NO_HISTORY: Final = History("", _NO_TOTALS)
NO_KEYS: Final = KeyOrder(_NO_TOTALS)
NO_TASK_TABLES: Final = TaskTables(_NO_TOTALS)
_NO_DEDUP_IDS: Final = DedupIds(_NO_TOTALS)
_NO_UNIQUE_IDS: Final = UniqueIds(_NO_TOTALS)
_NO_REFUNDS: Final = Refunds(_NO_TOTALS)
_NO_READY_CLOCK: Final = ReadyClock(NO_MESSAGES)
_NO_RESTORES: Final[dict[str, int]] = {}

_Definition = tuple[str, int, int, QueueSettings]


@lru_cache(maxsize=2 * QUEUES_MAX)
def _interned(definition: _Definition) -> _Definition:
    return definition


class Queue:
    """One queue's settings, messages, dead letters and deduplication ids in this partition.

    Attributes:
        keys: the per-key order, or None if the queue is not ordered.
        flow: the limits, or None if the queue is neither fair nor limited.
        history: NO_HISTORY until its first entry. Apart from `is_empty`, the counts and sizes here
            omit it, because it must not make the queue refuse a send.
        paused_until_ms: the end of a timed pause, or 0. A timer resets it.
        restores: the position that each recent restore has reached, oldest first (restores.py).
        tasks: NO_TASK_TABLES until its first alias, tombstone or hold.
    """

    __slots__ = (
        "counters",
        "dead",
        "dedup_ids",
        "flow",
        "history",
        "incarnation",
        "keys",
        "messages",
        "name",
        "paused_until_ms",
        "ready_clock",
        "refunds",
        "restores",
        "settings",
        "tasks",
        "unique_ids",
        "version",
    )  # fmt: skip

    def __init__(self, name: str, incarnation: int, version: int, settings: QueueSettings) -> None:
        self.define(name, incarnation, version, settings)
        self.counters, self.restores = _NO_COUNTERS, _NO_RESTORES
        self.messages = self.dead = NO_MESSAGES
        self.history = NO_HISTORY
        self.keys = NO_KEYS if settings.ordered else None
        self.dedup_ids, self.unique_ids = _NO_DEDUP_IDS, _NO_UNIQUE_IDS
        self.ready_clock, self.refunds = _NO_READY_CLOCK, _NO_REFUNDS
        self.paused_until_ms = 0
        self.tasks = NO_TASK_TABLES
        self.flow: Flow | None = None

    def define(self, name: str, incarnation: int, version: int, settings: QueueSettings) -> None:
        """Set the queue's definition, whose objects all partitions share."""
        definition = _interned((name, incarnation, version, settings))
        self.name, self.incarnation, self.version, self.settings = definition

    @property
    def is_allocated(self) -> bool:
        return self.messages is not NO_MESSAGES

    def allocate(self, partition: Totals, timers: Timers, level: int, now_ms: int) -> None:
        """Give the queue tables of its own."""
        name, track_arrival = self.name, level < PAYLOAD_FILES_LEVEL
        self.counters, self.restores = Counters(), {}
        self.messages = (
            FairIndex(name, partition, timers)
            if self.settings.fair
            else MessageIndex(name, partition, timers, track_arrival=track_arrival)
        )
        self.dead = MessageIndex(name, partition, None, track_arrival=track_arrival)
        self.keys = KeyOrder(partition) if self.settings.ordered else None
        self.dedup_ids, self.unique_ids = DedupIds(partition), UniqueIds(partition)
        self.ready_clock, self.refunds = ReadyClock(self.messages), Refunds(partition)
        if self.flow is not None:
            self.flow.index = self.messages
            self.configure_flow(self.flow.is_home, now_ms)

    @property
    def overhead(self) -> int:
        """The estimated memory that the queue takes here even while it is empty."""
        size = sizes.QUEUE_BYTES + self.is_allocated * sizes.QUEUE_TABLES_BYTES
        return size + self.settings.has_flow_control * sizes.FLOW_BYTES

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
        """True if the queue has no row, dedup id, or state of a key or a task."""
        fair = self.messages.fair
        has_keys = fair and (fair.buckets or fair.overrides)
        return not (self.held or self.history or self.dedup_ids or has_keys or self.tasks.memory)

    @property
    def indexes(self) -> tuple[MessageIndex, ...]:
        """The indexes whose rows have payloads."""
        return self.messages, self.dead, self.history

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

    def _tables(self) -> list[DedupIds | UniqueIds | Refunds | KeyOrder | FairKeys | TaskTables]:
        fair = self.messages.fair
        parts = (self.dedup_ids, self.unique_ids, self.refunds, self.keys, fair, self.tasks)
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
                    self.keys.add_head(key, sequence)
            block.shrink()

    def clear(self) -> None:
        """Remove everything, and subtract it from the partition's totals."""
        for part in (self.messages, self.dead, *self._tables()) if self.is_allocated else ():
            part.clear()
        self.tasks.clear()
        if self.history:
            self.history.clear()

    def shrink(self) -> None:
        """Free memory that is not needed at the moment. Replicated state is unchanged."""
        for part in (*self.indexes, *self._tables()):
            part.shrink()
