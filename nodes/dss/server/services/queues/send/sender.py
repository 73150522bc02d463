"""The send path: choosing a partition for each message, proposing it, and retrying.

A queue's messages go to the partitions of its layout, which is normally a single one. If there are
several, a message with a key is hashed by that key, so that messages with the same key keep their
order. A message with a `dedup_id` but no key is hashed by its `dedup_id`, so that a retry reaches
the same partition. All other messages go to one "sticky" partition, so that a batch is a single
command. The sender prefers a partition that this node leads. It switches to another sticky
partition after STICKY_MESSAGES messages, unless the current one is nearly empty.

A send that fails with 503 had no effect and is safe to retry. After 504 (`indeterminate`) the
messages may have been stored, and a retry duplicates them unless they have a `dedup_id`.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from operator import attrgetter
from typing import Any, Final

import msgspec

from dss.base.errors import DssError, Invalid
from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX, QUEUES_MAX
from dss.server.core.machine import Result
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import (
    MessageWithOptions,
    Send,
    SendUnique,
    SendWithOptions,
    Sent,
    SentWithOptions,
)
from dss.server.core.queues.flow import needs_one_partition
from dss.server.core.queues.sizes import messages_memory
from dss.server.services.admission.writes import WriteWindow
from dss.server.services.queues.record_budget import RESULTS_FULL, stores_result
from dss.server.services.queues.registry import Registry
from dss.server.services.queues.replicas.partitions import Partitions, ResultFuture, gather_results
from dss.server.services.queues.replicas.reconcile import submit_configure
from dss.server.services.queues.scheduler import AnySend, Scheduler
from dss.server.services.queues.send.queue_limits import QueueLimits, has_limits
from dss.server.services.queues.send.unique_tasks import UniqueTasks
from dss.server.services.queues.types import (
    AnyMessage,
    Outcome,
    SentRange,
    as_kind,
    partition_key,
    with_delivery_options,
)

STICKY_MESSAGES: Final = 100
"""Messages without a key all go to one "sticky" partition. After this many, the sender may switch
to another partition.
"""
DRAINED_MESSAGES: Final = 2 * BATCH_ITEMS_MAX
DRAINED_BYTES: Final = BODY_BYTES_MAX
"""Messages without a key keep going to the same partition while it holds fewer than
DRAINED_MESSAGES messages and DRAINED_BYTES bytes, because its consumers are keeping up.
"""
SEND_ATTEMPTS: Final = 3
"""The maximum attempts of a send whose partition is not configured yet, has no leader, or is full.
"""

_unique_id: Final = attrgetter("unique_id")

Group = tuple[int, Sequence[int]]
"""A partition, and the positions in the batch of the messages that go to it."""
OnSent = Callable[[SentRange | Awaitable[Sequence[Outcome]]], None]
"""Gets a batch's outcomes if all messages are new. Otherwise it gets the rest of the send, such as
its retries, and must await it.
"""


class _Proposal(msgspec.Struct):
    """The command for the messages at `positions` in a batch, and its future result."""

    partition: int
    positions: Sequence[int]
    command: AnySend
    result: ResultFuture


class _Sticky:
    """Chooses among a layout's partitions for messages that have neither a key nor a `dedup_id`."""

    def __init__(self, partitions: Partitions, layout: Sequence[int]) -> None:
        self._partitions = partitions
        self._layout = layout
        self._current = -1
        self._left = 0

    def choose(self, count: int) -> int:
        """Return the partition for `count` messages. It stays the same for a while."""
        is_led = self._current in self._partitions.led
        if (not is_led and self._led()) or (
            self._left <= 0 and not (is_led and self._is_drained())
        ):
            self.rotate()
        self._left -= count
        return self._current

    def rotate(self) -> None:
        candidates = (
            self._led()
            or [p for p in self._layout if self._partitions.leader(p) is not None]
            or self._layout
        )
        later = [partition for partition in candidates if partition > self._current]
        self._current = (later or candidates)[0]
        self._left = STICKY_MESSAGES

    def _led(self) -> list[int]:
        return [partition for partition in self._partitions.led if partition in self._layout]

    def _is_drained(self) -> bool:
        """Return True if the current partition is nearly empty.

        In that case its consumers are keeping up, so there is no need to switch to another
        partition. Using a second partition would only cause more Raft writes and heartbeats.
        """
        machine = self._partitions.machines[self._current]
        return machine.messages_held < DRAINED_MESSAGES and machine.bytes_held < DRAINED_BYTES


