"""Finds and lists stored schedules, on the leaders of their partitions."""

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from functools import partial
from typing import Final, NamedTuple

import msgspec

from dss.base.errors import Unavailable
from dss.base.levels import SCHEDULES_LEVEL
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.schedule_commands import Schedule
from dss.server.services.queues.replicas.leader_reads import read_on_leader
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method


class Listed(NamedTuple):
    queue: str
    schedule: Schedule


class Held(NamedTuple):
    """A schedule, and the partition that has it."""

    partition: int
    schedule: Schedule


class _Read(msgspec.Struct, frozen=True):
    partition: int
    queues: list[tuple[str, int]]
    """The names and incarnations of the queues, in ascending order."""
    prefix: str
    after: tuple[str, str]
    """The queue and the name of the last schedule of the previous page."""
    limit: int
    due_by_ms: int | None = None
    """If set, the page has only schedules that are due by this time."""


READ: Final = Method[_Read, list[Listed] | None]("queue.schedules")
"""The RPC that returns a page of one partition's schedules, or None if the node is no leader."""


class ScheduleReader:
    """Reads schedules. A read sees every change that was confirmed before it began."""

    def __init__(self, transport: Transport, partitions: Partitions) -> None:
        self._transport = transport
        self._partitions = partitions

    def start(self) -> None:
        READ.serve(self._transport, lambda _, request: self._read_here(request))

    async def find(self, entry: QueueEntry, name: str) -> list[Held]:
        """Return the schedules of that name, by ascending partition. There is normally one."""
        layout = self._partitions.layout(entry)
        queues = [(entry.name, entry.incarnation)]
        # A name sorts before all others of which it is a prefix.
        reads = [self._read(_Read(partition, queues, name, ("", ""), 1)) for partition in layout]
        return [
            Held(partition, page[0].schedule)
            for partition, page in zip(layout, await asyncio.gather(*reads), strict=True)
            if page and page[0].schedule.name == name
        ]

    async def page(
        self,
        entries: Sequence[QueueEntry],
        prefix: str,
        after: tuple[str, str],
        limit: int,
        due_by_ms: int | None = None,
    ) -> list[Listed]:
        """Return the first schedules of some queues, ordered by queue and name.

        With `due_by_ms`, return up to `limit` of those that are due by then instead. They need not
        be the first ones, so `prefix` and `after` must be empty.
        """
        queues = defaultdict[int, list[tuple[str, int]]](list)
        for entry in entries:
            for partition in self._partitions.layout(entry) if entry.name >= after[0] else ():
                queues[partition].append((entry.name, entry.incarnation))
        found: list[Listed] = []
        # The partitions are read one at a time, so that at most two pages are in memory.
        for partition, named in queues.items():
            request = _Read(partition, sorted(named), prefix, after, limit, due_by_ms)
            found += await self._read(request)
            found = sorted(found, key=lambda item: (item.queue, item.schedule.name))[:limit]
        return found

    async def has_any(self, entry: QueueEntry) -> bool:
        return bool(await self.page([entry], "", ("", ""), 1))

    async def _read(self, request: _Read) -> list[Listed]:
        partition = request.partition
        page = await read_on_leader(
            self._partitions,
            partition,
            partial(self._read_here, request),
            lambda node: READ.call(self._transport, node, request),
            partial(self._read_below_level, partition),
        )
        if page is None:
            raise Unavailable(
                f"the schedules cannot be read, because partition {partition} has no reachable "
                "leader. Retry later",
                retry_after_ms=500,
            )
        return page

    async def _read_below_level(self, partition: int) -> list[Listed] | None:
        """Respond for a leader of an older release, which has no schedules and lacks the RPC."""
        partitions = self._partitions
        machine = partitions.machines.get(partition)
        if machine is None or partitions.leader(partition) is None:
            return None
        level = max(machine.level, partitions.members(partition).feature_level)
        return [] if level < SCHEDULES_LEVEL else None

    async def _read_here(self, request: _Read) -> list[Listed] | None:
        partitions, partition = self._partitions, request.partition
        if partition not in partitions.led or not await partitions.confirm_leadership(partition):
            return None
        if (machine := partitions.machines.get(partition)) is None:
            return None
        found: list[Listed] = []
        for queue, incarnation in request.queues:
            table = machine.schedules.tables.get(queue)
            if table is not None and (machine.configured(queue) or (0, 0))[0] == incarnation:
                remaining = request.limit - len(found)
                if request.due_by_ms is None:
                    after = request.after[1] if queue == request.after[0] else ""
                    schedules = table.page(request.prefix, after, remaining)
                else:
                    schedules = table.due(request.due_by_ms, (0, ""), remaining)
                found += [Listed(queue, schedule) for schedule in schedules]
        return found
