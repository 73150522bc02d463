"""Reads and writes one run's journal, with one request in flight. Concurrent steps share one."""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from contextvars import copy_context
from typing import Any, Final, NamedTuple

import msgspec

from dss.base.errors import DssError, Indeterminate
from dss.base.journals import JournalPage, RunState, Signal, Step
from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX
from dss.client.errors import RETRYABLE
from dss.client.queues.leases import OUTAGE_S
from dss.client.queues.messages import Message
from dss.client.queues.subscription import Request, Subscription
from dss.client.queues.task_logs import label_of, log_task
from dss.client.worker.workflows.errors import LeaseLost
from dss.client.worker.workflows.journal import Journal

BATCH_BYTES: Final = BODY_BYTES_MAX // 3
"""The size of the values or children in one request, which HTTP escapes again. A larger one gets a
request of its own.
"""
_ENTRY_BYTES: Final = 128
"""An upper bound for the framing of an entry."""

_log = logging.getLogger("dss.worker")


class _Write(NamedTuple):
    steps: list[Step]
    more: dict[str, Any] | None
    """The field `gather` or `suspend`."""
    response: asyncio.Future[RunState | Exception]


class JournalClient:
    """Keeps a `Journal` in step with the partition.

    A background task makes the requests, so a write completes even if its caller is cancelled.

    Args:
        on_progress: called after a write that has reset the run's attempts.
        on_change: called after each request, with its error if no caller can handle that.
    """

    def __init__(
        self,
        subscription: Subscription,
        message: Message,
        on_progress: Callable[[], None],
        on_change: Callable[[Exception | None], None],
    ) -> None:
        self.journal = Journal()
        self.is_loaded = message.deliveries == 1
        """False until the recorded steps are known. A first delivery has none."""
        self.is_stale = False
        """True if the partition has an event that `journal` lacks."""
        self.is_reading = False
        self.events = 0
        """How many events `journal` has."""
        self.requests: Request | None = None
        """The task that makes the pending requests, if there are any."""
        self._subscription = subscription
        self._message = message
        self._on_progress = on_progress
        self._on_change = on_change
        self._context = copy_context()
        self._writes = 0
        self._cursor = 0
        self._pending: deque[_Write] = deque()
        self._must_read = False

    def record(
        self, steps: list[Step], more: dict[str, Any] | None = None
    ) -> asyncio.Future[RunState | Exception]:
        """Queue a write, and return the future of its response or error."""
        for step in steps:
            self.journal.add_step(step)
        response = self._subscription.loop.create_future()
        self._pending.append(_Write(steps, more, response))
        self._start()
        return response

    def refresh(self) -> Request:
        """Queue a read of the new entries. Return the task that makes it."""
        self._must_read = True
        return self._start()

    def advance_time(self) -> None:
        """Queue an empty write, because the log's time advances only with its entries."""
        self.record([])

    def _start(self) -> Request:
        if self.requests is None:
            # In the caller's context, the task would count as a branch of the workflow.
            self.requests = self._context.run(self._subscription.spawn, self._make_requests())
        return self.requests

    async def _make_requests(self) -> None:
        batch: list[_Write] = []
        try:
            while self._pending or self._must_read:
                if self._pending:
                    batch = self._next_batch()
                    await self._write(batch)
                # Alternating keeps a stream of writes from starving a read.
                if self._must_read:
                    self._must_read = False
                    await self._read()
        except asyncio.CancelledError:  # The worker has stopped, and no thread may keep waiting.
            _respond([*batch, *self._pending], LeaseLost())
            self._pending.clear()
            raise
        finally:
            self.requests = None
            self._on_change(None)

    def _next_batch(self) -> list[_Write]:
        """Take the next writes. A gather goes alone, so that its refusal loses no step's result."""
        batch = [self._pending.popleft()]
        size = _size_of(batch[0]) if self._pending else 0
        while self._pending and len(batch) < BATCH_ITEMS_MAX:
            size += _size_of(self._pending[0])
            if batch[0].more or self._pending[0].more or size > BATCH_BYTES:
                break
            batch.append(self._pending.popleft())
        return batch

    async def _write(self, batch: list[_Write]) -> None:
        steps = [step for write in batch for step in write.steps]
        args = {"writes": self._writes, "steps": msgspec.to_builtins(steps)}
        response: RunState | Exception
        try:
            body = await self._call("run.record", args | (batch[0].more or {}))
            response = msgspec.convert(body, RunState)
        except Exception as error:
            response = error
            if not batch[0].more:
                self._on_change(error)
        else:
            self._on_written(response)
            if any(step.type != "note" for step in steps):
                self._on_progress()
            elif not steps:
                self.journal.version += 1  # A deadline may have passed.
        _respond(batch, response)

    def _on_written(self, state: RunState) -> None:
        journal = self.journal
        self._writes = state.writes
        journal.redrives = state.redrives
        journal.is_cancelled = state.is_cancelled
        journal.gathers |= state.gathers
        if state.events != self.events or any(one.is_done for one in state.gathers.values()):
            self.is_stale = True
        elif not self.is_stale:
            journal.now_ms = state.now_ms

    async def _read(self) -> None:
        journal = self.journal
        self.is_stale = self.is_reading = True
        # Only this worker can change a gather that is done.
        unfinished = [name for name, gather in journal.gathers.items() if not gather.is_done]
        names = unfinished if self.is_loaded and len(unfinished) <= BATCH_ITEMS_MAX else None
        try:
            while True:
                body = await self._call("run.read", {"after": self._cursor, "gathers": names})
                page = msgspec.convert(body, JournalPage)
                self._add(page)
                if not page.has_more:
                    break
        except Exception as error:
            self._on_change(error)
            return
        finally:
            self.is_reading = False
        if not self.is_loaded:
            self._writes = page.writes
        self.is_loaded = True
        self.is_stale = False
        self.events = page.events
        journal.is_cancelled = page.is_cancelled
        journal.gathers |= page.gathers
        journal.now_ms = page.now_ms
        journal.version += 1
        self._on_change(None)

    def _add(self, page: JournalPage) -> None:
        journal = self.journal
        self._cursor = page.after
        journal.redrives = page.redrives
        for entry in page.entries:
            if isinstance(entry, Signal):
                journal.add_signal(entry)
            elif not isinstance(entry, Step):
                journal.add_outcomes(entry)
            elif not self.is_loaded:  # Later steps are this execution's own.
                journal.add_step(entry)

    async def _call(self, op: str, args: dict[str, Any]) -> Any:
        """Make a request. Wait out an outage or a full node, so that no step's result is lost."""
        queue, message = self._subscription.queue, self._message
        args["receipt"] = message.receipt
        while message in self._subscription.leases:
            try:
                return await queue.call(op, args)
            except (Indeterminate, *RETRYABLE) as error:
                if error.code == "queue_full" and args.get("gather", {}).get("children"):
                    raise
                text = "%s of queue %r is waiting for its nodes: %s"
                log_task(
                    _log, logging.WARNING, label_of(queue.name, message), text, queue.name, error
                )
            except DssError as error:
                if error.code != "stale_receipt":
                    raise
                break
            await asyncio.sleep(OUTAGE_S)
        raise LeaseLost


def _respond(batch: list[_Write], response: RunState | Exception) -> None:
    for write in batch:
        if not write.response.done():
            write.response.set_result(response)


def _size_of(write: _Write) -> int:
    texts = [text for step in write.steps for text in (step.name, step.value, step.error) if text]
    return _ENTRY_BYTES + sum(map(text_bytes, texts))


def text_bytes(text: str) -> int:
    """Return an upper bound for the size of a text in UTF-8."""
    return len(text) if text.isascii() else 4 * len(text)
