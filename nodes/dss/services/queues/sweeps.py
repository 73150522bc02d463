"""Queue management: withdrawing and purging messages, and redriving and dropping dead letters."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from dss.base.errors import RemoteError
from dss.core.queueing.commands import BulkResult, DropDead, Purge, Redrive, Withdraw, Withdrawn
from dss.core.queueing.receipts import parse_id
from dss.services.queues.base import Outcome, QueueBase, tell_all
from dss.services.queues.receiver import as_kind

_MISSING: Final = Outcome(
    404,
    {
        "code": "unknown_message",
        "message": "nobody can take it back any more: it was acknowledged, withdrawn or has "
        "lapsed, is a dead letter, or was never there",
    },
)
_LEASED: Final = Outcome(
    409,
    {"code": "leased", "message": "somebody works on it: withdraw it when that lease has ended"},
)


class Sweeps(QueueBase):
    """The `QueueService` operations on messages that are not leased, and on dead letters."""

    async def withdraw(self, queue: str, ids: Sequence[str]) -> list[Outcome]:
        """Delete the given messages unless they are leased. Return one outcome per id."""
        await self._use(queue)
        outcomes, groups = self._grouped(ids, parse_id)
        answers = await asyncio.gather(
            *(
                self.partitions.submit(partition, Withdraw(queue, tuple(at for _, (at,) in group)))
                for partition, group in groups.items()
            )
        )
        for group, (status, body) in zip(groups.values(), answers, strict=True):
            if status >= 400:
                tell_all(outcomes, group, Outcome(status, body))
                continue
            withdrawn = as_kind(Withdrawn, body)
            tell_all(outcomes, [group[offset] for offset in withdrawn.missing], _MISSING)
            tell_all(outcomes, [group[offset] for offset in withdrawn.leased], _LEASED)
        return outcomes

    async def purge(self, queue: str) -> int:
        """Delete all messages that are not leased, and return their number."""
        await self._use(queue)
        return await self._everywhere(lambda through: Purge(queue, through))

    async def redrive(self, queue: str, ids: Sequence[str] | None, to: str | None) -> int:
        """Requeue the given dead letters, or all if `ids` is None, and return their number.

        If `to` is set, they go to that queue.
        """
        await self._use(queue)
        if to is not None:
            await self._use(to)
        if ids is None:
            return await self._everywhere(lambda until_ms: Redrive(queue, (), until_ms, to))
        return await self._named(ids, lambda some: Redrive(queue, some, to=to))

    async def drop_dead(self, queue: str, ids: Sequence[str] | None) -> int:
        """Delete the given dead letters, or all if `ids` is None, and return their number."""
        await self._use(queue)
        if ids is None:
            return await self._everywhere(lambda until_ms: DropDead(queue, (), until_ms))
        return await self._named(ids, lambda some: DropDead(queue, some))

    async def _named(
        self, ids: Sequence[str], command: Callable[[tuple[int, ...]], msgspec.Struct]
    ) -> int:
        outcomes, groups = self._grouped(ids, parse_id)
        for outcome in outcomes:
            if outcome.status >= 400:
                raise RemoteError(outcome.status, outcome.body)
        answers = await asyncio.gather(
            *(
                self._counted(partition, command(tuple(at for _, (at,) in group)))
                for partition, group in groups.items()
            )
        )
        return sum(answer.count for answer in answers)

    async def _everywhere(self, command: Callable[[int | None], msgspec.Struct]) -> int:
        """Run a bulk command to completion in every partition, and return the total count.

        Each partition's first result fixes the upper bound for its later rounds, so that the
        operation ends even while new messages arrive.
        """

        async def one(partition: int) -> int:
            answer = await self._counted(partition, command(None))
            count = answer.count
            while answer.more:
                answer = await self._counted(partition, command(answer.until))
                count += answer.count
            return count

        return sum(await asyncio.gather(*map(one, range(self.partitions.count))))

    async def _counted(self, partition: int, command: msgspec.Struct) -> BulkResult:
        """Submit one bulk command, and raise RemoteError if it fails.

        Other partitions' work is not rolled back, but the request is safe to retry.
        """
        status, body = await self.partitions.submit(partition, command)
        if status >= 400:
            raise RemoteError(status, body)
        return as_kind(BulkResult, body)
