"""Makes the partitions of a backup fit together, although they are exported one after another.

core/queues/marks.py explains the method.
"""

from collections.abc import Iterable, Sequence
from typing import Protocol

import msgspec

from dss.base.ids import META_GROUP, GroupId, group_partition
from dss.server.core.metadata.machine import MetaMachine
from dss.server.core.queues.cut import ExportedPartition, recreated
from dss.server.core.restoring import freed
from dss.server.storage.manifest import Part, digest


class Marks(Protocol):
    """One backup's marks on the partitions. They are renewed until they are ended."""

    @property
    def backup(self) -> str:
        """The backup's id."""
        ...

    def begin(self, group: int) -> int | None:
        """Mark a partition, and return its log time. Return None below BACKUP_MARKS_LEVEL."""
        ...

    def seal(self, group: int) -> None:
        """Limit a partition's mark to the messages that have been sent so far."""

    def end(self, groups: Iterable[int]) -> None:
        """Remove the marks of these partitions. If that fails, the marks expire."""


class Cut:
    """The moment of a cluster that one backup saves. Call its methods in their order."""

    def __init__(self, marks: Marks) -> None:
        self._marks = marks
        self._began_ms: dict[int, int] = {}
        """When each partition was marked, by group id."""
        self._metadata = MetaMachine()
        """The metadata just before the seal."""
        self._incarnations: dict[str, int] = {}
        """The incarnation of each queue that has saved messages."""

    def begin(self, groups: Sequence[int]) -> bool:
        """Mark all partitions. Return False if one of them does not support marks."""
        for group in groups:
            began_ms = self._marks.begin(group)
            if began_ms is None:
                self.end()
                return False
            self._began_ms[group] = began_ms
        return True

    def seal(self, metadata: bytes) -> None:
        """Seal all partitions. `metadata` must have been exported after `begin`."""
        self._metadata.restore(metadata)
        for group in self._began_ms:
            self._marks.seal(group)

    def apply(self, part: Part, data: bytes) -> tuple[Part, bytes]:
        """Return what the backup stores of an exported state. The metadata must come last."""
        if part.group in self._began_ms:
            data = self._cut_partition(part, data)
        elif part.group == META_GROUP and self._incarnations:
            data = self._with_saved_queues(data)
        else:
            return part, data
        return msgspec.structs.replace(part, size=len(data), sha256=digest(data)), data

    def finish(self, group: int) -> None:
        """Let a partition free its pinned messages, because the backup has copied them."""
        if self._began_ms.pop(group, None) is not None:
            self._marks.end([group])

    def end(self) -> None:
        """Remove all remaining marks."""
        groups, self._began_ms = list(self._began_ms), {}
        self._marks.end(groups)

    def _cut_partition(self, part: Part, data: bytes) -> bytes:
        defined = {name: entry.incarnation for name, entry in self._metadata.queues.items()}
        version = self._metadata.version
        began_ms = self._began_ms[part.group]
        with freed(ExportedPartition(group_partition(GroupId(part.group)))) as partition:
            partition.restore(data)
            partition.cut(self._marks.backup, began_ms, part.log_ms, defined, version)
            for queue in partition.occupied_queues():
                if queue.incarnation <= version and defined.get(queue.name) != queue.incarnation:
                    continue  # The queue is deleted, and this partition has yet to drop it.
                known = self._incarnations.setdefault(queue.name, queue.incarnation)
                if known != queue.incarnation:
                    raise recreated(queue.name)
            return partition.snapshot()

    def _with_saved_queues(self, data: bytes) -> bytes:
        """Add the definitions of the queues that were deleted after their messages were marked.

        A consumer may have drained such a queue into another one, after that one was sealed.
        """
        metadata = MetaMachine()
        metadata.restore(data)
        for name, entry in self._metadata.queues.items():
            if self._incarnations.get(name) == entry.incarnation:
                metadata.reinstate(entry)
        return metadata.snapshot()
