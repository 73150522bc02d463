"""The periodic work of a partition's leader for its tasks: trimming histories, and cancellations.

A history is limited by its queue's settings, and also yields to messages: it shrinks while any of
the partition's replicas has less than a quarter of its memory or disk free. A send is refused only
at a seventeenth (send/admission.py), so the history is gone before it could block one.
"""

import asyncio
import logging
import math
from collections import defaultdict
from collections.abc import Iterable
from itertools import batched
from typing import Final

from dss.base.errors import DssError
from dss.base.heartbeats import DeliveryId
from dss.base.limits import BATCH_ITEMS_MAX, HISTORY_BYTES_DEFAULT
from dss.base.tasks import TaskSet, supervised
from dss.server.common.periodic import aligned_delay_s
from dss.server.core.queues.commands import BulkResult, SetTombstones, TrimHistory
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.receipts import message_id
from dss.server.observe.resources import Usage
from dss.server.services.metadata.view import MetadataView
from dss.server.services.queues.capacity import Capacity
from dss.server.services.queues.receive.workers import Workers
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.tasks.notifier import Notifier
from dss.server.services.queues.tasks.situations import Situations
from dss.server.services.queues.types import as_kind

log = logging.getLogger("dss.queues")

INTERVAL_S: Final = 1.0
FREE_DIVISOR: Final = 4
RECLAIM_S: Final = 30.0
"""How long trimmed entries are assumed to stay in their files. Until the next snapshot, the free
disk space does not show that they are gone.
"""
AGE_SLACK_DIVISOR: Final = 100
AGE_SLACK_MS_MAX: Final = 60_000
"""An entry can outlive `history_ms` by a hundredth, up to this long, so that one log entry deletes
many of them.
"""
LOG_EVERY_S: Final = 600.0
TOMBSTONE_RENEWAL_S: Final = 15.0
"""A tombstone lasts a minute."""
COMPLETIONS_MAX: Final = 10_000
"""How many cancelled messages may wait for their notifications."""
COMPLETIONS_AT_ONCE: Final = 64
COMPLETION_S: Final = 30.0
"""How long each of their notifications is retried."""


