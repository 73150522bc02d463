"""The command that marks a partition for a backup. See marks.py."""

from typing import Final

from dss.server.core.machine import Result
from dss.server.core.queues.commands import MarkBackup, Marked
from dss.server.core.queues.marks import UNSEALED, Mark, sequences_after
from dss.server.core.queues.partition import Partition, problem
from dss.server.core.queues.workflows.store import Images

MARKS_MAX: Final = 8
"""How many backups can mark a partition at once. Each may pin a copy of the partition's index.
This is a replicated rule of feature level 8.
"""
MARK_LOST: Final = (
    "its mark on the partition has expired, because the backup did not reach the partition for a "
    "minute. Try again"
)


class Backups(Partition):
    """The handler of `MarkBackup`, and the expiry of marks."""

    def _mark_backup(self, command: MarkBackup) -> Result:
        mark = self.marks.get(command.backup)
        if command.step == "end":
            self._unmark(command.backup)
            return 200, Marked(mark.began_ms if mark else 0)
        if mark is None:
            if command.step != "begin":
                return problem(409, "backup_expired", MARK_LOST)
            if len(self.marks) >= MARKS_MAX:
                text = f"{MARKS_MAX} backups are already running"
                return problem(429, "overloaded", text, retry_after_ms=1_000)
            mark = self.marks[command.backup] = Mark(self.pinned_totals, self._log_ms, 0, UNSEALED)
            self._store_outcomes()  # A link's image must have the page of each ended child.
            self.workflows.images[command.backup] = Images()
        mark.until_ms = self._log_ms + command.ttl_ms
        if command.step == "seal" and mark.through == UNSEALED:
            for _, _, series in self.records.in_order():
                while series.open:
                    self._close_page(series)
            mark.seal(self._sequence)
            self.workflows.images[command.backup].through = self._sequence
        return 200, Marked(mark.began_ms)

    def _expire_marks(self) -> None:
        for backup in [name for name, mark in self.marks.items() if mark.until_ms <= self._log_ms]:
            self._unmark(backup)

    def _unmark(self, backup: str) -> None:
        """Remove a mark, and free the payloads that only this mark needs."""
        mark = self.marks.pop(backup, None)
        if mark is None:
            return
        del self.workflows.images[backup]
        queues = (self._queues.get(index.definition.queue) for index in mark.pinned)
        histories = [queue.history for queue in queues if queue is not None]
        spilled = self.payloads.spilled
        unneeded = sequences_after(spilled, mark.pinned) - sequences_after(spilled, histories)
        self._drop_unpinned(list(unneeded))
        self.effort += len(unneeded)
        for index in mark.pinned:
            index.clear()
