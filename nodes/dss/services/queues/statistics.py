"""Queue statistics, summed over the partitions of all nodes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

import msgspec

from dss.base.errors import DssError
from dss.core.queueing.records import Counters
from dss.core.queueing.views import STATES
from dss.services.queues.partitions import Partitions
from dss.transport.ports import Peer, Transport

STATS: Final = "queue.stats"
CALL_TIMEOUT_MS: Final = 5_000
READS_PER_STEP: Final = 500
"""How many (queue, partition) pairs are read in one event-loop iteration."""

Stats = dict[str, int]
_ByPartition = dict[int, dict[str, Stats]]

_SUMMED: Final = (*STATES, "bytes", *Counters.__struct_fields__)
_encode = msgspec.msgpack.Encoder().encode
_decode_names = msgspec.msgpack.Decoder(list[str]).decode
_decode_stats = msgspec.msgpack.Decoder(_ByPartition).decode


def in_steps(names: Sequence[str], partitions: int) -> Iterator[Sequence[str]]:
    """Split queue names into slices that are small enough to read in that many partitions."""
    size = max(1, READS_PER_STEP // max(1, partitions))
    return (names[start : start + size] for start in range(0, len(names), size))


class Statistics:
    """Collects the statistics of queues, and serves the `queue.stats` RPC."""

    def __init__(self, transport: Transport, partitions: Partitions) -> None:
        self._transport = transport
        self._partitions = partitions

    def start(self) -> None:
        self._transport.on_call(STATS, self._on_stats)

    async def collect(self, names: Sequence[str]) -> dict[str, Stats]:
        """Return the statistics of each named queue, a few queues per event-loop iteration.

        Each partition's figures come from its leader, or from this node's replica if the leader
        does not respond. `oldest_age_ms` is the age of the oldest stored message.
        """
        partitions, nodes = self._partitions, list(self._partitions.leaders())
        totals: dict[str, Stats] = {}
        for some in in_steps(names, partitions.known):
            found, nodes = await self._request(nodes, some)
            local = [p for p in partitions.machines if p in partitions.led or p not in found]
            found |= self._read(local, some)
            for name in some:
                totals[name] = _sum([part[name] for part in found.values() if name in part])
            await asyncio.sleep(0)
        return totals

    async def _request(
        self, nodes: list[str], names: Sequence[str]
    ) -> tuple[_ByPartition, list[str]]:
        """Return the figures of the partitions that `nodes` lead, and the nodes that responded."""
        body = _encode(list(names))
        calls = [self._transport.call(node, STATS, body, CALL_TIMEOUT_MS) for node in nodes]
        responses = await asyncio.gather(*calls, return_exceptions=True)
        found: _ByPartition = {}
        responsive = []
        for node, response in zip(nodes, responses, strict=True):
            if isinstance(response, bytes):
                found.update(_decode_stats(response))
                responsive.append(node)
            elif not isinstance(response, DssError):
                raise response
        return found, responsive

    def _read(self, partitions: Iterable[int], names: Sequence[str]) -> _ByPartition:
        found: _ByPartition = {}
        for partition in partitions:
            machine, part = self._partitions.machines[partition], found.setdefault(partition, {})
            for name in filter(machine.was_used, names):
                stats = part[name] = machine.stats(name) or {}
                oldest_ms = stats.pop("oldest_ms", None)
                if oldest_ms is not None:
                    stats["oldest_age_ms"] = max(0, self._partitions.log_ms(partition) - oldest_ms)
        return found

    def _on_stats(self, peer: Peer, body: bytes, reply: Callable[[int, bytes], None]) -> None:
        reply(200, _encode(self._read(self._partitions.led, _decode_names(body))))


def _sum(parts: list[Stats]) -> Stats:
    # An older node omits some counters.
    total = {name: sum([part.get(name, 0) for part in parts]) for name in _SUMMED}
    ages_ms = [part["oldest_age_ms"] for part in parts if "oldest_age_ms" in part]
    if ages_ms:
        total["oldest_age_ms"] = max(ages_ms)
    return total
