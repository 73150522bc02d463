"""`/v1/queues:stream`: the queue routes as ops of the stream protocol.

| op | args, beside `queue` | answer |
|---|---|---|
| send | `body_json` or `body_bytes`, and queue_shapes.MessageFields; or a batch | 201, 200 |
| receive | `max`, `wait_ms`, `visibility_ms` | 200 `{messages}` |
| cancel | `request`: the id of a receive; no `queue` | 200, and the receive gives no messages |
| ack, nack, reject, release, extend | `receipts` or `receipt`, and what the routes take | 200 |
| queue.put, queue.change | `settings` | 201 or 200, the queue |
| queue.list | no `queue` | 200 `{items}` |
| queue.get, queue.delete, queue.stats, peek, purge, withdraw, dead.… | see queue_calls.py | 200 |

Bodies are msgpack bytes: `body_json` holds the JSON text of a value (over HTTP `body`),
`body_bytes` any bytes (over HTTP `body_base64`); a received message has the one it was sent with.

Requests of one message that mean the same (sends to one queue, acks of one queue, …) go to the
service as one batch: 64 producers in one process cost one log entry, not 64. Each is answered as
if it had come alone. What must not live here: what the ops do (services/queues/service.py).
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import msgspec

from dss.api import queue_brief, queue_calls
from dss.api.problem import check_name, wrong_field
from dss.api.queue_calls import CALLS, SETTLEMENTS, NoArgs
from dss.api.queue_shapes import BatchResults, receipts_of, sent, settled
from dss.api.queue_stream_shapes import (
    SETTLEMENT_ARGS,
    CancelArgs,
    ReceiveArgs,
    SendArgs,
    SettingsArgs,
    body_of,
    messages_of,
    received,
)
from dss.api.routes import Route
from dss.api.stream import StreamConnection, session_handler
from dss.api.stream_calls import Op, StreamCalls
from dss.base.errors import Invalid, Overloaded, RemoteError, TooLarge
from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX
from dss.core.machine import Result
from dss.services.queues.base import AnyMessage, Bodies, Outcome
from dss.services.queues.leased import Leased, LeasedBuffer
from dss.services.queues.service import QueueService

PATH: Final = "/v1/queues:stream"


class _Part(msgspec.Struct, frozen=True, gc=False):
    """One request of a batch: its messages, its receipts, or a range as long as it wants many."""

    request_id: int
    items: Sequence[Any]
    single: bool = False
    wait_ms: int = 0


class _Batch:
    """Requests of one stream message that go to the service together."""

    __slots__ = ("bytes", "items", "parts")

    def __init__(self) -> None:
        self.parts: list[_Part] = []
        self.items = 0
        self.bytes = 0


_Key = tuple[str, str, tuple[Any, ...]]
"""(op, queue, its further arguments)."""


class QueueStream(StreamCalls):
    """One connection's queue requests."""

    def __init__(self, service: QueueService, connection: StreamConnection) -> None:
        super().__init__(connection)
        self._service = service
        brief = connection.brief
        self._sent = queue_brief.sent if brief else sent
        self._settled = queue_brief.settled if brief else settled
        self._received = queue_brief.received if brief else received
        self._batches: dict[_Key, _Batch] = {}
        self._looking: dict[int, bool] = {}
        """Receives that do not wait by themselves yet: whether they have been cancelled."""
        self._polls: dict[int, asyncio.Task[None]] = {}
        """Receives that wait by themselves."""

    def ops(self) -> Mapping[str, Op]:
        return {
            "send": (SendArgs, self._send),
            "receive": (ReceiveArgs, self._receive),
            "cancel": (CancelArgs, self._cancel),
            "queue.put": (SettingsArgs, self._put),
            "queue.change": (SettingsArgs, self._change),
            "queue.list": (NoArgs, self._list),
            **{op: (SETTLEMENT_ARGS[op], partial(self._settle, op)) for op in SETTLEMENTS},
            **{op: (dict[str, Any], partial(self._call, op)) for op in CALLS},
        }

    # --- one request --------------------------------------------------------------------------

    def _send(self, request_id: int, args: SendArgs, size: int) -> bool:
        if size > BODY_BYTES_MAX:
            limit = BODY_BYTES_MAX
            raise TooLarge(f"the args of send are larger than {limit} bytes", limit=limit)
        messages, single = messages_of(args)
        if not messages:
            check_name(args.queue)
            self.connection.respond(request_id, 200, BatchResults([]))
            return False
        part = _Part(request_id, messages, single)
        return self._join(("send", args.queue, ()), part, size)

    def _receive(self, request_id: int, args: ReceiveArgs, size: int) -> bool:
        part = _Part(request_id, range(args.max), wait_ms=args.wait_ms)
        self._join(("receive", args.queue, (args.visibility_ms,)), part)
        self._looking[request_id] = False
        return True

    def _cancel(self, request_id: int, args: CancelArgs, size: int) -> bool:
        """Its caller has gone: it takes nothing any more, and what it took goes back."""
        if args.request in self._looking:
            self._looking[args.request] = True
        elif args.request in self._polls:
            self._loop.call_soon(self._polls[args.request].cancel)  # it may not have begun yet
        self.connection.respond(request_id, 200, {})
        return False

    def _settle(self, op: str, request_id: int, args: Any, size: int) -> bool:
        part = _Part(request_id, receipts_of(args), args.receipt is not None)
        return self._join((op, args.queue, SETTLEMENTS[op].options(args)), part)

    def _put(self, request_id: int, args: SettingsArgs, size: int) -> bool:
        check_name(args.queue)
        work = queue_calls.put(self._service, args.queue, args.settings, inside=True)
        return self._answer(request_id, work)

    def _change(self, request_id: int, args: SettingsArgs, size: int) -> bool:
        check_name(args.queue)
        work = queue_calls.change(self._service, args.queue, args.settings, inside=True)
        return self._answer(request_id, work)

    def _list(self, request_id: int, args: NoArgs, size: int) -> bool:
        async def found() -> Result:
            return 200, await queue_calls.list_queues(self._service)

        return self._answer(request_id, found())

    def _call(self, op: str, request_id: int, args: dict[str, Any], size: int) -> bool:
        queue = args.pop("queue", None)
        if not isinstance(queue, str):
            raise Invalid("field 'queue': the queue's name is missing", field="queue")
        check_name(queue)
        call = CALLS[op]
        try:
            converted = msgspec.convert(args, call.args)
        except msgspec.ValidationError as error:
            raise wrong_field(str(error), f"the args of {op}") from error
        return self._answer(request_id, call.run(self._service, queue, converted, body_of))

    def _answer(self, request_id: int, work: Awaitable[Result]) -> bool:
        async def answer() -> None:
            self.finish(request_id, *await work)

        self.spawn([request_id], answer())
        return True

    # --- batches ------------------------------------------------------------------------------

    def _join(self, key: _Key, part: _Part, size: int = 0) -> bool:
        """A batch has no more than one HTTP request may have. Raises Invalid: the queue's name."""
        batch, count = self._batches.get(key), len(part.items)
        if batch is None:
            check_name(key[1])
            batch = self._batches[key] = _Batch()
        elif batch.items + count > BATCH_ITEMS_MAX or batch.bytes + size > BODY_BYTES_MAX:
            self._begin(key, batch.parts)
            batch = self._batches[key] = _Batch()
        batch.parts.append(part)
        batch.items += count
        batch.bytes += size
        return True

    def taken(self) -> None:
        batches, self._batches = self._batches, {}
        for key, batch in batches.items():
            if key[0] == "ack" and _goes_on(batches):
                (part,) = batch.parts
                self.spawn([part.request_id], self._run_piggybacked_ack(key[1], part))
            else:
                self._begin(key, batch.parts)

    def _begin(self, key: _Key, parts: list[_Part]) -> None:
        op, queue, more = key
        request_ids = [part.request_id for part in parts]
        if op == "send":
            self.spawn(request_ids, self._run_send(queue, parts))
        elif op == "receive" and len(parts) == 1:
            self._poll(queue, more[0], parts[0], over=self._looking.pop(parts[0].request_id))
        elif op == "receive":
            self.spawn(request_ids, self._run_receive(queue, more[0], parts), cancel=True)
        else:
            self.spawn(request_ids, self._run_settle(op, queue, more, parts))

    async def _run_send(self, queue: str, parts: list[_Part]) -> None:
        """Where a queue is too full for all, or does not allow one of them, each tries alone."""
        refused = []
        try:
            outcomes = await self._send_batch(queue, _messages(parts))
        except Invalid:  # nothing was sent
            if len(parts) == 1:
                raise
            refused = parts
        else:
            if len(outcomes) == len(parts):  # each gets an outcome of its own anyway
                outcomes = list(outcomes)
            for part, own in _shares(parts, outcomes):
                if own[0].status >= 400 and len(parts) > 1 and _found_no_room(own):
                    refused.append(part)
                else:
                    self.finish(part.request_id, *self._sent(own, part.single))
        for part in refused:  # one after another: the length is checked before each
            try:
                outcomes = await self._send_batch(queue, part.items)
            except Invalid as error:
                self.finish(part.request_id, error.status, error.body())
            else:
                self.finish(part.request_id, *self._sent(outcomes, part.single))

    async def _send_batch(self, queue: str, messages: Sequence[AnyMessage]) -> Sequence[Outcome]:
        try:
            return await self._service.send(queue, messages)
        except RemoteError as error:
            if error.status != Overloaded.status:
                raise
            return [Outcome(error.status, error.body())] * len(messages)

    async def _run_settle(
        self, op: str, queue: str, more: tuple[Any, ...], parts: list[_Part]
    ) -> None:
        outcomes = await SETTLEMENTS[op].method(self._service, queue, _items(parts), *more)
        for part, own in _shares(parts, outcomes):
            self.finish(part.request_id, *self._settled(own, part.single))

    async def _run_piggybacked_ack(self, queue: str, part: _Part) -> None:
        """Run an ack that may wait briefly to share a log write with the next proposal."""
        outcomes = await self._service.ack(queue, part.items, immediate=False)
        self.finish(part.request_id, *self._settled(outcomes, part.single))

    async def _run_receive(self, queue: str, visibility_ms: int | None, parts: list[_Part]) -> None:
        """Several take what there is together, in their order; who goes empty waits by itself."""
        waiting = deque(parts)
        try:
            while waiting:
                wanted = min(BATCH_ITEMS_MAX, sum(len(part.items) for part in waiting))
                taken = await self._service.receive(queue, wanted, 0, visibility_ms)
                if not taken:
                    break
                self._share(queue, waiting, taken)
        finally:
            cancelled = {part.request_id: self._looking.pop(part.request_id) for part in parts}
        for part in waiting:
            over = cancelled[part.request_id] or not part.wait_ms
            self._poll(queue, visibility_ms, part, over=over)

    def _share(self, queue: str, waiting: deque[_Part], taken: Sequence[Leased]) -> None:
        left = LeasedBuffer(taken)
        while waiting and left:
            part = waiting.popleft()
            wanted = 0 if self._looking[part.request_id] else len(part.items)
            self._finish_receive(part, left.take(wanted))
        if left:
            self._service.release_undelivered(queue, left.take(BATCH_ITEMS_MAX))

    def _poll(self, queue: str, visibility_ms: int | None, part: _Part, *, over: bool) -> None:
        if over:
            self._finish_receive(part, [])
            return
        work = self._run_one(queue, visibility_ms, part)
        self._polls[part.request_id] = self.spawn([part.request_id], work, cancel=True)

    async def _run_one(self, queue: str, visibility_ms: int | None, part: _Part) -> None:
        taken: Sequence[Leased] = []
        try:
            taken = await self._service.receive(queue, len(part.items), part.wait_ms, visibility_ms)
        except asyncio.CancelledError:
            self._finish_receive(part, [])
            raise
        finally:
            del self._polls[part.request_id]
        self._finish_receive(part, taken)

    def _finish_receive(self, part: _Part, taken: Sequence[Leased]) -> None:
        self.finish(part.request_id, 200, self._received(taken))


