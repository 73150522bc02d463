"""Partitions with a leader and a follower each, and the faulty way to them."""

import asyncio
import random
from collections import Counter
from collections.abc import Sequence
from typing import Any, Final, cast

import msgspec

from dss.base.errors import Indeterminate, RemoteError
from dss.base.levels import FEATURE_LEVEL
from dss.server.core.machine import Result, join_items
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.payloads import Payloads
from dss.server.core.queues.commands import Drop, QueueSettings, SetClock
from dss.server.core.queues.machine import QueueMachine
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.replicas.reconcile import configure
from dss.server.services.queues.types import as_kind, unknown_queue
from dss.server.services.queues.workflows.courier import Couriers, Means
from dss.server.services.queues.workflows.journals import Journals
from dss.server.services.queues.workflows.timelines import Timelines
from simulation.world import World

PARTITIONS: Final = 3
EPOCH_MS: Final = 1_800_000_000_000
TIMEOUT_MS: Final = 200.0
_QUEUES: Final[dict[str, tuple[tuple[int, ...], dict[str, Any]]]] = {
    "roots": ((0,), {}),
    "wide": ((0, 1, 2), {}),
    "fair": ((1,), {"fair": True}),
    "lettered": ((2,), {"dead_letter_queue": "letters"}),
    "letters": ((2,), {}),
    "doomed": ((1,), {"history_ms": 60_000}),
}


class Log:
    """One partition. Its replicas apply the same entries, and share their payload files."""

    def __init__(self, cluster: Cluster, machine: QueueMachine, files: Payloads) -> None:
        self.leader = machine
        self.files = files
        self.term = 0
        self._cluster = cluster
        self._follower = _copy(machine)
        self._pending: list[tuple[msgspec.Struct, asyncio.Future[Result] | None]] = []
        self._couriers: Couriers | None = None

    def propose(self, command: msgspec.Struct, future: asyncio.Future[Result] | None) -> None:
        if not self._pending:
            self._cluster.later(self._cluster.rng.choice([0.5, 4.0]), self._commit)
        self._pending.append((command, future))

    def _commit(self) -> None:
        pending, self._pending = self._pending, []
        results = self.apply([command for command, _ in pending])
        for (_, future), result in zip(pending, results, strict=True):
            if future is not None and not future.done():
                future.set_result(result)

    def apply(self, commands: Sequence[msgspec.Struct]) -> list[Result]:
        codec, now_ms = self.leader.codec, self._cluster.log_ms
        entry = join_items(len(commands), [codec.encode_item(1, each) for each in commands])
        results = self.leader.apply(0, now_ms, codec.decode(entry))
        self._follower.replay(0, now_ms, codec.decode(entry))
        for command, (status, body) in zip(commands, results, strict=True):
            self._cluster.counts[body["code"] if status >= 400 else type(command).__name__] += 1
        if self._couriers is not None and self.leader.workflows.usages.queues:
            self._couriers.applied(self.leader)
        return results

    def stop(self) -> None:
        self.term += 1
        if self._couriers is not None:
            self._couriers.stop()

    def elect(self) -> None:
        """Replace the leader with a replica that has installed the follower's snapshot."""
        self.stop()
        self.check()
        self.leader, self._follower = _copy(self._follower), self.leader
        # A node that lacks the other partitions' replicas takes other paths.
        node = Node(self._cluster, self, has_replicas=self._cluster.rng.random() < 0.5)
        self._couriers = Couriers(node.means())
        self._couriers.applied(self.leader)

    def check(self) -> None:
        self.leader.check_invariants()
        assert self.leader.snapshot() == self._follower.snapshot(), "the replicas differ"

    def spill(self) -> None:
        """Move the payloads to the files, and delete those that a snapshot does not need."""
        self.files |= self.leader.payloads.copy()
        newest = max(self.leader.payloads.newest, self._follower.payloads.newest)
        for machine in (self.leader, self._follower):
            machine.payloads.evict(newest)
        live = self.leader.live_payloads().sequences(0, 2**62)
        assert live == self.leader.live_payloads(self.leader.snapshot()).sequences(0, 2**62)
        self.files = {sequence: self.files[sequence] for sequence in live}


def _copy(machine: QueueMachine) -> QueueMachine:
    copy = QueueMachine(machine.partition)
    copy.restore(machine.snapshot())
    return copy


