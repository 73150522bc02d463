"""Reconciliation: making each partition's queues match the queue definitions in the metadata.

Creating, changing or deleting a queue updates every partition immediately (registry.py). In case a
partition misses that update, its leader also reconciles it.

A queue is dropped only if the metadata records its deletion. If the metadata has never heard of a
queue, the lock nodes' data was reverted, and this node stops to protect the queue's messages.

A partition refuses to create a queue that it may have dropped, because the leader's metadata could
be outdated. The leader then refreshes its metadata, and retries if the queue still exists.

A comparison reads every queue of every partition. It is therefore skipped while neither side has
changed, and a series of changes shares one (QUEUES_PER_S).
"""

import asyncio
import contextlib
from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import Final
from weakref import WeakKeyDictionary

from dss.base.errors import ConfigProblem
from dss.base.tasks import TaskSet, supervised
from dss.server.common.periodic import aligned_delay_s
from dss.server.core.machine import Result
from dss.server.core.metadata.commands import QueueEntry, State
from dss.server.core.queues.commands import Configure, Drop
from dss.server.core.queues.machine import QueueMachine
from dss.server.services.metadata.view import MetadataView
from dss.server.services.queues.replicas.partitions import Partitions

INTERVAL_S: Final = 5.0
"""How often the partitions are reconciled if neither the metadata nor a leadership changes."""
COMMANDS_MAX: Final = 100
"""The most commands that are in flight for one partition."""
QUEUES_PER_S: Final = 500
"""Changes of the metadata start comparisons of at most this many queues per second. Otherwise the
time for creating many queues would be quadratic.
"""

_Versions = tuple[int, int]
"""The version of the metadata, and a partition's `definition_changes`."""


class Reconciler:
    """Reconciles the partitions that this node leads, one per event-loop iteration."""

    def __init__(self, view: MetadataView, partitions: Partitions) -> None:
        self._view = view
        self._partitions = partitions
        self._due = asyncio.Event()
        self._in_flight: dict[int, asyncio.Future[list[Result]]] = {}
        self._known_drops: dict[int, int] = {}
        """`Configure.drops` for each partition."""
        self._reconciled = WeakKeyDictionary[QueueMachine, _Versions]()
        """When each partition last needed no command."""
        self._known = WeakKeyDictionary[QueueMachine, _Versions]()
        """When each partition last had no queue that the metadata does not know."""
        self._paused_until_s = 0.0
        self._tasks = TaskSet()

    def start(self) -> None:
        self._view.on_change(self._schedule)
        self._partitions.on_lead = self._due.set
        self._tasks.spawn(self._run())

    def stop(self) -> None:
        self._tasks.cancel()

    def _schedule(self) -> None:
        """Start a pass now, or after a pause if the previous change has just started one."""
        if not self._tasks.is_running("pause"):
            self._tasks.spawn(self._start_after_pause(), "pause")

    async def _start_after_pause(self) -> None:
        clock = asyncio.get_running_loop().time
        await asyncio.sleep(self._paused_until_s - clock())
        self._paused_until_s = clock() + len(self._view.queues) / QUEUES_PER_S
        self._due.set()

    def _versions(self, machine: QueueMachine) -> _Versions:
        return self._view.version, machine.definition_changes

    @supervised
    async def _run(self) -> None:
        while True:
            self._due.clear()
            for partition in list(self._partitions.led):
                if partition in self._partitions.led and partition not in self._in_flight:
                    self._reconcile(partition)
                    await asyncio.sleep(0)
            if not self._tasks.is_running("unknown-queues"):
                self._tasks.spawn(self._check_unknown_queues(), "unknown-queues")
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(aligned_delay_s(INTERVAL_S)):
                    await self._due.wait()

    async def _check_unknown_queues(self) -> None:
        view, suspects = self._view, set()
        for machine in list(self._partitions.machines.values()) if view.is_current else ():
            if self._known.get(machine) == self._versions(machine):
                continue
            here = ((name, numbers[0]) for name, numbers in machine.queues().items())
            if unknown := {queue for queue in here if is_unknown(view.state, view.queues, *queue)}:
                suspects |= unknown
            else:
                self._known[machine] = self._versions(machine)
            await asyncio.sleep(0)
        # This node's copy of the metadata may merely be older than the queue.
        if suspects and await view.refresh():
            lost = sorted(
                queue for queue in suspects if is_unknown(view.state, view.queues, *queue)
            )
            if lost:
                view.on_reverted(
                    ConfigProblem(
                        f"this node has the queue {lost[0][0]!r}, which the lock nodes never "
                        "recorded, so their data is an older copy. Put their latest data "
                        "directories back. If those are lost, stop all nodes, and run dss recover"
                    )
                )

    def _reconcile(self, partition: int) -> None:
        view, machine = self._view, self._partitions.machines[partition]
        if self._reconciled.get(machine) == self._versions(machine):
            return
        drops = self._known_drops.get(partition, 0)
        commands = islice(reconcile_commands(view.state, view.queues, machine, drops), COMMANDS_MAX)
        if pending := [self._partitions.submit(partition, command) for command in commands]:
            results = self._in_flight[partition] = asyncio.gather(*pending)
            results.add_done_callback(partial(self._on_done, partition))
        else:
            self._reconciled[machine] = self._versions(machine)

    def _on_done(self, partition: int, results: asyncio.Future[list[Result]]) -> None:
        """Continue with the partition's remaining commands, unless it has refused all of these."""
        del self._in_flight[partition]
        if results.cancelled() or results.exception() is not None:
            return
        statuses = {status for status, _ in results.result()}
        if min(statuses) < 400:
            if len(results.result()) == COMMANDS_MAX:
                self._due.set()
            else:
                self._schedule()  # The metadata may have changed while the commands were in flight.
        if 404 in statuses and not self._tasks.is_running("drops"):
            self._tasks.spawn(self._learn_drops(), "drops")

    async def _learn_drops(self) -> None:
        drops = {number: machine.drops for number, machine in self._partitions.machines.items()}
        if await self._view.refresh():
            self._known_drops = drops
            self._due.set()


