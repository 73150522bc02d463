"""A queue's aliases of merged sends, its tombstones of cancelled tasks, and its holds."""

from collections.abc import Iterable
from typing import Final

from dss.server.core.queues.sizes import ALIAS_BYTES, HOLD_BYTES, TOMBSTONE_BYTES, Totals, shrunk

TOMBSTONE_MS: Final = 60_000
"""How long a cancellation still applies to retries after the task's last lease has ended. This is a
replicated rule of feature level 8.
"""
LINGER_MS: Final = 30_000
"""How long an expired tombstone stays without effect. A new run is reported to the other partitions
only if it meets one, and that of the partition with the lease can end one renewal later.
"""


class TaskTables:
    """The tables of one queue. Their order is replicated state.

    Attributes:
        aliases: the sequence number of the surviving message, by the key of a merged send.
        merged: the keys of `aliases`, by that sequence number.
        ended: the survivors that have ended, and whose aliases have yet to become records. Each has
            its key, or b"" without one, and the Unix time at which its record expires.
        tombstones: the log time at which each cancellation stops applying, in ascending order.
        holds: the log time at which each `HoldDeliveries` ends, by holder.
    """

    __slots__ = ("_partition", "aliases", "ended", "holds", "memory", "merged", "tombstones")

    def __init__(self, partition: Totals) -> None:
        self.aliases: dict[bytes, int] = {}
        self.merged: dict[int, dict[bytes, None]] = {}
        self.ended: dict[int, tuple[bytes, int]] = {}
        self.tombstones: dict[bytes, int] = {}
        self.holds: dict[int, int] = {}
        self.memory = 0
        self._partition = partition

    def add_alias(self, key: bytes, sequence: int) -> None:
        self.remove_alias(key)
        self.aliases[key] = sequence
        self.merged.setdefault(sequence, {})[key] = None
        self.count_memory()

    def remove_alias(self, key: bytes) -> None:
        sequence = self.aliases.pop(key, None)
        if sequence is None:
            return
        del self.merged[sequence][key]
        if not self.merged[sequence]:
            del self.merged[sequence]
            self.ended.pop(sequence, None)
        self.count_memory()

    def set_tombstones(self, keys: Iterable[bytes], now_ms: int) -> None:
        for key in keys:
            self.tombstones.pop(key, None)
            self.tombstones[key] = now_ms + TOMBSTONE_MS
        self.count_memory()

    def remove_tombstone(self, key: bytes) -> None:
        if self.tombstones.pop(key, None) is not None:
            self.count_memory()

    def count_memory(self) -> None:
        memory = (len(self.aliases) + 2 * len(self.merged)) * ALIAS_BYTES
        memory += len(self.tombstones) * TOMBSTONE_BYTES + len(self.holds) * HOLD_BYTES
        self._partition.memory += memory - self.memory
        self.memory = memory

    def clear(self) -> None:
        if self.memory:
            for table in (self.aliases, self.merged, self.ended, self.tombstones, self.holds):
                table.clear()
            self.count_memory()

    def shrink(self) -> None:
        self.aliases = shrunk(self.aliases)
        self.merged = shrunk(self.merged)
        self.ended = shrunk(self.ended)
        self.tombstones = shrunk(self.tombstones)
