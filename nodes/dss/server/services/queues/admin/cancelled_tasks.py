"""Finds out which of many tasks a queue records as cancelled, with one request per partition."""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final, NamedTuple

from dss.base.errors import Unavailable
from dss.server.core.payloads import Payloads
from dss.server.core.queues.endings import CANCELLED
from dss.server.core.queues.records import LEASED
from dss.server.core.queues.task_lookup import Found, Unread, look_up
from dss.server.services.queues.payloads import PayloadLoader
from dss.server.services.queues.replicas.leader_reads import read_on_leader
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

LOOKUPS_AT_ONCE: Final = 50
"""How many lookups run before the event loop does."""
PAGES_MAX: Final = 64
"""How many pages of records a request keeps in memory, which takes about 4 MiB."""

Subject = bytes | int
"""A task's key, or the sequence number of a message without one."""


class _Latest(NamedTuple):
    """A task's newest message in one partition."""

    rank: tuple[int, ...]
    cancelled_at_ms: int | None


_Response = list[_Latest | None] | None
FIND_CANCELLED: Final = Method[tuple[str, int, list[Subject]], _Response](
    "queue.find_cancelled", 10_000
)
"""Takes (queue, partition, subjects). The response is None from a node that is no leader."""


class CancelledTasks:
    """Reads the partitions' leaders, and serves those reads for peers."""

    def __init__(
        self, transport: Transport, partitions: Partitions, payloads: PayloadLoader
    ) -> None:
        self._transport = transport
        self._partitions = partitions
        self._payloads = payloads

    def start(self) -> None:
        FIND_CANCELLED.serve(self._transport, lambda _, request: self._find_as_leader(*request))

    async def among(
        self, queue: str, subjects: Mapping[int, Sequence[Subject]]
    ) -> dict[tuple[int, int] | bytes, int]:
        """Return the Unix time of each cancellation, by key or by (partition, sequence number).

        Args:
            subjects: what to look up in each partition.
        """
        reads = [self._find(queue, partition, list(some)) for partition, some in subjects.items()]
        latest: dict[tuple[int, int] | bytes, _Latest] = {}
        for partition, response in zip(subjects, await asyncio.gather(*reads), strict=True):
            for subject, found in zip(subjects[partition], response, strict=True):
                name = subject if isinstance(subject, bytes) else (partition, subject)
                if found is not None and (name not in latest or found.rank > latest[name].rank):
                    latest[name] = found
        return {
            name: found.cancelled_at_ms for name, found in latest.items() if found.cancelled_at_ms
        }

    async def _find(
        self, queue: str, partition: int, subjects: list[Subject]
    ) -> list[_Latest | None]:
        request = queue, partition, subjects
        response = await read_on_leader(
            self._partitions,
            partition,
            lambda: self._find_as_leader(*request),
            lambda node: FIND_CANCELLED.call(self._transport, node, request),
        )
        if response is None:
            raise _unavailable(partition)
        return response

    async def _find_as_leader(
        self, queue: str, partition: int, subjects: list[Subject]
    ) -> _Response:
        partitions = self._partitions
        if partition not in partitions.led or not await partitions.confirm_leadership(partition):
            return None
        pages: Payloads = {}
        response: list[_Latest | None] = []
        for count, subject in enumerate(subjects, 1):
            found = await self._look_up(queue, partition, subject, pages)
            response.append(_Latest(found.rank, self._cancelled_at_ms(found)) if found else None)
            if len(pages) > PAGES_MAX:
                pages.clear()
            if count % LOOKUPS_AT_ONCE == 0:
                await asyncio.sleep(0)
        return response

    async def _look_up(
        self, queue: str, partition: int, subject: Subject, pages: Payloads
    ) -> Found | None:
        """Look a task up in this node's replica, and add the pages that it reads to `pages`."""
        requested: set[int] = set()
        while (machine := self._partitions.machines.get(partition)) is not None:
            found = look_up(machine, queue, subject, self._partitions.unix_ms(), pages)
            if not isinstance(found, Unread):
                return found
            if requested.issuperset(found.sequences):
                break
            requested.update(found.sequences)
            pages |= await self._payloads.read(partition, list(found.sequences))
        raise _unavailable(partition)

    def _cancelled_at_ms(self, found: Found) -> int | None:
        row = found.row
        if row is not None and row.state == LEASED and row.outcome == CANCELLED:
            return self._partitions.unix_ms()  # Its worker has not stopped it yet.
        return found.ended_at_ms if found.outcome == CANCELLED else None


def _unavailable(partition: int) -> Unavailable:
    return Unavailable(
        f"the cancelled tasks of partition {partition} cannot be read. Retry later",
        retry_after_ms=500,
    )
