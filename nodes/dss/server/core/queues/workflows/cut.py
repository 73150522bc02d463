"""Returns the runs and links of an exported partition to their state at the backup's begin."""

from itertools import pairwise

from dss.server.core.queues.partition import Partition
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.workflows import runs
from dss.server.core.queues.workflows.runs import Link, Run
from dss.server.core.queues.workflows.store import Images


class WorkflowCut(Partition):
    """Two steps of `ExportedPartition.cut`: before and after it requeues the pinned messages."""

    def _rewind_workflows(self, images: Images, through: int) -> None:
        store = self.workflows
        store.images = {}
        for sequence in [each for each in store.runs.items if not 0 < each <= through]:
            store.pop_run(sequence)
        for sequence, image in images.runs.items():
            if sequence in store.runs.items:
                current = store.pop_run(sequence)
                earlier = _unwritten(current) if image is None else store.runs.decode(image)
                store.add_run(sequence, _with_signals(earlier, current, through))
        for gather_id, image in images.links.items():
            store.links.pop(gather_id)
            if image is not None:
                store.add_link(gather_id, store.links.decode(image))

    def _reconcile_workflows(self, images: Images) -> None:
        """Make the rewound runs and links agree with the rows, which are as of the export."""
        store = self.workflows
        for first, count in images.children:
            for sequence in range(first, first + count):
                self._remove_child(sequence)
        for sequence in filter(store.runs.items.__contains__, images.runs):
            run = store.edit_run(sequence)
            queue = self._queues.get(run.queue)
            if queue is not None and queue.messages.find(sequence):
                self._resume_run(sequence, run)  # It may wait for a step that was removed.
            elif not (run.ended_at_ms or (queue is not None and queue.dead.find(sequence))):
                store.end_run(sequence, self.unix_clock.unix_ms(self._log_ms), 0)
        for gather_id in filter(store.links.items.__contains__, images.links):
            self._end_missing_children(gather_id, store.edit_link(gather_id))
        self._finish_workflow_edits()

    def _remove_child(self, sequence: int) -> None:
        if sequence in self.workflows.runs.items:
            self.workflows.pop_run(sequence)
        for queue in self._in_use.values():
            if (span := queue.messages.find(sequence)) is not None:
                self._dequeue(queue, span)
            elif (span := queue.dead.find(sequence)) is not None:
                queue.dead.remove(span)

    def _end_missing_children(self, gather_id: bytes, link: Link) -> None:
        """End the children that have failed or were cancelled during the backup, and so stay so."""
        for index in [at for at, state in enumerate(link.states) if state == runs.UNFINISHED]:
            name, incarnation = link.queues[link.places[index]]
            queue, key = self._queues.get(name), runs.child_key(gather_id, index)
            if queue is None or queue.incarnation != incarnation:
                continue  # The restored partition sweeps the link.
            if next(queue.messages.with_key(key), None) is not None:
                continue
            if (reason := self._reason_of_letter(queue, key)) is None:
                self.workflows.end_child(name, key, "cancelled")
            else:
                self.workflows.end_child(name, key, "failed", reason)

    def _reason_of_letter(self, queue: Queue, key: bytes) -> str | None:
        """Return why a task is a dead letter, or None if it is none."""
        if (letter := next(queue.dead.with_key(key), None)) is not None:
            return letter.failure.reason
        holder = self._queues.get(queue.settings.dead_letter_queue or "")
        if holder is not None and (letter := next(holder.messages.with_key(key), None)):
            return dict(letter.failure.headers or ()).get("dss-dead-reason", "")
        return None


def _unwritten(run: Run) -> Run:
    return Run(run.queue, bytearray(), 0, run.incarnation, run.key, parent=run.parent)


def _with_signals(earlier: Run, current: Run, through: int) -> Run:
    """Add to an earlier state of a run its signals up to the seal, and its present place."""
    count = earlier.signal_count
    for previous, entry in pairwise([None, *current.entries_from(earlier.entry_count)]):
        if entry is not None and entry.type == runs.SIGNAL and entry.sequence <= through:
            if previous is not None and previous.type == runs.VALUE:
                earlier.append(previous)
            earlier.append(entry)
            earlier.events += 1
            count += 1
    earlier.signal_ids = current.signal_ids[: count * runs.SIGNAL_ID_BYTES]
    earlier.queue, earlier.incarnation = current.queue, current.incarnation
    earlier.redrives = current.redrives
    return earlier
