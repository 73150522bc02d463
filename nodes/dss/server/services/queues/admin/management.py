"""Deleting messages (withdraw by id, or purge all), and requeuing or deleting dead letters."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final, Literal

import msgspec

from dss.base.errors import RemoteError
from dss.base.names import is_internal_queue
from dss.server.core.queues.commands import (
    BulkResult,
    DropDead,
    Promote,
    Purge,
    Redrive,
    Withdraw,
    Withdrawn,
)
from dss.server.core.queues.receipts import parse_id
from dss.server.core.queues.records import key_hash
from dss.server.core.queues.search import Filter
from dss.server.services.queues.admin.dead_letters import Letters
from dss.server.services.queues.admin.maintenance import Maintenance
from dss.server.services.queues.admin.selections import Cutoff
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.services.queues.types import Outcome, as_kind, group_by_partition, set_outcomes

Selection = Sequence[str] | Filter | None
"""Dead letters: those with the given ids, those that match a filter, or all if it is None."""
_CommandFactory = Callable[[tuple[int, ...]], msgspec.Struct]
"""Returns the command for some sequence numbers of one partition."""

_MISSING: Final = Outcome(
    404,
    {
        "code": "unknown_message",
        "message": "the message is not in the queue: it was acknowledged, withdrawn or "
        "dead-lettered, its TTL expired, or it never existed",
    },
)
_LEASED: Final = Outcome(
    409,
    {"code": "leased", "message": "a consumer has leased it: withdraw it after the lease ends"},
)


class Management:
    """Executes the operations on messages that are not leased, and on dead letters.

    A `cutoff` limits an operation to what was there at its preview. It does not apply to ids.
    """

    def __init__(self, partitions: Partitions, letters: Letters, maintenance: Maintenance) -> None:
        self._partitions = partitions
        self._letters = letters
        self._touch = maintenance.touch

    async def withdraw(self, queue: str, ids: Sequence[str]) -> list[Outcome]:
        """Delete the given messages unless they are leased. Return one outcome per id."""
        await self._touch(queue)
        outcomes, groups = group_by_partition(ids, parse_id, self._partitions.count)
        results = await asyncio.gather(
            *(
                self._partitions.submit(partition, Withdraw(queue, tuple(at for _, (at,) in group)))
                for partition, group in groups.items()
            )
        )
        for group, (status, body) in zip(groups.values(), results, strict=True):
            if status >= 400:
                set_outcomes(outcomes, group, Outcome(status, body))
                continue
            withdrawn = as_kind(Withdrawn, body)
            set_outcomes(outcomes, [group[offset] for offset in withdrawn.missing], _MISSING)
            set_outcomes(outcomes, [group[offset] for offset in withdrawn.leased], _LEASED)
        return outcomes

    async def purge(self, queue: str, key: str | None = None, cutoff: Cutoff | None = None) -> int:
        """Delete all messages that are not leased, or those with `key`, and return their number."""
        await self._touch(queue)
        if is_internal_queue(queue):  # An error would stop a script that purges every queue.
            return 0
        if key is not None:
            wanted = Filter(key=key_hash(key))
            return await self._run_on_some(
                queue, wanted, lambda some: Withdraw(queue, some), cutoff
            )
        return await self._run_on_all(lambda through: Purge(queue, through), cutoff, "through")

    async def promote(self, queue: str, ids: Sequence[str]) -> int:
        """End the delay of the given messages, and return how many were delayed."""
        await self._touch(queue)
        return await self._run_on_some(queue, ids, lambda some: Promote(queue, some))

    async def redrive(
        self, queue: str, letters: Selection, to: str | None, cutoff: Cutoff | None = None
    ) -> int:
        """Requeue the selected dead letters, and return their number.

        If `to` is set, they go to that queue. Only ids select the children of workflows.
        """
        await self._touch(queue)
        if to is not None:
            await self._touch(to)
        if letters is None:
            return await self._run_on_all(
                lambda until_ms: Redrive(queue, (), until_ms, to), cutoff, "log_ms"
            )
        if isinstance(letters, Filter):
            letters = msgspec.structs.replace(letters, skips_children=True)
        return await self._run_on_some(
            queue, letters, lambda some: Redrive(queue, some, to=to), cutoff
        )

    async def drop_dead(self, queue: str, letters: Selection, cutoff: Cutoff | None = None) -> int:
        """Delete the selected dead letters, and return their number."""
        await self._touch(queue)
        if letters is None:
            return await self._run_on_all(
                lambda until_ms: DropDead(queue, (), until_ms), cutoff, "log_ms"
            )
        # In a dead-letter queue, the failed messages of other queues are ordinary messages.
        is_moved = isinstance(letters, Filter) and letters.source is not None
        return await self._run_on_some(
            queue,
            letters,
            lambda some: Withdraw(queue, some) if is_moved else DropDead(queue, some),
            cutoff,
        )

    async def _run_on_some(
        self,
        queue: str,
        letters: Sequence[str] | Filter,
        command: _CommandFactory,
        cutoff: Cutoff | None = None,
    ) -> int:
        """Run a command on the dead letters with the given ids, or on all that match a filter."""
        if isinstance(letters, Filter):
            batches = self._letters.select(queue, letters, cutoff)
            return sum([await self._run_on_batch(batch, command) async for batch in batches])
        outcomes, groups = group_by_partition(letters, parse_id, self._partitions.count)
        for outcome in outcomes:
            if outcome.status >= 400:
                raise RemoteError(outcome.status, outcome.body)
        batch = {partition: tuple(at for _, (at,) in group) for partition, group in groups.items()}
        return await self._run_on_batch(batch, command)

    async def _run_on_batch(
        self, batch: dict[int, tuple[int, ...]], command: _CommandFactory
    ) -> int:
        results = await asyncio.gather(
            *(self._submit_bulk(partition, command(some)) for partition, some in batch.items())
        )
        return sum(result.count for result in results)

    async def _run_on_all(
        self,
        command: Callable[[int | None], msgspec.Struct],
        cutoff: Cutoff | None,
        limit: Literal["through", "log_ms"],
    ) -> int:
        """Run a purge, redrive or dead-letter drop in every partition, and return the total count.

        One command handles a limited number of messages, so it is repeated until none remain. The
        repeated commands skip messages that arrived after the first command. The operation
        therefore ends even while new messages keep arriving.

        Args:
            limit: the field of a partition's bound that `command` takes.
        """

        async def drain(partition: int) -> int:
            until = None if cutoff is None else getattr(cutoff[partition], limit)
            result = await self._submit_bulk(partition, command(until))
            count = result.count
            while result.more:
                result = await self._submit_bulk(partition, command(result.until))
                count += result.count
            return count

        partitions = range(self._partitions.count) if cutoff is None else cutoff
        return sum(await asyncio.gather(*map(drain, partitions)))

    async def _submit_bulk(self, partition: int, command: msgspec.Struct) -> BulkResult:
        """Submit a purge, redrive or dead-letter drop to one partition, or raise RemoteError.

        A failure does not roll back the same operation in other partitions, but the client can
        safely retry its whole request.
        """
        status, body = await self._partitions.submit(partition, command)
        if status >= 400:
            raise RemoteError(status, body)
        if isinstance(command, Withdraw):
            kept = as_kind(Withdrawn, body)
            return BulkResult(len(command.sequences) - len(kept.missing) - len(kept.leased))
        return as_kind(BulkResult, body)
