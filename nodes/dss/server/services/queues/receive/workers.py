"""The workers of each queue, as their heartbeats describe them.

A node keeps the last heartbeat of each worker and queue in memory. Nothing is replicated: after a
failover, the next heartbeat restores the state. A worker can move between nodes, so a reader takes
its newest record, and nodes keep the record of an ended worker to override older ones.

A cancellation is matched against each arriving heartbeat, so it does not depend on what is kept.
"""

import asyncio
from array import array
from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from time import monotonic
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from dss.base.errors import Conflict, DssError, Indeterminate
from dss.base.heartbeats import (
    IDLE_INTERVAL_S,
    DeliveryId,
    Heartbeat,
    Interruption,
    OutboxLag,
    RunningAttempt,
)
from dss.base.limits import MIB
from dss.base.tasks import TaskSet
from dss.server.common.internal_limits import CONSUMERS_MAX
from dss.server.core.queues.receipts import parse_id
from dss.server.services.metadata.view import MetadataView
from dss.server.services.queues.receive.consumers import Client, Consumer, Consumers
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

HEARTBEATS_BYTES_MAX: Final = 4 * MIB
"""The running and prefetched tasks that one node keeps, which is about 30,000. Beyond half of
that, it keeps only each worker's oldest tasks, and those whose status has been requested.
"""
EXPIRY_S: Final = 3 * IDLE_INTERVAL_S
"""How long a worker is listed after its last heartbeat, unless its stream closes."""
LATE_S: Final = 5.0
"""A worker is unresponsive once its heartbeat is this late."""
UNRESPONSIVE_S: Final = 300.0
"""How long a worker is listed if its stream has timed out. A task may be holding the GIL."""
OLDEST_KEPT: Final = 8
"""How many of a worker's attempts are kept once half of HEARTBEATS_BYTES_MAX is in use."""
WATCHED_S: Final = 60.0
"""How long a task is kept in preference to others after a request for its status."""
WATCHED_MAX: Final = 10_000
"""How many such tasks a node remembers. It forgets those with the oldest request."""
INTERRUPT_S: Final = 5.0
"""How long an interruption waits for the worker's confirmation."""
ANNOUNCED_S: Final = 10.0
"""How long a node passes a cancellation on to any worker that reports the delivery."""
ANNOUNCED_MAX: Final = 10_000
"""How many cancellations a node keeps. It forgets the oldest, which the leaders repeat."""


class WorkerRecord(msgspec.Struct, array_like=True):
    """What one node knows about one worker on one queue."""

    queue: str
    client: str
    name: str
    process: str
    state: str
    """A heartbeat's state, `unresponsive`, or `unknown` for a worker that sends no heartbeats."""
    silent_ms: int
    heartbeat: Heartbeat | None
    received: list[tuple[int, int, int]]
    """See `Consumer.latest`. It is known even if the worker has hung before its next heartbeat."""

    @property
    def id(self) -> str:
        return self.heartbeat.worker if self.heartbeat else self.client

    @property
    def running(self) -> list[RunningAttempt]:
        return self.heartbeat.running if self.heartbeat else []

    def process_of(self, attempt: RunningAttempt) -> str:
        """Return the `host:pid` of the process that runs an attempt, which may be a child."""
        host = self.process.rpartition(":")[0] or self.process
        return f"{host}:{attempt.pid}" if attempt.pid else self.process


class WorkerRecords(NamedTuple):
    items: list[WorkerRecord]
    missing_nodes: list[str]


class Holders(NamedTuple):
    """What one node knows about the workers that have a task."""

    records: list[WorkerRecord]
    """Each with only its deliveries of that task."""
    others: dict[str, int]
    """The `silent_ms` of the queue's other workers. They override older records on other nodes."""


class _Part(NamedTuple):
    """The tasks that are kept of one part of a heartbeat."""

    running: list[RunningAttempt]
    prefetched: list[DeliveryId]
    size: int


