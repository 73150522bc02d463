"""The commands in a run's own partition: its steps, signals and gathers, and its timeline."""

from typing import Final, NamedTuple

import msgspec

from dss.base.journals import STEP_ENTRIES_MAX, ChildOutcome, Outcomes, RunState
from dss.base.limits import (
    DELAY_MS_MAX,
    GATHER_QUEUES_MAX,
    MIB,
    RUN_BYTES_MAX,
    RUN_CHILDREN_MAX,
    RUN_SIGNALS_MAX,
    RUN_STEPS_MAX,
)
from dss.base.task_ids import OWN_FRAMEWORKS
from dss.server.core.machine import Result
from dss.server.core.queues import endings
from dss.server.core.queues.blocks import EXPIRES, OUTCOME
from dss.server.core.queues.commands import Release
from dss.server.core.queues.partition import DONE, ROW_EFFORT, is_run, problem, unknown_queue
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.record_store import OPTIONAL
from dss.server.core.queues.records import LEASED, Record
from dss.server.core.queues.settlements import Settlements
from dss.server.core.queues.task_records import timeline_record
from dss.server.core.queues.workflows import runs
from dss.server.core.queues.workflows.commands import (
    ArchiveRun,
    GatherChange,
    NewEntry,
    PartContent,
    RecordSteps,
    ReportChildren,
    Reported,
    Signalled,
    SignalRun,
    Suspension,
)
from dss.server.core.queues.workflows.runs import Gather, OutcomePage, Part, Run
from dss.server.core.queues.workflows.store import paged, within_limit
from dss.server.core.queues.workflows.table import encode

BLOCKED_KEYS_MAX: Final = 1_000
"""How many ancestors of a child can be in ordered queues. Its link lists their keys."""
STALE_RECEIPT: Final = problem(
    409, "stale_receipt", "the lease has ended, so this worker must record nothing more"
)
BACKUP_RUNNING: Final = problem(409, "backup_running", "a running backup needs the current state")
RUN_ENDED: Final = problem(409, "run_ended", "the run has ended, so the signal was not stored")
NOT_A_RUN: Final = problem(409, "not_a_run", "the task is not a run of a workflow")

_decode_page: Final = msgspec.msgpack.Decoder(OutcomePage).decode


class LeasedRun(NamedTuple):
    queue: Queue
    record: Record


def _too_large(limit: str) -> Result:
    return problem(
        409, "run_too_large", f"a run has at most {limit}. Divide the work among several runs"
    )


_TOO_MANY_BYTES: Final = _too_large(f"{RUN_BYTES_MAX // MIB} MiB of values, arguments and results")


