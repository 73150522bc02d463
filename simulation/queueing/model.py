"""A reference model of a partition, which predicts the result of every command in log order.

The model sees each committed command once. It predicts which messages a receive gets, with their
delivery and attempt counts; which receipts are stale; which messages are dead-lettered, and why;
which sends are duplicates; and how each message ends. Each queue's state is in queue_model.py, its
limits and fair order are in flow_model.py, and its history is in history_model.py. The records
of ended tasks are in task_model.py.
"""

import copy
from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from dss.base.levels import FEATURE_LEVEL, TASK_RECORDS_LEVEL
from dss.base.task_formats import OUTBOX_HEADER, OUTBOX_HOLD_HEADER
from dss.base.task_ids import RETRY_HEADER
from dss.server.common.internal_limits import DUE_ITEMS_MAX, SWEEP_ITEMS_MAX
from dss.server.core.machine import Result, Wake
from dss.server.core.queues import endings
from dss.server.core.queues.commands import (
    Ack,
    AckRanges,
    AckRangesWithResults,
    AckReceiptRanges,
    AckWithResults,
    BulkResult,
    Cancel,
    Cancelled,
    CancelTasks,
    ChangeKey,
    Configure,
    Delivered,
    Drop,
    DropDead,
    Expire,
    Extend,
    Fail,
    HoldDeliveries,
    Message,
    MessageWithOptions,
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
    Restored,
    RestoredEntry,
    RestoredMessage,
    Resume,
    Send,
    SendBodies,
    SendUnique,
    SendWithOptions,
    Sent,
    SentWithOptions,
    SetClock,
    Settled,
    SetTombstones,
    Start,
    Started,
    TaskResult,
    TrimHistory,
    TrimRecords,
    Withdraw,
    Withdrawn,
    encode_payloads,
)
from dss.server.core.queues.endings import Ending
from dss.server.core.queues.records import CAUSES, WORKER_LOST_REASON
from dss.server.core.queues.reports import FailureReport
from dss.server.core.queues.restores import QUEUE_RESTORES_MAX
from dss.server.core.queues.settlements import DUE_TIMES_MAX, INTERRUPTIONS_MAX, LOST_LEASES_MAX
from dss.server.core.queues.unique import unique_hash
from simulation.queueing.history_model import ClockModel, ModelEntry, trim
from simulation.queueing.queue_model import (
    ModelDeadLetter,
    ModelMessage,
    QueueModel,
    event_ms,
    ttl_is_next,
)
from simulation.queueing.restore_users import UNIQUE_HASHES
from simulation.queueing.task_model import ModelTask, PartitionTasks, QueueTasks, Wanted, task_of

Settling = Ack | Nack | Fail | Reject | Release | Extend


