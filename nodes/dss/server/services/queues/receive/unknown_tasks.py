"""Hands a task that a worker has deferred as unknown to a worker that knows it.

While a partition has such messages, its leader offers their tasks to all nodes at intervals. A
receive whose worker knows an offered task asks the leader for it. The leader proposes `Promote`
directly before that receive's command, so that no other worker gets the message in between.
"""

import asyncio
from collections.abc import Iterable, Iterator
from typing import Final

import msgspec

from dss.base.tasks import TaskSet, supervised
from dss.server.core.queues.commands import Promote
from dss.server.core.queues.index import MessageIndex
from dss.server.core.queues.records import DELAYED
from dss.server.core.queues.search import Filter, search_step
from dss.server.services.queues.polls import Polls
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Transport

OFFER: Final = "queue.unknown_tasks"
OFFER_INTERVAL_S: Final = 0.25
SEARCHES_MAX: Final = 64
"""How many unfinished searches of one partition keep their position until the next offer."""

_decode = msgspec.msgpack.Decoder(tuple[str, int, set[int]]).decode


class UnknownTasks:
    """Makes the offers of the partitions that this node leads, and stores those of all nodes."""

    def __init__(self, transport: Transport, partitions: Partitions, polls: Polls, me: str) -> None:
        self._transport = transport
        self._partitions = partitions
        self._polls = polls
        self._me = me
        self.offers: dict[str, dict[int, tuple[str, set[int]]]] = {}
        """The leader and the task hashes, by queue and partition."""
        self._searches: dict[tuple[str, int], dict[frozenset[int], int | None]] = {}
        """The position of the search for each set of tasks. A search that has ended restarts only
        with the next offer, so a message that keeps returning causes no busy loop.
        """
        self._tasks = TaskSet()

    def start(self) -> None:
        self._transport.on_cast(OFFER, lambda peer, body: self._store(peer.node_id, *_decode(body)))

    def stop(self) -> None:
        self._tasks.cancel()

    def watch(self, queue: str, partition: int) -> None:
        """Start making offers if the partition has deferred tasks."""
        if self._index(queue, partition) and (queue, partition) not in self._searches:
            self._searches[queue, partition] = {}
            self._tasks.spawn(self._offer(queue, partition))

    def _index(self, name: str, partition: int) -> MessageIndex | None:
        machine = self._partitions.machines.get(partition)
        queue = None if machine is None else machine.queue(name)
        if queue is None or not queue.messages.failures.unknown_tasks:
            return None
        is_due = partition in self._partitions.led and queue.messages.counts[DELAYED]
        return queue.messages if is_due else None

    @supervised
    async def _offer(self, queue: str, partition: int) -> None:
        while True:
            index, searches = self._index(queue, partition), self._searches[queue, partition]
            tasks = set(index.failures.unknown_tasks.values() if index else ())
            for node in self._polls.others():
                self._transport.cast(node, OFFER, msgspec.msgpack.encode((queue, partition, tasks)))
            self._store(self._me, queue, partition, tasks)
            if not index:
                del self._searches[queue, partition]
                return
            unfinished = [item for item in searches.items() if item[1] is not None]
            self._searches[queue, partition] = dict(unfinished[-SEARCHES_MAX:])
            await asyncio.sleep(OFFER_INTERVAL_S)

    def _store(self, node: str, queue: str, partition: int, tasks: set[int]) -> None:
        offers = self.offers.setdefault(queue, {})
        offers[partition] = node, tasks
        if tasks:
            self._polls.wake_for_tasks(queue, tasks)
        else:
            del offers[partition]
            if not offers:
                del self.offers[queue]

    def matches(
        self, queue: str, known: Iterable[int]
    ) -> Iterator[tuple[str, int, frozenset[int]]]:
        """Yield each (leader, partition, tasks) to ask for, until the caller has got messages."""
        for partition, (node, tasks) in list(self.offers.get(queue, {}).items()):
            if wanted := frozenset(tasks.intersection(known)):
                yield node, partition, wanted
                tasks -= wanted

    def promote(self, queue: str, partition: int, tasks: frozenset[int], limit: int) -> int:
        """Propose to end the delay of up to `limit` messages of `tasks`. Return their number."""
        index, searches = self._index(queue, partition), self._searches.get((queue, partition))
        if not index or searches is None or (after := searches.get(tasks, 0)) is None:
            return 0
        found, searches[tasks] = search_step(index, Filter(unknown_tasks=tasks), after, limit)
        if found:
            self._partitions.submit(partition, Promote(queue, tuple(one.sequence for one in found)))
        return len(found)
