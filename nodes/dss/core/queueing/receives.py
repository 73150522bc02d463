"""Messages are leased: the most urgent first, among them the oldest."""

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
"""Most of them are never applied. An outage leaves one for each poll that was under way."""


class Receives(DeadLetters, Runs):
    """See the module."""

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
        """Nobody knows whether this receive will be applied, and nobody waits for it any more:
        `take_late` tells what it leases."""
        self._unanswered[mark] = None
        if len(self._unanswered) > UNANSWERED_MAX:
            del self._unanswered[next(iter(self._unanswered))]

    def take_late(self) -> list[tuple[str, list[Delivered]]]:
        """By queue, what was leased since the last call by receives that were given up."""
        late, self._late = self._late, []
        return late

    def _take(self, queue: Queue, count: int, room: int) -> list[Record | Run]:
        """Out of all lines; what is gone stays nowhere, what has lapsed goes now."""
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
                record.state = LEASED  # the lines may be made anew while it is in none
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
        """The usual case: nothing has come back, and nothing is special."""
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
        """Add to `taken` what fits of the run in front; the count and the room that are left."""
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
        """What it takes of an answer's room. Below QUEUES_LEVEL only bodies count."""
        size = len(message.body)
        if self.level < QUEUES_LEVEL or (message.headers is None and message.key is None):
            return size
        return size + metadata_size(message, ordered=False)[0]