class Sender:
    """Routes messages to partitions and proposes them, subject to backpressure and queue limits."""

    def __init__(
        self,
        partitions: Partitions,
        registry: Registry,
        scheduler: Scheduler,
        window: WriteWindow,
        limits: QueueLimits,
        unique_tasks: UniqueTasks,
    ) -> None:
        self._unique_tasks = unique_tasks
        self._limits = limits
        self._window = window
        self._partitions = partitions
        self._registry = registry
        self._scheduler = scheduler
        self._sticky: dict[tuple[int, ...], _Sticky] = {}
        self.in_progress: dict[object, str] = {}
        """The queue of each send that has no outcome yet."""

    async def send(self, entry: QueueEntry, messages: Sequence[AnyMessage]) -> Sequence[Outcome]:
        """Send a batch, and return one outcome per message, in order.

        The messages for one partition are stored atomically. Status 200 means that a quorum has the
        message on disk.
        """
        if entry.settings.ordered:
            _check_order(entry, messages)
        send = object()
        acquired = 0
        self.in_progress[send] = entry.name
        try:
            if _has_unique_id(messages):
                messages = await self._scope_unique_ids(entry, messages)
            size = messages_memory(messages)
            if not self._window.try_acquire(entry.name, size):
                await self._window.acquire(entry.name, size)
            acquired = size
            if has_limits(entry.settings):
                await self._limits.check(entry, messages)
            groups = self._groups(entry, messages, range(len(messages)))
            proposals = self._propose(entry, messages, groups)
            if len(proposals) == 1:
                _, body = await proposals[0].result
                if first := _first_new(body):
                    return SentRange(proposals[0].partition, range(first, first + len(messages)))
            return await self._collect_outcomes(entry, messages, proposals)
        finally:
            self._end(send, acquired)

    def try_send(self, entry: QueueEntry, messages: Sequence[AnyMessage], on_sent: OnSent) -> bool:
        """Do as `send` without a task. Return False instead if the send may have to wait.

        That includes a send behind another one, which it must not overtake.
        """
        if self.in_progress or len(entry.layout) != 1:
            return False
        [partition], settings = entry.layout, entry.settings
        if (
            partition not in self._partitions.led
            or has_limits(settings)
            or _has_unique_id(messages)
        ):
            return False
        if settings.ordered:
            _check_order(entry, messages)
        positions = range(len(messages))
        command = _command(entry, messages, positions)
        size = messages_memory(messages)
        if not self._window.try_acquire(entry.name, size):
            return False
        send = object()
        self.in_progress[send] = entry.name

        def on_result(result: Result) -> None:
            if first := _first_new(result[1]):
                self._end(send, size)
                on_sent(SentRange(partition, range(first, first + len(messages))))
            else:
                proposal = _Proposal(partition, positions, command, _resolved(result))
                on_sent(self._resume(send, size, entry, messages, proposal))

        try:
            self._scheduler.propose_send(partition, command, settings, on_result)
        except Exception:
            self._end(send, size)
            raise
        return True

    async def _resume(
        self,
        send: object,
        size: int,
        entry: QueueEntry,
        messages: Sequence[AnyMessage],
        proposal: _Proposal,
    ) -> list[Outcome]:
        try:
            return await self._collect_outcomes(entry, messages, [proposal])
        finally:
            self._end(send, size)

    def _end(self, send: object, acquired: int) -> None:
        queue = self.in_progress.pop(send)
        if acquired:
            self._window.release(queue, acquired)

    async def _scope_unique_ids(
        self, entry: QueueEntry, messages: Sequence[AnyMessage]
    ) -> Sequence[AnyMessage]:
        if len(entry.layout) != 1:
            raise Invalid(needs_one_partition(entry.name, "unique messages"), field="unique_id")
        return await self._unique_tasks.scoped(entry, messages)

    def _propose(
        self, entry: QueueEntry, messages: Sequence[AnyMessage], groups: list[Group]
    ) -> list[_Proposal]:
        proposals = []
        for partition, positions in groups:
            command = _command(entry, messages, positions)
            result = self._scheduler.propose_send(partition, command, entry.settings)
            proposals.append(_Proposal(partition, positions, command, result))
        return proposals

    async def _collect_outcomes(
        self, entry: QueueEntry, messages: Sequence[AnyMessage], proposals: list[_Proposal]
    ) -> list[Outcome]:
        """Wait for a batch's proposals, retry the refused ones, and return each outcome."""
        outcomes: list[Outcome] = [Outcome(500)] * len(messages)
        for attempt in range(1, SEND_ATTEMPTS + 1):
            retry = await self._record_results(entry, messages, proposals, outcomes)
            if not retry:
                break
            previous, entry = entry, await self._registry.get(entry.name)
            if entry.layout != previous.layout:  # The queue was deleted and created again.
                unsent = sorted(position for _, positions in retry for position in positions)
                retry = self._groups(entry, messages, unsent)
            if attempt < SEND_ATTEMPTS:
                proposals = self._propose(entry, messages, retry)
        return outcomes

    def _groups(
        self, entry: QueueEntry, messages: Sequence[AnyMessage], positions: Sequence[int]
    ) -> list[Group]:
        """Group the messages at `positions` by partition, keeping their order."""
        if not positions:
            return []
        if len(entry.layout) == 1:
            return [(entry.layout[0], positions)]
        names = [partition_key(messages[p]) for p in positions]
        unnamed = names.count(None)
        if unnamed == len(names):
            return [(self._sticky_of(entry).choose(len(positions)), positions)]
        sticky = self._sticky_of(entry).choose(unnamed) if unnamed else -1
        groups: dict[int, list[int]] = {}
        for position, name in zip(positions, names, strict=True):
            partition = sticky if name is None else self._partitions.partition_for(entry, name)
            groups.setdefault(partition, []).append(position)
        return list(groups.items())

    def _sticky_of(self, entry: QueueEntry) -> _Sticky:
        sticky = self._sticky.get(entry.layout)
        if sticky is None:
            if len(self._sticky) >= QUEUES_MAX:  # The layouts of deleted queues pile up.
                self._sticky.clear()
            layout = self._partitions.layout(entry)
            sticky = self._sticky[entry.layout] = _Sticky(self._partitions, layout)
        return sticky

    async def _record_results(
        self,
        entry: QueueEntry,
        messages: Sequence[AnyMessage],
        proposals: list[_Proposal],
        outcomes: list[Outcome],
    ) -> list[Group]:
        """Store each message's result in `outcomes`, and return the messages to retry.

        The messages to retry are grouped as (partition, indexes into `messages`).
        """
        retry: list[Group] = []
        results = await gather_results([proposal.result for proposal in proposals])
        for proposal, (status, body) in zip(proposals, results, strict=True):
            partition, positions = proposal.partition, proposal.positions
            if status < 400:
                sequences, duplicates = _sent(proposal.command, len(positions), body)
                for position, sequence in zip(positions, sequences, strict=True):
                    outcomes[position] = Outcome(status, (partition, sequence))
                for at in duplicates:
                    outcomes[positions[at]] = Outcome(status, (partition, sequences[at]), True)
                continue
            for position in positions:
                outcomes[position] = Outcome(status, body)
            if body.get("code") == "not_configured":
                await submit_configure(self._partitions, partition, entry)
                retry.append((partition, positions))
            elif body.get("code") == RESULTS_FULL:
                if others := [each for each in positions if not stores_result(messages[each])]:
                    retry.append((partition, others))
            elif status == 404:
                # The queue was deleted and recreated, and this node's registry is stale.
                try:
                    await self._registry.get_fresh(entry.name)
                    retry.append((partition, positions))
                except DssError as error:
                    for position in positions:
                        outcomes[position] = Outcome(error.status, error.body())
            elif (
                len(entry.layout) != 1
                and self._may_fit_elsewhere(status, body)
                and all(partition_key(messages[p]) is None for p in positions)
            ):
                sticky = self._sticky_of(entry)
                sticky.rotate()
                retry.append((sticky.choose(len(positions)), positions))
        return retry

    def _may_fit_elsewhere(self, status: int, body: Any) -> bool:
        """Return True if messages that one partition refused are worth retrying on another.

        `status` and `body` are the first partition's error response.
        """
        if body.get("code") != "queue_full":
            return status == 503
        # A full node refuses all its partitions, so only those on other nodes are worth a try.
        return "node" not in body or not self._partitions.has_all


