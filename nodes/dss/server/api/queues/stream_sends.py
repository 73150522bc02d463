"""Merges the sends of all of a node's WebSocket connections into one command per queue.

A command has a fixed cost on every replica, which many producers with a message or two each would
otherwise pay separately. No send waits: a batch takes requests only until its task starts, in the
next event loop iteration. Each request gets the same response as it would without batching.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

import msgspec

from dss.base.errors import Conflict, Invalid, Overloaded, RemoteError
from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX
from dss.server.api.common.requests import check_name
from dss.server.api.common.stream_dispatch import StreamDispatcher
from dss.server.api.queues import compact as queue_compact
from dss.server.api.queues import schemas as queue_schemas
from dss.server.services.queues.service import QueueService
from dss.server.services.queues.types import AnyMessage, Outcome

_REFUSALS: Final = (Overloaded.status, Conflict.status, Invalid.status)
"""The statuses of a batch that is too large, or has an option that needs a higher feature level."""


class SendRequest(msgspec.Struct, frozen=True):
    """One client's request to send a message, or a batch unless `single` is True."""

    stream: StreamDispatcher
    request_id: int
    messages: Sequence[AnyMessage]
    single: bool

    def finish(self, outcomes: Sequence[Outcome]) -> None:
        schemas = queue_compact if self.stream.connection.compact else queue_schemas
        self.stream.finish(self.request_id, *schemas.render_sent(outcomes, self.single))


class _Batch(msgspec.Struct):
    requests: list[SendRequest] = []
    messages: int = 0
    bytes: int = 0


class SendBatches:
    """Collects and executes send requests. A batch has the same limits as an HTTP request."""

    def __init__(self, service: QueueService) -> None:
        self._service = service
        self._open: dict[str, _Batch] = {}

    def add(self, queue: str, request: SendRequest, size: int) -> None:
        """Add a request of `size` bytes to the queue's batch. Raise Invalid for a bad name."""
        batch, count = self._open.get(queue), len(request.messages)
        if (
            batch is None
            or batch.messages + count > BATCH_ITEMS_MAX
            or batch.bytes + size > BODY_BYTES_MAX
        ):
            check_name(queue)
            batch = self._open[queue] = _Batch()
            request.stream.spawn((), self._run(queue, batch))
        batch.requests.append(request)
        batch.messages += count
        batch.bytes += size

    async def _run(self, queue: str, batch: _Batch) -> None:
        if self._open.get(queue) is batch:
            del self._open[queue]
        # Retry in sequence, so that each send sees the queue length after the previous one.
        for request in await self._send(queue, batch.requests):
            await self._send(queue, [request])

    async def _send(self, queue: str, requests: list[SendRequest]) -> list[SendRequest]:
        """Send the requests' messages together, and respond.

        If the messages are invalid or too many for the queue, return the requests to retry one by
        one instead, so that one request cannot make the others fail.
        """
        is_merged = len(requests) > 1
        messages = [message for request in requests for message in request.messages]
        try:
            outcomes = await self._service.send(queue, messages)
        except Exception as error:
            if isinstance(error, RemoteError) and error.status == Overloaded.status:
                outcomes = [Outcome(error.status, error.body())] * len(messages)
            elif isinstance(error, Invalid) and is_merged:
                return requests
            else:
                for request in requests:
                    request.stream.fail([request.request_id], error)
                return []
        if len(outcomes) == len(requests):  # Expand a range of outcomes only once.
            outcomes = list(outcomes)
        refused, start = [], 0
        for request in requests:
            own = outcomes[start : start + len(request.messages)]
            start += len(own)
            if is_merged and own[0].status >= 400 and _all_refused(own):
                refused.append(request)
            else:
                request.finish(own)
        return refused


def _all_refused(outcomes: Sequence[Outcome]) -> bool:
    """Return True if nothing was stored, for a reason that may lie in another request."""
    return all(one.status in _REFUSALS for one in outcomes)
