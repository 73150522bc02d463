"""Background maintenance: dropping excess dead letters and deleting unused queues.

This enforces the queue settings `max_dead_letters` and `expires_ms`, and skips queues that have
neither. So that only one node does the work, it runs on the leader of queue partition number 0.
While most replicas of that partition are down, the leader of the next partition takes over.

Both jobs continue while nodes are down, and then delete too little rather than too much:

* Dead letters count only in the partitions whose leaders respond.
* A node that does not respond may have served any queue until it lost contact with all the others.
  After that it can serve only partitions that it leads, so no queue expires unless the responding
  nodes lead all partitions.

Celery's `worker_direct` leaves a queue for every worker name. Such a queue expires without any
setting, but only while it is empty, and Celery's clients create it again when they need it. All
nodes first stop accepting sends to it, so that a send cannot succeed just before the deletion.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable
from heapq import nlargest
from itertools import batched
from operator import itemgetter
from typing import Final

from dss.base.errors import DssError
from dss.base.limits import BATCH_ITEMS_MAX, QUEUE_EXPIRES_MS_MIN, QUEUE_LENGTH_MAX
from dss.base.names import is_direct_queue
from dss.base.tasks import TaskSet, supervised
from dss.server.common.periodic import aligned_delay_s
from dss.server.core.metadata.commands import QueueEntry
from dss.server.core.queues.commands import DropDead, QueueSettings
from dss.server.services.metadata.view import MetadataView
from dss.server.services.queues.fences import SendFences
from dss.server.services.queues.registry import Registry
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Peer, Transport
from dss.server.transport.rpc import Method

log = logging.getLogger("dss.queues")

INTERVAL_S: Final = 1.0
EXPIRY_INTERVAL_S: Final = QUEUE_EXPIRES_MS_MIN / 1_000 / 6
DROPS_MAX: Final = 5_000
"""The maximum number of dead letters dropped from one queue in one pass."""

DeadLetterAge = tuple[int, int]
"""A dead letter, as (milliseconds since it was dead-lettered, sequence number)."""
DeadLetterSummary = dict[int, tuple[int, list[DeadLetterAge]]]
"""For each partition, its total number of dead letters and a list of the oldest ones."""
Contacts = tuple[list[int], dict[str, int]]
"""The partitions that a node leads, and the milliseconds since it was connected to each peer."""

OLDEST_DEAD: Final = Method[tuple[str, int], DeadLetterSummary]("queue.deaths")
UNUSED: Final = Method[list[str], list[int]]("queue.unused")
FENCE: Final = Method[tuple[str, int], bool]("queue.fence")
CONTACTS: Final = Method[None, Contacts]("queue.contacts")


def _expires_if_empty(entry: QueueEntry) -> bool:
    """Return True for a direct queue of a Celery worker, unless it has settings to preserve."""
    settings = entry.settings
    return is_direct_queue(entry.name) and settings == QueueSettings(partitions=settings.partitions)


def _may_expire(entry: QueueEntry) -> bool:
    return entry.settings.expires_ms is not None or _expires_if_empty(entry)


class Maintenance:
    """Drops excess dead letters (`max_dead_letters`) and deletes idle queues (`expires_ms`).

    Args:
        others: returns the ids of the other queue nodes.
    """

    def __init__(
        self,
        transport: Transport,
        partitions: Partitions,
        view: MetadataView,
        registry: Registry,
        fences: SendFences,
        others: Callable[[], list[str]],
    ) -> None:
        self._transport = transport
        self._partitions = partitions
        self._view = view
        self._registry = registry
        self._others = others
        self._started_s = self._expiry_checked_s = 0.0
        self._used: dict[str, tuple[int, float]] = {}
        """Maps each queue that has `expires_ms` to (settings version, time of last use on this
        node).

        A new settings version also counts as a use, so a queue that was just created or changed
        does not expire.
        """
        self._fences = fences
        self._seen_s: dict[str, float] = {}
        """When this node was last connected to each other queue node."""
        self._tasks = TaskSet()

    def start(self) -> None:
        OLDEST_DEAD.serve(self._transport, lambda _, request: self._oldest_dead(*request))
        UNUSED.serve(self._transport, lambda _, names: self._unused_ms(names))
        FENCE.serve(self._transport, lambda _, request: self._fence(*request))
        CONTACTS.serve(self._transport, self._on_contacts)
        self._transport.on_link(self._on_link)
        self._view.on_change(self._view_changed)
        self._started_s = self._expiry_checked_s = asyncio.get_running_loop().time()
        self._view_changed()
        self._tasks.spawn(self._run())

    def stop(self) -> None:
        self._tasks.cancel()

    async def touch(self, name: str) -> None:
        """Reset the queue's idle timer. Raise the errors of `Registry.get` if it does not exist."""
        self.used(await self._registry.get(name))

    def used(self, entry: QueueEntry) -> None:
        """Reset the queue's idle timer, because a client has used the queue."""
        if _may_expire(entry):
            self._used[entry.name] = entry.version, asyncio.get_running_loop().time()

    def before_send(self, entry: QueueEntry) -> None:
        """Reset the queue's idle timer. Raise Unavailable if the queue's sends are fenced."""
        self.used(entry)
        if self._fences.active:
            self._fences.check(entry)

    def _view_changed(self) -> None:
        queues = self._view.queues
        for name in [name for name in self._used if name not in queues]:
            del self._used[name]
        for entry in queues.values():
            if self._used.get(entry.name, (0, 0.0))[0] < entry.version:
                self.used(entry)

    @supervised
    async def _run(self) -> None:
        while True:
            await asyncio.sleep(aligned_delay_s(INTERVAL_S))
            self._update_seen()
            if not self._is_responsible():
                continue
            for entry in list(self._view.queues.values()):
                if entry.settings.max_dead_letters < QUEUE_LENGTH_MAX:
                    await self._drop_letters(entry)
                    await asyncio.sleep(0)
            now_s = asyncio.get_running_loop().time()
            if now_s - self._expiry_checked_s >= EXPIRY_INTERVAL_S:
                self._expiry_checked_s = now_s
                await self._expire()

    def _is_responsible(self) -> bool:
        """Return True if this node leads the first partition that can have a leader."""
        down = {node for node in self._others() if self._transport.peer(node) is None}
        for partition, row in enumerate(self._view.table):
            if partition in self._partitions.led:
                return True
            if 2 * len(down.intersection(row.nodes)) < len(row.nodes):
                break
        return False

    # --- dead letters --------------------------------------------------------------------

    async def _drop_letters(self, entry: QueueEntry) -> None:
        """Drop the queue's oldest dead letters in excess of `max_dead_letters`."""
        machines = self._partitions.machines
        held = sum(machine.dead(entry.name) for machine in machines.values())
        bound = entry.settings.max_dead_letters
        is_known = self._partitions.has_all or not entry.layout
        if is_known and held * self._partitions.count <= bound * len(machines):
            return
        leaders, request = self._partitions.leaders(), (entry.name, DROPS_MAX)
        responses, _ = await OLDEST_DEAD.call_each(self._transport, leaders, request)
        summary = self._oldest_dead(entry.name, DROPS_MAX)
        for response in responses.values():
            summary |= response
        excess = sum(count for count, _ in summary.values()) - bound
        if excess <= 0:
            return
        old = nlargest(
            min(excess, DROPS_MAX),
            ((dead_ms, partition, at) for partition, (_, some) in summary.items()
             for dead_ms, at in some),
            key=itemgetter(0),  # Ties keep the order in which they were dead-lettered.
        )  # fmt: skip
        log.info(
            "queue %r: dropping %d dead letters beyond the limit of %d", entry.name, len(old), bound
        )
        await self._drop(entry.name, old)

    async def _drop(self, queue: str, old: Iterable[tuple[int, int, int]]) -> None:
        sequences: dict[int, list[int]] = {}
        for _, partition, sequence in old:
            sequences.setdefault(partition, []).append(sequence)
        for partition, selected in sequences.items():
            for some in batched(selected, BATCH_ITEMS_MAX, strict=False):
                await self._partitions.submit(partition, DropDead(queue, some))

    def _oldest_dead(self, queue: str, count: int) -> DeadLetterSummary:
        """Return each partition's number of dead letters, and its `count` oldest dead letters.

        Only the partitions that this node leads are included.
        """
        found: DeadLetterSummary = {}
        for partition in self._partitions.led:
            machine = self._partitions.machines[partition]
            log_ms = self._partitions.log_ms(partition)
            ages = [(log_ms - died_ms, at) for died_ms, at in machine.oldest_dead(queue, count)]
            found[partition] = machine.dead(queue), ages
        return found

    # --- unused queues -------------------------------------------------------------------

    async def _expire(self) -> None:
        entries = [entry for entry in self._view.queues.values() if _may_expire(entry)]
        if not entries:
            return
        names = [entry.name for entry in entries]
        responses, _ = await UNUSED.call_each(self._transport, self._others(), names)
        absent = await self._absent_ms(list(responses))
        unused = [self._unused_ms(names), *responses.values()]
        unused += [[absent_ms] * len(names) for absent_ms in absent]
        for entry, ages_ms in zip(entries, zip(*unused, strict=True), strict=True):
            if min(ages_ms) < (entry.settings.expires_ms or QUEUE_EXPIRES_MS_MIN):
                continue
            if not _expires_if_empty(entry) or await self._fence_all(entry, list(responses)):
                await self._expire_one(entry, min(ages_ms))

    async def _fence_all(self, entry: QueueEntry, nodes: list[str]) -> bool:
        """Stop all sends to a queue, and return True if it is still empty and unused."""
        if not await self._view.refresh():  # Without the lock nodes, the deletion would fail.
            return False
        request = entry.name, entry.version
        responses, _ = await FENCE.call_each(self._transport, nodes, request)
        return sum(responses.values()) == len(nodes) and self._fence(*request)

    def _fence(self, name: str, version: int) -> bool:
        if name not in self._used or self._unused_ms([name])[0] < QUEUE_EXPIRES_MS_MIN:
            return False
        self._fences.set(name, version, "is unused and being deleted")
        return True

    async def _absent_ms(self, present: list[str]) -> list[int]:
        """Return durations whose minimum is the time since an absent node could serve a queue.

        A peer that a node has never seen needs no entry, as `_unused_ms` is capped at the uptime.
        """
        responses, _ = await CONTACTS.call_each(self._transport, present, None)
        if len(responses) < len(present):
            return [0]  # Any queue may have been used through a node that did not respond.
        contacts = [self._contacts(), *responses.values()]
        if set(self._others()).difference(present):
            led = {partition for partitions, _ in contacts for partition in partitions}
            if len(led) < self._partitions.count:
                return [0]
        return [ms for _, ages in contacts for node, ms in ages.items() if node not in present]

    def _update_seen(self) -> None:
        connected = filter(self._transport.peer, self._others())
        self._seen_s |= dict.fromkeys(connected, asyncio.get_running_loop().time())

    def _on_link(self, node_id: str, up: bool, reason: str) -> None:
        if node_id in self._seen_s or node_id in self._others():
            self._seen_s[node_id] = asyncio.get_running_loop().time()

    def _contacts(self) -> Contacts:
        self._update_seen()
        now_s = asyncio.get_running_loop().time()
        ages_ms = {node: round(1_000 * (now_s - at_s)) for node, at_s in self._seen_s.items()}
        return self._partitions.led, ages_ms

    def _on_contacts(self, peer: Peer, _: None) -> Contacts:
        led, ages_ms = self._contacts()
        ages_ms.pop(peer.node_id, None)  # The caller is not absent.
        return led, ages_ms

    async def _expire_one(self, entry: QueueEntry, unused_ms: int) -> None:
        try:
            await self._registry.expire(entry)
        except DssError as error:
            log.info("could not delete unused queue %r: %s", entry.name, error.message)
        else:
            seconds = unused_ms // 1_000
            log.info("queue %r was deleted: unused for %d s", entry.name, seconds)

    def _unused_ms(self, names: list[str]) -> list[int]:
        """Return how long each queue has been unused on this node, capped at the node's uptime."""
        now_s = asyncio.get_running_loop().time()
        never, machines = (0, self._started_s), self._partitions.machines.values()
        for entry in filter(None, map(self._view.queues.get, names)):
            is_needed = _expires_if_empty(entry) and any(one.counts(entry.name) for one in machines)
            is_needed = is_needed or any(one.schedules.count(entry.name) for one in machines)
            # Deleting a queue would delete its results before their TTL.
            if is_needed or any(one.has_results(entry.name) for one in machines):
                self.used(entry)
        return [round(1_000 * (now_s - self._used.get(name, never)[1])) for name in names]