class PartitionModel:
    """A reference model of a queue partition. Implements `witness.EntryChecks`.

    It predicts each command's result, and raises AssertionError if the real result differs.
    """

    def __init__(
        self, due_items_max: int = DUE_ITEMS_MAX, sweep_items_max: int = SWEEP_ITEMS_MAX
    ) -> None:
        self.partition = 0
        self.level = FEATURE_LEVEL
        self.tasks = PartitionTasks()
        self.taken_by_commands: list[int] = []
        """The first replica's newest sequence number after each command of the current entry."""
        self.new_pages: list[int] = []
        self.just_finished: set[Wanted] = set()
        """The ids of the tasks that have ended in the latest log entry."""
        self.just_recorded: list[tuple[QueueModel, Wanted]] = []
        """The ids whose state the latest log entry has changed."""
        self._due_items_max = due_items_max
        self._sweep_items_max = sweep_items_max
        self.sent: dict[int, bytes] = {}
        """The encoded payload of every message that was ever stored, by sequence number."""
        self.keys: dict[int, bytes] = {}
        """The task key of every message that was sent with one."""
        self.counts: Counter[str] = Counter()
        self._dropped: list[int] = []
        """The incarnation of each `Drop`."""
        self.queues: dict[str, QueueModel] = {}
        self.acked: dict[int, bytes] = {}
        self.discarded: dict[int, bytes] = {}
        """The bodies of the messages that have ended without an ack."""
        self._kept: set[int] = set()
        """The messages in all histories."""
        self.just_ended: list[tuple[QueueModel, int]] = []
        """The messages that have left a queue in the latest log entry."""
        self.rejected_after_cancel: set[int] = set()
        self.clock = ClockModel()
        self.restored_bodies: Counter[bytes] = Counter()
        self._newest = 0
        self._must_skip_ids = False
        """True from an election until the leader has moved the ids up to a clock."""
        self._token = 0
        self._expired_by_receives = self._indexed = 0
        self.now_ms = 0
        self._wall_offset_ms = 0
        """Unix time minus log time, or 0 until a leader has recorded the wall clock."""
        self.has_wall_clock = False
        self.delay_ended: Callable[[ModelMessage], None] = lambda message: None
        """Called when a message's delay on the wall clock ends."""

    def leader_changed(self, index: int, log_ms: int) -> None:
        """Wait for the new leader's wall clock. Visibility timeouts are not affected.

        They are measured by the timestamps of Raft log entries, which do not advance while there is
        no leader.
        """
        self.has_wall_clock = False
        self._must_skip_ids = True

    def level_raised(self, index: int, log_ms: int, level: int) -> None:
        self.level = level

    @property
    def has_records(self) -> bool:
        return self.level >= TASK_RECORDS_LEVEL

    @property
    def unix_ms(self) -> int:
        return self.clock.unix_ms(self.now_ms)

    def skip_pages(self, through: int) -> None:
        """Leave the sequence numbers up to `through` to new pages."""
        self.new_pages += range(self._newest + 1, through + 1)
        self._newest = max(self._newest, through)

    def add_page(self, sequence: int, page: bytes) -> None:
        self.counts["pages"] += 1
        self.sent[sequence] = self.discarded[sequence] = page
        self.tasks.stored[sequence] = self.tasks.expired_by_ms

    def exists(self, sequence: int) -> bool:
        """Return True if a row or a record still needs the payload of a message or a page."""
        return sequence in self.tasks.stored or self.has_row(sequence)

    def has_row(self, sequence: int) -> bool:
        """Return True if the message is still in a queue, a dead letter, or in a history."""
        return sequence in self._kept or not (sequence in self.acked or sequence in self.discarded)

    def is_payload_of(self, sequence: int, payload: bytes | None) -> bool:
        """Return True if `payload` is what was sent."""
        return payload == self.sent[sequence]

    def message_count(self) -> int:
        """Return the number of messages in all queues, excluding dead letters."""
        return sum(len(queue.messages) for queue in self.queues.values())

    def has_timer_by(self, log_ms: int) -> bool:
        """Return True if a lease, delay or TTL ends by `log_ms`."""
        wall_ms = log_ms + self._wall_offset_ms
        return any(queue.due(log_ms) or queue.due_delays(wall_ms) for queue in self.queues.values())

    def restored(self, floor: int) -> PartitionModel:
        """Return the model of a new cluster that is restored from a backup of this moment."""
        new = PartitionModel(self._due_items_max, self._sweep_items_max)
        new.now_ms, new._wall_offset_ms = self.now_ms, self._wall_offset_ms
        new.level, new.tasks = self.level, copy.copy(self.tasks)
        new.tasks.stored = {}
        new._newest, new._token = max(self._newest, floor), floor
        without_records = {id(queue.tasks): QueueTasks() for queue in self.queues.values()}
        new.queues, new.clock = copy.deepcopy((self.queues, self.clock), without_records)
        for queue in new.queues.values():
            leased = [(at, one) for at, one in sorted(queue.messages.items()) if one.leased]
            receipts = tuple((at, one.secret or one.deliveries) for at, one in leased)
            queue.flow.holds = {}
            new._settle(queue, Release(queue.name, receipts))
        return new

    def _skip_ids(self, unix_ms: int) -> None:
        """Move the ids up to the clock, or by the downtime if they are ahead of the clock."""
        self._must_skip_ids &= not unix_ms
        if self._newest <= 1_000 * unix_ms:
            self._newest = 1_000 * unix_ms
        elif self._wall_offset_ms:
            self._newest += 1_000 * max(0, unix_ms - self._wall_offset_ms - self.now_ms)

    def applied(
        self, index: int, log_ms: int, steps: Sequence[tuple[Any, Result, Sequence[Wake]]]
    ) -> None:
        assert log_ms >= self.now_ms, f"log time goes back at {index}"
        self.now_ms = log_ms
        self.just_ended, self.just_recorded, self.just_finished = [], [], set()
        self.tasks.is_trimmed = self.tasks.may_have_dropped = False
        self._expired_by_receives = self._indexed = 0
        self._fire_timers()
        keys_left = self._due_items_max
        for queue in sorted(self.queues.values(), key=lambda one: (one.flow.refill_ms(), one.name)):
            keys_left -= queue.flow.admit_keys(log_ms, max(0, keys_left))
        self.counts["keys_postponed"] += keys_left < 0
        for name in sorted(self.queues):
            self._index(self.queues[name])
        for position, (command, (status, body), _) in enumerate(steps):
            self.counts[type(command).__name__] += 1
            self.tasks.is_trimmed = False
            if isinstance(command, Expire):
                continue
            if isinstance(command, SetClock):
                self._skip_ids(command.wall_ms or command.own_ms)
                if command.wall_ms or command.own_ms:
                    self.clock.read(log_ms, command.wall_ms or command.own_ms, self._newest)
                self.has_wall_clock = command.wall_ms is not None
                if command.wall_ms is not None:
                    self._wall_offset_ms = command.wall_ms - log_ms
                    if not self._newest:
                        self._newest = max(0, 500 * command.wall_ms)
            elif isinstance(command, RefuseResults):
                self.tasks.refuses_results = command.refuse
            elif isinstance(command, TrimRecords):
                self._trim_records(command, body)
                if position < len(steps) - 1:  # A trim closes old pages at once.
                    self.skip_pages(self.taken_by_commands[position])
            elif isinstance(command, Configure):
                assert status == self._configure(command), f"{command}: {status}"
            elif isinstance(command, Drop):
                self._drop(command.queue, command.incarnation)
                self._dropped.append(command.incarnation)
            elif not self._queues_exist(command):
                assert status in (404, 503), f"{command}: {status}, and there is no queue"
            elif getattr(command, "key", None) and not self.queues[command.queue].settings.fair:
                assert status == 409, f"{command}: {status}, and the queue is not fair"
            elif isinstance(command, Redrive) and self._has_limited_target(command):
                self.counts["limited_targets"] += 1
                assert status == 409, f"{command}: {status}, and the target is limited"
            elif isinstance(command, SendWithOptions) and self._has_second_rerun(command):
                self.counts["reruns_refused"] += 1
                assert status == 409, f"{command}: {status}, and the task has not ended"
            else:
                expected = _EXPECTED[type(command)](self, self.queues[command.queue], command)
                assert (status, body) == (200, expected), f"{command}: {body}, not {expected}"

    def _index(self, queue: QueueModel) -> None:
        if queue.flow.unindexed:
            self._indexed += queue.flow.index(self._sweep_items_max - self._indexed)
            self.counts["indexing_continued"] += bool(queue.flow.unindexed)

    def _queues_exist(self, command: Any) -> bool:
        target = command.to if isinstance(command, Redrive) else None
        queue = self.queues.get(command.queue)
        if queue is None or getattr(command, "incarnation", queue.incarnation) != queue.incarnation:
            return False
        return target is None or target in self.queues

    def _has_limited_target(self, command: Redrive) -> bool:
        target = command.to or command.queue
        return target != command.queue and self.queues[target].settings.has_flow_control

    def _has_second_rerun(self, command: SendWithOptions) -> bool:
        """Return True if a rerun is no retried request, and its task has an unfinished message."""
        queue = self.queues[command.queue]
        for item in command.messages:
            task = task_of(item.message.headers) if item.is_rerun else None
            if task is None or any(self._sent_with(queue, one) for one in self._dedup_ids(item)):
                continue
            if any(one.task and one.task.key == task.key for one in queue.messages.values()):
                return True
        return False

    def _fire_timers(self) -> None:
        """Fire a limited number of due timers, in order of time and then of sequence number."""
        left, times = self._due_items_max, 0
        queues, wall_ms = self.queues.values(), self.now_ms + self._wall_offset_ms
        while True:
            in_log_time = sorted(one for each in queues for one in each.due(self.now_ms))
            due = in_log_time or sorted(one for each in queues for one in each.due_delays(wall_ms))
            if not due:
                return
            times += 1
            if left <= 0 or times > DUE_TIMES_MAX:
                self.counts["timers_postponed"] += 1
                return
            batch = [one for one in due if one[0] == due[0][0]]
            for when, sequence, name in batch[:left]:
                left -= 1
                queue = self.queues[name]
                message = queue.messages[sequence]
                if not in_log_time:
                    self._end_delay(queue, sequence)
                elif event_ms(message) != when:
                    continue  # An earlier timer has unblocked the message.
                elif ttl_is_next(message):
                    self._expire(queue, sequence)
                elif message.leased:
                    self._expire_lease(queue, sequence)
                else:
                    self._requeue(queue, sequence, "nacked")
                queue.flow.rank(message.key)

    def _expire_lease(self, queue: QueueModel, sequence: int) -> None:
        message = queue.messages[sequence]
        message.expired_receipt = (message.secret or message.deliveries) * self.has_records
        message.is_counted = not (message.unstarted and message.lost_leases < LOST_LEASES_MAX)
        if not message.is_counted:
            self.counts["lost_leases"] += 1
            message.lost_leases += 1
            self._return(queue, sequence, 0)
        else:
            self.counts["drained_leases"] += message.draining
            message.interruptions += not message.draining
            if message.cancelled and message.at_most_once:  # The task may still be running.
                self.counts["lost_after_cancel"] += 1
                message.failed += 1
                self._dead_letter(queue, sequence, "expired", "")
            else:
                self._requeue(queue, sequence, "expired")

    def _end_delay(self, queue: QueueModel, sequence: int) -> None:
        self.counts["wall_clock_delays"] += 1
        self.delay_ended(queue.messages[sequence])
        queue.messages[sequence].visible_at_ms = 0
        if not queue.is_blocked(sequence):
            self._requeue(queue, sequence, "nacked")

    def _expire(self, queue: QueueModel, sequence: int) -> None:
        """Remove a message whose TTL has passed. Dead-letter it if a delivery had failed before."""
        if queue.messages[sequence].failed:
            self._dead_letter(queue, sequence, "ttl", "expired after a failed attempt")
        else:
            self._discard(queue, sequence, Ending(endings.TTL_EXPIRED))
            self.counts["lapsed"] += 1

    def _discard(self, queue: QueueModel, sequence: int, ending: Ending) -> None:
        message = queue.take(sequence, self.now_ms)
        self.discarded[sequence] = message.body
        self._record(queue, sequence, message, ending)
        self._end(queue, sequence, message, ending, self.clock.unix_ms(self.now_ms))

    def _record(
        self,
        queue: QueueModel,
        sequence: int,
        message: ModelMessage,
        ending: Ending,
        result: TaskResult | None = None,
    ) -> None:
        """Expect a record of a message that has just left `queue`, or has become a dead letter."""
        task, tasks = message.task, self.tasks
        if task is not None and message.cancelled and task.key in queue.tasks.tombstones:
            queue.tasks.tombstones[task.key] = self.now_ms + tasks.tombstone_ms
        is_cancelled = ending.outcome in (endings.CANCELLED, endings.INTERRUPTED)
        if not (self.has_records and (task or result or is_cancelled)):
            return
        self.counts[f"recorded_{endings.STATE_OF_OUTCOME[ending.outcome]}"] += 1
        self.counts["results_refused"] += bool(result and tasks.refuses_results)
        expected = tasks.ending(sequence, task, ending, result, self.unix_ms, queue.tasks.outlasted)
        expected.attempts, expected.deliveries = message.failed, message.deliveries
        expected.retried = message.retried
        expected.may_lack_retries = self._sweep_items_max < SWEEP_ITEMS_MAX
        queue.tasks.add(expected, (sequence, *message.keys))
        queue.tasks.ended_aliases.update(message.aliases)
        self.just_finished.update([sequence, task.key] if task else [sequence])
        if message.aliases and result is not None:  # An alias also outlasts a refused result.
            tasks.keep_for(result.ttl_ms, self.unix_ms)
        self.just_recorded += [(queue, sequence), *((queue, key) for key in message.keys)]

    def _end(
        self, queue: QueueModel, sequence: int, message: ModelMessage, ending: Ending, at_ms: int
    ) -> None:
        """Record the end of a message at Unix time `at_ms`. The caller has removed the message."""
        self._leave(queue, sequence, ending.outcome)
        if message.aliases:
            self.tasks.keep_for(0, self.unix_ms)
            queue.tasks.ended_aliases.update(message.aliases)
        if queue.settings.history_ms is None:
            self.counts["ended_with_history_off"] += bool(queue.history)
            return
        self.counts[f"kept_{endings.STATE_OF_OUTCOME[ending.outcome]}"] += 1
        sent_at_ms = message.sent_at_ms
        if not (sent_at_ms and self.clock.is_complete):
            sent_at_ms = self.clock.unix_ms(message.sent_ms, sequence)
        self._kept.add(sequence)
        queue.history[sequence] = ModelEntry(
            ending.outcome,
            message.size,
            message.failed,
            message.deliveries,
            sent_at_ms,
            message.started_at_ms,
            at_ms,
            (ending.reason,) if ending.reason else message.errors,
            ending.report if ending.reason else None,
        )

    def _leave(self, queue: QueueModel, sequence: int, outcome: int, to: str = "") -> None:
        queue.endings[sequence] = None if sequence in self.keys else (outcome, to)
        self.just_ended.append((queue, sequence))

    def _start(self, queue: QueueModel, message: ModelMessage) -> None:
        """Record the start of a provisional lease. A quick attempt reports only its end."""
        if message.unstarted and (message.task or queue.settings.history_ms is not None):
            message.started_at_ms = self.clock.unix_ms(self.now_ms)

    def _return(self, queue: QueueModel, sequence: int, delay_ms: int) -> None:
        """End a lease without counting an attempt."""
        message = queue.messages[sequence]
        message.leased, message.until_ms, message.at_most_once = False, 0, False
        if message.cancelled:
            self.counts["cancelled_without_attempt"] += 1
            self._discard(queue, sequence, Ending(endings.CANCELLED))
        else:
            self._redeliver(queue, sequence, delay_ms)

    def _requeue(
        self,
        queue: QueueModel,
        sequence: int,
        cause: str,
        delay_ms: int = 0,
        reason: str = "",
        report: FailureReport | None = None,
    ) -> None:
        """Make a message available again after `delay_ms`, or dead-letter it if out of attempts.

        If a consumer was holding the message, that delivery counts as a failed attempt.
        """
        message = queue.messages[sequence]
        message.failed += message.leased
        if message.cancelled:
            self.counts[f"cancelled_when_{cause}"] += 1
            self._discard(queue, sequence, Ending(endings.CANCELLED, reason, report))
            return
        if message.at_most_once:
            self.counts[f"at_most_once_{cause}"] += 1
            self._dead_letter(queue, sequence, cause, reason, report)
            return
        if message.leased and message.dead_headers is None:
            # The simulation scales the limit on distinct failures down to that of a sweep.
            message.errors = (reason, "") if self._sweep_items_max < SWEEP_ITEMS_MAX else (reason,)
        once_more = message.leased and message.final_delivery
        retried = message.retried
        is_django = message.task is not None and message.task.kind.framework == "django"
        if is_django and message.leased and message.dead_headers is None:
            retried = (*retried, message.failed)
        message.leased, message.until_ms = False, 0
        if once_more and message.failed == queue.settings.max_deliveries:
            self.counts["final_deliveries"] += 1
            message.retried = retried
            self._redeliver(queue, sequence, 0)
        elif message.failed >= queue.settings.max_deliveries:
            self._dead_letter(queue, sequence, cause, reason, report)
        else:
            message.retried = retried
            self._redeliver(queue, sequence, delay_ms)

    def _redeliver(self, queue: QueueModel, sequence: int, delay_ms: int) -> None:
        self._delay(queue.messages[sequence], delay_ms)
        self.counts["blocked_after_lease"] += queue.block_if_behind(sequence, self.now_ms)

    def _delay(self, message: ModelMessage, delay_ms: int) -> None:
        if delay_ms and self.has_wall_clock:
            message.visible_at_ms = self.now_ms + self._wall_offset_ms + delay_ms
        elif delay_ms:
            message.until_ms = self.now_ms + delay_ms

    def _dead_letter(
        self,
        queue: QueueModel,
        sequence: int,
        cause: str,
        reason: str,
        report: FailureReport | None = None,
        result: TaskResult | None = None,
    ) -> None:
        self.counts[f"dead_{cause}"] += 1
        message = queue.take(sequence, self.now_ms)
        if message.cancelled:  # The task has failed before its consumer could stop it.
            self.counts["rejected_after_cancel"] += 1
            self.rejected_after_cancel.add(sequence)
        target = self.queues.get(queue.settings.dead_letter_queue or "")
        if message.at_most_once and cause != "rejected":
            target = None  # The consumers of a dead-letter queue would run the task again.
            reason = reason or WORKER_LOST_REASON
        message.errors = (reason,)
        self._record(queue, sequence, message, Ending(endings.FAILED, reason), result)
        message.leased = message.cancelled = False
        message.retried = ()  # Only the record keeps them.
        if target and target.settings.is_enforced and (limit := target.settings.max_bytes):
            held = [*target.messages.values(), *(letter.message for letter in target.dead.values())]
            if sum(each.size for each in held) >= limit:
                self.counts["target_full"] += 1
                target = None
        if target and not target.settings.has_flow_control and message.dead_headers is None:
            self.counts["moved"] += 1
            message.dead_headers = {
                "dss-dead-queue": queue.name,
                "dss-dead-cause": cause,
                "dss-dead-reason": reason,
                "dss-dead-tries": str(message.failed),
            }
            message.aliases = ()  # They belong to the queue.
            self._reenqueue(target, sequence, message)
            self._leave(queue, sequence, endings.FAILED)
        else:
            self.counts["reports_kept"] += report is not None
            queue.dead[sequence] = ModelDeadLetter(message, self.now_ms, cause, reason, report)

    def _reenqueue(self, queue: QueueModel, sequence: int, message: ModelMessage) -> None:
        """Add a message to `queue` as if it were new, but keep its delivery count."""
        new = ModelMessage(
            message.body,
            message.key,
            deliveries=message.deliveries,
            dead_headers=message.dead_headers,
            headers=message.headers,
            sent_ms=message.sent_ms,
            sent_at_ms=message.sent_at_ms,
            started_at_ms=message.started_at_ms,
            task=message.task,
            expired_receipt=message.expired_receipt,
            is_counted=message.is_counted,
        )
        new.aliases = message.aliases
        new.priority = 0 if queue.settings.ordered else message.priority
        queue.add(sequence, new, self.now_ms)

    # --- command handlers ---

    def _configure(self, command: Configure) -> int:
        """Apply the command, and return its status."""
        name, settings = command.queue, command.settings
        queue = self.queues.get(name)
        is_outdated = command.drops is not None and command.drops < len(self._dropped)
        if queue is None and is_outdated and command.incarnation <= max(self._dropped):
            self.counts["revivals_refused"] += 1
            return 404
        if queue is None or queue.incarnation < command.incarnation:
            if queue and (queue.messages or queue.dead):
                self.counts["replacements_refused"] += 1
                return 409
            self._drop(name, command.incarnation)
            queue = self.queues[name] = QueueModel(
                name, command.incarnation, command.version, settings
            )
        elif queue.incarnation == command.incarnation and command.version > queue.version:
            old, queue.version = queue.settings, command.version
            if settings.ordered != old.ordered:
                queue.settings = msgspec.structs.replace(old, ordered=settings.ordered)
                self.counts["ordered_with_leases"] += queue.order_changed(self.now_ms)
            queue.settings = settings
            if settings.fair != old.fair:
                queue.flow.fairness_changed()
                self._index(queue)
            if (old.rate, old.key_rate, old.fair) != (
                settings.rate,
                settings.key_rate,
                settings.fair,
            ):
                queue.flow.keep_credits(set())
                self.counts["buckets_changed"] += queue.flow.bucket_count
        else:
            return 200
        queue.flow.configure(command.home in (None, self.partition), self.now_ms)
        return 200

    def _control(self, queue: QueueModel, command: Pause | Resume | ChangeKey) -> Settled:
        flow = queue.flow
        if isinstance(command, Resume):
            flow.paused_until_ms = 0
        elif isinstance(command, ChangeKey):
            own = flow.own[command.key]
            changes = {name: getattr(command.settings, name) for name in command.named}
            until_ms = own.until_ms * changes.get("paused", True)
            settings = msgspec.structs.replace(own.settings, **changes)
            flow.change_key(command.key, settings, until_ms, self.now_ms)
        elif command.key is None:
            flow.paused_until_ms = max(flow.paused_until_ms, self.now_ms + command.duration_ms)
        else:
            own = flow.own[command.key]
            until_ms = max(own.until_ms, self.now_ms + command.duration_ms)
            flow.change_key(command.key, own.settings, until_ms, self.now_ms)
        return Settled()

    def _drop(self, name: str, incarnation: int) -> None:
        if name in self.queues and self.queues[name].incarnation <= incarnation:
            queue = self.queues.pop(name)
            self.tasks.may_have_dropped = True
            self._kept.difference_update(queue.history)
            self.discarded |= {at: one.body for at, one in queue.messages.items()}
            self.discarded |= {at: one.message.body for at, one in queue.dead.items()}

    def _restore(self, queue: QueueModel, command: Restore) -> Restored:
        before, entries = self._newest, 0
        cancelled = 0
        history = () if queue.settings.history_ms is None else command.history
        for item in sorted([*command.messages, *history], key=lambda item: item.position):
            if item.position <= queue.restores.get(command.id, 0):
                self.counts["restore_retries"] += 1
                continue
            queue.restores[command.id] = item.position
            if item.is_cancelled and self.has_records:
                self.counts["restores_of_cancelled"] += 1
                cancelled += 1
            elif isinstance(item, RestoredEntry):
                self._restore_entry(queue, item)
                entries += 1
            else:
                self._restore_one(queue, item)
        queue.restores = dict(list(queue.restores.items())[-QUEUE_RESTORES_MAX:])
        added, position = self._newest - before - entries, queue.restores.get(command.id, 0)
        return Restored(
            added, position, len(queue.messages), len(queue.dead), entries, cancelled=cancelled
        )

    def _restore_entry(self, queue: QueueModel, item: RestoredEntry) -> None:
        self.counts["restored_entries"] += 1
        self.restored_bodies[item.message.body] += 1
        self._newest += 1
        self._kept.add(self._newest)
        self.discarded[self._newest] = item.message.body
        [self.sent[self._newest]] = encode_payloads([item.message])
        size = ModelMessage(item.message.body, item.message.key).size
        times_ms = item.sent_at_ms, item.started_at_ms, item.ended_at_ms
        queue.history[self._newest] = ModelEntry(
            item.outcome, size, item.tries, item.tries, *times_ms, (item.reason,), None
        )

    def _restore_one(self, queue: QueueModel, item: RestoredMessage) -> None:
        sent, unique_id = item.message, UNIQUE_HASHES.get(item.unique_hash or b"")
        if unique_id and self._find_waiting(queue, unique_id):
            return
        self.restored_bodies[sent.body] += 1
        if item.dead:
            self._newest += 1
            [self.sent[self._newest]] = encode_payloads([sent])
            message = ModelMessage(sent.body, sent.key, priority=item.priority)
            message.sent_ms, message.errors = self.now_ms, (item.reason,)
            message.headers = sent.headers
            message.task = self._index_task(sent)
            letter = ModelDeadLetter(message, self.now_ms, CAUSES[item.cause], item.reason)
            queue.dead[self._newest] = letter
            if message.task is not None:
                queue.tasks.add_unrecorded(self._newest, message.task, self.unix_ms)
        else:
            priority = 0 if queue.settings.ordered else item.priority
            options = MessageWithOptions(sent, item.delay_ms, item.ttl_ms, priority)
            message = queue.messages[self._add(queue, options)]
        message.failed, message.deliveries = item.tries, item.tries + item.uncounted
        message.unique_id = unique_id

    def _add(self, queue: QueueModel, item: MessageWithOptions) -> int:
        assert not self._must_skip_ids, "a leader issues an id that a lost state may have issued"
        self._newest += 1
        sent, now_ms = item.message, self.now_ms
        delay_ms = item.delay_ms or sent.delay_ms
        message = ModelMessage(
            sent.body,
            sent.key,
            expires_ms=now_ms + item.ttl_ms if item.ttl_ms else 0,
            priority=item.priority,
            headers=sent.headers,
            sent_ms=now_ms,
            sent_at_ms=self.clock.unix_ms(now_ms) if self.clock.offsets else 0,
            task=self._index_task(sent),
        )
        if delay_ms and self.has_wall_clock:
            message.visible_at_ms = now_ms + self._wall_offset_ms + delay_ms
        elif delay_ms:
            message.not_before_ms = now_ms + delay_ms
        [self.sent[self._newest]] = encode_payloads([sent])
        queue.add(self._newest, message, now_ms)
        return self._newest

    def _index_task(self, sent: Message) -> ModelTask | None:
        """Return the identity of the newest message. Below feature level 8, it gets none."""
        task = task_of(sent.headers)
        if task is None or not self.has_records:
            self.counts["unindexed_tasks"] += task is not None
            return None
        self.keys[self._newest] = task.key
        return task

    def _arrive(self, queue: QueueModel, sequence: int) -> None:
        """Cancel a retry that has a tombstone. Any other send of its id removes the tombstone."""
        message = queue.messages[sequence]
        if message.task is None:
            return
        key = message.task.key
        self.just_recorded.append((queue, key))
        if RETRY_HEADER not in (message.headers or {}):
            self.counts["tombstones_removed"] += queue.tasks.tombstones.pop(key, 0) > self.now_ms
        elif self._has_tombstone(queue, key):
            self.counts["retries_cancelled"] += 1
            self._discard(queue, sequence, Ending(endings.CANCELLED))
        else:
            self.counts["retries_accepted"] += 1

    def _has_tombstone(self, queue: QueueModel, key: bytes) -> bool:
        until_ms = queue.tasks.tombstones.get(key, 0)
        is_running = any(one.cancelled and key in one.keys[:1] for one in queue.messages.values())
        return until_ms > self.now_ms or (until_ms > 0 and is_running)

    def _merge(self, queue: QueueModel, item: MessageWithOptions, survivor: int) -> None:
        """Let the id of a send that was dropped lead to the surviving message."""
        task = task_of(item.message.headers) if self.has_records else None
        if task is None:
            return
        self.just_recorded.append((queue, task.key))
        queue.tasks.survivors[task.key].append(survivor)
        kept_until_ms = self.tasks.keep_for(task.kind.result_ttl_ms, self.unix_ms)
        rows = queue.rows()
        if survivor in rows and rows[survivor].task and rows[survivor].keys[0] == task.key:
            return  # The sender has retried its own send.
        for message in rows.values():  # Only the latest merge of an id counts.
            message.aliases = tuple(key for key in message.aliases if key != task.key)
        queue.tasks.forget_alias(task.key)
        if survivor in rows:
            self.counts["aliases_of_rows"] += 1
            rows[survivor].aliases += (task.key,)
        elif (ended := queue.tasks.endings.get(survivor)) and self.keys.get(survivor) != task.key:
            self.counts["aliases_of_records"] += 1
            alias = msgspec.structs.replace(ended[-1])
            alias.kept_until_ms = min(alias.kept_until_ms, kept_until_ms)
            alias.is_optional |= not task.kind.result_ttl_ms
            if self.tasks.refuses_results:
                alias.is_optional = True
                alias.kept_until_ms = min(alias.kept_until_ms, self.tasks.keep_for(0, self.unix_ms))
            queue.tasks.add(alias, (task.key,))

    def _send(self, queue: QueueModel, command: Send) -> Sent:
        first = self._newest + 1
        for message in command.messages:
            self._arrive(queue, self._add(queue, MessageWithOptions(message)))
        return Sent(first)

    def _send_with_options(self, queue: QueueModel, command: SendWithOptions) -> SentWithOptions:
        sequences, duplicates = [], []
        for position, item in enumerate(command.messages):
            unused_ids, survivor = [], None
            for dedup_id in self._dedup_ids(item):
                if survivor := self._sent_with(queue, dedup_id):
                    break
                unused_ids.append(dedup_id)
            unique_id = item.unique_id if isinstance(command, SendUnique) else None
            if unique_id and not survivor:
                survivor = self._find_waiting(queue, unique_id)
            self.counts["outbox_holds"] += OUTBOX_HOLD_HEADER in (item.message.headers or {})
            if survivor:
                self._merge(queue, item, survivor)
                sequences.append(survivor)
                duplicates.append(position)
            else:
                sequences.append(self._add(queue, item))
                queue.messages[sequences[-1]].unique_id = unique_id
                self._arrive(queue, sequences[-1])
            for dedup_id in reversed(unused_ids):
                queue.ids[dedup_id] = (sequences[-1], self.now_ms)
        self.counts["duplicates"] += len(duplicates)
        return SentWithOptions(tuple(sequences), tuple(duplicates))

    def _dedup_ids(self, item: MessageWithOptions) -> list[str]:
        """Return the ids by which a send is a duplicate. That of an outbox's row comes first."""
        if item.dedup_id is None:
            return []
        headers = item.message.headers or {}
        row_id = headers.get(OUTBOX_HOLD_HEADER) or headers.get(OUTBOX_HEADER)
        if not self.has_records or row_id in (None, item.dedup_id):
            return [item.dedup_id]
        of_row = unique_hash(f"{row_id} {item.dedup_id}").hex()
        return [of_row] if OUTBOX_HOLD_HEADER in headers else [of_row, item.dedup_id]

    def _sent_with(self, queue: QueueModel, dedup_id: str) -> int | None:
        """Return the sequence number that an id has got within the deduplication window."""
        sequence, sent_ms = queue.ids.get(dedup_id, (None, 0))
        return sequence if sent_ms > self.now_ms - queue.settings.dedup_window_ms else None

    def _find_waiting(self, queue: QueueModel, unique_id: str) -> int | None:
        """Return the sequence number of the message into which a send is merged, or None."""
        for sequence, message in queue.messages.items():
            if message.unique_id != unique_id:
                continue
            if message.deliveries:
                self.counts["unique_after_lease"] += 1
            elif 0 < message.expires_ms <= self.now_ms:
                self.counts["unique_after_ttl"] += 1
            else:
                self.counts["unique_merged"] += 1
                return sequence
        return None

    def _count_limits(self, queue: QueueModel) -> None:
        """Count the limits that have, on their own, kept a message from a receive."""
        for key in dict.fromkeys(message.key for message in queue.ready().values()):
            if len(reached := queue.flow.limits_reached(key, self.now_ms)) == 1:
                self.counts[f"held_by_{reached[0]}"] += 1

    def _receive(self, queue: QueueModel, command: Receive) -> list[Delivered]:
        """Lease as many visible messages as the limits allow, choosing one at a time."""
        visibility_ms = command.visibility_ms or queue.settings.visibility_ms
        delivered: list[Delivered] = []
        queue.flow.keep_credits({at for at, one in queue.messages.items() if one.leased})
        queue.flow.begin_receive(command.max, self.now_ms)
        while len(delivered) < command.max and (sequence := queue.flow.first(self.now_ms)):
            message = queue.messages[sequence]
            # The message's TTL timer has not fired yet. Expiring it unblocks its key.
            if 0 < message.expires_ms <= self.now_ms:
                if self._expired_by_receives >= self._due_items_max:
                    break
                self._expired_by_receives += 1
                self._expire(queue, sequence)
                continue
            if queue.settings.fair:
                ranks = list(queue.flow.rotation.values())
                self.counts["fair_ties"] += ranks.count(queue.flow.rotation[message.key]) > 1
                self.counts["fair_ordered" if queue.settings.ordered else "fair_unordered"] += 1
                self.counts["scarce_tokens"] += bool(
                    queue.flow.shares and queue.flow.shares.is_scarce
                )
            taken = queue.flow.take_tokens(sequence, message.key, self.now_ms)
            self.counts["tokens_taken"] += taken
            message.leased, message.until_ms = True, self.now_ms + visibility_ms
            queue.flow.rank(message.key)
            message.deliveries += 1
            message.secret = command.secret
            message.unstarted = command.provisional
            message.final_delivery = message.draining = message.at_most_once = False
            message.expired_receipt = 0
            self._token += 1
            delivered.append(
                Delivered(
                    sequence,
                    message.deliveries,
                    message.body,
                    headers={**(message.headers or {}), **(message.dead_headers or {})} or None,
                    key=message.key,
                    tries=message.failed + 1,
                    token=self._token,
                    secret=message.secret,
                    lost_leases=message.lost_leases if message.unstarted else None,
                    interruptions=min(message.interruptions, INTERRUPTIONS_MAX) * message.unstarted,
                )
            )
        if len(delivered) < command.max and not queue.settings.paused:
            self._count_limits(queue)
        self.counts["delivered"] += len(delivered)
        return delivered

    def _settle(self, queue: QueueModel, command: Settling) -> Settled:
        """Apply an ack, nack, reject, release or lease extension to each listed delivery.

        A delivery is reported as stale if its lease has ended, it is listed twice, or its number is
        not the lease's secret. The delivery count is valid only for a lease that has no secret.
        """
        current: dict[int, int] = {}
        cancelled = []
        for position, (sequence, number) in enumerate(command.deliveries):
            message = queue.messages.get(sequence)
            if message is None or not message.leased or sequence in current:
                continue
            if number != (message.secret or message.deliveries):
                self.counts["guesses_refused"] += number == message.deliveries
                continue
            self.counts["settled_with_secret"] += bool(message.secret)
            current[sequence] = position
            is_stopped = isinstance(command, Start) and command.before_start and message.cancelled
            cancelled += [position] * is_stopped
            has_run = isinstance(command, Release) and (command.snoozed or command.interrupted)
            if is_stopped or (getattr(command, "unstarted", False) and not has_run):
                for amount in queue.flow.refund(sequence, message.key, self.now_ms):
                    self.counts["full_refunds" if amount == 1 else "late_refunds"] += 1
        stale = list(cancelled)
        for position, (sequence, _) in enumerate(command.deliveries):
            if current.get(sequence) == position:
                message = queue.messages[sequence]
                self._settle_one(queue, command, sequence, message, _result_at(command, position))
                queue.flow.rank(message.key)
            elif not self._settle_late(queue, command, position):
                stale.append(position)
        self.counts["stale"] += len(stale)
        if isinstance(command, Start):
            return Started(tuple(sorted(stale)), tuple(cancelled))
        return Settled(tuple(stale))

    def _expired(self, queue: QueueModel, sequence: int, number: int) -> QueueModel | None:
        """Return the queue that has the message of an expired lease, unless it has been delivered
        or redriven since.
        """
        holder, message = queue, queue.messages.get(sequence)
        if sequence in queue.dead:
            message = queue.dead[sequence].message
        elif message is None and (
            target := self.queues.get(queue.settings.dead_letter_queue or "")
        ):
            holder, message = target, target.messages.get(sequence)
            if message and (message.dead_headers or {}).get("dss-dead-queue") != queue.name:
                return None
        return holder if message and number and message.expired_receipt == number else None

    def _settle_late(self, queue: QueueModel, command: Settling, position: int) -> bool:
        """Apply a command to a delivery whose lease has expired. Return False if it is stale."""
        sequence, number = command.deliveries[position]
        if (holder := self._expired(queue, sequence, number)) is None:
            return False
        result, letter = _result_at(command, position), holder.dead.get(sequence)
        if isinstance(command, Reject) and letter and letter.message.at_most_once:
            self.counts["late_rejects"] += 1
            letter.message.expired_receipt, letter.message.errors = 0, (command.reason,)
            holder.dead[sequence] = msgspec.structs.replace(
                letter, cause="rejected", reason=command.reason, report=command.report
            )
            ending = Ending(endings.FAILED, command.reason)
            self._record(queue, sequence, letter.message, ending, result)
            return True
        ending = getattr(command, "ending", None) or Ending()
        if ending.outcome in (endings.ACKNOWLEDGED, endings.STARTED):
            self.counts["late_refused"] += 1
            return False
        self.counts["late_acks_of_letters" if letter or holder is not queue else "late_acks"] += 1
        message = (
            holder.dead.pop(sequence).message if letter else holder.take(sequence, self.now_ms)
        )
        if holder is not queue:
            message.failed = int((message.dead_headers or {})["dss-dead-tries"])
            self._leave(holder, sequence, ending.outcome)
        if self._is_attempt(command) and not message.is_counted:
            message.failed += 1
            message.started_at_ms = self.unix_ms
        elif message.is_counted and not self._is_attempt(command):
            message.failed = max(0, message.failed - 1)
        if message.at_most_once:
            message.errors = ("",)  # The worker was not lost after all.
        self.acked[sequence] = message.body
        self._record(queue, sequence, message, ending, result)
        self._end(queue, sequence, message, ending, self.unix_ms)
        return True

    def _is_attempt(self, command: Settling) -> bool:
        """Return False if an ack or a reject says that the task has not started."""
        ending = getattr(command, "ending", None) or Ending()
        is_skipped = (
            getattr(command, "unstarted", False) or ending.outcome == endings.SKIPPED_EXPIRED
        )
        return not (is_skipped and self.has_records)

    def _settle_one(
        self,
        queue: QueueModel,
        command: Settling,
        sequence: int,
        message: ModelMessage,
        result: TaskResult | None,
    ) -> None:
        if isinstance(command, Ack):
            ending = command.ending or Ending()
            if not command.unstarted and ending.outcome != endings.SKIPPED_EXPIRED:
                self._start(queue, message)
            self.counts["acked_after_cancel"] += message.cancelled
            self.acked[sequence] = queue.take(sequence, self.now_ms).body
            message.failed += self._is_attempt(command)
            self._record(queue, sequence, message, ending, result)
            self._end(queue, sequence, message, ending, self.clock.unix_ms(self.now_ms))
        elif isinstance(command, Start) and command.before_start and message.cancelled:
            self.counts["cancelled_before_start"] += 1
            self._return(queue, sequence, 0)
        elif isinstance(command, Extend):
            is_start = isinstance(command, Start) and not command.is_check
            message.at_most_once |= isinstance(command, Start) and command.at_most_once
            message.until_ms = self.now_ms + command.visibility_ms
            message.draining |= command.draining
            if (is_start or command.started or command.draining) and message.unstarted:
                self._start(queue, message)
                message.unstarted, message.final_delivery = False, command.final_delivery
        elif isinstance(command, Release):
            if command.reason:  # It may replace the last error.
                message.errors = (*message.errors[:1], "")
            message.interruptions *= not command.snoozed
            message.interruptions += command.interrupted
            may_rerun = command.snoozed or (command.unstarted and not command.interrupted)
            if message.at_most_once and not may_rerun:
                self._requeue(queue, sequence, "expired")
            elif command.interrupted and message.interruptions > INTERRUPTIONS_MAX:
                reason = "interrupted too many times"
                self._requeue(queue, sequence, "nacked", command.delay_ms, reason)
            else:
                self._return(queue, sequence, command.delay_ms)
        elif isinstance(command, Reject):
            if not command.unstarted:
                self._start(queue, message)
            message.failed += self._is_attempt(command)
            self._dead_letter(queue, sequence, "rejected", command.reason, command.report, result)
        else:
            self._start(queue, message)
            message.interruptions = 0
            reason = command.reason if isinstance(command, Fail) else ""
            report = command.report if isinstance(command, Fail) else None
            self._requeue(queue, sequence, "nacked", command.delay_ms, reason, report)

    def _withdraw(self, queue: QueueModel, command: Withdraw) -> Withdrawn:
        missing, leased = [], []
        for position, sequence in enumerate(command.sequences):
            if sequence not in queue.messages:
                missing.append(position)
            elif queue.messages[sequence].leased:
                leased.append(position)
            else:
                self._discard(queue, sequence, Ending(endings.DELETED))
                self.counts["withdrawn"] += 1
        return Withdrawn(tuple(missing), tuple(leased))

    def _cancel(self, queue: QueueModel, command: Cancel) -> Withdrawn:
        sequence = command.sequence
        message = queue.messages.get(sequence)
        if message is None:
            return Withdrawn(missing=(0,))
        if message.leased:
            message.cancelled |= command.leased
            if command.leased and message.task is not None:
                self._set_tombstones(queue, SetTombstones(queue.name, (message.task.key,)))
            return Withdrawn(leased=(0,))
        self.counts["cancelled_blocked" if queue.is_blocked(sequence) else "cancelled_waiting"] += 1
        self.counts["cancelled_unique"] += bool(message.unique_id and not message.deliveries)
        self._discard(queue, sequence, Ending(endings.CANCELLED))
        return Withdrawn()

    def _cancel_tasks(self, queue: QueueModel, command: CancelTasks) -> Cancelled:
        matches = [sequence for sequence in command.sequences if sequence in queue.messages]
        for key in command.keys:
            matches += sorted(
                at for at, one in queue.messages.items() if one.task and one.task.key == key
            )
        ended, leased = [], []
        for sequence in dict.fromkeys(matches):
            message = queue.messages[sequence]
            if self._cancel(queue, Cancel(queue.name, sequence, command.leased)).leased:
                leased.append((sequence, message.deliveries))
            else:
                ended.append(sequence)
        if command.leased:
            self._set_tombstones(queue, SetTombstones(queue.name, command.keys))
        return Cancelled(tuple(ended), tuple(leased))

    def _set_tombstones(self, queue: QueueModel, command: SetTombstones) -> Settled:
        for key in command.keys:
            if command.remove:
                queue.tasks.tombstones.pop(key, None)
            else:
                queue.tasks.tombstones[key] = self.now_ms + self.tasks.tombstone_ms
        return Settled()

    def _hold(self, queue: QueueModel, command: HoldDeliveries) -> Settled:
        queue.flow.holds.pop(command.holder, None)
        if command.duration_ms:
            queue.flow.holds[command.holder] = self.now_ms + command.duration_ms
        return Settled()

    def _trim_records(self, command: TrimRecords, result: BulkResult) -> None:
        """Allow the records to go that the command may drop. task_checks.py checks which have."""
        for queue in self.queues.values():
            if self.tasks.refuses_results:
                queue.tasks.make_aliases_optional(self.unix_ms + self.tasks.retention_ms)
            if not result.more:
                queue.tasks.ended_aliases.clear()
            queue.tasks.allow_trim(self.unix_ms, command.optional > 0)
        self.counts["optional_trims"] += bool(command.optional and result.count)
        self.tasks.may_have_dropped = True
        self.tasks.is_trimmed = not result.more

    def _trim_history(self, queue: QueueModel, command: TrimHistory) -> BulkResult:
        self._kept.difference_update(queue.history)
        result = trim(queue.history, command, self._sweep_items_max)
        self._kept.update(queue.history)
        self.counts["trimmed_by_size" if command.size else "trimmed_by_age"] += result.count
        self.counts["partial_trims"] += result.more
        return result

    def _promote(self, queue: QueueModel, command: Promote) -> BulkResult:
        before = self.counts["promoted"]
        for sequence in filter(queue.messages.__contains__, command.sequences):
            message = queue.messages[sequence]
            if not (message.leased or queue.is_blocked(sequence) or sequence in queue.ready()):
                self.counts["promoted"] += 1
                message.not_before_ms = message.visible_at_ms = 0
                self._requeue(queue, sequence, "nacked")
                queue.flow.rank(message.key)
        return BulkResult(self.counts["promoted"] - before)

    def _purge(self, queue: QueueModel, command: Purge) -> BulkResult:
        found = sorted(at for at, one in queue.messages.items() if not one.leased)
        taken = found[: self._sweep_items_max]
        for sequence in taken:
            self._discard(queue, sequence, Ending(endings.DELETED))
        return BulkResult(len(taken), taken != found, self._newest)

    def _take_letters(
        self, queue: QueueModel, command: Redrive | DropDead
    ) -> tuple[dict[int, ModelDeadLetter], BulkResult]:
        if command.sequences:
            found = {at: queue.dead.pop(at) for at in command.sequences if at in queue.dead}
            return found, BulkResult(len(found))
        taken = sorted(queue.dead)[: self._sweep_items_max]
        found = {at: queue.dead.pop(at) for at in taken}
        self.counts["partial_sweeps"] += bool(queue.dead)
        return found, BulkResult(len(found), bool(queue.dead), self.now_ms)

    def _redrive(self, queue: QueueModel, command: Redrive) -> BulkResult:
        """Requeue the dead letters of `queue`, by default into the queue in which they failed.

        If other queues use `queue` as their dead-letter queue, also requeue the messages that they
        moved into it.
        """
        letters, result = self._take_letters(queue, command)
        redriven = {sequence: letter.message for sequence, letter in letters.items()}
        origins = {
            at: message.dead_headers["dss-dead-queue"]
            for at in command.sequences or sorted(queue.messages)
            if (message := queue.messages.get(at)) is not None
            and message.dead_headers is not None
            and not message.leased
            and self._destination(queue, command, message) is not queue
        }
        moved = sorted(origins, key=origins.__getitem__)
        taken = moved[: max(0, self._sweep_items_max - len(letters))]
        redriven |= {sequence: queue.take(sequence, self.now_ms) for sequence in taken}
        for sequence, message in sorted(redriven.items()):
            target = self._destination(queue, command, message)
            if target is not queue:
                self._leave(queue, sequence, endings.MOVED, target.name)
                origin = self.queues.get((message.dead_headers or {}).get("dss-dead-queue", ""))
                if origin is not None and origin is not target and origin.flow.is_home:
                    self._leave(origin, sequence, endings.MOVED, target.name)
                    self._record(origin, sequence, message, Ending(endings.MOVED))
                self._record(queue, sequence, message, Ending(endings.MOVED))
                message.dead_headers, message.aliases = None, ()
            if message.task is not None:
                target.tasks.tombstones.pop(message.task.key, None)
                self.just_recorded.append((target, message.task.key))
            message.started_at_ms = message.expired_receipt = 0
            self._reenqueue(target, sequence, message)
            self.counts["redriven"] += 1
        return BulkResult(len(redriven), result.more or taken != moved, result.until)

    def _destination(
        self, queue: QueueModel, command: Redrive, message: ModelMessage
    ) -> QueueModel:
        if command.to is not None:
            return self.queues[command.to]
        if message.dead_headers is None:
            return queue
        origin = self.queues[message.dead_headers["dss-dead-queue"]]
        return origin if origin.flow.is_home else queue

    def _drop_dead(self, queue: QueueModel, command: DropDead) -> BulkResult:
        letters, result = self._take_letters(queue, command)
        for sequence, letter in letters.items():
            self.discarded[sequence] = letter.message.body
            if letter.message.aliases and (task := letter.message.task):
                self.tasks.keep_for(task.kind.result_ttl_ms, self.unix_ms)
            died_at_ms = self.clock.unix_ms(letter.since_ms, sequence)
            self._end(queue, sequence, letter.message, Ending(endings.FAILED), died_at_ms)
            self.counts["kept_dead_letters"] += sequence in queue.history
        return result


