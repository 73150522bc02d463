"""Merges the acks and extensions that all streams deliver in one event-loop iteration.

Consumers acknowledge each message on its own, and these requests are never refused. With a task and
a command for each, a few hundred consumers would stall a busy node until they leave it. A batch
takes requests only until its task starts, so merging adds no delay.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX
from dss.base.tasks import TaskSet
from dss.server.api.queues.settlements import SETTLEMENTS
from dss.server.core.queues.commands import Results, TaskResult
from dss.server.services.queues.service import QueueService
from dss.server.services.queues.types import Outcome

BatchKey = tuple[str, str, tuple[Any, ...]]
"""The op, queue and options that all requests of a batch have in common."""
_MERGED_OPS: Final = ("ack", "extend")
"""A merged request can overtake others, but a failure must follow the record of its start."""

OnResult = Callable[[Sequence[Outcome] | Exception], None]


class _Batch(msgspec.Struct):
    receipts: list[str] = []
    parts: list[tuple[int, OnResult]] = []
    results: list[TaskResult | None] = []
    """The results of the leading receipts. It is empty if none has a result."""
    result_bytes: int = 0


class SettlementBatches:
    def __init__(self, service: QueueService) -> None:
        self._service = service
        self._open: dict[BatchKey, _Batch] = {}
        self._tasks = TaskSet()

    def add(
        self,
        key: BatchKey,
        receipts: Sequence[str],
        on_result: OnResult,
        results: Results = (),
        result_bytes: int = 0,
    ) -> None:
        """Settle `receipts`, and pass their outcomes or the batch's error to `on_result`.

        A batch has the same limits as a request, so that its command fits into a log entry.
        """
        batch = self._open.get(key) if key[0] in _MERGED_OPS else None
        if (
            batch is None
            or len(batch.receipts) + len(receipts) > BATCH_ITEMS_MAX
            or batch.result_bytes + result_bytes > BODY_BYTES_MAX
        ):
            batch = self._open[key] = _Batch()
            self._tasks.spawn(self._execute(key, batch))
        if results:
            batch.results += [None] * (len(batch.receipts) - len(batch.results))
            batch.results += results
            batch.result_bytes += result_bytes
        batch.receipts += receipts
        batch.parts.append((len(receipts), on_result))

    async def _execute(self, key: BatchKey, batch: _Batch) -> None:
        self._open.pop(key, None)
        op, queue, options = key
        try:
            settle = SETTLEMENTS[op].settle
            if batch.results:
                padding = [None] * (len(batch.receipts) - len(batch.results))
                settle = partial(settle, results=(*batch.results, *padding))
            outcomes = await settle(self._service.settlements, queue, batch.receipts, *options)
        except Exception as error:
            for _, on_result in batch.parts:
                on_result(error)
            return
        start = 0
        for count, on_result in batch.parts:
            on_result(outcomes[start : start + count])
            start += count
