"""Dead letters in bulk: grouping them by reason, and selecting all that match a filter.

Groups are counted on each partition's leader, or on this node's replica if the leader does not
respond.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable
from heapq import nlargest
from itertools import islice
from operator import attrgetter
from typing import Final

import msgspec

from dss.base.limits import BATCH_ITEMS_MAX
from dss.server.common.internal_limits import DEAD_REASONS_MAX
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.failures import Death
from dss.server.core.queues.index import MessageIndex
from dss.server.core.queues.search import Filter, index_of
from dss.server.core.queues.workflows.runs import is_child
from dss.server.services.queues.admin.peek import Search, require_partitions
from dss.server.services.queues.admin.selections import (
    Cutoff,
    bound_of,
    confirmed_partitions,
    from_leaders,
    selects_dead,
)
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

GROUPS_READ_MAX: Final = 10_000
"""How many groups of one index are compared. Later ones count as other reasons."""
LEADER_WAIT_S: Final = 5.0
"""How long a selection waits for a partition's leader, so that it survives an election."""

_count: Final = attrgetter("count")


class Group(msgspec.Struct, array_like=True, gc=False):
    """Dead letters that failed alike. See `FailureGroup`."""

    id: int
    example: Death
    count: int
    varies: bool
    exhausted: bool = False


class _Summary(msgspec.Struct, array_like=True):
    """The largest groups of some partitions, and the number of all their dead letters."""

    partitions: list[int]
    groups: list[Group]
    total: int


class _Position(msgspec.Struct, frozen=True, array_like=True):
    """How far a selection has come in one partition, and where it must stop."""

    after: int
    through: int
    """The highest sequence number in the index when the selection began."""
    began_ms: int


class _SelectRequest(msgspec.Struct, frozen=True, array_like=True):
    queue: str
    wanted: Filter
    positions: dict[int, _Position | None]
    """The partitions to search. None begins the search."""

    @property
    def is_dead(self) -> bool:
        return selects_dead(self.wanted)


_Selected = dict[int, tuple[tuple[int, ...], _Position | None]]
"""Each partition's matching sequence numbers, and its position unless its search is complete."""

REASONS: Final = Method[tuple[str, str | None], _Summary]("queue.reasons")
SELECT: Final = Method[_SelectRequest, _Selected]("queue.select")
SELECT_KEY: Final = Method[_SelectRequest, _Selected]("queue.select_key")
"""The name under which a node of 0.4.0 sends a SELECT with a key."""


