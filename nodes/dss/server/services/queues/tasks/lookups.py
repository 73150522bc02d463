"""Finds a task's message in the partitions, and its attempts in the workers' heartbeats."""

import asyncio
from contextlib import suppress
from typing import Final

import msgspec
from msgspec.structs import replace

from dss.base.errors import Conflict, DssError, Unavailable
from dss.base.limits import TASK_SEARCH_MS
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.whereabouts import TaskFilter, find_message
from dss.server.services.metadata.view import MetadataView
from dss.server.services.queues.admin.finished import Finished, FinishedTask, staleness_ms
from dss.server.services.queues.admin.items import PeekedItem, item_of, with_task
from dss.server.services.queues.admin.peek import Peeker, PeekRequest
from dss.server.services.queues.payloads import PayloadLoader
from dss.server.services.queues.receive.workers import WorkerRecord, Workers, current
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

_MATCHES_MAX: Final = 4
"""How many messages of one task a step of its search returns. Each retry is a new message."""
CLOCK_SLACK_MS: Final = 1_000
"""Covers the error of converting a Unix time to a partition's log time."""
STEPS_AT_ONCE: Final = 2
"""How many first steps of searches a node executes at once, and separately how many later steps.
Each waiting caller can start a search, and each step takes a share of every event loop iteration.
"""
RECONNECT_S: Final = 5.0
"""How long the workers of a lost queue node need to report to another one."""


class Stored(msgspec.Struct, frozen=True, array_like=True):
    """What a partition knows about one message. All fields have their defaults if it is unknown."""

    item: PeekedItem | None = None
    holder: str = ""
    """The queue that has `item`, which may be the dead-letter queue."""
    outcome: int | None = None
    ended_at_ms: int = 0
    moved_to: str = ""
    """These three describe the `RecentEnding` of a message that has no `item`."""


class Attempts(msgspec.Struct, frozen=True, array_like=True):
    """What workers have reported about one task."""

    workers: list[WorkerRecord] = []
    """All workers of the queue, each with only its deliveries of this task."""
    last: FinishedTask | None = None


FIND: Final = Method[tuple[str, int, int], Stored | None]("queue.find", 3_000)
"""Takes (queue, partition, sequence number). The response is None from a node that is no leader."""
ATTEMPTS: Final = Method[tuple[str, str, str], Attempts]("queue.attempts", 400)
"""Takes (queue, message id, task id). The short timeout keeps a frozen node from delaying it."""


