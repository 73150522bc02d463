"""Reads a task's message or record on the leaders of the partitions, and waits there."""

import asyncio
from collections.abc import Iterable
from functools import partial
from typing import Final

import msgspec
from msgspec.structs import replace

from dss.base.errors import Conflict, DssError, Overloaded, Unavailable
from dss.base.levels import TASK_RECORDS_LEVEL
from dss.base.limits import TASK_SEARCH_MS
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.payloads import Payloads
from dss.server.core.queues.commands import decode_payload
from dss.server.core.queues.endings import RETRIED
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.search import Filter
from dss.server.core.queues.task_lookup import Found, Unread, look_up
from dss.server.core.queues.task_records import TaskRecord
from dss.server.core.queues.whereabouts import TaskFilter
from dss.server.services.queues.admin.items import PeekedItem, item_of, with_task
from dss.server.services.queues.admin.peek import Peeker, PeekRequest
from dss.server.services.queues.payloads import PayloadLoader
from dss.server.services.queues.replicas.leader_reads import LEADER_BACKOFF_S, read_on_leader
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.tasks.waiters import Subject, Waiters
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

Rank = tuple[int, ...]
"""The message with the highest rank determines the state of a task that has several."""


class Stored(msgspec.Struct, frozen=True, array_like=True):
    """What a partition knows about one message. Nodes of 0.4.0 know only the first five fields."""

    item: PeekedItem | None = None
    """The message, dead letter or entry of the history."""
    holder: str = ""
    """The queue that has `item`, which may be the dead-letter queue."""
    outcome: int | None = None
    ended_at_ms: int = 0
    moved_to: str = ""
    """These three describe the end of a message that has no `item`."""
    partition: int = 0
    sequence: int = 0
    task_key: bytes | None = None
    framework: str = ""
    name: str = ""
    """These three come from the headers of a task id. A result can also supply the name."""
    record: TaskRecord | None = None
    kept: PeekedItem | None = None
    """The message that the record keeps."""
    rank: Rank = ()
    has_unindexed: bool = False
    """True if the queue has messages without a task id here, which only a search finds."""
    is_run: bool = False

    @property
    def is_known(self) -> bool:
        return self.item is not None or self.outcome is not None


FIND: Final = Method[tuple[str, int, int], Stored | None]("queue.find", 3_000)
"""Takes (queue, partition, sequence number). The response is None from a node that is no leader."""
FIND_TASK: Final = Method[tuple[str, int, bytes], Stored | None]("queue.find_task", 3_000)
"""Does the same for a task's key."""
LOCATE: Final = Method[tuple[str, bytes], list[int]]("queue.locate_task", 1_000)
"""Takes (queue, key), and returns the partitions in which a node's replicas may have the task."""
_AwaitRequest = tuple[str, int, bytes | int, Rank, int]
AWAIT_END: Final = Method[_AwaitRequest, bool]("queue.await_end")
"""Takes the arguments of `Lookups.await_end`, with `wait_ms`. Only a leader responds with True."""