class _Entry(NamedTuple):
    heartbeat: Heartbeat
    """The worker's state. Its tasks are in `parts`."""
    parts: dict[int, _Part]
    consumer: Consumer
    arrived_s: float
    outbox: OutboxLag | None

    @property
    def size(self) -> int:
        return sum(part.size for part in self.parts.values())

    def whole(self) -> Heartbeat:
        """Return the heartbeat with the tasks of all its parts."""
        parts = self.parts.values()
        # A task that has moved to an earlier part is also in the later one, until that arrives.
        running: dict[tuple[str, int], RunningAttempt] = {}
        for part in parts:
            for one in part.running:
                running.setdefault((one.id, one.deliveries), one)
        prefetched = [one for part in parts for one in part.prefetched]
        return replace(self.heartbeat, running=list(running.values()), prefetched=prefetched)

    def state(self, now_s: float) -> str:
        heartbeat, client, silent_s = self.heartbeat, self.consumer.client, now_s - self.arrived_s
        if client.pongs is not None and not client.is_connected:
            expiry_s = UNRESPONSIVE_S if client.pongs.timed_out else 0
        else:
            expiry_s = 2 * LATE_S if heartbeat.state == "blocked" else EXPIRY_S
        if silent_s >= expiry_s or heartbeat.state == "ended":
            return "ended"
        is_busy = any(part.running for part in self.parts.values())
        is_late = silent_s > LATE_S + (0 if is_busy else IDLE_INTERVAL_S)
        return "unresponsive" if is_late else heartbeat.state


LIST: Final = Method[list[str], list[WorkerRecord]]("queue.workers", 1_500)
INTERRUPT: Final = Method[tuple[str, str, Interruption], bool | None]("queue.interrupt", 8_000)
CANCELLED: Final = Method[list[tuple[str, DeliveryId]], None]("queue.cancelled", 1_500)


