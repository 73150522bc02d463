"""The deterministic state machine that holds all queues of one partition.

A message is READY, LEASED, DELAYED or, in an ordered queue, BEHIND an earlier message with the same
key. Visible messages of equal priority are delivered in FIFO order. Messages with the same key
share a partition, so they keep their order. A queue's limits can hold back READY messages
(flow.py), and a fair queue interleaves its keys (fairness.py).

Leases and TTLs are measured in log time (the leader's clock as recorded in the Raft log). Log time
does not advance during a failover, so a lease may end late, but never early. Delays follow the wall
clock, which the leader records with `SetClock`. A timer fires when the first log entry at or after
its deadline is applied, before that entry's commands run. If no entry arrives, the leader proposes
an `Expire` command (see `due`).

The machine holds only an index of the messages. It puts their payloads into a buffer, from which
the engine spills them to files (core/payloads.py). No state change depends on a payload, so it does
not matter which payloads a replica has spilled.

The command handlers are in the modules of the base classes.
Choosing a partition, long polling and reading spilled payloads belong to the queue service.
"""

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from dss.base.levels import (
    ENFORCED_LEVEL,
    HISTORY_LEVEL,
    INSTALLATION_LEVEL,
    KEY_CONTROL_LEVEL,
    PAYLOAD_FILES_LEVEL,
)
from dss.base.limits import KIB, MIB, QUEUES_MAX
from dss.server.common.internal_limits import EXPIRY_RETRY_MS, SWEEP_ITEMS_MAX
from dss.server.core.machine import CommandCodec, Result, SnapshotData, Wake, swap_state
from dss.server.core.payloads import LivePayloads, PayloadBuffer, Payloads
from dss.server.core.queues import legacy_snapshots, sizes, snapshots, task_snapshots, views
from dss.server.core.queues.backups import Backups
from dss.server.core.queues.blocks import OUTCOME, ROW_OVERHEAD_BYTES, SENT, Deadline
from dss.server.core.queues.codec import queue_codec
from dss.server.core.queues.commands import (
    Ack,
    AckRanges,
    AckRangesWithResults,
    AckReceiptRanges,
    AckWithResults,
    BulkResult,
    Cancel,
    CancelTasks,
    ChangeKey,
    Configure,
    Drop,
    DropDead,
    Expire,
    Extend,
    Fail,
    HoldDeliveries,
    MarkBackup,
    Nack,
    Pause,
    Promote,
    Purge,
    Receive,
    Redrive,
    RefuseResults,
    Reject,
    RejectWithResults,
    Release,
    Restore,
    RestoreRecords,
    Resume,
    Send,
    SendBodies,
    SendUnique,
    SendWithOptions,
    SetClock,
    SetTombstones,
    Start,
    TrimHistory,
    TrimRecords,
    Withdraw,
)
from dss.server.core.queues.controls import Controls
from dss.server.core.queues.fair_index import FairIndex
from dss.server.core.queues.invariants import check_queue, check_records, check_workflows
from dss.server.core.queues.marks import UNSEALED, sequences_after
from dss.server.core.queues.partition import DONE, ROW_EFFORT, problem, unknown_queue
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.receives import Receives
from dss.server.core.queues.record_store import RecordStore
from dss.server.core.queues.records import DELAYED, LEASED, Counters, Record
from dss.server.core.queues.restores import Restores
from dss.server.core.queues.retention import Retention
from dss.server.core.queues.schedule_store import ScheduleStore
from dss.server.core.queues.schedules import Schedules
from dss.server.core.queues.sends import DEDUP_SWEEP_IDS
from dss.server.core.queues.timers import NEVER_MS
from dss.server.core.queues.unique import unique_hash
from dss.server.core.queues.unix_clock import UnixClock
from dss.server.core.queues.workflows import snapshots as workflow_snapshots
from dss.server.core.queues.workflows.children import Children
from dss.server.core.queues.workflows.commands import (
    ArchiveRun,
    CloseLink,
    RecordSteps,
    ReportChildren,
    SendChildren,
    SignalRun,
    SweepLink,
)
from dss.server.core.queues.workflows.parents import Parents
from dss.server.core.queues.workflows.store import Images