class Upkeep:
    """Runs the periodic work for the partitions that this node leads."""

    def __init__(
        self,
        partitions: Partitions,
        view: MetadataView,
        capacity: Capacity,
        workers: Workers,
        situations: Situations,
        notifier: Notifier,
    ) -> None:
        self._view = view
        self._situations = situations
        self._notifier = notifier
        self._incomplete = 0
        """How many cancelled messages wait for their notifications."""
        self._completing = asyncio.Semaphore(COMPLETIONS_AT_ONCE)
        self._renewed_s = -math.inf
        self._partitions = partitions
        self._capacity = capacity
        self._workers = workers
        self._reclaiming: list[tuple[float, int]] = []
        """When each recent trim for lack of disk space ends, with the bytes that it frees."""
        self._logged_s = -math.inf
        self._tasks = TaskSet()

    def start(self) -> None:
        self._tasks.spawn(self._announce_cancellations())
        self._tasks.spawn(self._trim_histories())

    def stop(self) -> None:
        self._tasks.cancel()

    def _led(self) -> list[QueueMachine]:
        machines = self._partitions.machines
        return [machines[partition] for partition in self._partitions.led if partition in machines]

    @supervised
    async def _announce_cancellations(self) -> None:
        """Repeat each cancellation until its message ends, in case its worker was unreachable."""
        while True:
            await asyncio.sleep(aligned_delay_s(INTERVAL_S))
            deliveries = [
                (queue, DeliveryId(message_id(partition, record.sequence), record.deliveries))
                for partition, machine in self._partitions.occupied.items()
                if partition in self._partitions.led
                for queue, record in machine.cancelling()
            ]
            if deliveries:
                await self._workers.announce_cancelled(deliveries)
                self._renew_tombstones()

    def _renew_tombstones(self) -> None:
        """Keep the tombstones of marked leases in the other partitions, where a retry may go."""
        now_s = asyncio.get_running_loop().time()
        if now_s < self._renewed_s + TOMBSTONE_RENEWAL_S or not self._partitions.has_table:
            return
        self._renewed_s = now_s
        for machine in self._led():
            self._copy_tombstones(machine, machine.leased_tombstones(), remove=False)

    def lift_elsewhere(self, machine: QueueMachine) -> None:
        """Remove from all partitions the tombstones that a new run has lifted in one of them.

        They would cancel the retries of that run, which may go to any partition.
        """
        self._copy_tombstones(machine, machine.take_lifted(), remove=True)

    def _copy_tombstones(
        self, machine: QueueMachine, tombstones: Iterable[tuple[str, bytes]], *, remove: bool
    ) -> None:
        """Place or remove tombstones, given as (queue, key), in the queues' other partitions."""
        if not self._partitions.has_table:
            return
        keys = defaultdict[tuple[str, int], list[bytes]](list)
        for queue, key in tombstones:
            if (entry := self._view.queues.get(queue)) is not None:
                for partition in set(self._partitions.layout(entry)) - {machine.partition}:
                    keys[queue, partition].append(key)
        for (queue, partition), all_keys in keys.items():
            for some in batched(all_keys, BATCH_ITEMS_MAX, strict=False):
                self._partitions.submit(partition, SetTombstones(queue, some, remove))

    def complete_later(self, machine: QueueMachine) -> None:
        """Notify the callers of the tasks that a partition has cancelled after the request.

        Those are the retries that meet a tombstone, and the marked tasks whose workers do not stop
        them. No request may be waiting by then, so a worker must store their results.
        """
        for queue, sequence in machine.take_cancelled():
            if self._incomplete < COMPLETIONS_MAX:
                self._incomplete += 1
                self._tasks.spawn(self._complete(queue, machine.partition, sequence))
            else:
                _log_not_notified(queue, message_id(machine.partition, sequence), "too many wait")

    async def _complete(self, queue: str, partition: int, sequence: int) -> None:
        try:
            async with self._completing:
                failure = await self._notify(queue, partition, sequence)
        except DssError as error:
            failure = error.message
        finally:
            self._incomplete -= 1
        if failure:
            _log_not_notified(queue, message_id(partition, sequence), failure)

    async def _notify(self, queue: str, partition: int, sequence: int) -> str | None:
        situation = await self._situations.of_message(queue, partition, sequence)
        message = situation.message
        entry = self._view.queues.get(queue)
        if message is None or entry is None or await self._situations.runs_again(entry, situation):
            return None
        return await self._notifier.notify_worker(queue, message, COMPLETION_S)

    @supervised
    async def _trim_histories(self) -> None:
        while True:
            await asyncio.sleep(aligned_delay_s(INTERVAL_S))
            machines = [one for one in self._led() if one.history_totals.messages]
            # After a restart, this node can lead a partition before it has the partition table,
            # without which a queue's limit cannot be divided among its partitions.
            if machines and self._partitions.has_table:
                shares = self._excess_shares()
                await asyncio.gather(*(self._trim(machine, shares) for machine in machines))

    def _excess_shares(self) -> dict[str, float]:
        """Return the share of its histories that each node needs back for messages."""
        now_s = asyncio.get_running_loop().time()
        self._reclaiming = [trim for trim in self._reclaiming if trim[0] > now_s]
        reclaiming = sum(size for _, size in self._reclaiming)
        # This node's replicas also serve as an estimate for other nodes.
        machines = self._partitions.machines.values()
        memory = max(1, sum(machine.history_totals.memory for machine in machines))
        disk = max(1, sum(machine.history_bytes for machine in machines))
        shares, disk_needed = {}, 0
        for report in self._capacity.reports():
            needed = min(disk, max(0, _shortage(report.disk) - reclaiming))
            disk_needed = max(disk_needed, needed)
            shares[report.node_id] = min(1.0, max(_shortage(report.memory) / memory, needed / disk))
        if disk_needed:
            self._reclaiming.append((now_s + RECLAIM_S, disk_needed))
        return shares

    async def _trim(self, machine: QueueMachine, shares: dict[str, float]) -> None:
        partition = machine.partition
        if partition not in self._partitions.led:
            return
        voters = self._partitions.members(partition).voters
        share = max([shares.get(voter.node_id, 0.0) for voter in voters], default=0.0)
        now_ms = machine.unix_clock.unix_ms(self._partitions.log_ms(partition))
        for queue in machine.queues_with_history():
            if share > 0:
                self._log_shortage(queue.name, max(shares, key=shares.__getitem__))
            command = _trim_command(queue, self._partitions.count, share, now_ms)
            while command is not None:
                status, body = await self._partitions.submit(partition, command)
                if status >= 400:
                    return
                result = as_kind(BulkResult, body)
                rest = TrimHistory(queue.name, command.until_ms, result.until)
                command = rest if result.more else None

    def _log_shortage(self, queue: str, node_id: str) -> None:
        now_s = asyncio.get_running_loop().time()
        if now_s >= self._logged_s + LOG_EVERY_S:
            self._logged_s = now_s
            log.warning(
                "deleting the oldest entries of histories early, as in queue %r: %s has less than "
                "a quarter of its memory or disk for messages left", queue, node_id,
            )  # fmt: skip


def _log_not_notified(queue: str, message: str, reason: str) -> None:
    log.warning(
        "queue %r: the callers of cancelled message %s were not notified. Cancel it again to "
        "notify them: %s", queue, message, reason,
    )  # fmt: skip


def _shortage(usage: Usage) -> int:
    return max(0, usage.capacity // FREE_DIVISOR - usage.free)


def _trim_command(queue: Queue, partitions: int, share: float, now_ms: int) -> TrimHistory | None:
    """Return the command that brings a history within its limits, or None if it is."""
    settings, history = queue.settings, queue.history
    if not history:  # The queue was deleted meanwhile.
        return None
    if settings.history_ms is None:
        return TrimHistory(queue.name, size=history.size)
    max_bytes = settings.history_max_bytes or HISTORY_BYTES_DEFAULT
    limit = max_bytes // (settings.partitions or partitions)
    excess = max(history.size - limit, math.ceil(share * history.size))
    until_ms = max(0, now_ms - settings.history_ms)
    slack_ms = min(settings.history_ms // AGE_SLACK_DIVISOR, AGE_SLACK_MS_MAX)
    if excess <= 0 and (history.oldest_end_ms() or now_ms) > until_ms - slack_ms:
        return None
    # The command does not count the entries' errors, which are part of the excess.
    size = math.ceil(excess * history.entries_size / history.size)
    return TrimHistory(queue.name, until_ms, size)
