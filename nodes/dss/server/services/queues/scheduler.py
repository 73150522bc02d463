"""Schedules sends, receives and acks so that they share log writes.

In a steady flow, one log entry holds a send, the receive that leases the new message, and the ack
of the previous message. No lock or timer arranges this. It relies on asyncio running callbacks in
the order in which they were scheduled:

* The sender proposes through `propose_send`, which counts the messages as in flight and
  wakes the long polls before it submits the send.
* `Partitions.submit` calls `before_propose`, which wakes the piggybacked acks. It then proposes the
  send, which schedules the engine cycle.
* The woken tasks run in the next iteration. They propose their receive and ack after the send, but
  before the cycle starts.

An extra suspension (a task, `gather` or `sleep(0)`) between a wake-up and its proposal can make
that proposal miss the cycle. The result is still correct, but it costs another log write and
replication round. Check changes to these paths with `make bench`.
"""

import asyncio
from collections import deque
from collections.abc import Iterable
from functools import partial
from operator import attrgetter, countOf
from typing import Final

import msgspec

from dss.base.errors import Indeterminate
from dss.server.core.queues.commands import QueueSettings, Receive, Send, SendWithOptions
from dss.server.core.queues.settlements import AnyAck
from dss.server.services.queues.polls import Polls
from dss.server.services.queues.replicas.partitions import OnResult, Partitions, ResultFuture

LINGER_S: Final = 0.002
"""The longest that an ack waits to share another command's log write. If writes are rarer than
this, the disk is idle enough for the ack to have a write of its own.
"""
STALL_TIMEOUT_S: Final = 0.05
"""A send with no result after this long is considered stalled, and no longer counts as in flight.
"""
IDLE_QUEUES_MAX: Final = 64
"""About how many queues without a send in flight keep their `InFlightSends`."""

AnySend = Send | SendWithOptions
_delay_ms: Final = attrgetter("delay_ms")
_Key = tuple[int, str]
"""A partition and a queue."""


class _Send(msgspec.Struct):
    count: int
    until_s: float
    future: ResultFuture | None = None


class InFlightSends:
    """Tracks the send commands for one queue and partition that are proposed but not yet applied.

    An ack that frees slots of a concurrency limit counts as a send of that many messages.

    The commands complete roughly in order, so they are kept in a FIFO queue. A completed command is
    still counted until all older commands have completed or timed out. It is removed by the next
    call of either method, so its completion needs no callback.
    """

    def __init__(self) -> None:
        self._sends: deque[_Send] = deque()
        self._total = 0

    def expect(self, count: int, now_s: float) -> _Send:
        """Record a send of `count` messages. The caller sets its `future` after proposing it."""
        self._total = self.total(now_s) + count
        send = _Send(count, now_s + STALL_TIMEOUT_S)
        self._sends.append(send)
        return send

    def total(self, now_s: float) -> int:
        """Return the number of messages in the send commands that are still awaiting a result.

        A command that has had no result for STALL_TIMEOUT_S is no longer counted.
        """
        sends = self._sends
        while sends:
            first = sends[0]
            if now_s < first.until_s and not (first.future and first.future.done()):
                break
            self._total -= sends.popleft().count
        return self._total


class Piggyback:
    """Delays acks until another command is proposed, so that both share one log write.

    The delay is at most LINGER_S.
    """

    def __init__(self) -> None:
        self._waiting: list[asyncio.Future[None]] = []
        self._timer: asyncio.TimerHandle | None = None

    def wait(self) -> asyncio.Future[None]:
        """Return a future that an ack can await in order to share another command's log write.

        The future completes when this node next proposes a command, or after LINGER_S at most.
        """
        loop = asyncio.get_running_loop()
        if self._timer is None:
            self._timer = loop.call_later(LINGER_S, self.flush)
        self._waiting.append(loop.create_future())
        return self._waiting[-1]

    def flush(self) -> None:
        """Wake all tasks that are delaying an ack so that it can share a log write.

        Call this just before proposing a command. The woken tasks then propose their acks in time
        to be written together with that command.
        """
        if self._timer is None:
            return
        self._timer.cancel()
        self._timer = None
        waiting, self._waiting = self._waiting, []
        for future in waiting:
            if not future.done():
                future.set_result(None)


