"""Merges the sends of all of a node's WebSocket connections into one command per queue.

A command has a fixed cost on every replica, which many producers with a message or two each would
otherwise pay separately. No send waits: a batch takes requests only until its task starts, in the
next event loop iteration. Each request gets the same response as it would without batching.

A lone producer has no requests to merge with. Its batch therefore starts at the end of its
WebSocket message, and gets its response when the log entry is applied, without a task.
"""

from collections.abc import Awaitable, Sequence
from functools import partial
from typing import Final

import msgspec

from dss.base.errors import Conflict, Invalid, Overloaded, RemoteError
from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX
from dss.server.api.common.stream_dispatch import StreamDispatcher
from dss.server.api.queues import compact as queue_compact
from dss.server.api.queues import schemas as queue_schemas
from dss.server.api.queues.stream_schemas import check_queue_name
from dss.server.services.queues.service import QueueService
from dss.server.services.queues.types import AnyMessage, Outcome, SentRange

_REFUSALS: Final = (Overloaded.status, Conflict.status, Invalid.status)
"""The statuses of a batch that is too large, or has an option that its queue refuses."""


class SendRequest(msgspec.Struct, frozen=True):
    """One client's request to send a message, or a batch unless `single` is True."""

    stream: StreamDispatcher
    request_id: int
    messages: Sequence[AnyMessage]
    single: bool

    def finish(self, outcomes: Sequence[Outcome]) -> None:
        is_compact = not self.single and self.stream.connection.compact
        schemas = queue_compact if is_compact else queue_schemas
        self.stream.finish(self.request_id, *schemas.render_sent(outcomes, self.single))


class _Batch(msgspec.Struct):
    requests: list[SendRequest] = []
    messages: list[AnyMessage] = []
    bytes: int = 0


class SendBatches:
    """Collects and executes send requests. A batch has the same limits as an HTTP request."""

    def __init__(self, service: QueueService) -> None:
        self._service = service
        self._open: dict[str, _Batch] = {}
        self._lone: tuple[str, _Batch] | None = None
        """A queue and its batch, which starts at the end of the current WebSocket message."""
        self._last_stream_id = 0
        """The `id` of the stream that has sent last. A reference would keep a closed one alive."""

    def add(self, queue: str, request: SendRequest, size: int) -> None:
        """Add a request of `size` bytes to the queue's batch. Raise Invalid for a bad name."""
        batch = self._open.get(queue)
        if (
            batch is None
            or len(batch.messages) + len(request.messages) > BATCH_ITEMS_MAX
            or batch.bytes + size > BODY_BYTES_MAX
        ):
            check_queue_name(queue)
            self.after_message()  # The new batch must not overtake an earlier one.
            is_lone = not self._open and id(request.stream) == self._last_stream_id
            batch = self._open[queue] = _Batch()
            if is_lone:
                self._lone = queue, batch
            else:
                request.stream.spawn((), self._send(queue, batch))
        self._last_stream_id = id(request.stream)
        batch.requests.append(request)
        batch.messages += request.messages
        batch.bytes += size

    def after_message(self) -> None:
        """Start a lone producer's batch. Call this after the requests of each WebSocket message."""
        if self._lone is None:
            return
        (queue, batch), self._lone = self._lone, None
        try:
            on_sent = partial(self._on_sent, queue, batch)
            has_started = self._service.try_send(queue, batch.messages, on_sent)
        except Exception:  # Nothing was proposed. The task gets the same error, and responds.
            has_started = False
        if has_started:
            del self._open[queue]
        else:
            batch.requests[0].stream.spawn((), self._send(queue, batch))

    def _on_sent(
        self, queue: str, batch: _Batch, sent: SentRange | Awaitable[Sequence[Outcome]]
    ) -> None:
        if isinstance(sent, SentRange):
            _respond(batch.requests, sent)
        else:
            batch.requests[0].stream.spawn((), self._send(queue, batch, sent))

    async def _send(
        self, queue: str, batch: _Batch, started: Awaitable[Sequence[Outcome]] | None = None
    ) -> None:
        """Send a batch's messages together, and respond.

        If the messages are invalid or too many for the queue, send each request on its own
        instead, so that one request cannot make the others fail.
        """
        if self._open.get(queue) is batch:
            del self._open[queue]
        try:
            outcomes = await (started or self._service.send(queue, batch.messages))
        except Exception as error:
            refused = _fail(batch, error)
        else:
            refused = _respond(batch.requests, outcomes)
        # Retry in sequence, so that each send sees the queue length after the previous one.
        for request in refused:
            await self._send(queue, _Batch([request], list(request.messages)))


def _respond(requests: list[SendRequest], outcomes: Sequence[Outcome]) -> list[SendRequest]:
    """Give each request its part of the outcomes. Return the requests to retry instead."""
    if len(requests) == 1:
        requests[0].finish(outcomes)
        return []
    if len(outcomes) == len(requests):  # Expand a range of outcomes only once.
        outcomes = list(outcomes)
    refused, start = [], 0
    for request in requests:
        end = start + len(request.messages)
        own = outcomes[start:end]
        start = end
        if own[0].status >= 400 and _all_refused(own):
            refused.append(request)
        else:
            request.finish(own)
    return refused


def _fail(batch: _Batch, error: Exception) -> list[SendRequest]:
    """Respond to a batch's requests with an error. Return the requests to retry instead."""
    if isinstance(error, RemoteError) and error.status == Overloaded.status:
        return _respond(batch.requests, [Outcome(error.status, error.body())] * len(batch.messages))
    if isinstance(error, Invalid) and len(batch.requests) > 1:
        return batch.requests
    for request in batch.requests:
        request.stream.fail([request.request_id], error)
    return []


def _all_refused(outcomes: Sequence[Outcome]) -> bool:
    """Return True if nothing was stored, for a reason that may lie in another request."""
    return all(one.status in _REFUSALS for one in outcomes)
