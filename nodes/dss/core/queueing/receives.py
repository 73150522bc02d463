"""The receive command, which leases messages by priority and then in FIFO order."""

from __future__ import annotations

from bisect import bisect_right
from heapq import heappop
from itertools import accumulate
from typing import Final

from dss.base.limits import RECORD_BATCH_MESSAGES_MIN
from dss.core.machine import Result
from dss.core.queueing.batches import RecordBatches
from dss.core.queueing.commands import Delivered, Message, Receive
from dss.core.queueing.dead_letters import DeadLetters
from dss.core.queueing.partition import unknown_queue
from dss.core.queueing.records import LEASED, QUEUES_LEVEL, READY, Queue, Record, RecordBatch
from dss.core.queueing.sizes import metadata_size

ABANDONED_MAX: Final = 1_000
"""The maximum number of timed-out or cancelled receive commands that a node tracks, in order to
release their messages if they are applied later. An outage adds one such command for each long poll
in progress, and most of them are never applied.
"""


class Receives(DeadLetters, RecordBatches):
    """Applies receive commands, which lease messages to consumers.

    A command may be applied after this node has stopped waiting for its result. No consumer gets
    the messages that such a command leases, so this class collects them for release.
    """

    def _receive(self, command: Receive) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        if queue.settings.paused:
            return 200, []
        visibility_ms = command.visibility_ms or queue.settings.visibility_ms
        if queue.requeued or queue.by_priority or queue.tombstones:
            taken = self._take(queue, command.max, command.bytes_max)
        else:
            taken = self._take_fresh(queue, command.max, command.bytes_max)
        if not taken:
            return 200, []
        token, step = (self._token, 1) if self.level >= QUEUES_LEVEL else (0, 0)
        delivered: list[Delivered] = []
        count = len(taken)
        for record in taken:
            if isinstance(record, RecordBatch):
                body, more = record.bodies[0], record.bodies[1:]
                first, base64 = record.sequence, record.base64
                delivered.append(Delivered(first, 1, body, base64, None, None, 1, token + 1, more))
                token += 1 + len(more)
                count += len(more)
                continue
            message = record.message
            record.deliveries = deliveries = record.deliveries + 1
            record.tries = tries = record.tries + 1
            token += step
            if deliveries > 1:
                queue.counters.redelivered += 1
            delivered.append(
                Delivered(
                    record.sequence,
                    deliveries,
                    message.body,
                    message.base64,
                    message.headers,
                    message.key,
                    tries,
                    token,
                )
            )
        self._token = token
        self._set_timer(queue, taken, LEASED, self._log_ms + visibility_ms)
        queue.counts[READY] -= count
        queue.counts[LEASED] += count
        queue.counters.received += count
        self.effort += count
        if command.mark in self._abandoned:
            del self._abandoned[command.mark]
            self._orphaned.append((queue.name, delivered))
        return 200, delivered

    def abandon_receive(self, mark: int) -> None:
        """Record that this node no longer waits for the receive command whose id is `mark`.

        The command may still be applied. `take_orphaned` then returns the messages that it leased,
        so that they can be released.
        """
        self._abandoned[mark] = None
        if len(self._abandoned) > ABANDONED_MAX:
            del self._abandoned[next(iter(self._abandoned))]

    def take_orphaned(self) -> list[tuple[str, list[Delivered]]]:
        """Return the leased messages that no consumer will get. Each is returned only once.

        This happens when a receive command is applied after this node has stopped waiting for its
        result. The caller should release the messages. Each item is (queue name, messages).
        """
        orphaned, self._orphaned = self._orphaned, []
        return orphaned

    def _take(self, queue: Queue, count: int, bytes_left: int) -> list[Record | RecordBatch]:
        """Take up to `count` visible messages in delivery order, totalling at most `bytes_left`.

        The first message is taken even if it alone exceeds `bytes_left`. Messages that were already
        removed are skipped. A message whose TTL has passed is expired instead of taken.
        """
        taken: list[Record | RecordBatch] = []
        record: Record | RecordBatch
        while count:
            fresh, requeued, by_priority = queue.fresh, queue.requeued, queue.by_priority
            if by_priority:
                record = by_priority[0][2]
            elif requeued and (not fresh or requeued[0][0] < fresh[0].sequence):
                record = requeued[0][1]
            elif fresh:
                record = fresh[0]
            else:
                break
            if record.state == READY:
                if isinstance(record, RecordBatch):
                    count, bytes_left = self._take_batch(queue, record, count, bytes_left, taken)
                    continue
                if 0 < record.due_ms <= self._log_ms:
                    self._expire_message(queue, record)
                    continue
                bytes_left -= self._size(record.message)
                if bytes_left < 0 and taken:
                    break
                # Set this now, or an index rebuild during this loop would list the record as
                # visible again.
                record.state = LEASED
                taken.append(record)
                count -= 1
            else:
                queue.tombstones -= 1
            if by_priority:
                heappop(by_priority)
            elif requeued and requeued[0][1] is record:
                heappop(requeued)
            else:
                fresh.popleft()
        return taken

    def _take_fresh(self, queue: Queue, count: int, bytes_left: int) -> list[Record | RecordBatch]:
        """Take up to `count` never-delivered messages from the front of the queue.

        This is the fast path of `_take`, for a queue with no requeued or prioritized messages.
        """
        fresh = queue.fresh
        taken: list[Record | RecordBatch] = []
        while count and fresh:
            record = fresh[0]
            if isinstance(record, RecordBatch):
                count, bytes_left = self._take_batch(queue, record, count, bytes_left, taken)
                continue
            message = record.message
            bare = message.headers is None and message.key is None
            bytes_left -= len(message.body) if bare else self._size(message)
            if bytes_left < 0 and taken:
                break
            taken.append(fresh.popleft())
            count -= 1
        return taken

    def _take_batch(
        self,
        queue: Queue,
        batch: RecordBatch,
        count: int,
        bytes_left: int,
        taken: list[Record | RecordBatch],
    ) -> tuple[int, int]:
        """Move up to `count` messages from the front of `batch` to the list `taken`.

        Their bodies must fit in `bytes_left`, except that an empty `taken` always gets one message.
        Return `count` and `bytes_left`, each reduced by what was taken.
        """
        fit = min(count, len(batch.bodies))
        if batch.size > bytes_left:
            fit = bisect_right(list(accumulate(map(len, batch.bodies[:fit]))), bytes_left) or int(
                not taken
            )
            if not fit:
                return 0, 0
        if fit < len(batch.bodies):
            part = batch.split_front(fit)
        else:
            part = batch
            if queue.fresh and queue.fresh[0] is batch:
                queue.fresh.popleft()
            else:
                heappop(queue.requeued)
        if fit < RECORD_BATCH_MESSAGES_MIN:
            for record in self._to_records(queue, part):
                record.state = LEASED
                taken.append(record)
        else:
            if part is not batch:
                self._index_batch(queue, part)
            part.state = LEASED
            taken.append(part)
        return count - fit, bytes_left - part.size

    def _size(self, message: Message) -> int:
        """Return the bytes that `message` counts towards a receive request's size limit.

        The body, key and headers all count. A partition below feature level 3 (an older version of
        the state machine) counts only the body.
        """
        size = len(message.body)
        if self.level < QUEUES_LEVEL or (message.headers is None and message.key is None):
            return size
        return size + metadata_size(message, ordered=False)[0]