class Cluster:
    """The partitions and the metadata. A restore makes a new one."""

    def __init__(self, world: World, loop: Any, rng: random.Random, counts: Counter[str]) -> None:
        self.rng = rng
        self.counts = counts
        self.has_faults = True
        self.queues: dict[str, QueueEntry] = {}
        self.logs: list[Log] = []
        self._world = world
        self._loop = loop
        self._is_running = True

    @property
    def log_ms(self) -> int:
        return 1 + int(self._world.now)

    def bootstrap(self) -> None:
        for partition in range(PARTITIONS):
            machine = QueueMachine(partition)
            machine.set_level(0, 0, FEATURE_LEVEL)
            self.logs.append(Log(self, machine, {}))
        self.start()
        for name in _QUEUES:
            self.create_queue(name)

    def start(self) -> None:
        for log in self.logs:
            log.apply([SetClock(EPOCH_MS + self.log_ms)])
            log.elect()
        self._tick()

    def stop(self) -> None:
        self._is_running = False
        for log in self.logs:
            log.stop()

    def _tick(self) -> None:
        for log in self.logs:
            if commands := log.leader.due(self.log_ms):
                log.apply(commands)
        self.later(50.0, self._tick)

    def later(self, delay_ms: float, action: Any) -> None:
        self._loop.call_later(delay_ms / 1_000, lambda: self._is_running and action())

    def create_queue(self, name: str) -> None:
        layout, options = _QUEUES[name]
        settings = QueueSettings(visibility_ms=600, max_deliveries=100, partitions=len(layout))
        version = self.log_ms + len(self.queues)
        entry = QueueEntry(
            name, version, version, msgspec.structs.replace(settings, **options), layout
        )
        self.queues[name] = entry
        for log in self.logs:
            log.apply([configure(entry, None)])

    def delete_queue(self, name: str) -> None:
        entry = self.queues.pop(name)
        for log in self.logs:
            log.apply([Drop(name, entry.incarnation)])

    def submit(self, partition: int, command: msgspec.Struct) -> asyncio.Future[Result]:
        """Propose a command. During the faults, it may be applied never, or again much later."""
        future: asyncio.Future[Result] = self._loop.create_future()
        log, chance = self.logs[partition], self.rng.random() if self.has_faults else 1.0
        if chance >= 0.06:
            self.later(self.delay_ms(), lambda: log.propose(command, future))
        else:
            unknown = Indeterminate.status, Indeterminate("no response").body()
            self.later(TIMEOUT_MS, lambda: None if future.done() else future.set_result(unknown))
        if 0.02 <= chance < 0.12:
            delay_ms = self.rng.choice([1.0, 100.0, 1_500.0]) * self.rng.random()
            self.later(delay_ms, lambda: log.propose(command, None))
        return future

    def delay_ms(self) -> float:
        return self.rng.expovariate(1.0) * self.rng.choice([0.5, 0.5, 10.0])


class Node:
    """What the real services use of a node's partitions, registry and payloads.

    Args:
        led: the partition that the node leads in the current term, or None for all in every term.
    """

    count = PARTITIONS
    layout = Partitions.layout
    partition_for = Partitions.partition_for

    def __init__(self, cluster: Cluster, led: Log | None, *, has_replicas: bool = True) -> None:
        self.led = list(range(PARTITIONS))
        self.submit = cluster.submit
        self._cluster = cluster
        self._log = led
        self._term = led.term if led else 0
        self._has_replicas = has_replicas

    @property
    def machines(self) -> dict[int, QueueMachine]:
        logs = [log for log in self._cluster.logs if self._has_replicas or log is self._log]
        return {log.leader.partition: log.leader for log in logs}

    def means(self) -> Means:
        me = cast(Any, self)
        return Means(me, me, me, me, me, Timelines(me, me, me), lambda entry: None, {})

    def journals(self) -> Journals:
        me = cast(Any, self)
        return Journals(me, me, me, me, me, Timelines(me, me, me))

    def unix_ms(self) -> int:
        return EPOCH_MS + self._cluster.log_ms

    def require_task_records(self) -> None:
        """Do nothing, because the partitions have the newest level."""

    async def execute[Body](self, partition: int, command: Any, kind: type[Body]) -> Body:
        status, body = await self.submit(partition, command)
        if status >= 400:
            raise RemoteError(status, body)
        return as_kind(kind, body)

    async def confirm_leadership(self, partition: int) -> bool:
        await asyncio.sleep(self._cluster.delay_ms() / 1_000)
        return self._log is None or self._log.term == self._term

    async def get(self, name: str) -> QueueEntry:
        if name not in self._cluster.queues:
            raise unknown_queue(name)
        return self._cluster.queues[name]

    get_fresh = get

    async def read(self, partition: int, sequences: Sequence[int]) -> Payloads:
        await asyncio.sleep(self._cluster.delay_ms() / 1_000)
        files = self._cluster.logs[partition].files
        return {sequence: files[sequence] for sequence in sequences if sequence in files}

    async def announce_cancelled(self, deliveries: object) -> None:
        """Do nothing. A simulated worker learns of a cancellation by its next write."""
