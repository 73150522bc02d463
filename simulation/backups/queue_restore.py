"""Adds every queue of a backup to an empty cluster, as `dss queue restore` does."""

from collections.abc import Iterable
from typing import Any

from dss.base.levels import FEATURE_LEVEL
from dss.base.task_ids import task_key
from dss.server.backup.locations import Folder
from dss.server.backup.saved_queue import SavedQueue
from dss.server.core.queues.commands import Restore, RestoredEntry, RestoreRecords, SetClock
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.task_lookup import Found
from dss.server.services.queues.replicas.reconcile import configure
from simulation.backups.cluster import PARTITIONS
from simulation.backups.jobs import Step, task_id
from simulation.queueing.task_checks import find


class RestoredQueues:
    """The partitions of the new cluster, without Raft. Its clock stands at `unix_ms`."""

    def __init__(self, folder: Folder, names: Iterable[str], unix_ms: int) -> None:
        self._unix_ms = unix_ms
        self._machines = [QueueMachine(partition) for partition in range(PARTITIONS)]
        for machine in self._machines:
            machine.set_level(0, 1, FEATURE_LEVEL)
            self._apply(machine.partition, SetClock(unix_ms))
        for name in names:
            self._restore(SavedQueue(folder, name))
        for machine in self._machines:
            machine.check_invariants()

    def _apply(self, partition: int, command: Any) -> None:
        [(status, body)] = self._machines[partition].apply(0, 1, [command])
        assert status == 200, body

    def _restore(self, saved: SavedQueue) -> None:
        target = saved.entry.name, saved.entry.incarnation, "restore"
        for partition in range(PARTITIONS):
            self._apply(partition, configure(saved.entry, None))
        position = 0
        for message in saved:
            item = message.item
            position = item.position
            if isinstance(item, RestoredEntry):
                self._apply(message.partition, Restore(*target, history=(item,)))
            else:
                self._apply(message.partition, Restore(*target, messages=(item,)))
        for record in saved.records(position):
            self._apply(record.partition, RestoreRecords(*target, (record.item,)))

    def find(self, step: Step, queue: str, partition: int) -> Found | None:
        key = task_key(task_id(*step))
        return find(self._machines[partition], queue, key, self._unix_ms, {})
