"""The commands in the partition of a gather's children: sending them, and closing their link."""

from typing import Final

from dss.base.journals import CONTINUED
from dss.server.common.internal_limits import SWEEP_ITEMS_MAX
from dss.server.core.machine import Result
from dss.server.core.queues import endings
from dss.server.core.queues.cancellations import Cancellations
from dss.server.core.queues.commands import (
    BulkResult,
    Cancelled,
    CancelTasks,
    Redrive,
    SendWithOptions,
)
from dss.server.core.queues.dead_letters import DeadLetters
from dss.server.core.queues.partition import DONE, ROW_EFFORT, problem
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.records import DELAYED
from dss.server.core.queues.sends import Sends
from dss.server.core.queues.workflows import runs
from dss.server.core.queues.workflows.commands import CloseLink, SendChildren, SweepLink
from dss.server.core.queues.workflows.parents import BACKUP_RUNNING
from dss.server.core.queues.workflows.runs import Link
from dss.server.core.queues.workflows.table import encode

HELD_MS_MIN: Final = 60_000
"""A child whose delay exceeds its own by less than this is left to its timer."""


class Children(Sends, DeadLetters, Cancellations):
    """The handlers of `SendChildren`, `SweepLink` and `CloseLink`."""

    def _send_children(self, command: SendChildren) -> Result:
        workflows, gather_id = self.workflows, command.gather_id
        if command.fence < workflows.lowest_fence(gather_id):
            text = "the children may have ended since the sender has last checked"
            return problem(409, "stale_fence", text, fence=workflows.closures)
        queue = self._queues.get(command.queue)
        if queue is not None and queue.incarnation != command.incarnation:
            queue = None
        if queue is None and command.end_as is None:
            return self._wrong_incarnation(command)
        known = workflows.links.get(gather_id)
        if known is not None and known.parent.address != command.parent.address:
            # `dss queue restore` has copied the run. The original's children may be ending.
            workflows.note_link(gather_id, is_urgent=True)
            return problem(409, "link_in_use", "the run's original still has these children")
        if command.may_exist and queue and self._has_ending_child(queue, command, known):
            return problem(409, "link_in_use", "a child of the run's original is still cleaning up")
        ended = self._ended_runs(command, known)
        if any(map(workflows.is_held, ended.values())):
            return BACKUP_RUNNING
        link = self._link_for(command)
        if command.round < link.round:
            return 200, Cancelled()
        self.effort += len(command.indexes)
        unsent = [at for at, index in enumerate(command.indexes) if not link.states[index]]
        place = runs.place_of(link.queues, command.queue, command.incarnation)
        for index in map(command.indexes.__getitem__, unsent):
            link.states[index], link.places[index] = runs.UNFINISHED, place
        link.unfinished += len(unsent)
        keys = [runs.child_key(gather_id, index) for index in command.indexes]
        if queue is not None and (command.round or command.may_exist):
            may_redrive = command.end_as is None
            unsent = [at for at in unsent if not self._adopt(queue, keys[at], may_redrive)]
            self._release_held(queue, command, keys)
        if command.end_as is None:
            self._send_new(command, unsent)
            if ended:
                self._continue_runs(command, [command.indexes[at] for at in unsent], ended)
            return 200, Cancelled()
        for position in unsent:
            workflows.end_child(command.queue, keys[position], command.end_as, command.reason)
        if queue is None or command.end_as != "cancelled":
            return 200, Cancelled()
        pairs = zip(command.indexes, keys, strict=True)
        unfinished = [key for index, key in pairs if link.states[index] == runs.UNFINISHED]
        rows = [row.sequence for key in unfinished for row in queue.messages.with_key(key)]
        return self._cancel_tasks(CancelTasks(queue.name, tuple(rows)))

    def _has_ending_child(self, queue: Queue, command: SendChildren, link: Link | None) -> bool:
        """Return True if the command would adopt a child that another run has cancelled."""
        indexes = [index for index in command.indexes if link is None or not link.states[index]]
        keys = [runs.child_key(command.gather_id, index) for index in indexes]
        for row in (row for key in keys for row in queue.messages.with_key(key)):
            run = self.workflows.runs.get(row.sequence)
            if row.outcome == endings.CANCELLED or (run is not None and run.is_cancelled):
                return True
        return False

    def _link_for(self, command: SendChildren) -> Link:
        """Return the command's link for writing, in the command's round unless that is over."""
        workflows = self.workflows
        if command.gather_id not in workflows.links.items:
            new = Link(
                command.queue, bytearray(), 0, command.parent, states=bytearray(command.total),
                places=bytearray(command.total), queues=[],
                fence=workflows.lowest_fence(command.gather_id), round=command.round,
            )  # fmt: skip
            workflows.add_link(command.gather_id, new)
        link = workflows.edit_link(command.gather_id)
        if command.round > link.round:
            self._store_outcomes()  # They belong to the earlier round.
            link.round, link.unfinished = command.round, 0
            link.states = link.states.translate(runs.KEEP_SUCCESSES)
            workflows.note_link(command.gather_id, is_urgent=True)
        return link

    def _adopt(self, queue: Queue, key: bytes, may_redrive: bool) -> bool:
        """Return True if the queue has a child already, or has got it back by a redrive."""
        self.effort += ROW_EFFORT
        holder = self._queues.get(queue.settings.dead_letter_queue or "")
        places = [(queue, queue.dead), *([(holder, holder.messages)] if holder else [])]
        for owner, index in places if may_redrive else ():
            if next(queue.messages.with_key(key), None) is None:
                letters = [letter.sequence for letter in index.with_key(key)]
                if letters:
                    self._redrive(Redrive(owner.name, (letters[-1],)))
        return next(queue.messages.with_key(key), None) is not None

    def _release_held(self, queue: Queue, command: SendChildren, keys: list[bytes]) -> None:
        """End the delay that `dss queue restore` has given to children without a link."""
        for key, item in zip(keys, command.messages, strict=False):
            if (record := next(queue.messages.with_key(key), None)) is not None:
                until_ms = record.due_ms if record.state == DELAYED else record.not_before_ms
                if record.visible_at_ms:
                    until_ms = record.visible_at_ms - self._wall_offset_ms
                # That delay is longer than the child's own. A run tolerates a spurious wake-up.
                if until_ms - self._log_ms > item.delay_ms + HELD_MS_MIN:
                    self._drop_delay(queue, record)

    def _send_new(self, command: SendChildren, positions: list[int]) -> None:
        if not positions:
            return
        for images in self.workflows.images.values():
            if images.through is None:
                images.children.append((self._sequence + 1, len(positions)))
        messages = tuple([command.messages[position] for position in positions])
        status, body = self._send_with_options(
            SendWithOptions(command.queue, command.incarnation, messages)
        )
        assert status == 200, body

    def _ended_runs(self, command: SendChildren, link: Link | None) -> dict[int, int]:
        """Return the items of `Link.ended_runs` that a command may continue."""
        if link is None or not link.ended_runs or command.end_as is not None:
            return {}
        indexes = filter(link.ended_runs.__contains__, command.indexes)
        ended = {index: link.ended_runs[index] for index in indexes}
        # The deletion of a queue takes the journals with it.
        return {index: one for index, one in ended.items() if one in self.workflows.runs.items}

    def _continue_runs(self, command: SendChildren, sent: list[int], ended: dict[int, int]) -> None:
        """Give new children the journals of their earlier messages, so that no step runs again."""
        workflows, queue = self.workflows, self._queues[command.queue]
        link = workflows.edit_link(command.gather_id)
        for index in filter(ended.__contains__, sent):
            earlier = link.ended_runs.pop(index)
            record = next(queue.messages.with_key(runs.child_key(command.gather_id, index)))
            record.uncounted += 1  # A worker reads no journal for a first delivery.
            queue.messages.update(record)
            self._mark_as_run(queue.messages, record)
            run = workflows.pop_run(earlier)
            run.first_sequence = run.first_sequence or earlier
            run.queue, run.incarnation = queue.name, queue.incarnation
            run.ended_at_ms = run.delivery = run.until_ms = 0
            run.is_cancelled, run.wakes = False, runs.AWAKE
            run.redrives += 1
            workflows.add_run(record.sequence, run)
            self._add_entry(run, runs.STEP, encode(CONTINUED))
            for name, gather in run.gathers.items():
                if gather.unfinished:  # The courier may have yet to cancel these children.
                    workflows.note_parts(record.sequence, name, 0)
            self.effort += ROW_EFFORT + len(run.gathers)

    def has_lost_children(self, link: Link) -> bool:
        """Return True if a link may have unfinished children in a queue that was deleted."""
        return bool(link.unfinished) and not all(self.has_queue(*each) for each in link.queues)

    def _sweep_link(self, command: SweepLink) -> Result:
        link = self.workflows.links.get(command.gather_id)
        if link is None:
            return 200, BulkResult(0)
        lost = {at for at, each in enumerate(link.queues) if not self.has_queue(*each)}
        count, index = 0, -1
        while (
            count < SWEEP_ITEMS_MAX and (index := link.states.find(runs.UNFINISHED, index + 1)) >= 0
        ):
            if link.places[index] in lost:
                name, key = (
                    link.queues[link.places[index]][0],
                    runs.child_key(command.gather_id, index),
                )
                self.workflows.end_child(name, key, "deleted", f"queue {name!r} was deleted")
                count += 1
        self.effort += ROW_EFFORT * count + len(link.states) // ROW_EFFORT
        return 200, BulkResult(count, more=count == SWEEP_ITEMS_MAX)

    def _close_link(self, command: CloseLink) -> Result:
        workflows, gather_id = self.workflows, command.gather_id
        self._store_outcomes()
        link = workflows.links.get(gather_id)
        if link is None or link.parent.address != command.parent.address:
            return DONE
        is_needed = link.unfinished or link.has_failures or link.last_page != command.last_page
        if command.last_page is not None and is_needed:
            return DONE
        # Only a link that was created after a backup's begin has the image None.
        if any(
            images.links.get(gather_id, b"") is not None for images in workflows.images.values()
        ):
            return BACKUP_RUNNING
        self._drop_entries(workflows.close_link(gather_id))
        return DONE