class Letters:
    """Summarizes and selects the dead letters of all partitions, for clients and peers."""

    def __init__(self, transport: Transport, partitions: Partitions) -> None:
        self._transport = transport
        self._partitions = partitions

    def start(self) -> None:
        transport, partitions = self._transport, self._partitions
        REASONS.serve(transport, lambda _, request: self._summarize(list(partitions.led), *request))
        for method in (SELECT, SELECT_KEY):
            method.serve(transport, lambda _, request: self._select_led(request))

    async def groups(
        self, entry: QueueEntry, source: str | None, limit: int
    ) -> tuple[list[Group], int]:
        """Return the `limit` largest groups, and the number of dead letters in no returned group.

        Messages that other queues have moved to this queue count too. If `source` is set, only the
        messages from that queue count.
        """
        partitions, request = self._partitions, (entry.name, source)
        responses, _ = await REASONS.call_each(self._transport, partitions.leaders(), request)
        parts = list(responses.values())
        covered = {partition for part in parts for partition in part.partitions}
        local = [partition for partition in partitions.machines if partition not in covered]
        parts.append(await self._summarize(local, *request))
        required = partitions.layout(entry) if source is None else range(partitions.count)
        require_partitions(required, {*covered, *parts[-1].partitions})
        groups = _largest((group for part in parts for group in part.groups), limit)
        return groups, sum(part.total for part in parts) - sum(map(_count, groups))

    async def _summarize(self, partitions: list[int], name: str, source: str | None) -> _Summary:
        summary = _Summary([], [], 0)
        for partition in partitions:
            machine = self._partitions.machines.get(partition)  # It may have moved meanwhile.
            if machine is None:
                continue
            summary.partitions.append(partition)
            queue = machine.queue(name)
            if queue is None or not queue.held:
                continue
            origins = queue.messages.failures.origins.items()
            summary.total += sum(
                count for (origin, _), count in origins if source in (None, origin)
            )
            groups = _groups_of(queue.messages, source)
            if source is None:
                summary.total += len(queue.dead)
                groups += _groups_of(queue.dead, None)
            summary.groups = _largest(summary.groups + groups, DEAD_REASONS_MAX)
            await asyncio.sleep(0)
        return summary

    async def select(
        self, queue: str, wanted: Filter, cutoff: Cutoff | None = None
    ) -> AsyncIterator[dict[int, tuple[int, ...]]]:
        """Yield the sequence numbers of all matching dead letters, a batch per partition at a time.

        Letters that die after the first batch was read are skipped, so the caller may redrive each
        batch while consumers keep failing. A message in a dead-letter queue has no time of death,
        and is skipped if it was sent after all that were in that queue then.

        A filter with a key selects messages instead of dead letters, under the same rule. With
        `cutoff`, the selection began when those bounds were read.

        Raises:
            Unavailable: a partition has no leader that can search it.
        """
        positions: dict[int, _Position | None] = dict.fromkeys(range(self._partitions.count))
        if cutoff is not None:
            positions = {partition: _Position(0, *bound) for partition, bound in cutoff.items()}
        while positions:
            found = await self._select_next(queue, wanted, positions)
            yield {partition: some for partition, (some, _) in found.items() if some}
            positions = {partition: at for partition, (_, at) in found.items() if at is not None}

    async def _select_next(
        self, queue: str, wanted: Filter, positions: dict[int, _Position | None]
    ) -> _Selected:
        """Return the next batch of each partition in `positions`, from that partition's leader."""
        return await from_leaders(
            self._transport,
            self._partitions,
            SELECT,
            self._select_led,
            lambda missing: _SelectRequest(queue, wanted, {at: positions[at] for at in missing}),
            positions,
            LEADER_WAIT_S,
        )

    async def _select_led(self, request: _SelectRequest) -> _Selected:
        """Search those of the requested partitions that this node leads."""
        led = await confirmed_partitions(self._partitions, request.positions)
        # Fix the bounds of all partitions before the first search yields to the event loop.
        positions = {
            partition: request.positions[partition] or self._begin(request, partition)
            for partition in led
        }
        search = Search(self._partitions, request.queue, request.wanted, dead=request.is_dead)
        selected: _Selected = {}
        for partition, position in positions.items():
            records, after = await search.run(partition, position.after, BATCH_ITEMS_MAX)
            if partition not in self._partitions.led:
                continue
            sequences = tuple(
                record.sequence
                for record in records
                if record.sequence <= position.through
                and (not request.is_dead or record.died_ms <= position.began_ms)
                and not (
                    request.wanted.skips_children and is_child(record.kind, record.task_key or b"")
                )
            )
            following = None
            if after is not None and after < position.through:
                following = _Position(after, position.through, position.began_ms)
            selected[partition] = sequences, following
        return selected

    def _begin(self, request: _SelectRequest, partition: int) -> _Position:
        queue = self._partitions.machines[partition].queue(request.queue)
        index = index_of(queue, request.is_dead, request.wanted) if queue is not None else None
        return _Position(0, *bound_of(index, self._partitions.log_ms(partition)))


def _groups_of(index: MessageIndex, source: str | None) -> list[Group]:
    """Return the largest groups of an index, from any source unless `source` is set."""
    failures, found = index.failures, []
    for one in sorted(islice(failures.groups.values(), GROUPS_READ_MAX), key=_count, reverse=True):
        death = failures.death(one.example)
        if death is not None and source in (None, death.source):
            found.append(Group(one.id, death, one.count, one.varies, one.example.is_exhausted))
            if len(found) == DEAD_REASONS_MAX:
                break
    return found


def _largest(groups: Iterable[Group], limit: int) -> list[Group]:
    """Add up the parts of each group, and return the `limit` largest groups."""
    merged: dict[int, Group] = {}
    for group in groups:
        first = merged.setdefault(group.id, group)
        if first is not group:
            first.count += group.count
            first.varies |= group.varies or group.example != first.example
    return nlargest(limit, merged.values(), key=attrgetter("count", "id"))
