"""The recent counts of each queue, with which the console's charts open.

Every node samples its own replicas in memory, at the same wall-clock times as the other nodes. A
reader takes each partition's counts from the replica that had applied the most entries at that
time. A leader change therefore leaves no mark, and a restart loses nothing that another replica
has. Only changes are stored, and a partition that has applied no entry is not read.
"""

import asyncio
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from typing import Final

import msgspec

from dss.base.ids import partition_group
from dss.base.tasks import BackgroundService, supervised
from dss.server.common.internal_limits import TRAFFIC_SAMPLES_MAX, TRAFFIC_STEP_MS
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.views import counts
from dss.server.engine.ports import Consensus
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

QUEUE_HISTORY_ROWS_MAX: Final = 50_000
"""How many earlier counts of a queue in a partition one node keeps for the console's charts, which
is about 10 MB. A node on which more of them change keeps less than 15 minutes.
"""

_Row = tuple[int, int, int, int, int, int]
"""One queue's counts in one partition, in the order of `QueueSample`."""
_UNUSED: Final[_Row] = (0, 0, 0, 0, 0, 0)
_Series = dict[int, tuple[int, _Row]]
"""A replica's (applied index, row) by Unix time in ms."""

SERIES: Final = Method[tuple[str, Sequence[int]], dict[int, _Series]]("queue.history")


class QueueSample(msgspec.Struct, frozen=True):
    """A queue's counts at one time."""

    ago_ms: int
    """How long ago the sample was taken, in ms."""
    ready: int
    """The number of messages that could be received."""
    leased: int
    """The number of messages that consumers were working on."""
    delayed: int
    """The number of messages that were waiting for their time or for a retry."""
    dead: int
    """The number of dead letters."""
    sent: int
    """The total number of messages that had been added."""
    acked: int
    """The total number of messages that had been acknowledged."""


class _Step(msgspec.Struct):
    at_ms: int
    applied: dict[int, int]
    """The applied index of each sampled partition."""
    before: dict[tuple[int, str], _Row]
    """The previous rows of the (partition, queue) pairs that have changed in this step."""


class History(BackgroundService):
    """Samples this node's replicas, and combines the samples of all queue nodes."""

    def __init__(
        self,
        consensus: Consensus,
        transport: Transport,
        partitions: Partitions,
        other_nodes: Callable[[], Iterable[str]],
    ) -> None:
        super().__init__()
        self._consensus = consensus
        self._transport = transport
        self._partitions = partitions
        self._other_nodes = other_nodes
        self._steps: deque[_Step] = deque()
        self._latest: dict[int, dict[str, _Row]] = {}
        """The newest rows, by partition and queue. Undoing the steps gives the older ones."""
        self._rows = 0

    async def start(self) -> None:
        SERIES.serve(self._transport, lambda _, request: self._read(*request), self._tasks)
        await super().start()

    @supervised
    async def _run(self) -> None:
        while True:
            await asyncio.sleep((_nearest_step_ms() + TRAFFIC_STEP_MS) / 1_000 - time.time())
            await self.sample(_nearest_step_ms())

    async def sample(self, at_ms: int) -> None:
        """Record the current counts as those of the Unix time `at_ms`."""
        steps, machines = self._steps, self._partitions.machines
        if steps and steps[-1].at_ms >= at_ms:  # The clock was set back.
            steps.clear()
            self._rows = 0
        previous, step = steps[-1].applied if steps else {}, _Step(at_ms, {}, {})
        steps.append(step)
        groups = self._consensus.group_status()
        applied = {one["group_id"]: one["applied_index"] for one in groups}
        for partition in list(machines):
            machine, index = machines.get(partition), applied.get(partition_group(partition))
            if machine is None or index is None:  # It has moved meanwhile.
                continue
            step.applied[partition] = index
            if index != previous.get(partition):
                self._update(partition, machine, step if partition in previous else None)
                await asyncio.sleep(0)
        if step.applied == previous:
            step.applied = previous  # An idle node keeps one copy.
        for partition in self._latest.keys() - step.applied.keys():
            del self._latest[partition]
        self._rows += len(step.before)
        while len(steps) > TRAFFIC_SAMPLES_MAX or self._rows > QUEUE_HISTORY_ROWS_MAX:
            self._rows -= len(steps.popleft().before)

    def _update(self, partition: int, machine: QueueMachine, step: _Step | None) -> None:
        """Read a replica's rows, and keep those that they replace in `step`."""
        old, new = self._latest.get(partition, {}), {}
        for name in filter(machine.was_used, machine.queues()):
            queue = machine.queue(name)
            assert queue is not None
            held, totals = counts(queue), queue.counters
            depth = held["ready"], held["leased"], held["delayed"], held["dead"]
            new[name] = *depth, totals.sent, totals.acked
        self._latest[partition] = new
        if step is not None:
            for name in old.keys() | new.keys():
                if old.get(name) != new.get(name):
                    step.before[partition, name] = old.get(name, _UNUSED)

    async def _read(self, queue: str, partitions: Sequence[int]) -> dict[int, _Series]:
        found: dict[int, _Series] = {}
        for partition in filter(self._latest.__contains__, partitions):
            series, row = found.setdefault(partition, {}), self._latest[partition].get(queue)
            for step in reversed(self._steps):
                if partition in step.applied:
                    series[step.at_ms] = step.applied[partition], row or _UNUSED
                    row = step.before.get((partition, queue), row)
                elif series:  # The replica was added after this step.
                    break
            await asyncio.sleep(0)
        return found

    async def collect(self, queue: str, partitions: Sequence[int]) -> list[QueueSample]:
        """Return a queue's samples, oldest first, for the times that cover all its partitions."""
        request = queue, list(partitions)
        responses, _ = await SERIES.call_each(self._transport, self._other_nodes(), request)
        nodes = [await self._read(*request), *responses.values()]
        rows: dict[int, list[_Row]] = {}
        for partition in partitions:
            replicas = [node.get(partition, {}) for node in nodes]
            for at_ms in set().union(*replicas):
                _, row = max(series[at_ms] for series in replicas if at_ms in series)
                rows.setdefault(at_ms, []).append(row)
            await asyncio.sleep(0)
        now_ms = int(time.time() * 1_000)
        return [
            QueueSample(max(0, now_ms - at_ms), *map(sum, zip(*parts, strict=True)))
            for at_ms, parts in sorted(rows.items())
            if len(parts) == len(partitions)
        ]


def _nearest_step_ms() -> int:
    return round(time.time() * 1_000 / TRAFFIC_STEP_MS) * TRAFFIC_STEP_MS
