"""`/v1/queues:stream`: the queue operations over the WebSocket stream protocol.

| op | args, besides `queue` | response |
|---|---|---|
| send | `body_json` or `body_bytes`, and the MessageFields; or a batch | 201, 200 |
| receive | `max`, `wait_ms`, `visibility_ms`, `provisional` | 200 `{messages}` |
| cancel | `request`: the id of a receive; no `queue` | 200, and the receive returns no messages |
| ack, nack, reject, release, extend | `receipts` or `receipt`, and the options as over HTTP | 200 |
| task.result | `id`, `by`, `name`, `wait_ms` | 200, with the result in `result_json` |
| queue.put, queue.change | `settings` | 201 or 200, the queue |
| queue.list | `prefix`, `limit`, `cursor`, `sort`; no `queue` | 200 `{items, next, total}` |
| all others | as over HTTP; operations.py lists them | 200 or 204 |

Bodies are msgpack bytes: `body_json` holds JSON text (`body` over HTTP), and `body_bytes` holds
binary data (`body_base64` over HTTP). A received message has the field that it was sent with.

Requests in one WebSocket message that have the same op, queue and options go to the queue service
as one batch, and sends, acks and extensions are even merged across connections. Each request
still gets the same response as it would without batching.

A worker writes each task's start, with the earlier tasks' acks, before it runs that task. It does
not wait for the responses. These messages linger until one ends otherwise, so that they form one
batch instead of costing a log write each.

A client that sends the header `DSS-Leader-Hints` also gets pushes of `{queue, leader}`, which
name the node to which it should send the queue's requests. A client may ignore them.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

import msgspec

from dss.base.errors import Invalid
from dss.base.limits import BATCH_ITEMS_MAX, BODY_BYTES_MAX, QUEUES_MAX
from dss.server.api.common.permissions import ANY_TOKEN, on_any_name
from dss.server.api.common.requests import check_name, field_error
from dss.server.api.common.routes import Operation, Route, stream_table
from dss.server.api.common.stream import StreamConnection, session_handler
from dss.server.api.common.stream_dispatch import Op, OpHandler, StreamDispatcher
from dss.server.api.queues import compact as queue_compact
from dss.server.api.queues import execution, operations, settings
from dss.server.api.queues.listing import ListRequest, list_queues
from dss.server.api.queues.schemas import BatchResults, parse_receipts, render_settled
from dss.server.api.queues.settlements import SETTLEMENTS, note_settlement
from dss.server.api.queues.stream_results import StreamResultWaits
from dss.server.api.queues.stream_schemas import (
    CancelArgs,
    HeartbeatArgs,
    ReceiveArgs,
    SendArgs,
    SettingsArgs,
    check_large_send,
    check_queue_name,
    parse_messages,
    parse_results,
    render_received,
    render_stream_body,
)
from dss.server.api.queues.stream_sends import SendBatches, SendRequest
from dss.server.api.queues.stream_settlements import BatchKey, SettlementBatches
from dss.server.api.queues.task_schemas import ResultArgs
from dss.server.common.internal_limits import SMALL_RESPONSE_BYTES
from dss.server.config.scopes import QUEUE_RECEIVE
from dss.server.core.machine import Result
from dss.server.core.queues.commands import Results, TaskResult
from dss.server.services.queues.receive.consumers import Client
from dss.server.services.queues.receive.downlinks import deliveries_of
from dss.server.services.queues.scheduler import LINGER_S
from dss.server.services.queues.service import QueueService
from dss.server.services.queues.types import Leased, Outcome

PATH: Final = "/v1/queues:stream"
HINT_INTERVAL_S: Final = 1.0
"""How often a connection gets a leader hint for a queue, while it uses the wrong node for it."""
SPREAD_CHECKS: Final = 20
"""Until this many checks, any leader of a queue will do: a brief client is not worth moving."""
HINT_CHECK_S: Final = 0.05
"""How often a node checks whether a connection needs a hint. A check per request costs too much."""
UNREAD_POLL_S: Final = 0.005

_CANCEL: Final = Operation(
    name="cancel", args=CancelArgs, permission=on_any_name(QUEUE_RECEIVE), urgent=True
)
OPERATIONS: Final = stream_table(*operations.ROUTES, _CANCEL)

_ENDING_OPS: Final = ("ack", "reject")
_START_OF_RUNNING_WORK: Final = (True, False, False, False, False, False)
"""The flags of an `extend` that has only `started`. With any other, its client waits."""
_encode: Final = msgspec.msgpack.Encoder().encode


class _Request(msgspec.Struct, frozen=True, gc=False):
    """One client request within a batch of requests that go to the queue service together.

    `items` depends on the operation. It holds the receipts of an ack, nack, etc. For a request to
    receive up to n messages, it is `range(n)`.
    """

    request_id: int
    items: Sequence[Any]
    single: bool = False
    wait_ms: int = 0
    results: Results = ()
    tag: int = 0


class _Tagged(NamedTuple):
    """The messages of a receive that its client may still undo."""

    tag: int
    queue: str
    deliveries: list[tuple[int, int, int]]


class _Batch(msgspec.Struct):
    """Requests that arrived in one WebSocket message, and are executed by one QueueService call."""

    requests: list[_Request] = []
    items: int = 0
    result_bytes: int = 0


_Options = tuple[Any, ...]


class QueueStream(StreamDispatcher):
    """Handles the queue requests of one WebSocket connection."""

    operations = OPERATIONS

    def __init__(
        self,
        service: QueueService,
        sends: SendBatches,
        settlements: SettlementBatches,
        connection: StreamConnection,
    ) -> None:
        super().__init__(connection)
        self._service = service
        self._sends = sends
        self._settlements = settlements
        self._client = Client.of(
            connection.transport, "stream", *connection.identity, pongs=connection.watch_pongs()
        )
        compact, packed = connection.compact, connection.compact and connection.reads_secrets
        self._render_settled = queue_compact.render_settled if compact else render_settled
        self._render_received = queue_compact.render_received if packed else render_received
        self._batches: dict[BatchKey, _Batch] = {}
        self._may_linger = False
        """True if the latest settlement is the start of work that is running already."""
        self._linger: asyncio.TimerHandle | None = None
        self._batched_receives: dict[int, bool] = {}
        """Tracks the receive requests that have not started a long poll yet. Maps each request's id
        to True if the client has cancelled the request.
        """
        self._polls: dict[int, asyncio.Task[None]] = {}
        """The task of each receive request that is long polling, by request id."""
        self._last_tagged: _Tagged | None = None
        self._hint_checks = 0
        self._hint_due_s: dict[str, float] = {}
        self._unread_lock = asyncio.Lock()
        self._results = StreamResultWaits(service, self)

    def ops(self) -> Mapping[str, Op]:
        shared: dict[str, Op] = {
            name: (dict[str, Any], partial(self._execute, operation))
            for name, operation in OPERATIONS.items()
            if operation.execute is not None
        }
        specialized: dict[str, OpHandler] = {
            "send": self._send,
            "receive": self._receive,
            "cancel": self._cancel,
            "heartbeat": self._heartbeat,
            "queue.put": self._put,
            "queue.change": self._change,
            "queue.list": self._list,
            "task.result": self._result,
            **{op: partial(self._settle, op) for op in SETTLEMENTS},
        }
        return shared | self.with_schemas(specialized)

    # --- op handlers --------------------------------------------------------------------------

    def _send(self, request_id: int, args: SendArgs, size: int) -> bool:
        if size > BODY_BYTES_MAX:
            check_large_send(args, size)
        messages, single = parse_messages(args, self._service.unix_ms)
        if not messages:
            check_name(args.queue)
            self.connection.respond(request_id, 200, BatchResults([]))
            return False
        if not self._service.partitions.has_task_records:
            self._service.check_task_headers(messages)
        self._sends.add(args.queue, SendRequest(self, request_id, messages, single), size)
        self._hint_leader(args.queue)
        return True

    def _receive(self, request_id: int, args: ReceiveArgs, size: int) -> bool:
        request = _Request(request_id, range(args.max), wait_ms=args.wait_ms, tag=args.tag)
        self._add_to_batch(("receive", args.queue, (args.visibility_ms, args.provisional)), request)
        self._batched_receives[request_id] = False
        return True

    def _cancel(self, request_id: int, args: CancelArgs, size: int) -> bool:
        """Cancel a pending receive request.

        The cancelled request gets an empty response. Messages already leased for it are requeued.
        """
        if args.request in self._batched_receives:
            self._batched_receives[args.request] = True
        elif args.request in self._polls:
            # Defer the cancellation, because the task may not have started yet.
            self._loop.call_soon(self._polls[args.request].cancel)
        if args.tag:
            # This follows the cancellation, because the task may respond before that.
            self._loop.call_soon(self._undo_receive, args.tag)
        self.connection.respond(request_id, 200, {})
        return False

    def _undo_receive(self, tag: int) -> None:
        last = self._last_tagged
        if last is not None and last.tag == tag:
            self._last_tagged = None
            self._service.undo_receive(last.queue, self._client, last.deliveries)

    def _settle(self, op: str, request_id: int, args: Any, size: int) -> bool:
        receipts = parse_receipts(args)
        results: Results = ()
        if op in _ENDING_OPS and args.results:
            results = parse_results(args.results, len(receipts)) or ()
        options = SETTLEMENTS[op].options(args, self._service, args.queue, self._client)
        request = _Request(request_id, receipts, args.receipt is not None, 0, results)
        key = op, args.queue, options
        self._add_to_batch(key, request, size if results else 0)
        self._may_linger = not _follows_starts(key)
        return True

    def _result(self, request_id: int, args: ResultArgs, size: int) -> bool:
        check_queue_name(args.queue)
        self._results.start(request_id, args)
        self._hint_leader(args.queue)
        return True

    def _heartbeat(self, request_id: int, args: HeartbeatArgs, size: int) -> bool:
        async def store() -> Result:
            return 200, await self._service.heartbeat(args.queue, self._client, args)

        check_name(args.queue)
        return self._respond_later(request_id, store())

    def _put(self, request_id: int, args: SettingsArgs, size: int) -> bool:
        check_name(args.queue)
        caller = self.connection.caller
        work = settings.put(self._service, caller, args.queue, args.settings, nested=True)
        return self._respond_later(request_id, work)

    def _change(self, request_id: int, args: SettingsArgs, size: int) -> bool:
        check_name(args.queue)
        caller = self.connection.caller
        work = settings.change(self._service, caller, args.queue, args.settings, nested=True)
        return self._respond_later(request_id, work)

    def _list(self, request_id: int, args: ListRequest, size: int) -> bool:
        async def page() -> Result:
            return 200, await list_queues(self._service, args, self.connection.caller)

        return self._respond_later(request_id, page())

    def _execute(
        self, operation: Operation, request_id: int, args: dict[str, Any], size: int
    ) -> bool:
        op = operation.name
        queue = args.pop("queue", None)
        if not isinstance(queue, str):
            raise Invalid("field 'queue': the queue's name is missing", field="queue")
        check_name(queue)
        try:
            converted = msgspec.convert(args, operation.schema)
        except msgspec.ValidationError as error:
            raise field_error(str(error), f"the args of {op}") from error
        caller = self.connection.caller
        work = execution.run(operation, self._service, queue, converted, render_stream_body, caller)
        if not operation.bulk_read:
            return self._respond_later(request_id, work, only_waits=op == "task.status")

        async def respond() -> None:
            status, page = await work
            body = _encode(page)
            if self.may_respond(request_id, len(body), op, {**args, "queue": queue}):
                self.finish(request_id, status, msgspec.Raw(body))

        self.spawn([request_id], respond())
        return True

    def _respond_later(
        self, request_id: int, work: Awaitable[Result], *, only_waits: bool = False
    ) -> bool:
        async def respond() -> None:
            self.finish(request_id, *await work)

        self.spawn([request_id], respond(), cancel_on_disconnect=only_waits)
        return True

    # --- batches ------------------------------------------------------------------------------

    def _add_to_batch(self, key: BatchKey, request: _Request, result_bytes: int = 0) -> None:
        """Add a request to the pending batch for `key`, which is (operation, queue, options).

        A batch has the same limits as an HTTP request. If the new request does not fit,
        start executing the pending batches, and put the request in a new one.

        Raises:
            Invalid: the queue's name is invalid.
        """
        batch, count = self._batches.get(key), len(request.items)
        if batch is None:
            check_queue_name(key[1])
            batch = self._batches[key] = _Batch()
        elif (
            batch.items + count > BATCH_ITEMS_MAX
            or batch.result_bytes + result_bytes > BODY_BYTES_MAX
        ):
            self._start_batches()
            batch = self._batches[key] = _Batch()
        batch.requests.append(request)
        batch.items += count
        batch.result_bytes += result_bytes

    def after_message(self) -> None:
        """Start executing the request batches collected from one incoming WebSocket message."""
        self._sends.after_message()
        if not self._batches:
            return
        if not self._may_linger:
            self._start_batches()
            return
        if self._batched_receives:
            for key in [key for key in self._batches if key[0] == "receive"]:
                self._hint_leader(key[1])
                self._start_batch(key, self._batches.pop(key))
        if self._batches and self._linger is None:
            self._linger = self._loop.call_later(LINGER_S, self._start_batches)

    def end(self) -> None:
        self._start_batches()
        self._results.end()
        super().end()

    def _start_batches(self) -> None:
        batches, self._batches = self._batches, {}
        self._may_linger = False
        if self._linger is not None:
            self._linger.cancel()
            self._linger = None
        # The end of an attempt must follow the record of its start.
        for key in sorted(batches, key=_follows_starts) if len(batches) > 1 else batches:
            batch = batches[key]
            op, queue, options = key
            self._hint_leader(queue)
            if op == "ack" and not options[0] and _is_followed_by_poll(batches):
                (request,) = batch.requests
                work = self._run_piggybacked_ack(queue, options, request)
                self.spawn([request.request_id], work)
            else:
                self._start_batch(key, batch)

    def _hint_leader(self, queue: str) -> None:
        """Tell the client which node should serve its requests for the queue, if not this one."""
        if not self.connection.wants_hints:
            return
        now_s = self._loop.time()
        if now_s < self._hint_due_s.get(queue, now_s):
            return
        if len(self._hint_due_s) >= QUEUES_MAX:  # The entries of deleted queues pile up.
            self._hint_due_s.clear()
        self._hint_checks += 1
        client_id = self._client.id if self._hint_checks > SPREAD_CHECKS else ""
        leader = self._service.better_node(queue, client_id)
        self._hint_due_s[queue] = now_s + (HINT_CHECK_S if leader is None else HINT_INTERVAL_S)
        if leader is not None:
            self.connection.push({"queue": queue, "leader": leader})

    def _start_batch(self, key: BatchKey, batch: _Batch) -> None:
        op, queue, options = key
        requests = batch.requests
        if op == "receive" and len(requests) == 1:
            cancelled = self._batched_receives.pop(requests[0].request_id)
            self._start_poll(queue, options, requests[0], skip=cancelled)
        elif op == "receive":
            work = self._run_receive(queue, options, requests)
            self.spawn([one.request_id for one in requests], work, cancel_on_disconnect=True)
        else:
            on_result = partial(self._on_settled, key, requests)
            results = _results(requests) if batch.result_bytes else ()
            self._settlements.add(key, _items(requests), on_result, results, batch.result_bytes)

    def _on_settled(
        self, key: BatchKey, requests: list[_Request], outcomes: Sequence[Outcome] | Exception
    ) -> None:
        if isinstance(outcomes, Exception):
            self.fail([request.request_id for request in requests], outcomes)
            return
        op, queue, options = key
        note_settlement(self._service.consumers.of(queue, self._client), op, len(outcomes), options)
        for request, own in _split_outcomes(requests, outcomes):
            self.finish(request.request_id, *self._render_settled(own, request.single))

    async def _run_piggybacked_ack(self, queue: str, options: _Options, request: _Request) -> None:
        """Execute an ack, which may wait briefly to be written to the Raft log with other work."""
        ack = self._service.settlements.ack
        outcomes = await ack(queue, request.items, *options, immediate=False)
        self._service.consumers.of(queue, self._client).settle(len(outcomes))
        self.finish(request.request_id, *self._render_settled(outcomes, request.single))

    async def _run_receive(self, queue: str, options: _Options, requests: list[_Request]) -> None:
        """Fetch ready messages for several receive requests at once, and distribute them in order.

        A request that gets none of these messages continues with its own long poll.
        """
        waiting = deque(requests)
        try:
            while waiting:
                max_messages = min(BATCH_ITEMS_MAX, sum(len(request.items) for request in waiting))
                taken = await self._lease(queue, max_messages, 0, options)
                if not taken:
                    break
                self._distribute(queue, waiting, taken)
        finally:
            cancelled = {
                request.request_id: self._batched_receives.pop(request.request_id)
                for request in requests
            }
        for request in waiting:
            skip = cancelled[request.request_id] or not request.wait_ms
            self._start_poll(queue, options, request, skip=skip)

    def _distribute(self, queue: str, waiting: deque[_Request], taken: Sequence[Leased]) -> None:
        """Distribute leased messages to the waiting receive requests, and requeue any surplus."""
        given = 0
        while waiting and given < len(taken):
            request = waiting.popleft()
            max_messages = 0 if self._batched_receives[request.request_id] else len(request.items)
            self._finish_receive(queue, request, taken[given : given + max_messages])
            given += max_messages
        if given < len(taken):
            self._service.release_undelivered(queue, taken[given:])

    def _start_poll(self, queue: str, options: _Options, request: _Request, *, skip: bool) -> None:
        """Start a long poll for a receive request, or with `skip`, respond with no messages.

        `skip` is True if the request was cancelled or does not want to wait.
        """
        if skip:
            self._finish_receive(queue, request, [])
            return
        work = self._run_poll(queue, options, request)
        self._polls[request.request_id] = self.spawn(
            [request.request_id], work, cancel_on_disconnect=True
        )

    async def _run_poll(self, queue: str, options: _Options, request: _Request) -> None:
        taken: Sequence[Leased] = []
        began_s = woken_s = self._loop.time()

        def on_wake() -> None:
            nonlocal woken_s
            woken_s = self._loop.time()

        # Only a task worker needs to know the age of its leases, which are provisional.
        _, provisional = options
        try:
            taken = await self._lease(
                queue,
                len(request.items),
                request.wait_ms,
                options,
                on_wake if provisional else None,
            )
        except asyncio.CancelledError:
            self._finish_receive(queue, request, [])
            raise
        finally:
            del self._polls[request.request_id]
        self._finish_receive(queue, request, taken, int(1_000 * (woken_s - began_s)))

    async def _lease(
        self,
        queue: str,
        max_messages: int,
        wait_ms: int,
        options: _Options,
        on_wake: Callable[[], None] | None = None,
    ) -> list[Leased]:
        """Lease messages, and return them once the connection can take another response."""
        if self.connection.is_congested:
            await self._wait_for_client()
        visibility_ms, provisional = options
        taken = await self._service.receive(
            queue,
            max_messages,
            wait_ms,
            visibility_ms,
            client=self._client,
            provisional=provisional,
            on_wake=on_wake,
        )
        try:
            if self.connection.is_congested:
                await self._wait_for_client()
        except asyncio.CancelledError:
            self._service.release_undelivered(queue, taken)
            raise
        if taken and not self.connection.is_open:  # The disconnect has not cancelled this task yet.
            self._service.release_undelivered(queue, taken)
            return []
        return taken

    async def _wait_for_client(self) -> None:
        """Wait while the client has much to read. The heartbeat detects a client that has hung."""
        async with self._unread_lock:  # Only one task polls the socket's buffer.
            while self.connection.is_congested:  # noqa: ASYNC110
                await asyncio.sleep(UNREAD_POLL_S)

    def _finish_receive(
        self, queue: str, request: _Request, taken: Sequence[Leased], waited_ms: int = 0
    ) -> None:
        if request.tag:
            self._last_tagged = _Tagged(request.tag, queue, list(deliveries_of(taken)))
        body = _encode(self._render_received(taken, waited_ms))
        if len(body) > SMALL_RESPONSE_BYTES:
            self.connection.flow.add_unread(len(body))
        self.finish(request.request_id, 200, msgspec.Raw(body))


def stream_route(service: QueueService) -> Route:
    """Return the route that opens a WebSocket for queue requests."""
    create_session = partial(QueueStream, service, SendBatches(service), SettlementBatches(service))
    return Route(
        id="open_queue_stream",
        method="GET",
        path=PATH,
        handler=session_handler(create_session, OPERATIONS.values()),
        status=101,
        errors=(400, 503),
        permission=ANY_TOKEN,
        summary="Open a WebSocket that carries msgpack arrays of [request_id, op, args]",
    )


def _is_followed_by_poll(batches: Mapping[BatchKey, _Batch]) -> bool:
    """Return True if `batches` hold just one request followed by a long poll on the same queue.

    A consumer produces this pattern when it sends an ack and, without waiting for the response,
    requests its next message. The node can then delay the ack briefly, and write it to the Raft log
    together with a later operation.
    """
    if len(batches) != 2:
        return False
    (first, acks), (second, receives) = batches.items()
    return (
        second[:2] == ("receive", first[1])
        and len(acks.requests) == len(receives.requests) == 1
        and receives.requests[0].wait_ms > 0
        and not acks.result_bytes  # A caller waits for a result.
    )


def _follows_starts(key: BatchKey) -> bool:
    op, _, options = key
    return not (op == "extend" and options[1:] == _START_OF_RUNNING_WORK)


def _results(requests: Sequence[_Request]) -> Results:
    """Return the result, or None, for each receipt."""
    results: list[TaskResult | None] = []
    for request in requests:
        results += request.results or [None] * len(request.items)
    return tuple(results)


def _items(requests: Sequence[_Request]) -> list[Any]:
    items: list[Any] = []
    for request in requests:
        items += request.items
    return items


def _split_outcomes(
    requests: Sequence[_Request], outcomes: Sequence[Outcome]
) -> list[tuple[_Request, Sequence[Outcome]]]:
    """Pair each request with its slice of the batch's outcomes."""
    pairs = []
    start = 0
    for request in requests:
        end = start + len(request.items)
        pairs.append((request, outcomes[start:end]))
        start = end
    return pairs