class Scheduler:
    """Proposes sends and receives, delays acks, and wakes long polls for available messages."""

    def __init__(self, partitions: Partitions, polls: Polls) -> None:
        self._partitions = partitions
        self._polls = polls
        self._in_flight: dict[_Key, InFlightSends] = {}
        self._discard_idle_at = IDLE_QUEUES_MAX
        self._reserved: dict[_Key, int] = {}
        """How many messages the receives in progress have requested. A new receive treats that many
        messages as already taken.
        """
        self._piggyback = Piggyback()
        partitions.before_propose = self._piggyback.flush

    def propose_send(
        self,
        partition: int,
        command: AnySend,
        settings: QueueSettings,
        on_result: OnResult | None = None,
    ) -> ResultFuture:
        """Propose a send. If this node leads the partition, let long polls lease its messages.

        The polls are woken first, so that they propose their receive commands in the next
        event-loop iteration, before the messages are written to the Raft log. If the messages are
        refused or are duplicates, the polls find nothing and keep waiting.
        """
        count = 0
        if partition in self._partitions.led and not (
            settings.ordered
            or settings.paused
            or self._partitions.machines[partition].throttled(command.queue)
        ):
            count = countOf(map(_delay_ms, command.messages), 0)
        return self._propose(partition, command, count, on_result)

    def propose_ack(self, partition: int, command: AnyAck, slots: int) -> ResultFuture:
        """Propose an ack that frees `slots` of a concurrency limit, and let long polls take them.

        If the polls waited for the ack's result, each slot would be idle for a second log write.
        """
        count = slots and min(slots, self._throttled(partition, command.queue))
        return self._propose(partition, command, count)

    def _throttled(self, partition: int, queue: str) -> int:
        partitions = self._partitions
        return partitions.machines[partition].throttled(queue) if partition in partitions.led else 0

    def _propose(
        self,
        partition: int,
        command: AnySend | AnyAck,
        count: int,
        on_result: OnResult | None = None,
    ) -> ResultFuture:
        """Propose a command that is expected to make `count` more messages deliverable."""
        if not count:
            return self._partitions.submit(partition, command, on_result)
        key, now_s = (partition, command.queue), asyncio.get_running_loop().time()
        in_flight = self._in_flight.get(key)
        if in_flight is None:
            if len(self._in_flight) >= self._discard_idle_at:
                self._discard_idle(now_s)
            in_flight = self._in_flight[key] = InFlightSends()
        expected = in_flight.expect(count, now_s)
        self.became_ready(command.queue, partition)
        future = expected.future = self._partitions.submit(partition, command, on_result)
        return future

    def _discard_idle(self, now_s: float) -> None:
        self._in_flight = {key: each for key, each in self._in_flight.items() if each.total(now_s)}
        self._discard_idle_at = 2 * len(self._in_flight) + IDLE_QUEUES_MAX

    def propose_receive(self, partition: int, command: Receive) -> ResultFuture:
        """Propose a receive, and reserve its messages until it completes."""
        key = (partition, command.queue)
        self._reserved[key] = self._reserved.get(key, 0) + command.max
        future = self._partitions.submit(partition, command)
        future.add_done_callback(partial(self._unreserve, partition, command))
        return future

    def _unreserve(self, partition: int, command: Receive, completed: ResultFuture) -> None:
        machine = self._partitions.machines.get(partition)  # The partition may have moved away.
        unknown = not completed.cancelled() and completed.result()[0] == Indeterminate.status
        if unknown and machine is not None:
            machine.abandon_receive(command.mark)
        key = (partition, command.queue)
        self._reserved[key] -= command.max
        if not self._reserved[key]:
            del self._reserved[key]
        if partition in self._partitions.led:
            self.became_ready(command.queue, partition)

    def delay_ack(self, partitions: Iterable[int]) -> asyncio.Future[None] | None:
        """Return a brief wait for another proposal, if this node leads all an ack's partitions."""
        return self._piggyback.wait() if set(partitions).issubset(self._partitions.led) else None

    def available(self, queue: str) -> dict[int, int]:
        """Return how many messages a new receive can expect from each partition that has any."""
        occupied, in_flight = self._partitions.occupied, self._in_flight
        return {
            each: count
            for each in self._partitions.led
            if (each in occupied or (each, queue) in in_flight)
            and (count := self._available(each, queue)) > 0
        }

    def _available(self, partition: int, queue: str) -> int:
        """Count the visible messages and those in flight, minus the reserved ones."""
        ready = self._partitions.machines[partition].ready(queue)
        in_flight = self._in_flight.get((partition, queue))
        if in_flight is not None:
            ready += in_flight.total(asyncio.get_running_loop().time())
        return ready - self._reserved.get((partition, queue), 0) if ready else 0

    def became_ready(self, queue: str, partition: int) -> None:
        """Wake long polls for the unreserved messages of a partition that this node leads."""
        if self._polls.has_waiters(queue) and (count := self._available(partition, queue)) > 0:
            self._polls.ready(queue, count)

    def wake_remaining(self, queue: str) -> None:
        """Wake long polls for the unreserved messages of all partitions that this node leads."""
        if self._polls.has_waiters(queue) and (count := sum(self.available(queue).values())):
            self._polls.ready(queue, count)