def stream_route(service: QueueService) -> Route:
    """The route of the stream."""
    return Route(
        method="GET",
        path=PATH,
        handler=session_handler(partial(QueueStream, service)),
        status=101,
        errors=(400, 503),
        summary="WebSocket: msgpack arrays of [request_id, op, args] and answers",
    )


def _goes_on(batches: Mapping[_Key, _Batch]) -> bool:
    """Whether a message is one ack, and then one receive that waits at the same queue: what a
    consumer says that does not wait for the ack's answer."""
    if len(batches) != 2:
        return False
    (first, acks), (second, receives) = batches.items()
    return (
        second[:2] == ("receive", first[1])
        and len(acks.parts) == len(receives.parts) == 1
        and receives.parts[0].wait_ms > 0
    )


def _items(parts: Sequence[_Part]) -> list[Any]:
    items: list[Any] = []
    for part in parts:
        items += part.items
    return items


def _messages(parts: Sequence[_Part]) -> Sequence[AnyMessage]:
    """As `_items`: mere bodies of one form stay that."""
    first = parts[0].items
    if type(first) is not Bodies:
        return _items(parts)
    bodies: list[bytes] = []
    for part in parts:
        if type(part.items) is not Bodies or part.items.base64 != first.base64:
            return _items(parts)
        bodies += part.items.bodies
    return Bodies(bodies, first.base64)


def _found_no_room(outcomes: Sequence[Outcome]) -> bool:
    return all(one.status == Overloaded.status for one in outcomes)


def _shares(
    parts: Sequence[_Part], outcomes: Sequence[Outcome]
) -> list[tuple[_Part, Sequence[Outcome]]]:
    """Each request's own outcomes."""
    shares = []
    at = 0
    for part in parts:
        end = at + len(part.items)
        shares.append((part, outcomes[at:end]))
        at = end
    return shares
