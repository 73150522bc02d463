"""Sends the rows of one queue in their order, and collects the outcomes for the table.

A failure is either the queue's or a row's. If the queue is full, unavailable or forbidden, its rows
all wait, so that none overtakes another. A row that the queue refuses waits alone, with a backoff.
No row is ever given up because of a failure.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Iterator, Sequence
from contextlib import suppress
from itertools import islice
from typing import Any, Final, NamedTuple

import msgspec

from dss.base.errors import Conflict, DssError, Invalid, NotFound, TooLarge, Unavailable
from dss.client.queues.batches import one_batch
from dss.client.queues.new_messages import in_batches, size_of
from dss.client.queues.queue import Queue, requests_of
from dss.client.queues.settings import create_queue
from dss.client.queues.task_logs import TaskLabel, log_task
from dss.client.transport.retries import retries_full_queue
from dss.client.worker.outbox.rows import EXPIRED, Row, decode_message, now_ms
from dss.client.worker.outbox.signal_rows import queue_of, signal_in
from dss.client.worker.outbox.table import BATCH_ROWS, Table
from dss.client.worker.task_owner import TaskOwner

SEND_S: Final = 30.0
"""How long rows are sent after they were read. Another relay may have sent them since, so this must
be well within the queue's deduplication window, even for a process that was frozen.
"""
RETRY_STEPS_MS: Final = (1_000, 10_000, 60_000)
"""The backoffs of a refused row. It gets the longest one that is below its age."""

_log = logging.getLogger("dss.worker")


class Outgoing(NamedTuple):
    row: Row
    arguments: dict[str, Any]
    queue_settings: dict[str, Any] | None


class Outcomes:
    """The changes to rows that the table does not have yet.

    A relay saves them before it reads again. While the table cannot be written, the relay thus
    sends nothing, instead of repeating the same rows beyond the deduplication window.
    """

    def __init__(self, table: Table) -> None:
        self.sent: dict[Row, str] = {}
        self.expired: list[Row] = []
        self.refused: dict[tuple[str, int], list[Row]] = {}
        """The rows by their error and their backoff in ms."""
        self.deferred: list[Row] = []
        self._table = table

    def __bool__(self) -> bool:
        return bool(self.sent or self.expired or self.refused or self.deferred)

    def add_sent(self, row: Row, message_id: str) -> None:
        self.sent[row._replace(message=None)] = message_id

    def add_deferred(self, row: Row) -> None:
        self.deferred.append(row._replace(message=None))

    def add_refused(self, row: Row, error: str) -> None:
        if row.error is None:
            label = TaskLabel(_task_name(row), row.id, queue_of(row))
            text = "%s stays in the outbox, and will be retried: %s"
            log_task(_log, logging.ERROR, label, text, error)
        backoff_ms = max([RETRY_STEPS_MS[0], *filter(row.age_ms().__gt__, RETRY_STEPS_MS)])
        self.refused.setdefault((error, backoff_ms), []).append(row._replace(message=None))

    async def save(self) -> bool:
        """Write the changes. Return False if another relay has recorded some sends first."""
        was_first = True
        while self.sent:
            part = dict(islice(self.sent.items(), BATCH_ROWS))
            count = await self._table.mark_sent(part)
            was_first = was_first and count == len(part)
            for row in part:
                del self.sent[row]
        while expired := self.expired[:BATCH_ROWS]:
            await self._table.mark_ended(expired, EXPIRED)
            del self.expired[: len(expired)]
        while deferred := self.deferred[:BATCH_ROWS]:
            await self._table.mark_deferred(deferred)
            del self.deferred[: len(deferred)]
        for (error, backoff_ms), rows in list(self.refused.items()):
            while refused := rows[:BATCH_ROWS]:
                await self._table.mark_refused(refused, error, now_ms() + backoff_ms)
                del rows[: len(refused)]
            del self.refused[error, backoff_ms]
        return was_first


def _task_name(row: Row) -> str | None:
    if (signal := signal_in(row)) is not None:
        return signal.name
    with suppress(msgspec.DecodeError, ValueError, LookupError, TypeError, RecursionError):
        return str(msgspec.json.decode(row.message or b"")["body"]["task"])
    return None


def outgoing(rows: Sequence[Row], outcomes: Outcomes) -> Iterator[Outgoing]:
    """Yield the rows that can be sent, and add the others to `outcomes`."""
    for row in rows:
        try:
            message = decode_message(row.message or b"")
            settings = message.queue_settings()
        except (msgspec.DecodeError, ValueError, RecursionError) as error:
            outcomes.add_refused(row, f"its row cannot be read: {error}")
            continue
        age_ms = row.age_ms()
        if message.has_expired(age_ms):
            outcomes.expired.append(row._replace(message=None))
        else:
            yield Outgoing(row, message.with_task_id(row.id).arguments(age_ms), settings)


async def forward(
    queue: Queue,
    items: Sequence[Outgoing],
    worker: TaskOwner,
    outcomes: Outcomes,
    time_limit_s: float = SEND_S,
) -> None:
    """Send messages, and add their outcomes. Create a missing queue as the sender would.

    Raises:
        DssError: the queue takes no messages now. The remaining ones have no outcome.
    """
    token = retries_full_queue.set(False)
    try:
        async with asyncio.timeout(time_limit_s):
            await _send_in_order(queue, items, worker, outcomes)
    except TimeoutError:
        raise Unavailable(f"the queue nodes have not responded within {SEND_S:g} s") from None
    finally:
        retries_full_queue.reset(token)


async def _send_in_order(
    queue: Queue, items: Sequence[Outgoing], worker: TaskOwner, outcomes: Outcomes
) -> None:
    remaining = iter(items)
    batches = in_batches([item.arguments for item in items])
    waiting = deque(list(islice(remaining, len(batch))) for batch in batches)
    may_create = True
    while waiting:
        batch = waiting.popleft()
        try:
            await _send_batch(queue, batch, outcomes)
        except _PartlySentError as partly:
            raise partly.error from None
        except NotFound:
            if not may_create:
                raise
            may_create = False
            await _create(queue, batch, worker)
            waiting.appendleft(batch)
        except DssError as error:
            is_full = error.code == "queue_full"
            if not (is_full or isinstance(error, Invalid | TooLarge | Conflict)):
                raise
            if len(batch) > 1:  # A node refuses a batch as a whole, so bisect it.
                half = len(batch) // 2
                waiting.extendleft((batch[half:], batch[:half]))
            elif is_full and not await _exceeds_max_bytes(queue, batch[0], error):
                raise
            else:
                reason = f"queue {queue.name!r} has refused it: {error.message}"
                outcomes.add_refused(batch[0].row, reason)


async def _create(queue: Queue, batch: Sequence[Outgoing], worker: TaskOwner) -> None:
    """Create a queue with its senders' settings, or else with those of the relay's worker."""
    settings = next(filter(None, [item.queue_settings for item in batch]), None)
    await create_queue(queue, settings or worker._options.settings_of(queue.name))
    # This worker cannot tell whether the queue of another worker's task is misspelt.
    if not settings and _task_name(batch[0].row) in worker._tasks:
        worker._on_queue_created(queue.name)


class _PartlySentError(Exception):
    """Some partitions have stored their messages of a batch, and others have not."""

    def __init__(self, error: DssError) -> None:
        self.error = error


async def _send_batch(queue: Queue, batch: Sequence[Outgoing], outcomes: Outcomes) -> None:
    arguments = [item.arguments for item in batch]
    results = await one_batch(requests_of(queue).call, "send", "messages", batch, arguments, {})
    errors = [result.error for result in results if result.error is not None]
    for result in results:
        if result.id is not None and result.ok:
            outcomes.add_sent(result.item.row, result.id)
    if errors:
        raise errors[0] if len(errors) == len(batch) else _PartlySentError(errors[0])


async def _exceeds_max_bytes(queue: Queue, item: Outgoing, error: DssError) -> bool:
    """Return True if a message may not fit even into the empty queue."""
    if error.extra.get("resource") != "max_bytes":
        return False
    limit = (await queue.settings()).get("max_bytes")
    return limit is not None and size_of(item.arguments) > limit
