"""Messages are leased: the most urgent first, among them the oldest."""

from __future__ import annotations

from heapq import heappop
from typing import Final

from dss.core.machine import Result
from dss.core.queueing.commands import Delivered, Message, Receive
from dss.core.queueing.partition import Partition, unknown_queue
from dss.core.queueing.records import LEASED, QUEUES_LEVEL, READY, Queue, Record

UNANSWERED_MAX: Final = 1_000
"""Most of them are never applied. An outage leaves one for each poll that was under way."""


class Receives(Partition):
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
        for record in taken:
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
        queue.counts[READY] -= len(taken)
        queue.counts[LEASED] += len(taken)
        queue.counters.received += len(taken)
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

    def _take(self, queue: Queue, count: int, room: int) -> list[Record]:
        """Out of all lines; what is gone stays nowhere, what has lapsed goes now."""
        taken: list[Record] = []
        while len(taken) < count:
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
                if 0 < record.due_ms <= self._log_ms:
                    self._lapse(queue, record)
                    continue
                room -= self._size(record.message)
                if room < 0 and taken:
                    break
                record.state = LEASED  # the lines may be made anew while it is in none
                taken.append(record)
            else:
                queue.gone -= 1
            if urgent:
                heappop(urgent)
            elif returned and returned[0][1] is record:
                heappop(returned)
            else:
                fresh.popleft()
        return taken

    def _take_fresh(self, queue: Queue, count: int, room: int) -> list[Record]:
        """The usual case: nothing has come back, and nothing is special."""
        fresh = queue.fresh
        taken: list[Record] = []
        for _ in range(min(count, len(fresh))):
            message = fresh[0].message
            bare = message.headers is None and message.key is None
            room -= len(message.body) if bare else self._size(message)
            if room < 0 and taken:
                break
            taken.append(fresh.popleft())
        return taken

    def _size(self, message: Message) -> int:
        """What it takes of an answer's room. Below QUEUES_LEVEL only bodies count."""
        size = len(message.body)
        if self.level < QUEUES_LEVEL or (message.headers is None and message.key is None):
            return size
        texts = [message.key or ""]
        for header in (message.headers or {}).items():
            texts += header
        return size + sum(len(text.encode("utf-8", "surrogatepass")) for text in texts)