def _result_at(command: Settling, position: int) -> TaskResult | None:
    results: Sequence[TaskResult | None] = getattr(command, "results", ())
    return results[position] if position < len(results) else None


_EXPECTED: Final[dict[type[msgspec.Struct], Callable[[PartitionModel, QueueModel, Any], Any]]] = {
    Send: PartitionModel._send,
    SendBodies: lambda model, queue, command: model._send(queue, command.expand()),
    AckRanges: lambda model, queue, command: model._settle(queue, command.expand()),
    AckReceiptRanges: lambda model, queue, command: model._settle(queue, command.expand()),
    AckRangesWithResults: lambda model, queue, command: model._settle(queue, command.expand()),
    CancelTasks: PartitionModel._cancel_tasks,
    SetTombstones: PartitionModel._set_tombstones,
    HoldDeliveries: PartitionModel._hold,
    **dict.fromkeys((AckWithResults, RejectWithResults, Start), PartitionModel._settle),
    SendWithOptions: PartitionModel._send_with_options,
    SendUnique: PartitionModel._send_with_options,
    Restore: PartitionModel._restore,
    Receive: PartitionModel._receive,
    Withdraw: PartitionModel._withdraw,
    Cancel: PartitionModel._cancel,
    TrimHistory: PartitionModel._trim_history,
    **dict.fromkeys((Pause, Resume, ChangeKey), PartitionModel._control),
    Promote: PartitionModel._promote,
    Purge: PartitionModel._purge,
    Redrive: PartitionModel._redrive,
    DropDead: PartitionModel._drop_dead,
    **dict.fromkeys((Ack, Nack, Fail, Reject, Release, Extend), PartitionModel._settle),
}