class Lookups:
    """Reads the partitions of all nodes, and serves those reads for peers."""

    def __init__(
        self,
        transport: Transport,
        partitions: Partitions,
        payloads: PayloadLoader,
        peeker: Peeker,
        waiters: Waiters,
    ) -> None:
        self._transport = transport
        self._partitions = partitions
        self._payloads = payloads
        self._peeker = peeker
        self._waiters = waiters
        self._first_steps = asyncio.Semaphore(STEPS_AT_ONCE)
        self._later_steps = asyncio.Semaphore(STEPS_AT_ONCE)
        """These are separate, so that long searches do not delay the lookup of a recent task."""

    def start(self) -> None:
        FIND.serve(self._transport, lambda _, request: self._find_as_leader(*request))
        FIND_TASK.serve(self._transport, lambda _, request: self._find_as_leader(*request))
        LOCATE.serve(self._transport, lambda _, request: self._locate(*request))
        AWAIT_END.serve(self._transport, lambda _, request: self._await_as_leader(*request))

    # --- the index ----------------------------------------------------------------------

    async def by_key(self, entry: QueueEntry, key: bytes) -> Stored:
        """Return the message or record that determines the state of a task."""
        layout = self._partitions.layout(entry)
        if entry.former_partitions:
            # Any of them may have the latest record of an id that has repeated.
            layout = (*layout, *entry.former_partitions)
        found = await self._find_in(entry.name, layout, key)
        if not any(stored.is_known for stored in found) and len(layout) < self._partitions.count:
            # A message stays in its partition when it moves to another queue.
            leaders = self._partitions.leaders()
            responses, _ = await LOCATE.call_each(self._transport, leaders, (entry.name, key))
            others = set(self._locate(entry.name, key)).union(*responses.values())
            found += await self._find_in(entry.name, others.difference(layout), key)
        best = max(found, key=_rank_among_partitions)
        return replace(best, has_unindexed=any(stored.has_unindexed for stored in found))

    async def _find_in(self, queue: str, partitions: Iterable[int], key: bytes) -> list[Stored]:
        reads = [self.find(queue, partition, key) for partition in partitions]
        return [await reads[0]] if len(reads) == 1 else list(await asyncio.gather(*reads))

    def _locate(self, queue: str, key: bytes) -> list[int]:
        now_ms = self._partitions.unix_ms()
        return [
            partition
            for partition, machine in self._partitions.machines.items()
            if not machine.is_empty and look_up(machine, queue, key, now_ms) is not None
        ]

    async def find(self, queue: str, partition: int, subject: Subject) -> Stored:
        """Look up a task's key or a message's number in one partition.

        Raises:
            Unavailable: no leader has confirmed that the message has ended or is unknown.
        """
        request = queue, partition, subject
        stored = await read_on_leader(
            self._partitions,
            partition,
            partial(self._find_as_leader, *request),
            lambda node: self._find_on(node, *request),
            partial(self._read_unfinished, *request),
        )
        if stored is None:
            raise Unavailable(
                f"the task cannot be looked up: the leader of partition {partition} is unreachable."
                " Retry later",
                retry_after_ms=500,
            )
        return stored

    async def _read_unfinished(self, queue: str, partition: int, subject: Subject) -> Stored | None:
        # This replica may lag. It may have missed the message's send, or a rerun or a redrive that
        # has outdated its end. A stale unfinished state is harmless, because callers keep waiting.
        stored = await self.read(queue, partition, subject)
        is_unfinished = stored is not None and stored.item is not None and stored.outcome is None
        return stored if is_unfinished else None

    async def _find_on(
        self, node: str, queue: str, partition: int, subject: Subject
    ) -> Stored | None:
        if isinstance(subject, int):
            stored = await FIND.call(self._transport, node, (queue, partition, subject))
            return stored and replace(stored, partition=partition, sequence=subject)
        if self._is_old(node) and node in self._partitions.assigned_nodes(partition):
            return Stored(has_unindexed=True)  # Its partitions have no index.
        return await FIND_TASK.call(self._transport, node, (queue, partition, subject))

    def _is_old(self, node: str) -> bool:
        peer = self._transport.peer(node)
        return peer is not None and peer.feature_level < TASK_RECORDS_LEVEL

    async def _find_as_leader(self, queue: str, partition: int, subject: Subject) -> Stored | None:
        # A new leader may not have applied its log yet, and a deposed one misses newer entries.
        partitions = self._partitions
        if partition in partitions.led and await partitions.confirm_leadership(partition):
            return await self.read(queue, partition, subject)
        return None

    async def read(self, queue: str, partition: int, subject: Subject) -> Stored | None:
        """Read this node's replica. Return None if it has none."""
        payloads: Payloads = {}
        requested: set[int] = set()
        # The task may change during a read of payloads, so it is looked up again after each.
        while (machine := self._partitions.machines.get(partition)) is not None:
            found = look_up(machine, queue, subject, self._partitions.unix_ms(), payloads)
            if isinstance(found, Unread):
                needed = [each for each in found.sequences if each not in requested]
                if not needed:
                    raise Unavailable(
                        f"no replica of partition {partition} has supplied the task's record",
                        retry_after_ms=1_000,
                    )
            elif found is None:
                return Stored(has_unindexed=bool(machine.unindexed(queue)))
            elif found.sequence in requested or not _has_payload(found):
                return self._stored(machine, queue, found, payloads.get(found.sequence))
            elif (payload := machine.payloads.get((found.sequence,))[0]) is not None:
                return self._stored(machine, queue, found, payload)
            else:
                needed = [found.sequence]
            requested.update(needed)
            payloads |= await self._payloads.read(partition, needed)
        return None

    def _stored(
        self, machine: QueueMachine, queue: str, found: Found, payload: bytes | None
    ) -> Stored:
        stored = stored_of(machine.partition, found, bool(machine.unindexed(queue)))
        if found.row is not None:
            holder = found.holder
            log_ms = self._partitions.log_ms(machine.partition)
            clock = self._partitions.unix_clock(machine)
            item = item_of(machine, holder, found.row, payload, log_ms, clock)
            return replace(stored, item=with_task(item), holder=holder)
        if found.record is not None and payload is not None:
            message = decode_payload(payload)
            kept = PeekedItem(
                machine.partition, found.sequence, "ended", found.record.deliveries,
                found.record.attempts, 0, message.body, message.base64, message.headers,
                message.key,
            )  # fmt: skip
            return replace(stored, kept=with_task(kept))
        return stored

    # --- waiting ------------------------------------------------------------------------

    async def await_end(
        self, queue: str, partition: int, subject: Subject, seen: Rank, until_s: float
    ) -> None:
        """Return when a message may have ended, or at `until_s`.

        Args:
            subject: an unfinished message, or the key of a task whose retry has not arrived.
            seen: for a key, the rank that its lookup has found. A higher one ends the wait.
        """
        clock = asyncio.get_running_loop().time
        request = queue, partition, subject, seen, max(0, round(1_000 * (until_s - clock())))
        if await self._await_as_leader(*request):
            return
        for node in self._partitions.possible_leaders(partition):
            if not self._is_old(node) and await self._await_on(node, request):
                return
        await asyncio.sleep(min(LEADER_BACKOFF_S, until_s - clock()))

    async def _await_on(self, node: str, request: _AwaitRequest) -> bool:
        """Wait on another node, but not beyond the next election, because it may be frozen."""
        _, partition, *_, wait_ms = request
        response = AWAIT_END.send(self._transport, node, request, wait_ms + AWAIT_END.timeout_ms)
        election = self._partitions.next_role_change(partition)
        try:
            await asyncio.wait((response, election), return_when=asyncio.FIRST_COMPLETED)
            return not response.done() or AWAIT_END.response.decode(response.result())
        except DssError as error:
            if error.status == Overloaded.status:
                raise
            return False
        finally:
            response.cancel()

    async def _await_as_leader(
        self, queue: str, partition: int, subject: Subject, seen: Rank, wait_ms: int
    ) -> bool:
        if partition not in self._partitions.led:
            return False
        loop = asyncio.get_running_loop()
        machine = self._partitions.machines[partition]
        woken: asyncio.Future[None] = loop.create_future()

        def wake(has_ended: bool) -> None:
            if not woken.done():
                woken.set_result(None)

        # Register first, so that no end can fall between the read and the wait.
        waiter = self._waiters.add(machine, queue, subject, loop.time() + wait_ms / 1_000, wake)
        try:
            if isinstance(subject, int):
                found = look_up(machine, queue, subject, self._partitions.unix_ms())
                is_unchanged = isinstance(found, Found) and found.outcome is None
            else:
                stored = await self.read(queue, partition, subject)
                is_unchanged = stored is not None and stored.rank <= seen
            if is_unchanged:
                await woken
            elif not await self._partitions.confirm_leadership(partition):
                return False  # The caller must not spin while this node is being deposed.
        finally:
            self._waiters.remove(waiter)
        return True

    # --- messages without a task id -----------------------------------------------------

    async def search(self, entry: QueueEntry, task_id: str) -> PeekedItem | None:
        """Search the payloads for the latest message of a task that a sender of 0.4.0 has sent.

        Raises:
            Unavailable: a partition cannot be read.
            Conflict: the search takes too long.
        """
        try:
            async with asyncio.timeout(TASK_SEARCH_MS / 1_000):
                return await self._search(entry, task_id)
        except TimeoutError:
            raise Conflict(
                "search_too_long",
                f"queue {entry.name!r} and its history were not searched for the task id within "
                f"{TASK_SEARCH_MS // 1_000} s: they are too long, or too many searches are "
                "running. Use the message's id, or search the history page by page",
            ) from None

    async def _search(self, entry: QueueEntry, task_id: str) -> PeekedItem | None:
        tasks = TaskFilter(task_id=task_id, includes_unfinished=True)
        request = PeekRequest(
            entry.name, _MATCHES_MAX, newest=True, wanted=Filter(unindexed=True), tasks=tasks,
            body_bytes_max=0,
        )  # fmt: skip
        slots = self._first_steps
        latest: PeekedItem | None = None
        while True:
            async with slots:
                items, positions = await self._peeker.peek(entry, request)
            latest = max([*items, latest] if latest else items, key=_recency, default=None)
            if positions is None or (latest and len(entry.layout) == 1):
                return latest
            if latest is not None:
                # Another partition may hold a later retry. Older messages need not be read.
                tasks = replace(tasks, sent_since_ms=latest.life.sent_at_ms - CLOCK_SLACK_MS)
            request = replace(request, positions=positions, tasks=tasks)
            slots = self._later_steps


def stored_of(partition: int, found: Found, has_unindexed: bool = False) -> Stored:
    """Describe the result of a lookup, without its message."""
    return Stored(
        None, "", found.outcome, found.ended_at_ms, found.moved_to, partition, found.sequence,
        found.key, found.framework, found.name, found.record, None, found.rank, has_unindexed,
        found.is_run,
    )  # fmt: skip


def _rank_among_partitions(stored: Stored) -> Rank:
    """Let a quick retry outrank its sender, even if the clock of its partition lags."""
    if stored.outcome != RETRIED:
        return stored.rank
    is_unfinished, at_ms, *rest = stored.rank
    return is_unfinished, at_ms - CLOCK_SLACK_MS, *rest


def _has_payload(found: Found) -> bool:
    return found.row is not None or (found.record is not None and found.record.payload_bytes > 0)


def _recency(item: PeekedItem) -> tuple[int, int, int]:
    """Return the key that sorts the messages of one task, oldest first."""
    return item.life.sent_at_ms, item.task.retries if item.task else 0, item.sequence