class Parents(Settlements):
    """The handlers of `RecordSteps`, `SignalRun`, `ReportChildren` and `ArchiveRun`."""

    # --- reads ---------------------------------------------------------------------------

    def leased_run(self, queue: str, delivery: tuple[int, int]) -> LeasedRun | Result:
        """Return the queue and the row of a run's current delivery, or else the error."""
        holder = self._queues.get(queue)
        if holder is None:
            return unknown_queue(queue)
        record = holder.messages.get(delivery[0])
        if record is None or record.state != LEASED or record.receipt_number != delivery[1]:
            return STALE_RECEIPT
        # A consumer of a dead-letter queue may lack the rights to the run's own queue.
        if record.failure.moved or record.kind is None:
            return NOT_A_RUN
        return LeasedRun(holder, record) if record.kind.framework in OWN_FRAMEWORKS else NOT_A_RUN

    def state_of(self, run: Run, record: Record, gathers: list[str]) -> RunState:
        return RunState(
            writes=run.writes,
            events=run.events,
            now_ms=self.unix_clock.unix_ms(self._log_ms),
            redrives=run.redrives,
            is_cancelled=run.is_cancelled or record.outcome == endings.CANCELLED,
            gathers={name: run.gathers[name].view() for name in gathers},
        )

    def blocked_keys(self, sequence: int, run: Run) -> tuple[bytes, ...]:
        """Return the queues that a run and its ancestors occupy, and the keys that they block."""
        link = self.workflows.link_of(run.queue, run.key)
        blocked = [*(link.parent.blocked if link else ()), runs.blocked_key(run.queue)]
        queue = self._queues.get(run.queue)
        record = queue.messages.get(sequence) if queue and queue.settings.ordered else None
        if record is not None and record.key:
            blocked.append(runs.blocked_key(run.queue, record.key))
        return tuple(dict.fromkeys(blocked))

    # --- steps ---------------------------------------------------------------------------

    def _record_steps(self, command: RecordSteps) -> Result:
        found = self.leased_run(command.queue, command.delivery)
        if not isinstance(found, LeasedRun):
            return found
        queue, record = found
        run = self.run_of(queue, record)
        names = [command.gather.name] if command.gather else []
        self.effort += ROW_EFFORT * (1 + len(command.steps))
        if (command.writes + 1, record.deliveries) == (run.writes, run.delivery):
            state = self.state_of(run, record, [name for name in names if name in run.gathers])
            return 200, msgspec.structs.replace(state, now_ms=run.written_at_ms)
        if (refusal := self._check_write(command, record.sequence, run)) is not None:
            return refusal
        run = self.workflows.writable(record.sequence, run)
        run.writes += 1
        run.delivery, run.wakes = record.deliveries, runs.AWAKE
        run.written_at_ms = self.unix_clock.unix_ms(self._log_ms)
        run.step_entries += len(command.steps)
        for step in command.steps:
            self._add_with_value(run, runs.STEP, step)
        if command.gather is not None:
            self._change_gather(record.sequence, run, command.gather)
        self._note_progress(queue, record, run, is_progress=command.is_progress)
        state = self.state_of(run, record, names)
        if command.suspend is not None:
            self._suspend(command, run, command.suspend)
        return 200, state

    def _add_with_value(self, run: Run, entry_type: int, entry: NewEntry) -> None:
        if entry.value:
            self._add_entry(run, runs.VALUE, entry.value)
        self._add_entry(run, entry_type, entry.data)

    def _check_write(self, command: RecordSteps, sequence: int, run: Run) -> Result | None:
        if command.writes != run.writes:
            text = f"the journal has had {run.writes} writes, not {command.writes}: read it again"
            return problem(409, "journal_changed", text)
        if run.step_entries + len(command.steps) > STEP_ENTRIES_MAX:
            return _too_large(f"{RUN_STEPS_MAX:,} steps")
        if command.size and run.size + command.size > RUN_BYTES_MAX:
            return _TOO_MANY_BYTES
        return None if command.gather is None else self._check_gather(command.gather, sequence, run)

    def _check_gather(self, change: GatherChange, sequence: int, run: Run) -> Result | None:
        gather = run.gathers.get(change.name)
        if gather is None:
            if len(run.gathers) >= RUN_STEPS_MAX:
                return _too_large(f"{RUN_STEPS_MAX:,} steps")
            if run.children + change.total > RUN_CHILDREN_MAX:
                return _too_large(f"{RUN_CHILDREN_MAX:,} children")
        elif len(gather.states) != change.total:
            text = f"gather {change.name!r} has {len(gather.states)} children, not {change.total}"
            return problem(409, "journal_changed", text)
        elif change.action == "retry" and not gather.is_done:
            return problem(409, "journal_changed", f"gather {change.name!r} has not ended")
        if any(max(part.indexes) >= change.total for part in change.parts):
            return problem(400, "invalid", "a child's index must be below the gather's total")
        queues = {(part.queue, part.incarnation) for part in change.parts}
        if len(queues.union(gather.queues if gather else ())) > GATHER_QUEUES_MAX:
            return _too_large(f"{GATHER_QUEUES_MAX} queues in one gather")
        blocked = set(self.blocked_keys(sequence, run))
        if len(blocked) > BLOCKED_KEYS_MAX:
            return _too_large(f"{BLOCKED_KEYS_MAX:,} ancestors in ordered queues")
        for part in change.parts:
            if not blocked.isdisjoint(part.ordered_keys):
                return problem(
                    409,
                    "child_blocked",
                    f"a child of gather {change.name!r} would never run: ordered queue "
                    f"{part.queue!r} would hold it behind its own ancestor, which has the same "
                    "key. Give the child another key or another queue",
                )
        return None

    def _change_gather(self, sequence: int, run: Run, change: GatherChange) -> None:
        gather = run.gathers.get(change.name)
        if gather is None:
            total = change.total
            gather = Gather(change.fail_fast, bytearray(total), bytearray(total), [], [], total)
            run.gathers[change.name] = gather
            run.children += total
            run.salt = run.salt or runs.digest_of(16, run.key, self.partition, sequence)
        elif change.action == "retry":
            gather.round += 1
            gather.states = gather.states.translate(runs.KEEP_SUCCESSES)
            gather.unsent = gather.states.count(runs.UNSENT)
            gather.parts = []
            gather.fail_fast, gather.is_cancelled, gather.ended_at_ms = change.fail_fast, False, 0
        if change.action == "cancel":
            self.workflows.cancel_gather(sequence, change.name, gather)
        for part in () if gather.is_cancelled else change.parts:
            new = [index for index in dict.fromkeys(part.indexes) if not gather.states[index]]
            if not new:
                continue
            place = runs.place_of(gather.queues, part.queue, part.incarnation)
            for index in new:
                gather.states[index], gather.places[index] = runs.UNFINISHED, place
            gather.unsent -= len(new)
            gather.unfinished += len(new)
            self.workflows.note_parts(sequence, change.name, len(gather.parts))
            content = PartContent(part.indexes, part.data, sorted({*part.indexes}.difference(new)))
            entry = self._add_entry(run, runs.PART, encode(content))
            run.parts += 1
            gather.parts.append(Part(entry.sequence, part.partition, new[0]))
            self.effort += len(new)

    def _note_progress(self, queue: Queue, record: Record, run: Run, *, is_progress: bool) -> None:
        """Update the row of a run that has written."""
        if record.outcome == endings.CANCELLED and not run.is_cancelled:
            # The lease was cancelled before the run had a journal. Now the run must clean up.
            queue.messages.set_column(record.sequence, OUTCOME, 0)
            self._cancel_run(queue, record)
        self._mark_as_run(queue.messages, record)
        if record.expires_ms:
            queue.messages.set_column(record.sequence, EXPIRES, 0)
        if is_progress and (record.tries > 1 or record.interruptions):
            record = queue.messages[record.sequence]
            record.discount_tries(max(0, record.tries - 1))
            record.interruptions = 0
            queue.messages.update(record)

    def _suspend(self, command: RecordSteps, run: Run, suspension: Suspension) -> None:
        delay_ms = 0
        if suspension.events == run.events:
            delay_ms = DELAY_MS_MAX
            if suspension.until_ms is not None:
                delay_ms = min(delay_ms, max(0, suspension.until_ms - run.written_at_ms))
        self._release(Release(command.queue, (command.delivery,), delay_ms, snoozed=True))
        run.until_ms = suspension.until_ms or 0
        run.wakes = runs.AWAITS_SIGNALS if suspension.signals else runs.AWAITS_CHILDREN

    # --- events --------------------------------------------------------------------------

    def _signal_run(self, command: SignalRun) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        self.effort += ROW_EFFORT
        stored = self.workflows.runs.get(command.sequence)
        if stored is not None and runs.has_signal(stored.signal_ids, command.id):
            return 200, Signalled(duplicate=True)
        if (found := self._unended_row(queue, command.sequence)) is None:
            return RUN_ENDED
        holder, record = found
        if not is_run(record):
            return NOT_A_RUN
        run = stored or self.run_of(holder, record)
        if run.signal_count >= RUN_SIGNALS_MAX:
            return _too_large(f"{RUN_SIGNALS_MAX:,} signals")
        if run.size + command.entry.size > RUN_BYTES_MAX:
            return _TOO_MANY_BYTES
        if not self._has_space(holder, run, command.entry.size):
            text = f"the signal would exceed the max_bytes of queue {holder.name!r}: retry later"
            return problem(429, "queue_full", text, retry_after_ms=1_000, resource="max_bytes")
        run = self.workflows.writable(command.sequence, run)
        run.signal_ids += command.id
        run.events += 1
        self._add_with_value(run, runs.SIGNAL, command.entry)
        if run.wakes == runs.AWAITS_SIGNALS:
            self._resume_run(command.sequence, run)
        return 200, Signalled(duplicate=False)

    def _has_space(self, queue: Queue, run: Run, size: int) -> bool:
        """Check a signal against `max_bytes`. A waiting run gets one, or it could never end."""
        limit = queue.settings.max_bytes
        if limit is None or (run.wakes == runs.AWAITS_SIGNALS and size <= limit):
            return True
        return queue.size + self.workflows.usages.of(queue.name).journals + size <= limit

    def _unended_row(self, queue: Queue, sequence: int) -> tuple[Queue, Record] | None:
        """Return a run's row and its holder. A failed run needs its signals after a redrive."""
        for holder in (queue, self._queues.get(queue.settings.dead_letter_queue or "") or queue):
            record = holder.messages.get(sequence) or holder.dead.get(sequence)
            if record is not None and (holder is queue or record.failure.origin[0] == queue.name):
                return holder, record
        return None

    def _report_children(self, command: ReportChildren) -> Result:
        workflows, name = self.workflows, command.gather
        if workflows.is_frozen:
            return BACKUP_RUNNING
        sequence = workflows.present_sequence(command.sequence)
        run = workflows.runs.get(sequence)
        if run is None or name not in run.gathers or run.gather_id(name) != command.gather_id:
            return 200, Reported(is_needed=False)
        run = workflows.edit_run(sequence)
        gather = run.gathers[name]
        was_done = gather.is_done
        accepted = self._accept_outcomes(run, gather, command)
        for children in paged(accepted):
            self._add_entry(run, runs.OUTCOMES, encode(Outcomes(name, gather.round, children, 0)))
        if gather.fail_fast and any(runs.state_of(each) != runs.SUCCEEDED for each in accepted):
            workflows.cancel_gather(sequence, name, gather)
        if gather.is_done and not was_done:
            gather.ended_at_ms = self.unix_clock.unix_ms(self._log_ms)
            run.events += 1
            if run.ended_at_ms:
                workflows.note_ended(sequence)
            elif run.wakes:
                self._resume_run(sequence, run)
        return 200, Reported(is_needed=not gather.has_succeeded)

    def _accept_outcomes(
        self, run: Run, gather: Gather, command: ReportChildren
    ) -> list[ChildOutcome]:
        """Store the states of the children that have none in this round, and return them."""
        accepted: list[ChildOutcome] = []
        size = run.size
        for page in map(_decode_page, command.pages):
            self.effort += len(page.children)
            for reported in page.children:
                before = gather.states[reported.index]
                if runs.state_of(reported) == runs.SUCCEEDED:
                    # A success needs no further round. But a worker may have read a finished one.
                    is_new = before <= runs.UNFINISHED and not gather.is_done
                else:
                    is_new = before == runs.UNFINISHED and page.round == gather.round
                if not is_new:
                    continue
                outcome = within_limit(reported, size)
                size += runs.outcome_bytes(outcome)
                gather.states[outcome.index] = runs.state_of(outcome)
                gather.unfinished -= before == runs.UNFINISHED
                gather.unsent -= before == runs.UNSENT
                accepted.append(outcome)
        return accepted

    # --- the end -------------------------------------------------------------------------

    def _archive_run(self, command: ArchiveRun) -> Result:
        workflows = self.workflows
        now_ms = self.unix_clock.unix_ms(self._log_ms)
        if (run := workflows.runs.get(command.sequence)) is None:
            return DONE
        has_queue = self.has_queue(run.queue, run.incarnation)
        if not (has_queue or run.ended_at_ms):
            workflows.end_run(command.sequence, now_ms, 0)
        elif not run.ended_at_ms:
            return DONE
        if run.has_unfinished_children or (
            has_queue and workflows.may_continue(command.sequence, run)
        ):
            return DONE
        if workflows.is_held(command.sequence):
            return BACKUP_RUNNING
        self._drop_entries(workflows.pop_run(command.sequence))
        if run.keep_ms and has_queue:
            self._sequence += 1  # No message has this number, so only the key finds the record.
            record = timeline_record(
                runs.timeline_key(run.key), self._sequence, command.timeline, now_ms, run.keep_ms
            )
            self.records.add(run.queue, record, OPTIONAL, now_ms)
        return DONE
