"""Reads about single keys: their messages, their overrides, and the memory to track them all.

Each partition is read on its leader, or on this node's replica if the leader does not respond.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable
from itertools import compress
from typing import ClassVar, Final

import msgspec

from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues import sizes
from dss.server.core.queues.blocks import KEY, READY_CODE, Column
from dss.server.core.queues.commands import KeySettings, Rate
from dss.server.core.queues.index import MessageIndex
from dss.server.core.queues.overrides import Override
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.records import READY, STATES, key_hash
from dss.server.core.queues.search import STEP_EFFORT, UNPACK_EFFORT
from dss.server.services.queues.admin.peek import require_partitions
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method


class KeyOverride(msgspec.Struct):
    """The pauses of one key, and its own limits."""

    described_by: ClassVar[type] = KeySettings

    key: str
    """The key."""
    paused: bool
    max_in_flight: int | None
    rate: Rate | None
    pause_left_ms: int
    """The rest of the key's timed pause in ms, or 0."""


class KeyStats(KeyOverride):
    """The messages of one key, its pauses and its own limits."""

    ready: int = 0
    """The number of its messages that wait for a consumer or for a limit."""
    leased: int = 0
    """The number of its messages that consumers hold."""
    delayed: int = 0
    """The number of its messages whose delay has not ended."""
    behind: int = 0
    """The number of its messages that wait for an earlier one, in an ordered queue."""
    dead: int = 0
    """The number of its dead letters."""
    throttled_by: str | None = None
    """The limit or pause that holds back its ready messages, as in a peek, or null."""


STATS: Final = Method[tuple[str, str], dict[int, KeyStats]]("queue.key_stats")
OVERRIDES: Final = Method[tuple[str, None], dict[int, list[KeyOverride]]]("queue.overrides")
MEMORY: Final = Method[tuple[str, int], dict[int, int]]("queue.fair_memory")


class KeyReader:
    def __init__(self, transport: Transport, partitions: Partitions) -> None:
        self._transport = transport
        self._partitions = partitions

    def start(self) -> None:
        transport, parts, read = self._transport, self._partitions, self._read
        STATS.serve(transport, lambda _, args: read(parts.led, self._stats, *args))
        OVERRIDES.serve(transport, lambda _, args: read(parts.led, self._overrides, *args))
        MEMORY.serve(transport, lambda _, args: read(parts.led, _fair_memory, *args))

    async def stats(self, entry: QueueEntry, key: str) -> KeyStats:
        parts = await self._collect(STATS, self._stats, entry, key)
        counts = {name: sum(getattr(p, name) for p in parts.values()) for name in STATES.values()}
        return msgspec.structs.replace(parts[self._partitions.partition_for(entry, key)], **counts)

    async def overrides(self, entry: QueueEntry) -> list[KeyOverride]:
        parts = await self._collect(OVERRIDES, self._overrides, entry, None)
        return sorted((one for part in parts.values() for one in part), key=lambda one: one.key)

    async def fair_memory(self, entry: QueueEntry, limit: int) -> int:
        """Estimate the memory that making a queue fair takes. Stop counting above `limit`."""
        return sum((await self._collect(MEMORY, _fair_memory, entry, limit)).values())

    async def _collect[Argument, Part](
        self,
        method: Method[tuple[str, Argument], dict[int, Part]],
        read: Callable[[int, Queue, Argument], Awaitable[Part]],
        entry: QueueEntry,
        argument: Argument,
    ) -> dict[int, Part]:
        partitions, request = self._partitions, (entry.name, argument)
        responses, _ = await method.call_each(self._transport, partitions.leaders(), request)
        parts = {number: part for each in responses.values() for number, part in each.items()}
        parts |= await self._read(partitions.to_read(parts), read, *request)
        require_partitions(partitions.layout(entry), parts)
        return parts

    async def _read[Argument, Part](
        self,
        partitions: Iterable[int],
        read: Callable[[int, Queue, Argument], Awaitable[Part]],
        name: str,
        argument: Argument,
    ) -> dict[int, Part]:
        machines = self._partitions.machines
        return {
            partition: await read(partition, queue, argument)
            for partition in list(partitions)
            if partition in machines and (queue := machines[partition].queue(name)) is not None
        }

    async def _stats(self, partition: int, queue: Queue, name: str) -> KeyStats:
        key, fair = key_hash(name), queue.messages.fair
        override = (fair.overrides.get(key) if fair else None) or Override(name)
        described = _describe(override, self._partitions.log_ms(partition))
        reason = self._partitions.machines[partition].throttled_by(queue.name, key)
        counts: Counter[str] = Counter()
        for index in (queue.messages, queue.dead):
            async for keys, states in _key_columns(index):
                for code, count in Counter(compress(states, map(key.__eq__, keys))).items():
                    counts[STATES[READY if code >= READY_CODE else code]] += count
        stats = KeyStats(*msgspec.structs.astuple(described))
        return msgspec.structs.replace(stats, throttled_by=reason, **counts)

    async def _overrides(self, partition: int, queue: Queue, _: None) -> list[KeyOverride]:
        fair, now_ms = queue.messages.fair, self._partitions.log_ms(partition)
        return [_describe(one, now_ms) for one in fair.overrides.values()] if fair else []


def _describe(override: Override, now_ms: int) -> KeyOverride:
    own, left_ms = override.settings, max(0, override.paused_until_ms - now_ms)
    return KeyOverride(override.name, own.paused, own.max_in_flight, own.rate, left_ms)


async def _fair_memory(partition: int, queue: Queue, limit: int) -> int:
    distinct: set[int] = set()
    memory = rows = len(queue.messages) * sizes.BLOCKED_BYTES
    async for keys, _ in _key_columns(queue.messages):
        distinct.update(keys)
        memory = rows + len(distinct) * (sizes.FAIR_KEY_BYTES + sizes.BUCKET_BYTES)
        if memory > limit:
            break
    return memory


async def _key_columns(index: MessageIndex) -> AsyncIterator[tuple[Column, bytearray]]:
    """Yield the keys and state bytes of each block, and yield to the event loop meanwhile."""
    for number, block in enumerate(list(index.blocks), 1):
        if block.has(KEY):
            yield block.transient_column(KEY), block.states
        if not number % (STEP_EFFORT // UNPACK_EFFORT):
            await asyncio.sleep(0)