class Lookups:
    """Reads the partitions and the heartbeats of all nodes, and serves those reads for peers."""

    def __init__(
        self,
        transport: Transport,
        view: MetadataView,
        partitions: Partitions,
        payloads: PayloadLoader,
        peeker: Peeker,
        workers: Workers,
        finished: Finished,
    ) -> None:
        self._transport = transport
        self._view = view
        self._partitions = partitions
        self._payloads = payloads
        self._peeker = peeker
        self._workers = workers
        self._finished = finished
        self._first_steps = asyncio.Semaphore(STEPS_AT_ONCE)
        self._later_steps = asyncio.Semaphore(STEPS_AT_ONCE)
        """These are separate, so that long searches do not delay the lookup of a recent task."""
        self._node_lost_s = 0.0
        """When a queue node, which may be this one, has last lost its workers' heartbeats."""

    def start(self) -> None:
        self._node_lost_s = asyncio.get_running_loop().time()
        self._transport.on_link(self._on_link)
        FIND.serve(self._transport, lambda _, request: self._find_as_leader(*request))
        ATTEMPTS.serve(self._transport, lambda _, request: self._local_attempts(*request))

    def _on_link(self, node_id: str, is_up: bool, reason: str) -> None:
        if not is_up and node_id in self._view.queue_nodes:
            self._node_lost_s = asyncio.get_running_loop().time()

    def reconnection_ends_s(self) -> float:
        """Return the loop time until which `attempts` may miss the workers of a lost node."""
        return self._node_lost_s + RECONNECT_S

    async def message(self, queue: str, partition: int, sequence: int) -> Stored:
        """Look up a message by its number, without a search.

        Raises:
            Unavailable: no leader has confirmed that the message is unknown.
        """
        if (stored := await self._find_as_leader(queue, partition, sequence)) is not None:
            return stored
        partitions = self._partitions
        leader = partitions.leader(partition) if partition in partitions.machines else None
        for node in [leader] if leader else partitions.reachable_peers(partition):
            with suppress(DssError):
                stored = await FIND.call(self._transport, node, (queue, partition, sequence))
                if stored is not None:
                    return stored
        # This replica may lag, so it can show that a message exists, but not that it does not.
        stored = await self._read(queue, partition, sequence)
        if stored is None or stored == Stored():
            raise Unavailable(
                f"the task cannot be looked up: the leader of partition {partition} is unreachable."
                " Retry later",
                retry_after_ms=500,
            )
        return stored

    async def _find_as_leader(self, queue: str, partition: int, sequence: int) -> Stored | None:
        # A new leader may not have applied its log yet, and a deposed one misses newer entries.
        partitions = self._partitions
        if partition in partitions.led and await partitions.confirm_leadership(partition):
            return await self._read(queue, partition, sequence)
        return None

    async def _read(self, name: str, partition: int, sequence: int) -> Stored | None:
        """Read this node's replica. Return None if it has none."""
        payload, has_read = None, False
        while (machine := self._partitions.machines.get(partition)) is not None:
            if (queue := machine.queue(name)) is None:
                return Stored()
            clock = self._partitions.unix_clock(machine)
            if (found := find_message(machine, queue, sequence)) is None:
                ending = machine.recent_endings.find(name, queue.incarnation, sequence)
                if ending is None:
                    return Stored()
                ended_at_ms = clock.unix_ms(ending.log_ms)
                return Stored(None, "", ending.outcome, ended_at_ms, ending.moved_to)
            holder, record = found
            payload = payload or machine.payloads.get((sequence,))[0]
            if payload is not None or has_read:
                log_ms = self._partitions.log_ms(partition)
                item = item_of(machine, holder.name, record, payload, log_ms, clock)
                return Stored(with_task(item), holder.name)
            # The message may end during this read, so its row is looked up again afterwards.
            payload = (await self._payloads.read(partition, [sequence])).get(sequence)
            has_read = True
        return None

    async def task(
        self, entry: QueueEntry, task_id: str, *, newest_only: bool = False
    ) -> PeekedItem | None:
        """Search a queue, its dead letters and its history for the latest message of a task.

        Args:
            newest_only: read only as many of the newest messages as one search step does.

        Raises:
            Unavailable: a partition cannot be read.
            Conflict: the search takes too long.
        """
        try:
            async with asyncio.timeout(TASK_SEARCH_MS / 1_000):
                return await self._search(entry, task_id, newest_only)
        except TimeoutError:
            raise Conflict(
                "search_too_long",
                f"queue {entry.name!r} and its history were not searched for the task id within "
                f"{TASK_SEARCH_MS // 1_000} s: they are too long, or too many searches are "
                "running. Use the message's id, or search the history page by page",
            ) from None

    async def _search(
        self, entry: QueueEntry, task_id: str, newest_only: bool
    ) -> PeekedItem | None:
        tasks = TaskFilter(task_id=task_id, includes_unfinished=True)
        request = PeekRequest(entry.name, _MATCHES_MAX, newest=True, tasks=tasks, body_bytes_max=0)
        slots = self._first_steps
        latest: PeekedItem | None = None
        while True:
            async with slots:
                items, positions = await self._peeker.peek(entry, request)
            latest = max([*items, latest] if latest else items, key=recency, default=None)
            if positions is None or newest_only or (latest and len(entry.layout) == 1):
                return latest
            if latest is not None:
                # Another partition may hold a later retry. Older messages need not be read.
                tasks = replace(tasks, sent_since_ms=latest.life.sent_at_ms - CLOCK_SLACK_MS)
            request = replace(request, positions=positions, tasks=tasks)
            slots = self._later_steps

    async def attempts(self, queue: str, message_id: str, task_id: str) -> Attempts:
        """Return what the workers of all nodes have reported about a message or a task."""
        request = queue, message_id, task_id
        nodes = self._view.queue_nodes
        responses, refused = await ATTEMPTS.call_each(self._transport, nodes, request)
        # The link to a frozen node stays up for a while.
        if any(self._transport.peer(node) for node in {*nodes} - {*responses, *refused}):
            self._node_lost_s = asyncio.get_running_loop().time()
        parts = [self._local_attempts(*request), *responses.values()]
        finished = [part.last for part in parts if part.last is not None]
        return Attempts(
            current(worker for part in parts for worker in part.workers),
            min(finished, key=staleness_ms, default=None),
        )

    def _local_attempts(self, queue: str, message_id: str, task_id: str) -> Attempts:
        return Attempts(
            self._workers.holders(queue, message_id, task_id),
            self._finished.last_attempt(queue, task_id or message_id),
        )


def recency(item: PeekedItem) -> tuple[int, int, int]:
    """Return the key that sorts the messages of one task, oldest first."""
    return item.life.sent_at_ms, item.task.retries if item.task else 0, item.sequence
