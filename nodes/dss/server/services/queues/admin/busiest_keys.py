"""The keys of a fair queue that have the most messages.

A partition knows only the hashes of keys. The text of a key comes from one of its payloads.
"""

import asyncio
from heapq import nlargest
from typing import Final

import msgspec

from dss.base.errors import Conflict
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.blocks import KEY, SEQUENCE
from dss.server.core.queues.commands import decode_payload
from dss.server.core.queues.fairness import NO_KEY, KeyState
from dss.server.core.queues.flow import not_fair
from dss.server.core.queues.index import MessageIndex
from dss.server.core.queues.records import LEASED
from dss.server.services.queues.admin.peek import require_partitions
from dss.server.services.queues.payloads import PayloadLoader
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

KEYS_PER_STEP: Final = 5_000
"""How many keys are compared in one event-loop iteration."""


class BusyKey(msgspec.Struct):
    """A key of a fair queue, and its messages."""

    key: str | None
    """The key, or null for the messages that have none."""
    ready: int
    """The number of its messages that wait for a consumer or for a limit."""
    leased: int
    """The number of its messages that consumers hold."""
    throttled_by: str | None
    """The limit that holds back its ready messages, as in a peek, or null."""


class BusyKeys(msgspec.Struct):
    """The busiest keys of a fair queue."""

    items: list[BusyKey]
    """The keys with the most ready and leased messages, busiest first."""
    total: int
    """The number of keys that have any message, including delayed ones."""


KEYS: Final = Method[tuple[str, int, int], BusyKeys | None]("queue.keys")


class BusiestKeys:
    """Lists a queue's keys on its leader, or on this node's replica if no leader responds."""

    def __init__(
        self, transport: Transport, partitions: Partitions, payloads: PayloadLoader
    ) -> None:
        self._transport = transport
        self._partitions = partitions
        self._payloads = payloads

    def start(self) -> None:
        KEYS.serve(self._transport, lambda _, request: self._read_led(*request))

    async def collect(self, entry: QueueEntry, limit: int) -> BusyKeys:
        if not entry.settings.fair:
            raise Conflict("not_fair", not_fair(entry.name))
        partitions, [partition] = self._partitions, entry.layout
        request = (entry.name, partition, limit)
        if partition not in partitions.led:
            nodes = list(partitions.possible_leaders(partition))
            responses, _ = await KEYS.call_each(self._transport, nodes, request)
            if found := next(filter(None, responses.values()), None):
                return found
        require_partitions([partition], partitions.machines)
        return await self._read(*request)

    async def _read_led(self, name: str, partition: int, limit: int) -> BusyKeys | None:
        is_led = partition in self._partitions.led
        return await self._read(name, partition, limit) if is_led else None

    async def _read(self, name: str, partition: int, limit: int) -> BusyKeys:
        machine = self._partitions.machines[partition]
        queue = machine.queue(name)
        if queue is None or queue.messages.fair is None:
            return BusyKeys([], 0)
        states = list(queue.messages.fair.keys.values())
        busiest: list[KeyState] = []
        for start in range(0, len(states), KEYS_PER_STEP):
            busiest = nlargest(limit, busiest + states[start : start + KEYS_PER_STEP], key=_size)
            await asyncio.sleep(0)
        leased = await _find_leased(queue.messages, {one.key for one in busiest if not one.ready})
        items = []
        for state in filter(_size, busiest):
            throttled_by = machine.throttled_by(name, state.key) if state.ready else None
            item = BusyKey(None, state.ready, state.leased, throttled_by)
            # A payload can be large, so only one is read at a time.
            if state.key != NO_KEY and (sequence := state.next_sequence or leased.get(state.key)):
                for payload in (await self._payloads.read(partition, [sequence])).values():
                    item.key = decode_payload(payload).key
            if item.key is not None or state.key == NO_KEY:
                items.append(item)
        return BusyKeys(sorted(items, key=_size, reverse=True), len(states))


def _size(key: KeyState | BusyKey) -> int:
    return key.ready + key.leased


async def _find_leased(index: MessageIndex, keys: set[int]) -> dict[int, int]:
    """Return the sequence number of some message for each of `keys` that has a lease."""
    found: dict[int, int] = {}
    for block in list(index.blocks):
        if len(found) < len(keys) and LEASED in block.states:
            columns = block.columns
            for key in keys.intersection(columns[KEY]):
                found[key] = columns[SEQUENCE][columns[KEY].index(key)]
            await asyncio.sleep(0)
    return found
