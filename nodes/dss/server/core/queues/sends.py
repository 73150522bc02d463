"""The commands that add messages to a partition, and those that withdraw or purge them."""

from collections.abc import Sequence
from itertools import islice, repeat
from operator import attrgetter
from typing import Final, Protocol

from dss.base.levels import PAYLOAD_FILES_LEVEL, TASK_RECORDS_LEVEL
from dss.base.limits import DEDUP_IDS_MAX, PARTITION_BYTES_MAX, PARTITION_MESSAGES_MAX
from dss.base.task_formats import OUTBOX_HEADER, OUTBOX_HOLD_HEADER
from dss.base.task_ids import RETRY_HEADER
from dss.server.common.internal_limits import SWEEP_ITEMS_MAX
from dss.server.core.machine import Result
from dss.server.core.queues import blocks, views
from dss.server.core.queues.blocks import state_code
from dss.server.core.queues.commands import (
    BulkResult,
    Message,
    MessageWithOptions,
    Purge,
    Send,
    SendBodies,
    SendUnique,
    SendWithOptions,
    Sent,
    SentWithOptions,
    Withdraw,
    Withdrawn,
    encode_payloads,
)
from dss.server.core.queues.endings import DELETED, Ending
from dss.server.core.queues.partition import ROW_EFFORT, Partition, problem, unknown_queue
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.record_store import retention_ms
from dss.server.core.queues.records import (
    DEAD_HEADERS,
    LEASED,
    Failure,
    Record,
    dead_headers_of,
    key_hash,
)
from dss.server.core.queues.sizes import metadata_size
from dss.server.core.queues.task_rows import task_of
from dss.server.core.queues.timers import NEVER_MS
from dss.server.core.queues.unique import unique_hash

DEDUP_SWEEP_MS_MAX: Final = 60_000
"""An expired `dedup_id` stays in memory for at most this long."""
DEDUP_SWEEP_IDS: Final = 5_000
"""About how many expired deduplication ids one log entry removes."""

_Columns = dict[int, Sequence[int]]
_DELETED: Final = Ending(DELETED)
_DEAD_HEADERS: Final = frozenset(DEAD_HEADERS)
_STATE_COLUMNS: Final = (
    blocks.PRIORITY, blocks.NOT_BEFORE, blocks.VISIBLE_AT, blocks.EXPIRES, blocks.KEY,
)  # fmt: skip
"""The columns that determine a new row's state. The key matters only in an ordered queue."""
_READY: Final = bytes((blocks.READY_CODE,))
_delay_ms: Final = attrgetter("delay_ms")


class _ForQueue(Protocol):
    @property
    def queue(self) -> str: ...
    @property
    def incarnation(self) -> int: ...


def _option_columns(items: Sequence[MessageWithOptions]) -> _Columns:
    """Return the delays, TTLs and priorities of messages, or no columns if all of them are 0."""
    for item in items:
        if item.delay_ms or item.ttl_ms or item.priority:
            return {
                blocks.NOT_BEFORE: [each.delay_ms for each in items],
                blocks.EXPIRES: [each.ttl_ms or 0 for each in items],
                blocks.PRIORITY: [each.priority for each in items],
            }
    return {}


def _has_unfinished_run(queue: Queue, message: Message) -> bool:
    """Return True if another message of the same task waits or is leased."""
    task = task_of(message)
    return task is not None and next(queue.messages.with_key(task[0]), None) is not None


def _outbox_dedup_ids(item: MessageWithOptions) -> tuple[str | None, str | None]:
    """Return the `dedup_id` that applies to an outbox's message, and an id that only its row has.

    A relay and a cancellation may both send a row, and only the first may count. The application's
    `dedup_id` cannot decide that, because the cancellation would then hit other tasks that have it.
    """
    headers = item.message.headers or {}
    is_hold = OUTBOX_HOLD_HEADER in headers
    row_id = headers[OUTBOX_HOLD_HEADER if is_hold else OUTBOX_HEADER]
    if item.dedup_id in (None, row_id):
        return item.dedup_id, None
    # A rerun copies the header, but has another `dedup_id`, and must not be dropped.
    row_dedup_id = unique_hash(f"{row_id} {item.dedup_id}").hex()
    return None if is_hold else item.dedup_id, row_dedup_id


