"""Queue statistics, summed over the partitions of all nodes."""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final

from dss.server.core.queues.queue import Queue
from dss.server.core.queues.records import Counters
from dss.server.core.queues.views import STATES
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Peer, Transport
from dss.server.transport.rpc import Method

READS_PER_STEP: Final = 500
"""How many (queue, partition) pairs are read in one event-loop iteration."""

Stats = dict[str, int]
_ByPartition = dict[int, dict[str, Stats]]
_Figures = dict[int, dict[str, int]]
"""One statistic, by partition and queue. A queue without messages is omitted."""

_SUMMED: Final = (
    *STATES, "bytes", "throttled", "dead_from_others", "history", "history_bytes", "records",
    "records_bytes",    *Counters.__struct_fields__,
)  # fmt: skip
_AGES: Final = ("oldest_age_ms", "oldest_ready_age_ms")
STATS: Final = Method[Sequence[str], _ByPartition]("queue.stats")
FIGURES: Final = Method[str, _Figures]("queue.figures")


def in_steps(names: Sequence[str], partitions: int) -> Iterator[Sequence[str]]:
    """Split queue names into slices that are small enough to read in that many partitions."""
    size = max(1, READS_PER_STEP // max(1, partitions))
    return (names[start : start + size] for start in range(0, len(names), size))


class Statistics:
    """Collects the statistics of queues, and serves the RPCs that read them.

    Args:
        layout: returns the partitions of the named queue.
    """

    def __init__(
        self, transport: Transport, partitions: Partitions, layout: Callable[[str], Iterable[int]]
    ) -> None:
        self._layout = layout
        self._transport = transport
        self._partitions = partitions

    def start(self) -> None:
        STATS.serve(self._transport, lambda _, names: self._read(self._partitions.led, names))
        FIGURES.serve(self._transport, self._leader_statistics)

    async def collect(self, names: Sequence[str]) -> dict[str, Stats]:
        """Return the statistics of each named queue, a few queues per event-loop iteration.

        Each partition's figures come from its leader, or from this node's replica if the leader
        does not respond. `leaderless_partitions` counts the latter, and is omitted if it is 0.
        """
        partitions, nodes = self._partitions, list(self._partitions.leaders())
        totals: dict[str, Stats] = {}
        for some in in_steps(names, partitions.known):
            found, nodes = await self._request(nodes, some)
            led = {*found, *partitions.led}
            local = partitions.to_read(found)
            found |= self._read(local, some)
            for name in some:
                totals[name] = _sum([part[name] for part in found.values() if name in part])
                if len(led) < partitions.known and (lost := set(self._layout(name)) - led):
                    totals[name]["leaderless_partitions"] = len(lost)
            await asyncio.sleep(0)
        return totals

    async def _request(
        self, nodes: list[str], names: Sequence[str]
    ) -> tuple[_ByPartition, list[str]]:
        """Return the figures of the partitions that `nodes` lead, and the nodes that responded."""
        responses, _ = await STATS.call_each(self._transport, nodes, names)
        found: _ByPartition = {}
        for response in responses.values():
            found.update(response)
        return found, list(responses)

    def _read(self, partitions: Iterable[int], names: Sequence[str]) -> _ByPartition:
        found: _ByPartition = {}
        for partition in partitions:
            machine, part = self._partitions.machines[partition], found.setdefault(partition, {})
            for name in filter(machine.was_used, names):
                stats = part[name] = machine.stats(name) or {}
                if (queue := machine.queue(name)) is not None:
                    stats["dead_from_others"] = queue.messages.failures.origins.total()
                    stats["throttled"] = machine.throttled(name)
                    records = machine.records_of(name)
                    stats["records"], stats["records_bytes"] = records.records, records.disk
                    if queue.paused_until_ms:
                        left_ms = queue.paused_until_ms - self._partitions.log_ms(partition)
                        stats["pause_left_ms"] = max(0, left_ms)
                times_ms = stats.pop("oldest_ms", None), machine.ready_since_ms(name)
                for age, since_ms in zip(_AGES, times_ms, strict=True):
                    if since_ms is not None:
                        stats[age] = max(0, self._partitions.log_ms(partition) - since_ms)
        return found

    async def figures(self, figure: str) -> dict[str, int]:
        """Return one statistic of all queues, at a fraction of the cost of `collect`.

        `figure` is `ready`, `dead` or `oldest_ready_age_ms`. A queue without it is omitted.
        """
        partitions = self._partitions
        responses, _ = await FIGURES.call_each(self._transport, partitions.leaders(), figure)
        found: _Figures = {}
        for response in responses.values():
            found.update(response)
        local = partitions.to_read(found)
        found |= await self._read_figures(figure, local)
        totals: dict[str, int] = {}
        for part in found.values():
            for name, value in part.items():
                before = totals.get(name, 0)
                totals[name] = max(before, value) if figure in _AGES else before + value
        return totals

    async def _leader_statistics(self, peer: Peer, figure: str) -> _Figures:
        return await self._read_figures(figure, list(self._partitions.led))

    async def _read_figures(self, figure: str, partitions: Iterable[int]) -> _Figures:
        found: _Figures = {}
        for partition in partitions:
            machine = self._partitions.machines.get(partition)  # It may have moved meanwhile.
            if machine is None:
                continue
            queues, log_ms = machine.occupied_queues(), self._partitions.log_ms(partition)
            values = ((queue.name, _figure(queue, figure, log_ms)) for queue in queues)
            found[partition] = {name: value for name, value in values if value is not None}
            if queues:
                await asyncio.sleep(0)
        return found


def _figure(queue: Queue, figure: str, log_ms: int) -> int | None:
    if figure in _AGES:
        since_ms = queue.ready_clock.since_ms()
        return None if since_ms is None else max(0, log_ms - since_ms)
    return (queue.messages.ready if figure == "ready" else len(queue.dead)) or None


def _sum(parts: list[Stats]) -> Stats:
    total = dict.fromkeys(_SUMMED, 0)
    for part in parts:
        for name, value in part.items():
            if name in _AGES or name == "pause_left_ms":
                total[name] = max(value, total.get(name, 0))
            elif value and name in total:
                total[name] += value
    return total