def is_deleted(state: State, queues: dict[str, QueueEntry], name: str, incarnation: int) -> bool:
    """Return True if the metadata shows that a queue was deleted. `queues` indexes `state`."""
    if name in queues and queues[name].incarnation == incarnation:
        return False
    if state.deletions is None:  # Metadata without an installation id records no deletions.
        return bool(state.table) and incarnation <= state.version
    return incarnation in state.deletions


def is_unknown(state: State, queues: dict[str, QueueEntry], name: str, incarnation: int) -> bool:
    """Return True if the metadata neither lists a queue, nor shows that it was deleted."""
    is_listed = name in queues and queues[name].incarnation == incarnation
    return not is_listed and not is_deleted(state, queues, name, incarnation)


def reconcile_commands(
    state: State, queues: dict[str, QueueEntry], machine: QueueMachine, drops: int = 0
) -> Iterator[Configure | Drop]:
    """Yield the commands that make a partition's queues match the metadata, which may be stale."""
    here = machine.queues()
    for name, (incarnation, _) in here.items():
        if is_deleted(state, queues, name, incarnation):
            yield Drop(name, incarnation)
    for name, entry in queues.items():
        if here.get(name, (0, 0)) < (entry.incarnation, entry.version):
            yield configure(entry, drops)


def submit_configure(
    partitions: Partitions, partition: int, entry: QueueEntry
) -> asyncio.Future[Result]:
    return partitions.submit(partition, configure(entry))


def configure(entry: QueueEntry, drops: int | None = 0) -> Configure:
    """Return the command that creates or updates a queue in a partition, from its definition."""
    home = entry.layout[0] if entry.settings.has_flow_control else None
    return Configure(entry.name, entry.incarnation, entry.version, entry.settings, home, drops)