def _has_unique_id(messages: Sequence[AnyMessage]) -> bool:
    return MessageWithOptions in map(type, messages) and any(
        [one.unique_id for one in messages if type(one) is MessageWithOptions]  # noqa: C419 - faster
    )


def _resolved(result: Result) -> ResultFuture:
    future: ResultFuture = asyncio.get_running_loop().create_future()
    future.set_result(result)
    return future


def _first_new(body: Any) -> int:
    """Return the first sequence number if a local result shows that all messages are new, or 0."""
    if type(body) is SentWithOptions:
        return 0 if body.duplicates else body.sequences[0]
    return body.first if type(body) is Sent else 0


def _command(
    entry: QueueEntry, messages: Sequence[AnyMessage], positions: Sequence[int]
) -> AnySend:
    if positions != range(len(messages)):
        messages = [messages[position] for position in positions]
    items: tuple[Any, ...] = tuple(messages)
    kinds = set(map(type, items))
    if MessageWithOptions not in kinds:
        return Send(entry.name, entry.incarnation, items)
    if len(kinds) > 1:
        items = tuple(map(with_delivery_options, items))
    kind = SendUnique if any(map(_unique_id, items)) else SendWithOptions
    return kind(entry.name, entry.incarnation, items)


def _sent(command: AnySend, count: int, body: Any) -> tuple[Sequence[int], Sequence[int]]:
    """Return the sequence number of each sent message, and the positions of the duplicates."""
    if not isinstance(command, SendWithOptions):
        first = as_kind(Sent, body).first
        return range(first, first + count), ()
    sent = as_kind(SentWithOptions, body)
    return sent.sequences, sent.duplicates


def _check_order(entry: QueueEntry, messages: Sequence[AnyMessage]) -> None:
    for message in messages:
        if isinstance(message, MessageWithOptions) and message.priority:
            raise Invalid(
                f"field 'priority': queue {entry.name!r} is ordered, so its messages cannot "
                "have priorities",
                field="priority",
            )
