"""The receive command, which leases messages by priority and then in FIFO order."""

from __future__ import annotations

from bisect import bisect_right
from heapq import heappop
from itertools import accumulate
from typing import Final

from dss.base.limits import RECORD_BATCH_MESSAGES_MIN
from dss.core.machine import Result
from dss.core.queueing.commands import Delivered, Message, Receive
from dss.core.queueing.dead_letters import DeadLetters
from dss.core.queueing.partition import unknown_queue
from dss.core.queueing.records import LEASED, QUEUES_LEVEL, READY, Queue, Record, Run
from dss.core.queueing.runs import Runs
from dss.core.queueing.sizes import metadata_size

UNANSWERED_MAX: Final = 1_000
"""The maximum number of abandoned receives to track. An outage leaves one for each long poll in
progress, and most of them are never applied.
"""


class Receives(DeadLetters, Runs):
    """The handler for receive, and the tracking of receives that their caller has abandoned."""

    def _receive(self, command: Receive) -> Result:
        queue = self._queues.get(command.queue)
        if queue is None:
            return unknown_queue(command.queue)
        if queue.settings.paused:
            return 200, []
        visibility_ms = command.visibility_ms or queue.settings.visibility_ms
        if queue.returned or queue.urgent or queue.gone:
            taken = self._take(queue, command.max, command.bytes_max)
        else:
            taken = self._take_fresh(queue, command.max, command.bytes_max)
        if not taken:
            return 200, []
        token, step = (self._token, 1) if self.level >= QUEUES_LEVEL else (0, 0)
        answer: list[Delivered] = []
        count = len(taken)
        for record in taken:
            if isinstance(record, Run):
                body, more = record.bodies[0], record.bodies[1:]
                first, base64 = record.sequence, record.base64
                answer.append(Delivered(first, 1, body, base64, None, None, 1, token + 1, more))
                token += 1 + len(more)
                count += len(more)
                continue
            message = record.message
            record.deliveries = deliveries = record.deliveries + 1
            record.tries = tries = record.tries + 1
            token += step
            if deliveries > 1:
                queue.counters.redelivered += 1
            answer.append(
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
        self._wait(queue, taken, LEASED, self._log_ms + visibility_ms)
        queue.counts[READY] -= count
        queue.counts[LEASED] += count
        queue.counters.received += count
        self.effort += count
        if command.mark in self._unanswered:
            del self._unanswered[command.mark]
            self._late.append((queue.name, answer))
        return 200, answer

    def give_up(self, mark: int) -> None:
        """Record that the caller no longer waits for the receive with this `mark`.

        The command may still be applied. `take_orphaned` then returns the messages that it leased.
        """
        self._unanswered[mark] = None
        if len(self._unanswered) > UNANSWERED_MAX:
            del self._unanswered[next(iter(self._unanswered))]

    def take_late(self) -> list[tuple[str, list[Delivered]]]:
        """Return (queue, messages) for each abandoned receive applied since the last call."""
        late, self._late = self._late, []
        return late

    def _take(self, queue: Queue, count: int, room: int) -> list[Record | Run]:
        """Pop up to `count` messages from all indexes, in delivery order and within `bytes_left`.

        Tombstones are discarded, and messages whose TTL has passed are expired.
        """
        taken: list[Record | Run] = []
        record: Record | Run
        while count:
            fresh, returned, urgent = queue.fresh, queue.returned, queue.urgent
            if urgent:
                record = urgent[0][2]
            elif returned and (not fresh or returned[0][0] < fresh[0].sequence):
                record = returned[0][1]
            elif fresh:
                record = fresh[0]
            else:
                break
            if record.state == READY:
                if isinstance(record, Run):
                    count, room = self._take_run(queue, record, count, room, taken)
                    continue
                if 0 < record.due_ms <= self._log_ms:
                    self._lapse(queue, record)
                    continue
                room -= self._size(record.message)
                if room < 0 and taken:
                    break
                # Set this now, or an index rebuild during this loop would list the record as
                # visible again.
                record.state = LEASED
                taken.append(record)
                count -= 1
            else:
                queue.gone -= 1
            if urgent:
                heappop(urgent)
            elif returned and returned[0][1] is record:
                heappop(returned)
            else:
                fresh.popleft()
        return taken

    def _take_fresh(self, queue: Queue, count: int, room: int) -> list[Record | Run]:
        """Pop messages from `fresh` alone: the fast path when the other indexes are empty."""
        fresh = queue.fresh
        taken: list[Record | Run] = []
        while count and fresh:
            record = fresh[0]
            if isinstance(record, Run):
                count, room = self._take_run(queue, record, count, room, taken)
                continue
            message = record.message
            bare = message.headers is None and message.key is None
            room -= len(message.body) if bare else self._size(message)
            if room < 0 and taken:
                break
            taken.append(fresh.popleft())
            count -= 1
        return taken

    def _take_run(
        self, queue: Queue, run: Run, count: int, room: int, taken: list[Record | Run]
    ) -> tuple[int, int]:
        """Move the messages of the front batch that fit into `taken`.

        Return the remaining message count and the remaining bytes.
        """
        fit = min(count, len(run.bodies))
        if run.size > room:
            fit = bisect_right(list(accumulate(map(len, run.bodies[:fit]))), room) or int(not taken)
            if not fit:
                return 0, 0
        if fit < len(run.bodies):
            part = run.behead(fit)
        else:
            part = run
            if queue.fresh and queue.fresh[0] is run:
                queue.fresh.popleft()
            else:
                heappop(queue.returned)
        if fit < RECORD_BATCH_MESSAGES_MIN:
            for record in self._records_for(queue, part):
                record.state = LEASED
                taken.append(record)
        else:
            if part is not run:
                self._place(queue, part)
            part.state = LEASED
            taken.append(part)
        return count - fit, room - part.size

    def _size(self, message: Message) -> int:
        """Return the bytes that `message` counts towards a receive's `bytes_max`.

        Below QUEUES_LEVEL only the body counts.
        """
        size = len(message.body)
        if self.level < QUEUES_LEVEL or (message.headers is None and message.key is None):
            return size
        return size + metadata_size(message, ordered=False)[0]
