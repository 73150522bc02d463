"""Completes leased messages whose payloads are in files, which a state machine cannot read."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Final

from dss.base.ids import partition_group
from dss.server.core.payloads import Payloads
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.receipts import message_id
from dss.server.core.queues.receives import with_payload
from dss.server.engine.ports import Consensus
from dss.server.services.queues.read_ahead import ReadAhead
from dss.server.services.queues.types import Leased

log = logging.getLogger("dss.queues")

READS_MAX: Final = 2
"""How many reads of a partition run at once. All receives that wait meanwhile share the next one.

The engine starts one read per event-loop iteration. On a busy node, a read for each of many
consumers would outlast the receive's deadline, and their messages would be leased again and again.
"""


class PayloadLoader:
    """Reads payloads through this node's replicas.

    Attributes:
        unreadable: how many leased messages could not be delivered for lack of a payload.
    """

    def __init__(self, consensus: Consensus, machines: Mapping[int, QueueMachine]) -> None:
        self._consensus = consensus
        self._machines = machines
        self._ahead = ReadAhead(self.read)
        self._slots = defaultdict[int, asyncio.Semaphore](lambda: asyncio.Semaphore(READS_MAX))
        self._next: dict[int, tuple[list[int], asyncio.Task[Payloads]]] = {}
        """The sequence numbers and the task of each partition's read that has not started."""
        self.unreadable = 0

    def stop(self) -> None:
        self._ahead.stop()

    async def read(self, partition: int, sequences: Sequence[int]) -> Payloads:
        """Return the payloads of messages. See `Consensus.read_payloads`."""
        return await self._consensus.read_payloads(partition_group(partition), sequences)

    async def _read_shared(self, partition: int, sequences: list[int]) -> Payloads:
        if not self._slots[partition].locked():
            async with self._slots[partition]:
                return await self.read(partition, sequences)
        if partition not in self._next:
            self._next[partition] = [], asyncio.create_task(self._read_next(partition))
        wanted, task = self._next[partition]
        wanted += sequences
        found = await asyncio.shield(task)
        return {each: found[each] for each in sequences if each in found}

    async def _read_next(self, partition: int) -> Payloads:
        async with self._slots[partition]:
            wanted, _ = self._next.pop(partition)
            return await self.read(partition, sorted(set(wanted)))

    async def complete(self, queue: str, leased: Sequence[Leased]) -> list[Leased]:
        """Return `leased` with all payloads, omitting any message whose payload is unreadable.

        Such a message stays leased. Its expired leases eventually use up its attempts, so it
        becomes a dead letter instead of blocking its queue.
        """
        wanted: dict[int, list[int]] = {}
        for one in leased:
            if one.delivered.on_disk is not None:
                wanted.setdefault(one.partition, []).append(one.delivered.sequence)
        found: dict[int, Payloads] = {}
        for partition, sequences in wanted.items():
            payloads = found[partition] = self._ahead.take(partition, queue, sequences)
            if unread := [each for each in sequences if each not in payloads]:
                payloads |= await self._read_shared(partition, unread)
            if (machine := self._machines.get(partition)) is not None:
                self._ahead.advance(machine, queue, len(leased))
        complete, missing = [], []
        for one in leased:
            if one.delivered.on_disk is None:
                complete.append(one)
            elif (payload := found[one.partition].get(one.delivered.sequence)) is not None:
                complete.append(Leased(one.partition, with_payload(one.delivered, payload)))
            else:
                missing.append(message_id(one.partition, one.delivered.sequence))
        if missing:
            self.unreadable += len(missing)
            log.error(
                "queue %r: %d messages, from %s on, were not delivered, because no replica "
                "supplied an intact payload. They are retried after their visibility timeout",
                queue,
                len(missing),
                missing[0],
            )
        return complete


def is_complete(leased: Sequence[Leased]) -> bool:
    """Return True if no message's payload still has to be read."""
    return not any([one.delivered.on_disk for one in leased])  # noqa: C419 - faster
