"""Reconciliation: making each partition's queues match the queue definitions in the metadata.

Creating, changing or deleting a queue updates every partition immediately (registry.py). In case a
partition misses that update, its leader also reconciles it.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from functools import partial
from itertools import islice
from typing import Final

from dss.base.tasks import TaskSet
from dss.core.machine import Result
from dss.core.metadata.commands import QueueEntry
from dss.core.queues.commands import Configure, Drop
from dss.core.queues.machine import QueueMachine
from dss.services.metadata.view import MetadataView
from dss.services.queues.replicas.partitions import Partitions

INTERVAL_S: Final = 5.0
"""How often the partitions are reconciled if neither the metadata nor a leadership changes."""
COMMANDS_MAX: Final = 100
"""The most commands that are in flight for one partition."""


class Reconciler:
    """Reconciles the partitions that this node leads, one per event-loop iteration."""

    def __init__(self, view: MetadataView, partitions: Partitions) -> None:
        self._view = view
        self._partitions = partitions
        self._due = asyncio.Event()
        self._in_flight: dict[int, asyncio.Future[list[Result]]] = {}
        self._tasks = TaskSet()

    def start(self) -> None:
        self._view.on_change(self._due.set)
        self._partitions.on_lead = self._due.set
        self._tasks.spawn(self._run())

    def stop(self) -> None:
        self._tasks.cancel()

    async def _run(self) -> None:
        while True:
            self._due.clear()
            for partition in list(self._partitions.led):
                if partition in self._partitions.led and partition not in self._in_flight:
                    self._reconcile(partition)
                    await asyncio.sleep(0)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(INTERVAL_S):
                    await self._due.wait()

    def _reconcile(self, partition: int) -> None:
        view, machine = self._view, self._partitions.machines[partition]
        commands = islice(reconcile_commands(view.queues, view.version, machine), COMMANDS_MAX)
        if pending := [self._partitions.submit(partition, command) for command in commands]:
            results = self._in_flight[partition] = asyncio.gather(*pending)
            results.add_done_callback(partial(self._on_done, partition))

    def _on_done(self, partition: int, results: asyncio.Future[list[Result]]) -> None:
        """Continue with the partition's remaining commands, unless it has refused all of these."""
        del self._in_flight[partition]
        if results.cancelled() or results.exception() is not None:
            return
        if any(status < 400 for status, _ in results.result()):
            self._due.set()


def reconcile_commands(
    queues: dict[str, QueueEntry], version: int, machine: QueueMachine
) -> Iterator[Configure | Drop]:
    """Yield the commands that make a partition's queues match the definitions in `queues`.

    `queues` comes from the cluster metadata at `version`. If the partition has a queue that is not
    in `queues`, that queue is dropped. The exception is a queue whose definition is newer than
    `version`: it may have been created after the metadata was read.
    """
    here = machine.queues()
    for name, entry in queues.items():
        if here.get(name, (0, 0)) < (entry.incarnation, entry.version):
            yield configure(entry)
    for name, (incarnation, configured) in here.items():
        if name not in queues and configured <= version:
            yield Drop(name, incarnation)


def configure(entry: QueueEntry) -> Configure:
    """Return the command that creates or updates a queue in a partition, from its definition."""
    home = entry.layout[0] if entry.settings.has_flow_control else None
    return Configure(entry.name, entry.incarnation, entry.version, entry.settings, home)