class Workers:
    """Stores this node's heartbeats, reads those of all nodes, and relays cancellations."""

    def __init__(self, transport: Transport, view: MetadataView, consumers: Consumers) -> None:
        self._transport = transport
        self._view = view
        self._consumers = consumers
        self._entries = OrderedDict[tuple[str, str], _Entry]()
        """The heartbeats by (queue, worker), oldest first."""
        self._bytes = 0
        self._interrupts: dict[asyncio.Future[bool], tuple[str, str, Interruption]] = {}
        self._cancelled = OrderedDict[tuple[str, str, int], float]()
        """When each cancellation expires, by (queue, message id, delivery), oldest first."""
        self._watched = OrderedDict[tuple[str, str], float]()
        """Until when each message is watched, by (queue, message id), oldest first."""

    def start(self) -> None:
        LIST.serve(self._transport, lambda _, queues: list(self._local(set(queues))))
        INTERRUPT.serve(self._transport, lambda _, request: self._interrupt_local(request))
        CANCELLED.serve(self._transport, lambda _, deliveries: self._note_cancelled(deliveries))

    def record(self, queue: str, client: Client, heartbeat: Heartbeat) -> list[Interruption]:
        """Store a heartbeat, and return the attempts that its worker is to interrupt."""
        now_s, key, entries = monotonic(), (queue, heartbeat.worker), self._entries
        consumer = self._consumers.of(queue, client)
        consumer.listed_until_s = now_s + (0 if heartbeat.state == "ended" else EXPIRY_S)
        if heartbeat.known or heartbeat.state == "ended":
            consumer.leases.known = array("I", heartbeat.known)
        parts = entries.pop(key).parts if key in entries else {}
        # After the last part, any later ones belong to an earlier heartbeat.
        later = [] if heartbeat.has_more else [one for one in parts if one > heartbeat.part]
        for number in (heartbeat.part, *later):
            if number in parts:
                self._bytes -= parts.pop(number).size
        while entries and (
            len(entries) >= CONSUMERS_MAX
            or next(iter(entries.values())).arrived_s < now_s - UNRESPONSIVE_S
        ):
            self._bytes -= entries.popitem(last=False)[1].size
        if (part := self._kept_part(queue, heartbeat, now_s)) is not None:
            parts = dict(sorted({**parts, heartbeat.part: part}.items()))
            self._bytes += part.size
        state = Heartbeat(
            heartbeat.worker, heartbeat.framework, heartbeat.slots, heartbeat.used, heartbeat.state
        )
        entries[key] = _Entry(state, parts, consumer, now_s, heartbeat.outbox)
        cancelled = self._cancelled_in(queue, heartbeat) if self._cancelled else ()
        return list({*self._pending_interrupts(queue, heartbeat), *cancelled})

    def _kept_part(self, queue: str, heartbeat: Heartbeat, now_s: float) -> _Part | None:
        """Return those of a heartbeat's tasks that fit into memory, or None if there are none."""
        running, prefetched = heartbeat.running, heartbeat.prefetched
        size = len(msgspec.msgpack.encode((running, prefetched)))
        if self._bytes + size > HEARTBEATS_BYTES_MAX // 2:  # Large workers must not hide others.
            oldest = 0 if heartbeat.part else OLDEST_KEPT
            watched = [
                one for one in running[oldest:] if self._watched.get((queue, one.id), 0.0) > now_s
            ]
            running = running[:oldest] + watched
            prefetched = []
            size = len(msgspec.msgpack.encode(running))
        if self._bytes + size > HEARTBEATS_BYTES_MAX or not (running or prefetched):
            return None
        return _Part(running, prefetched, size)

    def outbox_lags(self) -> dict[str, OutboxLag]:
        """Return, for each queue, the worst lag that this node's workers report for an outbox."""
        now_s = monotonic()
        lags: dict[str, OutboxLag] = {}
        for (queue, _), entry in self._entries.items():
            if (lag := entry.outbox) is not None and entry.state(now_s) != "ended":
                other = lags.get(queue, lag)
                lags[queue] = OutboxLag(
                    max(lag.lag_ms, other.lag_ms), max(lag.refused, other.refused)
                )
        return lags

    async def announce_cancelled(self, deliveries: list[tuple[str, DeliveryId]]) -> None:
        """Have workers give up deliveries, given as (queue, delivery), whether started or not.

        All nodes need to know, because a worker's next heartbeat may reach any. Delivery 0 stands
        for any delivery of a message that has left its queue.
        """
        self._note_cancelled(deliveries)
        await CANCELLED.call_each(self._transport, self._view.queue_nodes, deliveries)

    def _note_cancelled(self, deliveries: list[tuple[str, DeliveryId]]) -> None:
        until_s = monotonic() + ANNOUNCED_S
        for queue, delivery in deliveries:
            key = queue, delivery.id, delivery.deliveries
            self._cancelled[key] = until_s
            self._cancelled.move_to_end(key)
        while len(self._cancelled) > ANNOUNCED_MAX:
            self._cancelled.popitem(last=False)

    def is_cancelled(self, queue: str, delivery: DeliveryId) -> bool:
        keys = [(queue, delivery.id, number) for number in (0, delivery.deliveries)]
        return any(self._cancelled.get(key, 0.0) > monotonic() for key in keys)

    def _cancelled_in(self, queue: str, heartbeat: Heartbeat) -> Iterator[Interruption]:
        while self._cancelled and next(iter(self._cancelled.values())) <= monotonic():
            self._cancelled.popitem(last=False)
        running = [one for one in heartbeat.running if not one.cancelling]
        for deliveries, is_prefetched in ((running, False), (heartbeat.prefetched, True)):
            for one in deliveries:
                request = Interruption(one.id, one.deliveries, is_prefetched)
                # A worker responds at once to each request that it executes, so none may repeat.
                if self.is_cancelled(queue, one) and request not in heartbeat.interrupted:
                    yield request

    def holders(self, queue: str, message_id: str, task_id: str, only: str = "") -> Holders:
        """Return those of this node's workers that have a delivery of one task.

        Args:
            only: the id of the one worker to examine, or "" for all.
        """
        self._watched[queue, message_id] = monotonic() + WATCHED_S
        self._watched.move_to_end((queue, message_id))
        if len(self._watched) > WATCHED_MAX:
            self._watched.popitem(last=False)
        now_s = monotonic()
        numbers = parse_id(message_id) if message_id else None
        found = Holders([], {})
        for key in [(queue, only)] if only else self._entries:
            if key[0] != queue or (entry := self._entries.get(key)) is None:
                continue
            parts = entry.parts.values()
            running = [
                attempt
                for part in parts
                for attempt in part.running
                if attempt.id == message_id or (task_id and attempt.task_id == task_id)
            ]
            prefetched = [one for part in parts for one in part.prefetched if one.id == message_id]
            received = [one for one in entry.consumer.latest if one[:2] == numbers]
            if running or prefetched or received:
                heartbeat = replace(entry.heartbeat, running=running, prefetched=prefetched)
                record = self._record(queue, entry, heartbeat, now_s)
                found.records.append(replace(record, received=received))
            else:
                found.others[entry.heartbeat.worker] = int(1_000 * (now_s - entry.arrived_s))
        for record in () if only else self._silent_records(queue, now_s):
            received = [one for one in record.received if one[:2] == numbers]
            found.records.append(replace(record, received=received))
        return found

    def _pending_interrupts(self, queue: str, heartbeat: Heartbeat) -> Iterator[Interruption]:
        for confirmed, (*worker, delivery) in self._interrupts.items():
            if worker == [queue, heartbeat.worker] and not confirmed.done():
                if delivery in heartbeat.interrupted:
                    confirmed.set_result(True)
                elif _attempt_of(heartbeat, delivery) is not None:
                    yield delivery
                elif not heartbeat.has_more:
                    whole = self._entries[queue, heartbeat.worker].whole()
                    if _attempt_of(whole, delivery) is None:
                        confirmed.set_result(False)

    def _local(self, queues: Collection[str]) -> Iterator[WorkerRecord]:
        now_s = monotonic()
        for (queue, _), entry in self._entries.items():
            if queue in queues:
                yield self._record(queue, entry, entry.whole(), now_s)
        for queue in queues:
            yield from self._silent_records(queue, now_s)

    def _record(
        self, queue: str, entry: _Entry, heartbeat: Heartbeat, now_s: float
    ) -> WorkerRecord:
        state = entry.state(now_s)
        return self._describe(queue, entry.consumer, state, now_s - entry.arrived_s, heartbeat)

    def _silent_records(self, queue: str, now_s: float) -> Iterator[WorkerRecord]:
        for one in self._consumers.silent_workers(queue):
            yield self._describe(queue, one, "unknown", now_s - one.active_s, None)

    def _describe(
        self, queue: str, one: Consumer, state: str, silent_s: float, heartbeat: Heartbeat | None
    ) -> WorkerRecord:
        return WorkerRecord(
            queue, self._consumers.id_of(one), one.client.name,
            one.client.process or one.client.host, state, int(1_000 * silent_s), heartbeat,
            one.latest,
        )  # fmt: skip

    async def collect(self, queues: list[str], timeout_ms: int | None = None) -> WorkerRecords:
        """Return one record for each worker and queue, newest first."""
        nodes = self._view.queue_nodes
        responses, _ = await LIST.call_each(self._transport, nodes, queues, timeout_ms)
        records = [one for part in (self._local(set(queues)), *responses.values()) for one in part]
        return WorkerRecords(current(records), [node for node in nodes if node not in responses])

    async def interrupt(self, queue: str, delivery: Interruption) -> None:
        """Have a worker cancel an attempt or release a prefetched message, and wait for that."""
        for worker in (await self.collect([queue])).items:
            if (attempt := _attempt_of(worker.heartbeat, delivery)) is None:
                continue
            if isinstance(attempt, RunningAttempt) and attempt.uninterruptible:
                raise Conflict(
                    "uninterruptible", f"the task was not cancelled: {attempt.uninterruptible}"
                )
            if confirmed := await self._relay((queue, worker.id, delivery)):
                return
            if confirmed is None:
                raise Indeterminate(
                    f"worker {worker.process} has not confirmed the cancellation within "
                    f"{INTERRUPT_S:g} s. Check whether the task still runs, and try again"
                )
        if delivery.prefetched:
            raise Conflict(
                "not_prefetched",
                f"nothing was cancelled: no worker reports message {delivery.id} as waiting. It "
                "may have started: list the running tasks",
            )
        raise Conflict(
            "not_running",
            f"nothing was cancelled: no worker reports delivery {delivery.deliveries} of message "
            f"{delivery.id} as running. The attempt may have ended: list the running tasks again",
        )

    async def _relay(self, request: tuple[str, str, Interruption]) -> bool | None:
        """Do as `_interrupt_local` on all nodes, because the next heartbeat may reach any."""

        async def call(node: str) -> bool | None:
            with suppress(DssError):
                return await INTERRUPT.call(self._transport, node, request)
            return None

        calls = TaskSet()
        for work in (self._interrupt_local(request), *map(call, self._view.queue_nodes)):
            calls.spawn(work)
        try:
            for response in asyncio.as_completed(calls):
                if (confirmed := await response) is not None:
                    return bool(confirmed)
            return None
        finally:
            calls.cancel()

    async def _interrupt_local(self, request: tuple[str, str, Interruption]) -> bool | None:
        """Return False if the attempt ended first, and None if the worker does not confirm."""
        confirmed: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._interrupts[confirmed] = request
        try:
            with suppress(TimeoutError):
                return await asyncio.wait_for(confirmed, INTERRUPT_S)
            return None
        finally:
            del self._interrupts[confirmed]


def current(records: Iterable[WorkerRecord]) -> list[WorkerRecord]:
    """Return the newest record of each worker and queue, unless the worker has ended."""
    newest: dict[tuple[str, str], WorkerRecord] = {}
    for one in sorted(records, key=lambda one: one.silent_ms):
        newest.setdefault((one.queue, one.id), one)
    return [one for one in newest.values() if one.state != "ended"]


def _attempt_of(heartbeat: Heartbeat | None, delivery: Interruption) -> DeliveryId | None:
    if heartbeat is None:
        return None
    reported = heartbeat.prefetched if delivery.prefetched else heartbeat.running
    wanted = delivery.id, delivery.deliveries
    return next((one for one in reported if (one.id, one.deliveries) == wanted), None)