class Sends(Partition):
    """The handlers for send, withdraw and purge, including deduplication and capacity checks."""

    def _send(self, command: Send | SendBodies) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None or queue.incarnation != command.incarnation:
            return self._wrong_incarnation(command)
        self._allocate(queue)
        messages = (command.expand() if isinstance(command, SendBodies) else command).messages
        if not self._has_capacity(messages):
            return self._partition_full()
        first = self._sequence + 1
        self._append(queue, messages, {blocks.NOT_BEFORE: list(map(_delay_ms, messages))})
        if queue.tasks.tombstones:
            self._apply_tombstones(queue, first, messages)
        return 200, Sent(first)

    def _send_with_options(self, command: SendWithOptions) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None or queue.incarnation != command.incarnation:
            return self._wrong_incarnation(command)
        self._allocate(queue)
        sequences: list[int] = []
        duplicates: list[int] = []
        new_ids: dict[str, int] = {}
        """The dedup ids that this command adds, with their sequence numbers."""
        unique: dict[bytes, int] = {}
        """The same for the hashes of unique ids."""
        new: list[MessageWithOptions] = []
        for position, item in enumerate(command.messages):
            dedup_id = item.dedup_id
            row_dedup_id = None
            sequence, following = None, self._sequence + len(new) + 1
            headers = item.message.headers
            is_row = headers and (OUTBOX_HEADER in headers or OUTBOX_HOLD_HEADER in headers)
            if is_row and self.level >= TASK_RECORDS_LEVEL:
                dedup_id, row_dedup_id = _outbox_dedup_ids(item)
            if row_dedup_id is not None:
                sequence = new_ids.get(row_dedup_id) or self._find_duplicate(queue, row_dedup_id)
            is_new_row = sequence is None
            if sequence is None and dedup_id is not None:
                sequence = new_ids.get(dedup_id) or self._find_duplicate(queue, dedup_id)
            if sequence is None:
                # Concurrent reruns have all found the task ended, so the log's order decides.
                if item.is_rerun and _has_unfinished_run(queue, item.message):
                    return problem(409, "not_ended", "the task has just been run again")
                sequence = following
                if item.unique_id is not None and isinstance(command, SendUnique):
                    digest = unique_hash(item.unique_id)
                    waiting = self._find_waiting(queue, digest)
                    sequence = waiting or unique.setdefault(digest, following)
                if dedup_id is not None:
                    new_ids[dedup_id] = sequence
            if row_dedup_id is not None and is_new_row:
                new_ids[row_dedup_id] = sequence
            if sequence == following:
                new.append(item)
            else:
                duplicates.append(position)
            sequences.append(sequence)
        first = self._sequence + 1
        messages = [item.message for item in new]
        if new:
            if not self._has_capacity(messages):
                return self._partition_full()
            if new_ids and not self._has_dedup_capacity(len(new_ids)):
                return self._too_many_ids(queue)
            self._append(queue, messages, _option_columns(new))
        for digest, sequence in unique.items():
            queue.unique_ids.add(sequence, digest)
        if new_ids:
            queue.dedup_ids.add(zip(new_ids, new_ids.values(), repeat(self._log_ms)))
            self._schedule_ids(queue)
        queue.counters.duplicates += len(duplicates)
        for position in duplicates if self.level >= TASK_RECORDS_LEVEL else ():
            self._add_alias(queue, command.messages[position].message, sequences[position])
        if queue.tasks.tombstones:
            self._apply_tombstones(queue, first, messages)
        return 200, SentWithOptions(tuple(sequences), tuple(duplicates))

    def _add_alias(self, queue: Queue, merged: Message, sequence: int) -> None:
        """Let the task id of a merged send lead to the surviving message."""
        if (task := task_of(merged)) is None:
            return
        key, kind = task
        survivor = queue.messages.get(sequence) or queue.dead.get(sequence)
        if survivor is None:
            queue.tasks.remove_alias(key)
            keep_ms = retention_ms(kind.result_ttl_ms)
            self._record_alias(
                queue, key, sequence, b"", self.unix_clock.unix_ms(self._log_ms) + keep_ms
            )
        elif survivor.task_key != key:
            self._tasks_of(queue).add_alias(key, sequence)
        self.effort += ROW_EFFORT

    def _apply_tombstones(self, queue: Queue, first: int, messages: Sequence[Message]) -> None:
        """Cancel the retries of cancelled tasks among new messages. Any other send is a new run."""
        tombstones = queue.tasks.tombstones
        for sequence, message in enumerate(messages, first):
            task = task_of(message)
            if task is None or (key := task[0]) not in tombstones:
                continue
            if RETRY_HEADER not in (message.headers or ()):
                self._lift_tombstone(queue, key)
            elif tombstones[key] > self._log_ms or self._has_marked_lease(queue, key):
                self._end_cancelled(queue, queue.messages[sequence])
                self.effort += ROW_EFFORT

    def _append(self, queue: Queue, messages: Sequence[Message], options: _Columns) -> None:
        """Add new messages to the queue.

        `options` has a value per message for any further columns. Those of the delay and TTL
        columns are durations from now.
        """
        count, now_ms = len(messages), self._log_ms
        sequences = range(self._sequence + 1, self._sequence + 1 + count)
        columns: _Columns = {}
        for number, values in options.items():
            if any(values):
                start = now_ms if number in (blocks.NOT_BEFORE, blocks.EXPIRES) else 0
                if number == blocks.NOT_BEFORE and self._has_wall_clock:
                    number, start = blocks.VISIBLE_AT, now_ms + self._wall_offset_ms
                columns[number] = [start + each if each else 0 for each in values]
        columns[blocks.SEQUENCE] = sequences
        columns[blocks.SENT] = [now_ms] * count
        sizes: list[int] = []
        has_keys = has_headers = has_dead_headers = False
        for message in messages:
            sizes.append(len(message.body))
            if message.key is not None:
                has_keys = True
            if message.headers:
                has_headers = True
                has_dead_headers = has_dead_headers or not _DEAD_HEADERS.isdisjoint(message.headers)
        columns[blocks.SIZE] = sizes
        if has_keys:
            columns[blocks.KEY] = [key_hash(message.key) for message in messages]
        if has_headers or has_keys:
            columns[blocks.METADATA_SIZE] = list(map(metadata_size, messages))
        if has_headers and self.level >= TASK_RECORDS_LEVEL:
            columns |= queue.messages.tasks.columns_of(messages)
        queue.messages.append(self._initial_states(queue, columns), columns)
        if has_dead_headers:
            self._index_dead_headers(queue, sequences, messages)
        self.payloads.add(sequences, encode_payloads(messages))
        self._sequence += count
        queue.counters.sent += count
        if queue.messages.fair is not None:
            self.effort += count
        self._in_use[queue.name] = queue

    def _initial_states(self, queue: Queue, columns: _Columns) -> bytes:
        """Return the state bytes of new rows, and add the rows' deadlines to `columns`."""
        sequences, keys = columns[blocks.SEQUENCE], queue.keys
        used = _STATE_COLUMNS
        if columns.keys().isdisjoint(used if keys else used[:-1]):
            self._became_ready[queue.name] = None
            return _READY * len(sequences)
        states, due = bytearray(), []
        record = Record(0, 0, 0)
        rows = zip(sequences, *(columns.get(number) or repeat(0) for number in used), strict=False)
        for row in rows:
            (
                record.sequence, record.priority, record.not_before_ms, record.visible_at_ms,
                record.expires_ms, key,
            ) = row  # fmt: skip
            record.key = key
            if keys is not None and key in keys.heads:
                self._block(queue, record)
            else:
                if keys is not None and key:
                    keys.set_head(key, record.sequence)
                self._activate(queue, record)
            states.append(state_code(record.state, record.priority))
            due.append(record.due_ms)
        if any(due):
            columns[blocks.DUE] = due
        if keys is None:
            columns.pop(blocks.NOT_BEFORE, None)  # Only a blocked message needs it later.
        return bytes(states)

    def _index_dead_headers(
        self, queue: Queue, sequences: Sequence[int], messages: Sequence[Message]
    ) -> None:
        """Copy any dead-letter headers that the producer has set into the index.

        A consumer of a dead-letter queue may send a message on with those headers. Dead-lettering
        and redrive then replace them, and must know their size without reading the payload.
        """
        for sequence, headers in zip(sequences, map(dead_headers_of, messages), strict=True):
            if headers is not None:
                queue.messages.set_failure(sequence, Failure(headers=headers))

    def _wrong_incarnation(self, command: _ForQueue) -> Result:
        """Return the error for a send whose queue is not configured here yet, or was recreated."""
        queue = self._queues.get(command.queue)
        if queue is None or queue.incarnation < command.incarnation:
            return problem(
                503, "not_configured", f"queue {command.queue!r} is not configured here yet"
            )
        return problem(404, "unknown_queue", f"queue {command.queue!r} was deleted and recreated")

    # --- the limits of a partition below feature level 4 ---------------------------------

    def _has_capacity(self, messages: Sequence[Message]) -> bool:
        return self.level >= PAYLOAD_FILES_LEVEL or (
            self._totals.messages + len(messages) <= PARTITION_MESSAGES_MAX
            and self._totals.bytes + sum(len(each.body) for each in messages) <= PARTITION_BYTES_MAX
        )

    def _partition_full(self) -> Result:
        return problem(
            429,
            "queue_full",
            f"partition {self.partition} is full: {self._totals.messages} messages, "
            f"{self._totals.bytes} bytes (at most {PARTITION_MESSAGES_MAX}, "
            f"{PARTITION_BYTES_MAX}). " + views.describe_largest(self._queues.values()),
            retry_after_ms=1_000,
            resource="partition",
        )

    def _has_dedup_capacity(self, count: int) -> bool:
        if self.level >= PAYLOAD_FILES_LEVEL:
            return True
        if self._totals.dedup_ids + count > DEDUP_IDS_MAX:
            self._expire_ids(None)
        return self._totals.dedup_ids + count <= DEDUP_IDS_MAX

    def _too_many_ids(self, queue: Queue) -> Result:
        return problem(
            429,
            "dedup_full",
            f"partition {self.partition} remembers {DEDUP_IDS_MAX} dedup_ids, the limit. Retry "
            f"later, or shorten dedup_window_ms ({queue.settings.dedup_window_ms}) of the queues "
            "that have many",
            retry_after_ms=1_000,
        )

    # --- deduplication -------------------------------------------------------------------

    def _find_duplicate(self, queue: Queue, dedup_id: str) -> int | None:
        """Return the sequence number of the message that already used `dedup_id`, or None.

        Only messages sent within the queue's deduplication window count.
        """
        return queue.dedup_ids.find(dedup_id, self._log_ms - queue.settings.dedup_window_ms)

    def _find_waiting(self, queue: Queue, digest: bytes) -> int | None:
        """Return the sequence number of the waiting message that has a unique id, or None."""
        sequence = queue.unique_ids.sequences.get(digest)
        # Timers can lag. A send that is merged into an expired message would never be delivered.
        if sequence is None or 0 < queue.messages[sequence].expires_ms <= self._log_ms:
            return None
        return sequence

    def _schedule_ids(self, queue: Queue) -> None:
        """Schedule the removal of the queue's expired deduplication ids.

        The removal runs some time after the oldest id expires, so that it removes many ids at once.
        It needs its own timer and cannot be left to the next send, because a node whose memory is
        full of deduplication ids refuses all sends.
        """
        oldest_ms = queue.dedup_ids.oldest_ms
        if oldest_ms is not None:
            window_ms = queue.settings.dedup_window_ms
            due_ms = oldest_ms + window_ms + min(window_ms // 4, DEDUP_SWEEP_MS_MAX)
            self._dedup_sweep_ms = min(self._dedup_sweep_ms, due_ms)

    def _expire_ids(self, limit: int | None) -> None:
        """Remove the expired dedup ids of all queues. After about `limit`, stop and stay due."""
        removed = 0
        for queue in self._queues.values():
            since_ms = self._log_ms - queue.settings.dedup_window_ms
            removed += queue.dedup_ids.expire(since_ms, None if limit is None else limit - removed)
        self.effort += removed
        if limit is None or removed < limit:
            self._dedup_sweep_ms = NEVER_MS
            for queue in self._queues.values():
                self._schedule_ids(queue)

    # --- withdraw and purge --------------------------------------------------------------

    def _withdraw(self, command: Withdraw) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        missing: list[int] = []
        leased: list[int] = []
        for position, sequence in enumerate(command.sequences):
            span = queue.messages.find(sequence)
            if span is None:
                missing.append(position)
            elif span.block.states[span.start] == LEASED:
                leased.append(position)
            else:
                self._end(queue, span, _DELETED)
        queue.counters.withdrawn += len(command.sequences) - len(missing) - len(leased)
        self.effort += ROW_EFFORT * len(command.sequences)
        return 200, Withdrawn(tuple(missing), tuple(leased))

    def _purge(self, command: Purge) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        through = self._sequence if command.through is None else command.through
        sweep = (
            self._purge_by_arrival if self.level < PAYLOAD_FILES_LEVEL else self._purge_by_sequence
        )
        count, more = sweep(queue, through)
        queue.counters.withdrawn += count
        return 200, BulkResult(count, more, through)

    def _purge_by_sequence(self, queue: Queue, through: int) -> tuple[int, bool]:
        """Delete up to SWEEP_ITEMS_MAX messages. Return their number, and whether more remain."""
        count = start = 0
        while span := queue.messages.next_not_leased(start, through, SWEEP_ITEMS_MAX - count or 1):
            if count == SWEEP_ITEMS_MAX:
                return count, True
            self._end(queue, span, _DELETED)
            rows = span.end - span.start
            count += rows
            self.effort += ROW_EFFORT * (rows if queue.keys else 1) + rows
            start = max(0, span.number - 1)  # The block may have been merged into the previous one.
        return count, False

    def _purge_by_arrival(self, queue: Queue, through: int) -> tuple[int, bool]:
        index = queue.messages
        older = filter(through.__ge__, index.arrival or ())
        found = list(islice((at for at in older if index[at].state != LEASED), SWEEP_ITEMS_MAX + 1))
        for sequence in found[:SWEEP_ITEMS_MAX]:
            self._end(queue, index.row(sequence), _DELETED)
        self.effort += ROW_EFFORT * len(found)
        return min(len(found), SWEEP_ITEMS_MAX), len(found) > SWEEP_ITEMS_MAX