SNAPSHOT_BUFFER_BYTES: Final = MIB
"""About the most buffered payloads that a snapshot holds, because a spill precedes it."""
_UNUSED: Final = Counters()
_REPLACED: Final = (
    "level", "payloads", "_sequence", "_token", "_queues", "_in_use", "_totals", "_timers",
    "_expire_proposed_ms", "_became_ready", "_dedup_sweep_ms", "_wall_offset_ms",
    "_has_wall_clock", "_log_ms", "_refills_ms", "_refill_ms", "drops", "_dropped",
    "history_totals", "recent_endings", "unix_clock", "_cancelling", "marks", "pinned_totals",
    "records", "schedules", "workflows",
)  # fmt: skip
"""The attributes that are replaced when a snapshot is restored."""


class QueueMachine(Restores, Schedules, Children, Receives, Parents, Retention, Controls, Backups):
    """The state machine of one queue partition. Implements `Machine` and `PayloadMachine`."""

    def __init__(self, partition: int) -> None:
        super().__init__(partition)
        self.codec: CommandCodec = queue_codec()
        self.drops = self._dropped = 0
        """The number of `Drop`s from feature level 6 on, and their highest incarnation."""
        self._expire_proposed_ms: int | None = None
        """When the leader last proposed an `Expire` command, so that it can retry a lost one. None
        if a log entry has been applied since.
        """
        self._handlers: dict[type, Callable[[Any], Result]] = {
            **self._schedule_handlers(),
            Configure: self._configure,
            Drop: self._drop,
            Send: self._send,
            SendBodies: self._send,
            SendWithOptions: self._send_with_options,
            SendUnique: self._send_with_options,
            Restore: self._restore,
            Withdraw: self._withdraw,
            Promote: self._promote,
            Purge: self._purge,
            Receive: self._receive,
            Ack: self._ack,
            AckRanges: self._ack,
            AckReceiptRanges: self._ack,
            Nack: self._nack,
            Fail: self._nack,
            Reject: self._reject,
            Release: self._release,
            Extend: self._extend,
            Redrive: self._redrive,
            DropDead: self._drop_dead,
            Expire: self._expire,
            SetClock: self._set_clock,
            Pause: self._pause,
            Resume: self._resume,
            ChangeKey: self._change_key,
            Cancel: self._cancel,
            TrimHistory: self._trim_history,
            MarkBackup: self._mark_backup,
            AckWithResults: self._ack,
            AckRangesWithResults: self._ack,
            RejectWithResults: self._reject,
            Start: self._start,
            CancelTasks: self._cancel_tasks,
            SetTombstones: self._set_tombstones,
            HoldDeliveries: self._hold_deliveries,
            TrimRecords: self._trim_records,
            RefuseResults: self._refuse_results,
            RestoreRecords: self._restore_records,
            RecordSteps: self._record_steps,
            SignalRun: self._signal_run,
            SendChildren: self._send_children,
            ReportChildren: self._report_children,
            SweepLink: self._sweep_link,
            CloseLink: self._close_link,
            ArchiveRun: self._archive_run,
        }

    # --- Machine ---

    def apply(self, index: int, log_ms: int, commands: Sequence[Any]) -> list[Result]:
        self._log_ms = log_ms
        self._expire_proposed_ms = None
        self._expired_early = self._indexed = 0
        if self._timers.may_be_due(log_ms, log_ms + self._wall_offset_ms):
            self._fire_timers()
        if self._refill_ms <= log_ms:
            self._refill()
        if self._dedup_sweep_ms <= log_ms:
            self._expire_ids(DEDUP_SWEEP_IDS)
        if self.marks:
            self._expire_marks()
        handlers = self._handlers
        results = [handlers[type(command)](command) for command in commands]
        if self.workflows.has_edits:
            self._finish_workflow_edits()
        if self.records.full:
            self.records.close_pages(self._close_page)
        return results

    def replay(self, index: int, log_ms: int, commands: Sequence[Any]) -> None:
        """Do as `apply` for an entry whose results no request waits for, as on a follower."""
        self._is_replaying = True
        try:
            self.apply(index, log_ms, commands)
        finally:
            self._is_replaying = False

    def take_wakes(self) -> list[Wake]:
        return []

    def leader_changed(self, index: int, log_ms: int) -> None:
        """Forget the previous leader's `Expire` command, and stop trusting its wall clock.

        Leases need no extension, because the clock that times them stops while there is no leader.
        """
        self._expire_proposed_ms, self._has_wall_clock = None, False

    def set_level(self, index: int, log_ms: int, level: int) -> None:
        """Raise the feature level. See core.machine.Machine.set_level."""
        for queue in self._queues.values():
            if level >= PAYLOAD_FILES_LEVEL:
                queue.messages.forget_arrival()
                queue.dead.forget_arrival()
            elif queue.dead.arrival:
                # The old level is below 3, so the dead letters have no timestamp, and a restored
                # replica has them in sequence order. Sort them so that all replicas agree.
                queue.dead.arrival = dict.fromkeys(sorted(queue.dead.arrival))
        if self.level < HISTORY_LEVEL <= level and self._wall_offset_ms:
            self.unix_clock.record(log_ms, log_ms + self._wall_offset_ms, self._sequence)
        self.level = level

    def next_due_ms(self) -> int | None:
        return self._earliest_ms(self._timers.log.next_ms())

    def due_bound_ms(self) -> int | None:
        """Return a lower bound of `next_due_ms`. See core.machine.due_bound_of."""
        return self._earliest_ms(self._timers.log.bound_ms())

    def _earliest_ms(self, due_ms: int | None) -> int | None:
        """Combine the messages' next deadline in log time with all other timers."""
        if self._expire_proposed_ms is not None:
            return self._expire_proposed_ms + EXPIRY_RETRY_MS
        wall = self._timers.wall
        if wall.entries and (visible_at_ms := wall.next_ms()) is not None:
            due_ms = min(due_ms or NEVER_MS, visible_at_ms - self._wall_offset_ms)
        if self._refills_ms:
            due_ms = self._refill_ms if due_ms is None else min(due_ms, self._refill_ms)
        if self.marks:
            due_ms = min(due_ms or NEVER_MS, *(mark.until_ms for mark in self.marks.values()))
        if due_ms is not None:
            return min(due_ms, self._dedup_sweep_ms)
        return self._dedup_sweep_ms if self._totals.dedup_ids else None

    def due(self, log_ms: int) -> list[Any]:
        at_ms = self.next_due_ms()
        if at_ms is None or at_ms > log_ms:
            return []
        self._expire_proposed_ms = log_ms
        return [Expire()]

    def checkpoint(self, logged_ms: int) -> Expire | None:
        # These are trimmed by Unix time, which a new leader records only along with a command.
        needs_clock = (
            self.history_totals.messages or self.records.queues
        ) and not self._has_wall_clock
        return Expire() if needs_clock or self.next_due_ms() is not None else None

    def clock_update(self, log_ms: int, wall_ms: int | None, own_ms: int = 0) -> SetClock | None:
        known_ms = log_ms + self._wall_offset_ms if self._has_wall_clock else None
        return SetClock(wall_ms, own_ms) if own_ms or wall_ms != known_ms else None

    def snapshot(self) -> bytes:
        return b"".join(self.snapshot_pieces())

    def snapshot_rows(self) -> int:
        """Estimate the cost of a snapshot: one unit per message, id, bucket and KiB of payload."""
        fair = filter(None, [self._queues[name].messages.fair for name in self._refills_ms])
        buckets = sum([len(keys.buckets) for keys in fair])
        rows = self._totals.messages + self.history_totals.messages + self.pinned_totals.messages
        size = self.payloads.size + self.records.totals.memory + self.schedules.memory
        tables = sum([queue.tasks.memory for queue in self._in_use.values()]) // sizes.ALIAS_BYTES
        rows += len(self.workflows.runs.items) + len(self.workflows.links.items)
        return rows + self._totals.dedup_ids + buckets + tables + size // KIB

    def snapshot_pieces(self) -> Iterator[bytes]:
        """Encode a snapshot incrementally. See core.machine.PiecewiseMachine."""
        queues = [self._queues[name] for name in sorted(self._queues)]
        return snapshots.state_pieces(
            self._sequence,
            queues,
            self.level,
            self._token,
            self.payloads,
            self._log_ms,
            wall_clock=(self._wall_offset_ms, self._has_wall_clock),
            drops=(self.drops, self._dropped),
            clock_offsets=self.unix_clock.offsets,
            marks=self.marks,
            schedules=self.schedules,
            records=self.records,
            workflows=self.workflows,
        )

    def restore(self, data: SnapshotData) -> None:
        self.prepare(data)()

    def prepare(self, data: SnapshotData) -> Callable[[], None]:
        """Decode a snapshot, and return a function that replaces this machine's state with it.

        This machine is unchanged until that function is called.
        """
        fresh = QueueMachine(self.partition)
        fresh._load(data, self.records)
        # Break the reference cycle, so that the replaced state is freed without a collection.
        fresh._handlers = {}
        return partial(self._install, fresh)

    def _install(self, fresh: QueueMachine) -> None:
        swap_state(self, fresh, _REPLACED)
        self.definition_changes += 1
        task_snapshots.finish_loading(self.records, replaced=fresh.records)

    def _load(self, data: SnapshotData, replaced: RecordStore) -> None:
        """Load a snapshot into this machine, which must be empty. Share memory with `replaced`."""
        state = snapshots.decode_state(data)
        self.level, self._sequence, self._token = state.level, state.sequence, state.token
        payloads: Payloads = {}
        for saved in state.queues:
            queue = self._add_queue(saved.name, saved.incarnation, saved.version, saved.settings)
            if not isinstance(saved, snapshots.QueueState) or saved.needs_tables:
                self._allocate(queue)
                queue.counters = saved.counters
            if isinstance(saved, snapshots.QueueState):
                snapshots.load_queue(queue, saved)
                if saved.history is not None:
                    snapshots.load_index(self._history_of(queue), saved.history)
                marked = [block for block in queue.messages.blocks if block.has(OUTCOME)]
                for record in queue.messages.matching(OUTCOME, bool, marked):
                    self._cancelling[record.sequence] = queue.name
                if saved.flow is not None:
                    self._log_ms = saved.flow.log_ms
                self._schedule_refill(queue.name)
            else:
                legacy_snapshots.load_queue(queue, saved, payloads)
            queue.restore_keys()
            self._schedule_ids(queue)
            if not queue.is_empty:
                self._in_use[queue.name] = queue
        if isinstance(state, snapshots.PartitionState):
            spilled, payloads = state.spilled, snapshots.load_payloads(state)
            self._wall_offset_ms, self._has_wall_clock = state.wall_clock
            self.drops, self._dropped = state.drops
            self.unix_clock = UnixClock(state.clock_offsets)
            self.schedules = ScheduleStore(state.schedules)
            self.marks = snapshots.load_marks(state, self.pinned_totals)
            if state.workflows is not None:
                self.workflows = workflow_snapshots.load(state.workflows)
            else:
                for backup, mark in self.marks.items():
                    through = None if mark.through == UNSEALED else mark.through
                    self.workflows.images[backup] = Images(through)
            if state.tasks is not None:
                self.records = task_snapshots.load_records(state.tasks, spilled, replaced)
                for tables in state.tasks.tables:
                    task_snapshots.load_tables(self._tasks_of(self._queues[tables.queue]), tables)
                    self._schedule_refill(tables.queue)
        else:
            spilled, payloads = 0, {each: payloads[each] for each in sorted(payloads)}
        self.payloads = PayloadBuffer(spilled, state.sequence, payloads)

    # --- PayloadMachine ---

    @property
    def can_spill(self) -> bool:
        return self.level >= PAYLOAD_FILES_LEVEL

    @property
    def payload_bytes(self) -> int:
        rows = _disk_bytes(self._totals) + self.history_bytes + _disk_bytes(self.pinned_totals)
        return rows + self.records.totals.disk + self.workflows.usages.total.disk

    @property
    def history_bytes(self) -> int:
        """The part of `payload_bytes` that belongs to the queues' histories."""
        return _disk_bytes(self.history_totals)

    def live_payloads(self, snapshot: SnapshotData | None = None) -> LivePayloads:
        if snapshot is not None:
            return snapshots.LiveBlocks.of_snapshot(snapshot)
        spilled = self.payloads.spilled
        indexes = [index for queue in self._queues.values() for index in queue.indexes]
        indexes += self._pinned_indexes()
        blocks = (block for index in indexes for block in index.blocks if block.first <= spilled)
        records = task_snapshots.live_payloads(self.records)
        entries = workflow_snapshots.live_payloads(self.workflows)
        packed = (block.pack() for block in blocks)
        return snapshots.LiveBlocks(spilled, packed, [*records, *entries])

    # --- backups and checks ---

    @property
    def last_token(self) -> int:
        """The fencing token of the latest delivery."""
        return self._token

    @property
    def counter_max(self) -> int:
        """The highest number that this partition has issued.

        That is either a message's sequence number or a delivery's fencing token.
        """
        return max(self._token, self._sequence)

    def reset_for_restore(self, log_ms: int, floor: int) -> None:
        """Adapt this partition, just loaded from a backup, for use in a new cluster.

        All leased messages become visible again, unless they must not run twice. Each new message's
        sequence number and each new delivery's fencing token will be greater than `floor`, so that
        they cannot collide with those that the old cluster issued after the backup.
        """
        assert self._token < floor, (self._token, floor)
        self._log_ms = log_ms
        self._token = floor
        self._sequence = max(self._sequence, floor)  # A wrong clock may have put the ids ahead.
        for queue in self._queues.values():
            blocks = [block for block in queue.messages.blocks if LEASED in block.states]
            leased = [one for one in queue.messages.records(blocks=blocks) if one.state == LEASED]
            deliveries = tuple((one.sequence, one.receipt_number) for one in leased)
            self._release(Release(queue.name, deliveries))
            if queue.tasks.holds:
                queue.tasks.holds.clear()
                queue.tasks.count_memory()
                self._schedule_refill(queue.name)
        self.records.refuses_results = False
        self._finish_workflow_edits()
        self.records.close_pages(self._close_page)

    def check_invariants(self) -> None:
        self._check_schedules()
        queues, totals = self._queues.values(), self._totals
        buffered = sum(check_queue(queue, self._sequence, self.payloads) for queue in queues)
        context = f"partition {self.partition} at sequence {self._sequence}: {totals}"
        pinned = self._pinned_indexes()
        spilled = self.payloads.spilled
        rowless = sequences_after(spilled, pinned) | check_records(self.records, self.payloads)
        rowless |= self.workflows.sequences_after(spilled)
        check_workflows(self.workflows, self._queues, self.marks.keys())
        if rowless:
            rowless -= sequences_after(spilled, (one for queue in queues for one in queue.indexes))
        assert None not in self.payloads.get(list(rowless)), context
        assert buffered + len(rowless) == len(self.payloads), context
        assert self.records.queues.keys() <= self._queues.keys(), context
        assert self.pinned_totals.messages == sum(map(len, pinned)), context
        assert self.can_spill or not self.payloads.spilled, context
        assert all(queue.is_empty or queue.name in self._in_use for queue in queues), context
        assert totals.messages == sum(queue.held for queue in queues), context
        assert totals.bytes == sum(queue.bytes for queue in queues), context
        assert totals.bytes + totals.metadata_bytes == sum(queue.size for queue in queues), context
        assert totals.memory == sum(queue.memory for queue in queues), context
        assert totals.overhead == sum(queue.overhead for queue in queues), context
        for queue in queues:
            # A tombstone or a hold does not need the queue's other tables.
            is_unused = queue.memory == queue.tasks.memory and queue.counters == _UNUSED
            assert queue.is_allocated or (is_unused and not queue.history), context
        histories = [queue.history.totals for queue in queues]
        assert self.history_totals.messages == sum(one.messages for one in histories), context
        assert self.history_totals.memory == sum(one.memory for one in histories), context
        assert totals.dedup_ids == sum(len(queue.dedup_ids) for queue in queues), context

    # --- reads: may be stale, except on the leader after a ReadIndex round ---

    def ready(self, queue: str) -> int:
        """Return the number of messages of `queue` that can be received from this partition."""
        found = self._queues.get(queue)
        return views.ready(found, self._log_ms) if found is not None else 0

    def throttled(self, queue: str) -> int:
        """Return the number of ready messages of `queue` that its limits hold back."""
        found = self._queues.get(queue)
        return views.throttled(found, self._log_ms) if found is not None else 0

    def throttled_by(self, queue: str, key: int) -> str | None:
        """Return what holds back the ready messages with a key's hash, or None."""
        found = self._queues.get(queue)
        if found is not None and (found.paused_until_ms or found.tasks.holds):
            return "timed_pause"
        return found.flow.throttled_by(key, self._log_ms) if found and found.flow else None

    def next_visible(self, queue: str) -> tuple[int, int] | None:
        """Return (priority, time of sending) of the next message to deliver, or None."""
        found = self._queues.get(queue)
        if found is None or not found.messages.blocks or found.settings.paused:
            return None
        is_stopped = found.paused_until_ms or found.tasks.holds
        if is_stopped or (found.flow and not found.flow.deliverable(self._log_ms)):
            return None
        span = found.messages.next_ready(1)
        return None if span is None else (found.messages.top_priority, span.values(SENT)[0])

    def hidden_until_ms(self, record: Record) -> int | None:
        """Return the log time at which a message stops being leased or delayed, if it is either."""
        if record.state == DELAYED and record.visible_at_ms:
            return min(record.due_ms or NEVER_MS, record.visible_at_ms - self._wall_offset_ms)
        return record.due_ms if record.state in (LEASED, DELAYED) else None

    @property
    def messages_held(self) -> int:
        """The number of messages in all queues, including dead letters."""
        return self._totals.messages

    @property
    def is_empty(self) -> bool:
        """True if no queue has a message, a dead letter, a history, a dedup id, a record or a
        schedule.
        """
        return not (self._index_memory or self.records.queues)

    @property
    def _index_memory(self) -> int:
        rows = self._totals.memory + self.history_totals.memory + self.pinned_totals.memory
        return rows + self.schedules.memory + self.workflows.memory

    @property
    def bytes_held(self) -> int:
        """The total length of the bodies of all messages and dead letters."""
        return self._totals.bytes

    @property
    def memory_bytes(self) -> int:
        """The estimated memory of the indexes, the dedup ids and the buffered payloads.

        It omits the ended records, which have a budget of their own. See `record_totals`.
        """
        return self._index_memory + self.payloads.memory

    @property
    def overhead_bytes(self) -> int:
        """The estimated memory of the queues themselves, which `memory_bytes` omits."""
        return self._totals.overhead + self.recent_endings.memory

    @property
    def copy_bytes(self) -> int:
        """The estimated extra memory that saving or installing a snapshot needs."""
        # The copy's rows are compressed. Its keys, failures and dedup ids are not.
        # It needs no second index of the ended records (`task_snapshots.load_records`).
        rows = self._totals.messages + self.history_totals.messages + self.pinned_totals.messages
        tasks = self._totals.tasks + self.history_totals.tasks + self.pinned_totals.tasks
        saved = rows * (sizes.ROW_BYTES - sizes.SNAPSHOT_ROW_BYTES)
        saved += tasks * (sizes.TASK_ROW_BYTES - sizes.TASK_SNAPSHOT_BYTES)
        return self._index_memory - saved + min(self.payloads.memory, SNAPSHOT_BUFFER_BYTES)

    def memory_of(self, queue: str) -> int:
        """Return the part of `memory_bytes` that `queue` needs for as long as its messages wait."""
        found = self._queues.get(queue)
        if found is None:
            return 0
        runs = self.workflows.usages.of(queue).memory
        return found.memory + self.schedules.memory_of(queue) + runs

    def disk_of(self, queue: str) -> int:
        """Return the part of `payload_bytes` that belongs to `queue`."""
        found = self._queues.get(queue)
        if found is None:
            return 0
        return found.size + found.held * ROW_OVERHEAD_BYTES + self.workflows.usages.of(queue).disk

    def queues_in_use(self) -> list[str]:
        """Return the names of the queues that hold any message, dedup id or schedule."""
        names = [queue.name for queue in self._in_use.values() if not queue.is_empty]
        return list(dict.fromkeys([*names, *self.schedules.tables]))

    def size(self, queue: str) -> int:
        """Return the bytes of bodies, keys and headers that `queue` stores in this partition.

        The queue's `max_bytes` setting limits this size, which includes the journals of runs.
        """
        found = self._queues.get(queue)
        return found.size + self.workflows.usages.of(queue).journals if found else 0

    def mean_size(self, queue: str) -> int:
        """Return the mean bytes per message of `queue` in this partition, dead letters included.

        A message's bytes are those of its body, key and headers.
        """
        found = self._queues.get(queue)
        return found.size // max(1, found.held) if found else 0

    def dedup_ids(self, queue: str) -> int:
        """Return how many dedup ids this partition remembers for `queue`."""
        found = self._queues.get(queue)
        return len(found.dedup_ids) if found else 0

    def dedup_memory(self, queue: str) -> int:
        """Return the part of `memory_of` that the queue's dedup ids use."""
        found = self._queues.get(queue)
        return found.dedup_ids.memory if found else 0

    def shrink(self) -> None:
        """Free memory that is not needed at the moment. Replicated state is unchanged."""
        self.payloads.shrink()
        self.workflows.runs.shrink()
        self.workflows.links.shrink()
        if self.records.kept:
            spilled, kept = self.payloads.spilled, self.records.kept.items()
            self.records.kept = {sequence: count for sequence, count in kept if sequence > spilled}
        for queue in self._in_use.values():
            queue.shrink()
        for index in self._pinned_indexes() if self.marks else ():
            index.shrink()
        self._in_use = {name: queue for name, queue in self._in_use.items() if not queue.is_empty}
        if self._cancelling:
            self._cancelling = {record.sequence: name for name, record in self.cancelling()}

    def length(self, queue: str) -> int:
        """Return the number of messages of `queue` in this partition, excluding dead letters."""
        found = self._queues.get(queue)
        return len(found.messages) if found else 0

    def unindexed(self, queue: str) -> int:
        """Return how many messages, dead letters and history entries of `queue` have no task id."""
        found = self._queues.get(queue)
        return sum([len(index) - index.tasks.count for index in found.indexes]) if found else 0

    def remembers(self, queue: str, dedup_id: str | None, unique_id: str | None = None) -> bool:
        """Return True if a message with these ids would be a duplicate."""
        found = self._queues.get(queue)
        return found is not None and bool(
            (dedup_id and self._find_duplicate(found, dedup_id))
            or (unique_id and self._find_waiting(found, unique_hash(unique_id)))
        )

    def waiting_with(self, queue: str, unique_id: str) -> int | None:
        """Return the sequence number of the waiting message that has `unique_id`, or None."""
        found = self._queues.get(queue)
        return None if found is None else self._find_waiting(found, unique_hash(unique_id))

    def dead(self, queue: str) -> int:
        """Return the number of dead letters of `queue` in this partition."""
        found = self._queues.get(queue)
        return len(found.dead) if found else 0

    def queues(self) -> dict[str, tuple[int, int]]:
        """Return each queue's (incarnation, settings version) in this partition, by name.

        The incarnation is a number that changes when a queue is deleted and created again.
        """
        return {queue.name: (queue.incarnation, queue.version) for queue in self._queues.values()}

    def configured(self, queue: str) -> tuple[int, int] | None:
        """Return two numbers that identify the queue's configuration, or None for an unknown queue.

        The first (the incarnation) changes when the queue is deleted and created again. The second
        is the version of its settings.
        """
        found = self._queues.get(queue)
        return (found.incarnation, found.version) if found else None

    def take_ready(self) -> list[str]:
        """Return the names of the queues that may have more to deliver since the last call."""
        if not self._became_ready:
            return []
        names = list(self._became_ready)
        self._became_ready = {}
        return names

    def was_used(self, queue: str) -> bool:
        """Return True if any statistic of `queue` in this partition is not 0."""
        found = self._queues.get(queue)
        return found is not None and bool(
            found.held or found.history or found.paused_until_ms or found.counters != _UNUSED
        )

    def counts(self, queue: str) -> dict[str, int]:
        """Count the messages of `queue` by state. The result is empty if there are none."""
        found = self._queues.get(queue)
        return views.counts(found) if found is not None and found.held else {}

    def stats(self, queue: str) -> dict[str, int] | None:
        """Return the statistics of `queue` in this partition, or None if it is unknown here."""
        found = self._queues.get(queue)
        return views.stats(found) if found is not None else None

    def ready_since_ms(self, queue: str) -> int | None:
        """Return since when the oldest visible message of `queue` has waited, or None."""
        found = self._queues.get(queue)
        return found.ready_clock.since_ms() if found is not None and found.messages.blocks else None

    def queue(self, name: str) -> Queue | None:
        """Return a queue's state for reading only, or None if the queue is unknown here."""
        return self._queues.get(name)

    def occupied_queues(self) -> list[Queue]:
        """Return the queues that hold any message or dead letter, for reading only."""
        return [queue for queue in self._in_use.values() if queue.held]

    def queues_with_history(self) -> list[Queue]:
        """Return the queues whose history has entries, for reading only."""
        if not self.history_totals.messages:
            return []
        return [queue for queue in self._in_use.values() if queue.history]

    def cancelling(self) -> Iterator[tuple[str, Record]]:
        """Yield the queue and the row of each leased message that was cancelled."""
        for sequence, name in self._cancelling.items():
            queue = self._queues.get(name)
            record = None if queue is None else queue.messages.get(sequence)
            if record is not None and record.outcome:
                yield name, record

    def letters(self, queue: str, after: int = 0) -> Iterator[Record]:
        """Iterate over the dead letters of `queue` above sequence number `after`, in that order."""
        found = self._queues.get(queue)
        return found.dead.records(after) if found is not None else iter(())

    def oldest_dead(self, queue: str, count: int) -> list[Deadline]:
        """Return (time of failure, sequence number) of the `count` oldest dead letters."""
        found = self._queues.get(queue)
        return views.oldest_dead(found, count) if found is not None else []

    def messages(self, queue: str) -> Iterator[Record]:
        """Iterate over the messages of `queue` in this partition, oldest first."""
        found = self._queues.get(queue)
        return found.messages.in_order() if found is not None else iter(())

    # --- queues ---

    def _configure(self, command: Configure) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            is_outdated = command.drops is not None and command.drops < self.drops
            if is_outdated and command.incarnation <= self._dropped:
                return unknown_queue(command.queue)
            if len(self._queues) >= QUEUES_MAX:
                return problem(429, "too_many_queues", f"there are {QUEUES_MAX} queues, the limit")
        elif command.incarnation == queue.incarnation:
            if command.version > queue.version:
                self._update_settings(queue, command)
            return DONE
        elif command.incarnation < queue.incarnation:
            return DONE
        elif queue.held and self.level >= INSTALLATION_LEVEL:
            return problem(409, "queue_changed", f"an earlier {queue.name!r} still has messages")
        else:
            self._delete_queue(queue)
        new = self._add_queue(command.queue, command.incarnation, command.version, command.settings)
        self._configure_flow(new, command)
        return DONE

    def _update_settings(self, queue: Queue, command: Configure) -> None:
        old = queue.settings
        ordered = command.settings.ordered if self.level >= ENFORCED_LEVEL else old.ordered
        fair = command.settings.fair if self.level >= KEY_CONTROL_LEVEL else old.fair
        new = msgspec.structs.replace(command.settings, ordered=ordered, fair=fair)
        self._totals.overhead -= queue.overhead
        queue.define(queue.name, queue.incarnation, command.version, new)
        self.definition_changes += 1
        self._totals.overhead += queue.overhead
        may_skip = queue.counters == _UNUSED and self.level >= INSTALLATION_LEVEL
        if old.dedup_window_ms != new.dedup_window_ms and not may_skip:
            self._allocate(queue)
            # Expired dedup ids must not become valid again when the window grows.
            ids = queue.dedup_ids
            ids.expired_ms = max(ids.expired_ms, self._log_ms - old.dedup_window_ms)
            self._schedule_ids(queue)
        if queue.refunds.leases and (old.rate, old.key_rate, old.fair) != (
            new.rate,
            new.key_rate,
            new.fair,
        ):
            queue.refunds.clear()
        if old.ordered != new.ordered:
            self._convert_order(queue)
        if old.fair != new.fair and queue.is_allocated:
            FairIndex.convert(queue.messages)
            self._index_backlog(queue)
        self._configure_flow(queue, command)
        if (old.paused or old.has_flow_control) and self.ready(queue.name):
            self._became_ready[queue.name] = None

    def _configure_flow(self, queue: Queue, command: Configure) -> None:
        is_home = command.home in (None, self.partition)
        # The index holds the meter of `key_rate`, which level 5 stores in every partition.
        if queue.settings.fair and (is_home or self.level < KEY_CONTROL_LEVEL):
            self._allocate(queue)
        queue.configure_flow(is_home, self._log_ms)
        self._schedule_refill(queue.name)

    def _trim_history(self, command: TrimHistory) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        history = queue.history
        sequences, freed, more = history.oldest(command.until_ms, command.size, SWEEP_ITEMS_MAX)
        history.remove_all(sequences)
        self._drop_unpinned(sequences)
        self.effort += len(history.blocks) + ROW_EFFORT * len(sequences)
        return 200, BulkResult(len(sequences), more, max(0, command.size - freed))

    def _drop(self, command: Drop) -> Result:
        if self.level >= INSTALLATION_LEVEL:
            self.drops, self._dropped = self.drops + 1, max(self._dropped, command.incarnation)
        queue = self._queues.get(command.queue)
        if queue is not None and queue.incarnation <= command.incarnation:
            self._delete_queue(queue)
        return DONE

    def _delete_queue(self, queue: Queue) -> None:
        for mark in self.marks.values():
            mark.pin_queue(queue)
        self._drop_unpinned(list(sequences_after(self.payloads.spilled, queue.indexes)))
        has_tasks = queue.messages.tasks.count or queue.dead.tasks.count
        if self.workflows.work is not None and (
            has_tasks or queue.name in self.workflows.usages.queues
        ):
            self.workflows.work.needs_scan = True
        queue.clear()
        self.schedules.remove_queue(queue.name)
        self._totals.overhead -= queue.overhead
        del self._queues[queue.name]
        self.definition_changes += 1
        self._schedule_refill(queue.name)
        self._in_use.pop(queue.name, None)
        self._became_ready.pop(queue.name, None)
        self._delete_records(queue.name)
        self._awaited_ends.update(dict.fromkeys(self.awaited))


def _disk_bytes(totals: sizes.Totals) -> int:
    return totals.bytes + totals.metadata_bytes + totals.messages * ROW_OVERHEAD_BYTES
