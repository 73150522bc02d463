"""The deterministic state machine that holds all queues of one partition.

A message is READY, LEASED, DELAYED or, in an ordered queue, BEHIND an earlier message with the same
key. Visible messages of equal priority are delivered in FIFO order. Messages with the same key
share a partition, so they keep their order.

Leases, delays and TTLs are measured in log time (the leader's clock as recorded in the Raft log). A
timer fires when the first log entry at or after its deadline is applied, before that entry's
commands run. If no entry arrives, the leader proposes an `Expire` command (see `due`). Log time
does not advance during a failover, so a lease may end late, but never early.

The command handlers are in sends.py, receives.py, settlements.py and dead_letters.py. Choosing a
partition and long polling belong to the queue service. Message bodies are stored only in `Record`,
`RecordBatch` and `DeadLetter`, so that a future release could store WAL offsets there instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from heapq import heappop
from typing import Any, Final

import msgspec

from dss.base.limits import EXPIRY_RETRY_MS, KIB, QUEUES_MAX
from dss.core.machine import CommandCodec, Result, SnapshotData, Wake, swap_state
from dss.core.queueing import views
from dss.core.queueing.commands import (
    Ack,
    AckRanges,
    Configure,
    Drop,
    DropDead,
    Expire,
    Extend,
    Fail,
    Nack,
    Purge,
    Receive,
    Redrive,
    Reject,
    Release,
    Send,
    SendBodies,
    SendWithOptions,
    Withdraw,
    queue_codec,
)
from dss.core.queueing.invariants import check_queue, sequences_of
from dss.core.queueing.partition import DONE, problem
from dss.core.queueing.receives import Receives
from dss.core.queueing.records import LEASED, QUEUES_LEVEL, DeadLetter, Queue, Record
from dss.core.queueing.sends import Sends
from dss.core.queueing.settlements import Settlements
from dss.core.queueing.sizes import DEDUP_ID_BYTES, MESSAGE_BYTES
from dss.core.queueing.snapshots import QueueState, decode_state, restore_queue, state_pieces

_REPLACED: Final = (
    "level", "_sequence", "_token", "_queues", "_messages", "_bytes", "_dedup_id_count", "_timers",
    "_timer_serial", "_timer_records", "_expire_proposed_ms", "_became_ready", "_metadata_memory",
    "_dedup_sweep_ms",
)  # fmt: skip
"""The attributes that are replaced when a snapshot is restored."""


def _memory(payload: int, messages: int, ids: int) -> int:
    return payload + messages * MESSAGE_BYTES + ids * DEDUP_ID_BYTES


class QueueMachine(Sends, Receives, Settlements):
    """The state machine of one queue partition. Implements `core.machine.Machine`."""

    def __init__(self, partition: int, prioritized: dict[str, None] | None = None) -> None:
        super().__init__(partition, {} if prioritized is None else prioritized)
        self.codec: CommandCodec = queue_codec()
        self._expire_proposed_ms: int | None = None
        """When the leader last proposed an `Expire` command, so that it can retry a lost one. None
        if a log entry has been applied since.
        """
        self._shrunk_at_ms = 0
        self._handlers: dict[type, Callable[[Any], Result]] = {
            Configure: self._configure,
            Drop: self._drop,
            Send: self._send,
            SendBodies: self._send_bodies,
            SendWithOptions: self._send_with_options,
            Withdraw: self._withdraw,
            Purge: self._purge,
            Receive: self._receive,
            Ack: self._ack,
            AckRanges: self._ack_ranges,
            Nack: self._nack,
            Fail: self._nack,
            Reject: self._reject,
            Release: self._release,
            Extend: self._extend,
            Redrive: self._redrive,
            DropDead: self._drop_dead,
            Expire: self._expire,
        }

    # --- Machine ---

    def apply(self, index: int, log_ms: int, commands: Sequence[Any]) -> list[Result]:
        self._log_ms = log_ms
        self._expire_proposed_ms = None
        if self._timers and self._timers[0][0] <= log_ms:
            self._fire_timers()
        if self._dedup_sweep_ms <= log_ms:
            self._expire_ids()
        handlers = self._handlers
        return [handlers[type(command)](command) for command in commands]

    def take_wakes(self) -> list[Wake]:
        return []

    def leader_changed(self, index: int, log_ms: int) -> None:
        """Do nothing.

        Leases need no extension, because the clock that times them stops while there is no leader.
        """

    def set_level(self, index: int, log_ms: int, level: int) -> None:
        """Switch to a newer feature level, the version of the state machine's behaviour.

        See core.machine.Machine.set_level.
        """
        if self.level < QUEUES_LEVEL <= level:
            for queue in self._queues.values():
                # Older dead letters have no timestamp, and a restored replica has them in sequence
                # order. Sort them so that all replicas agree.
                queue.dead = dict(sorted(queue.dead.items()))
        self.level = level

    def next_due_ms(self) -> int | None:
        if self._expire_proposed_ms is not None:
            return self._expire_proposed_ms + EXPIRY_RETRY_MS
        due = self._timers
        while due:
            due_ms, _, queue, records = due[0]
            if queue.alive and any(record.due_ms == due_ms for record in records):
                return min(due_ms, self._dedup_sweep_ms)
            self._timer_records -= len(records)
            heappop(due)
        return self._dedup_sweep_ms if self._dedup_id_count else None

    def due(self, log_ms: int) -> list[Any]:
        at_ms = self.next_due_ms()
        if at_ms is None or at_ms > log_ms:
            return []
        self._expire_proposed_ms = log_ms
        return [Expire()]

    def snapshot(self) -> bytes:
        return b"".join(self.snapshot_pieces())

    def snapshot_rows(self) -> int:
        """Estimate the cost of a snapshot: one unit per message, dedup id and KiB of payload."""
        return self._messages + self._dedup_id_count + (self._bytes + self._metadata_memory) // KIB

    def snapshot_pieces(self) -> Iterator[bytes]:
        """Encode a snapshot incrementally. See core.machine.PiecewiseMachine."""
        queues = [self._queues[name] for name in sorted(self._queues)]
        return state_pieces(self._sequence, queues, self.level, self._token, self._log_ms)

    def restore(self, data: SnapshotData) -> None:
        self.prepare(data)()

    def prepare(self, data: SnapshotData) -> Callable[[], None]:
        """Decode a snapshot, and return a function that replaces this machine's state with it.

        This machine is unchanged until that function is called.
        """
        fresh = QueueMachine(self.partition, self._prioritized)
        fresh._load(data)
        # Break the reference cycle, so that the replaced state is freed without a collection.
        fresh._handlers = {}
        return partial(swap_state, self, fresh, _REPLACED)

    def _load(self, data: SnapshotData) -> None:
        """Load a snapshot into this machine, which must be empty."""
        state = decode_state(data)
        self.level = state.level
        self._sequence = state.sequence
        self._token = state.token
        for saved in state.queues:
            self._restore_queue(saved)

    @property
    def counter_max(self) -> int:
        """The highest number that this partition has issued.

        That is either a message's sequence number or a delivery's fencing token.
        """
        return max(self._token, self._sequence)

    def reset_for_restore(self, log_ms: int, floor: int) -> None:
        """Adapt this partition, just loaded from a backup, for use in a new cluster.

        All leased messages become visible again. Each new message's sequence number and each new
        delivery's fencing token will be greater than `floor`, so that they cannot collide with
        those that the old cluster issued after the backup.
        """
        assert self.counter_max < floor, (self.counter_max, floor)
        self._log_ms = log_ms
        self._token = self._sequence = floor
        for queue in self._queues.values():
            leased = [record for record in queue.expanded() if record.state == LEASED]
            self._release(Release(queue.name, tuple((r.sequence, r.deliveries) for r in leased)))

    def check_invariants(self) -> None:
        messages = size = waiting = ids = 0
        for queue in self._queues.values():
            waiting += check_queue(queue, self._sequence)
            messages += len(queue.records) + len(queue.dead)
            size += queue.bytes
            ids += len(queue.dedup_ids)
        assert (self._messages, self._bytes) == (messages, size), self._describe()
        assert self._dedup_id_count == ids, self._describe()
        memory = sum(queue.metadata_memory for queue in self._queues.values())
        assert self._metadata_memory == memory, self._describe()
        held: dict[int, None] = {}
        for due_ms, _, queue, records in self._timers:
            for record in records:
                if queue.alive and record.due_ms == due_ms:
                    held.update(dict.fromkeys(sequences_of(record)))
        assert len(held) == waiting, f"{self._describe()}: {len(held)} timers, expected {waiting}"
        assert self._timer_records == sum(len(entry[3]) for entry in self._timers), self._describe()

    # --- reads: may be stale, except on the leader after a ReadIndex round ---

    def ready(self, queue: str) -> int:
        """Return the number of messages of `queue` that can be received from this partition."""
        found = self._queues.get(queue)
        return views.ready(found) if found is not None else 0

    def top_priority(self, queue: str) -> int:
        """Return the highest priority among the visible messages of `queue`, or 0.

        The result can be too high, because the priority heap may still contain removed messages.
        """
        found = self._queues.get(queue)
        if found is None or not found.by_priority or found.settings.paused:
            return 0
        return -found.by_priority[0][0]

    @property
    def messages_held(self) -> int:
        """The number of messages in all queues, including dead letters."""
        return self._messages

    @property
    def bytes_held(self) -> int:
        """The total length of the bodies of all messages and dead letters."""
        return self._bytes

    @property
    def memory_bytes(self) -> int:
        """The estimated memory of all messages, dead letters and dedup ids."""
        return _memory(self._bytes + self._metadata_memory, self._messages, self._dedup_id_count)

    def memory_of(self, queue: str) -> int:
        """Estimate the memory used by the messages, dead letters and dedup ids of `queue`."""
        found = self._queues.get(queue)
        if found is None:
            return 0
        messages = len(found.records) + len(found.dead)
        return _memory(found.bytes + found.metadata_memory, messages, len(found.dedup_ids))

    def memory_by_queue(self) -> dict[str, int]:
        """Return the estimated bytes of memory of each queue that holds anything, by name."""
        used = (q for q in self._queues.values() if q.records or q.dead or q.dedup_ids)
        return {queue.name: self.memory_of(queue.name) for queue in used}

    def size(self, queue: str) -> int:
        """Return the bytes of bodies, keys and headers that `queue` stores in this partition.

        This is the size that the queue's `max_bytes` setting limits.
        """
        found = self._queues.get(queue)
        return found.bytes + found.metadata_bytes if found else 0

    def mean_size(self, queue: str) -> int:
        """Return the mean bytes per message of `queue` in this partition, dead letters included.

        A message's bytes are those of its body, key and headers.
        """
        return self.size(queue) // max(1, self.length(queue) + self.dead(queue))

    def dedup_ids(self, queue: str) -> int:
        """Return how many dedup ids this partition remembers for `queue`."""
        found = self._queues.get(queue)
        return len(found.dedup_ids) if found else 0

    def shrink(self) -> None:
        """Free the memory of dicts that grew during a backlog and are now mostly empty.

        This does not change the replicated state.
        """
        if self._shrunk_at_ms != self._log_ms:
            self._shrunk_at_ms = self._log_ms
            for queue in self._queues.values():
                queue.shrink()

    def length(self, queue: str) -> int:
        """Return the number of messages of `queue` in this partition, excluding dead letters."""
        found = self._queues.get(queue)
        return len(found.records) if found else 0

    def remembers(self, queue: str, dedup_id: str) -> bool:
        """Return True if a message with this `dedup_id` would be a duplicate."""
        found = self._queues.get(queue)
        return found is not None and self._find_duplicate(found, dedup_id) is not None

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

    def ready_queues(self) -> list[str]:
        """Return the names of the queues that have messages ready to be received."""
        return [queue.name for queue in self._queues.values() if views.ready(queue)]

    def take_ready(self) -> list[str]:
        """Return the names of the queues in which a message became visible since the last call."""
        if not self._became_ready:
            return []
        names = list(self._became_ready)
        self._became_ready = {}
        return names

    def stats(self, queue: str) -> dict[str, int] | None:
        """Return the statistics of `queue` in this partition, or None if it is unknown here."""
        found = self._queues.get(queue)
        return views.stats(found) if found is not None else None

    def letters(self, queue: str) -> Iterator[DeadLetter]:
        """Iterate over the dead letters of `queue` in this partition, oldest failure first."""
        found = self._queues.get(queue)
        return iter(found.dead.values() if found is not None else ())

    def messages(self, queue: str, newest: bool = False) -> Iterator[Record]:
        """Iterate over the messages of `queue` in this partition, oldest first unless `newest`."""
        found = self._queues.get(queue)
        return found.expanded(newest) if found is not None else iter(())

    # --- queues ---

    def _configure(self, command: Configure) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            if len(self._queues) >= QUEUES_MAX:
                return problem(429, "too_many_queues", f"there are {QUEUES_MAX} queues, the limit")
        elif command.incarnation == queue.incarnation:
            if command.version > queue.version:
                self._update_settings(queue, command)
            return DONE
        elif command.incarnation < queue.incarnation:
            return DONE
        else:
            self._delete_queue(queue)
        self._queues[command.queue] = Queue(
            command.queue, command.incarnation, command.version, command.settings
        )
        return DONE

    def _update_settings(self, queue: Queue, command: Configure) -> None:
        old = queue.settings
        # `ordered` cannot change: the per-key indexes depend on it, both here and on replicas
        # restored from a snapshot.
        new = msgspec.structs.replace(command.settings, ordered=old.ordered)
        queue.version, queue.settings = command.version, new
        if old.dedup_window_ms != new.dedup_window_ms:
            # Expired dedup ids must not become valid again when the window grows.
            self._forget_ids(queue, min(old.dedup_window_ms, new.dedup_window_ms))
            self._schedule_ids(queue)
        if old.paused and views.ready(queue):
            self._became_ready[queue.name] = None

    def _drop(self, command: Drop) -> Result:
        queue = self._queues.get(command.queue)
        if queue is not None and queue.incarnation <= command.incarnation:
            self._delete_queue(queue)
        return DONE

    def _delete_queue(self, queue: Queue) -> None:
        queue.alive = False
        self._messages -= len(queue.records) + len(queue.dead)
        self._bytes -= queue.bytes
        self._metadata_memory -= queue.metadata_memory
        self._dedup_id_count -= len(queue.dedup_ids)
        del self._queues[queue.name]
        queue.free()
        self._became_ready.pop(queue.name, None)

    def _restore_queue(self, saved: QueueState) -> None:
        queue = restore_queue(saved)
        self._queues[queue.name] = queue
        self._messages += len(queue.records) + len(queue.dead)
        self._bytes += queue.bytes
        self._metadata_memory += queue.metadata_memory
        self._dedup_id_count += len(queue.dedup_ids)
        self._schedule_ids(queue)
        if queue.by_priority:
            self._prioritized[queue.name] = None
        for record in queue.records.values():
            if record.due_ms:
                self._set_timer(queue, [record], record.state, record.due_ms)

    def _describe(self) -> str:
        return (
            f"partition {self.partition} at sequence {self._sequence}: {self._messages} messages, "
            f"{self._bytes} bytes, {self._timer_records} records in {len(self._timers)} timers"
        )
