"""The HTTP routes of queues.

A message's JSON body is stored and returned as the exact bytes that were sent. `body_base64`
carries binary data. The operations that HTTP shares with the WebSocket stream are in
operations.py.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable
from functools import partial
from typing import Any, Final

import msgspec
from aiohttp import web

from dss.base.client_identity import PROCESS_HEADER, parse_identity
from dss.base.heartbeats import Heartbeat, Interruption, Interruptions
from dss.server.api.common import permissions
from dss.server.api.common.callers import caller_of
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import is_disconnected, path_name, read_json, read_query
from dss.server.api.common.routes import Handler, Route
from dss.server.api.queues import controls, workers
from dss.server.api.queues import operations as queue_operations
from dss.server.api.queues import ring as queue_ring
from dss.server.api.queues.browsing import (
    Count,
    DeadPage,
    DeadReasons,
    DropDeadRequest,
    PeekedMessages,
    RedriveRequest,
)
from dss.server.api.queues.history import history_route
from dss.server.api.queues.listing import ListRequest, QueuePage, list_queues
from dss.server.api.queues.operations import (
    OPERATIONS,
    SETTLEMENTS,
    NoArgs,
    PromoteMessagesRequest,
    WithdrawRequest,
    note_settlement,
)
from dss.server.api.queues.restore import restore_route
from dss.server.api.queues.schemas import (
    BatchResults,
    QueueDetail,
    QueueStats,
    ReceivedMessages,
    ReceiveRequest,
    SendRequest,
    SentMessage,
    SettledAnswer,
    parse_messages,
    parse_receipts,
    render_received,
    render_sent,
    render_settled,
)
from dss.server.api.queues.stream import stream_route
from dss.server.api.queues.stream_schemas import SettingsArgs
from dss.server.config.scopes import (
    QUEUE_CREATE,
    QUEUE_DESCRIBE,
    QUEUE_MANAGE,
    QUEUE_PEEK,
    QUEUE_RECEIVE,
    QUEUE_SEND,
)
from dss.server.core.queues.commands import QueueSettings
from dss.server.services.queues.admin.busiest_keys import BusyKeys
from dss.server.services.queues.admin.key_stats import KeyStats
from dss.server.services.queues.receive.consumers import Client, ConsumerList
from dss.server.services.queues.service import QueueService

_LIST_QUERY: Final = {
    "prefix": "List only the queues whose names start with this text",
    "sort": "`name` (default), or the highest first of `ready`, `dead` or `age`, which is "
    "`oldest_ready_age_ms`",
    "limit": "The page size, 1 to 1,000; by default all queues",
    "cursor": "The `next` cursor of the previous page",
}
_BROWSE_QUERY: Final = {
    "cursor": "The `next` cursor of the previous page",
    "id": "Only the message with this id",
    "key": "Only the messages with this key",
    "body_bytes_max": "Replace a longer body with `body_preview` and `body_size`",
    "search": "Only tasks whose name, id, key or arguments contain this text, in any case, and "
    "other messages that have it near the start of the body. A long search returns `next` early",
}
_PEEK_QUERY: Final = {
    "limit": "The number of messages, 1 to 1,000; default 10",
    "newest": "`true` for the newest messages instead of the oldest; default `false`",
    "state": "Only messages that are `ready`, `leased`, `delayed` or `behind`",
    **_BROWSE_QUERY,
}
_DEAD_QUERY: Final = {
    "limit": "The page size, 1 to 1,000; default 100",
    **_BROWSE_QUERY,
    "reason": "Only dead letters with exactly this reason",
    "contains": "Only dead letters whose reason contains this text",
    "cause": "Only dead letters with this cause: `nacked`, `expired`, `rejected` or `ttl`",
    "group": "Only the group with this id, from the `match` of a reason",
    "source": "List the messages that this other queue has moved here, instead of dead letters",
}
_KEYS_QUERY: Final = {"limit": "The number of keys, 1 to 100; default 10"}
_REASONS_QUERY: Final = {
    "limit": "The number of groups, 1 to 200; default 50",
    "source": "Count only the messages that this other queue has moved here",
}


class _Handlers:
    """The HTTP handlers. Each one parses a request, calls the service and renders the response."""

    def __init__(self, service: QueueService) -> None:
        self._service = service

    async def put(self, request: web.Request) -> web.Response:
        return await self._set(request, "queue.put", queue_operations.put)

    async def change(self, request: web.Request) -> web.Response:
        return await self._set(request, "queue.change", queue_operations.change)

    async def _set(self, request: web.Request, op: str, change: Callable[..., Any]) -> web.Response:
        name = path_name(request)
        fields = await read_json(request, dict[str, Any])
        caller_of(request).authorize(permissions.QUEUES[op], SettingsArgs(name, fields))
        return result_response(*await change(self._service, name, fields))

    def operation(self, op: str) -> Handler:
        """Return the HTTP handler for the management operation `op`, such as peek or purge.

        A GET request has its arguments in the query string.
        """
        operation = OPERATIONS[op]

        async def handle(request: web.Request) -> web.Response:
            name = path_name(request)
            if operation.schema is NoArgs:
                args = NoArgs()
            elif request.method == "GET":
                args = read_query(request, operation.schema)
            else:
                args = await read_json(request, operation.schema)
            caller = caller_of(request)
            fields = {"queue": name, **msgspec.structs.asdict(args)}
            caller.authorize(permissions.QUEUES.get(op), fields)
            return result_response(
                *await operation.run(self._service, name, args, _render_http_body, caller)
            )

        return handle

    async def list_queues(self, request: web.Request) -> web.Response:
        args, caller = read_query(request, ListRequest), caller_of(request)
        caller.authorize(permissions.QUEUES["queue.list"], args)
        return result_response(200, await list_queues(self._service, args, caller))

    async def send(self, request: web.Request) -> web.Response:
        name = path_name(request)
        body = await read_json(request, SendRequest)
        messages = parse_messages(body, self._service.unix_ms)
        outcomes = await self._service.send(name, messages) if messages else []
        return result_response(*render_sent(outcomes, body.messages is None))

    async def receive(self, request: web.Request) -> web.Response:
        name = path_name(request)
        body = await read_json(request, ReceiveRequest)
        disconnected = partial(is_disconnected, request)
        taken = await self._service.receive(
            name,
            body.max,
            body.wait_ms,
            body.visibility_ms,
            disconnected,
            _client(request),
            body.provisional,
        )
        return result_response(200, ReceivedMessages([render_received(one) for one in taken]))

    async def heartbeat(self, request: web.Request) -> web.Response:
        name, body = path_name(request), await read_json(request, Heartbeat)
        return result_response(200, await self._service.heartbeat(name, _client(request), body))

    def settlement(self, op: str) -> Handler:
        """Return the HTTP handler for `op`, which is ack, nack, reject, release or extend."""
        settlement = SETTLEMENTS[op]

        async def handle(request: web.Request) -> web.Response:
            name = path_name(request)
            body = await read_json(request, settlement.schema)
            options, client = settlement.options(body), _client(request)
            settlements, receipts = self._service.settlements, parse_receipts(body)
            outcomes = await settlement.method(settlements, name, receipts, *options)
            note_settlement(self._service.consumers.of(name, client), op, len(outcomes), options)
            return result_response(*render_settled(outcomes, body.receipt is not None))

        return handle


def _client(request: web.Request) -> Client:
    return Client.of(request.transport, "http", *parse_identity(request.headers))


def _render_http_body(body: bytes, base64: bool) -> dict[str, Any]:
    return {"body_base64": b64encode(body).decode()} if base64 else {"body": msgspec.Raw(body)}


def routes(service: QueueService) -> list[Route]:
    """Return the routes of a queue node."""
    handlers = _Handlers(service)
    queue = "/v1/queues/{name}"
    read_errors = (404, 503)
    write_errors = (404, 409, 429, 503, 504)

    def settlement(op: str, summary: str) -> Route:
        return Route(
            method="POST", path=f"{queue}/{op}", handler=handlers.settlement(op), summary=summary,
            request=SETTLEMENTS[op].schema, response=SettledAnswer, errors=write_errors,
            action=QUEUE_RECEIVE,
        )  # fmt: skip

    return [
        Route(
            method="PUT", path=queue, handler=handlers.put, request=QueueSettings,
            status=201, response=QueueDetail, also={200: QueueDetail}, errors=write_errors,
            action=QUEUE_MANAGE,
            summary="Create a queue (201) or replace its settings; omitted ones get their "
            "defaults, except `ordered`, `fair`, `partitions`, `paused` and managed ones",
        ),
        Route(
            method="PATCH", path=queue, handler=handlers.change, request=QueueSettings,
            status=201, response=QueueDetail, also={200: QueueDetail}, errors=write_errors,
            action=QUEUE_CREATE,
            summary="Create a queue (201) or update some settings; omitted ones keep their values",
        ),
        Route(
            method="GET", path=queue, handler=handlers.operation("queue.get"),
            response=QueueDetail, errors=read_errors, action=QUEUE_DESCRIBE,
            summary="Get a queue's settings",
        ),
        Route(
            method="DELETE", path=queue, handler=handlers.operation("queue.delete"),
            status=204, errors=(404, 503, 504), action=QUEUE_MANAGE,
            summary="Delete a queue and its messages",
        ),
        Route(
            method="GET", path="/v1/queues", handler=handlers.list_queues,
            query=_LIST_QUERY, response=QueuePage, errors=(503,), action=QUEUE_DESCRIBE,
            summary="List queues with their message counts, ages and numbers of consumers",
        ),
        Route(
            method="GET", path=f"{queue}/consumers", handler=handlers.operation("queue.consumers"),
            response=ConsumerList, errors=read_errors, action=QUEUE_DESCRIBE,
            summary="List the clients that are receiving from a queue",
        ),
        Route(
            method="GET", path=f"{queue}/stats", handler=handlers.operation("queue.stats"),
            response=QueueStats, errors=read_errors, action=QUEUE_DESCRIBE,
            summary="Get a queue's message counts",
        ),
        history_route(service),
        Route(
            method="POST", path=f"{queue}/messages", handler=handlers.send, request=SendRequest,
            status=201, response=SentMessage, also={200: BatchResults}, errors=write_errors,
            action=QUEUE_SEND,
            summary="Send one message (201) or a batch (200, a result per message)",
        ),
        Route(
            method="GET", path=f"{queue}/messages", handler=handlers.operation("peek"),
            query=_PEEK_QUERY, response=PeekedMessages, errors=read_errors, action=QUEUE_PEEK,
            summary="Peek at the oldest or the newest messages without receiving them",
        ),
        Route(
            method="POST", path=f"{queue}/withdraw", handler=handlers.operation("withdraw"),
            request=WithdrawRequest, response=SettledAnswer, errors=write_errors,
            action=QUEUE_MANAGE,
            summary="Delete the given messages, unless a consumer has leased them",
        ),
        Route(
            method="POST", path=f"{queue}/purge", handler=handlers.operation("purge"),
            response=Count, errors=write_errors, action=QUEUE_MANAGE,
            summary="Delete all messages that no consumer has leased",
        ),
        Route(
            method="POST", path=f"{queue}/receive", handler=handlers.receive, waits=True,
            request=ReceiveRequest, response=ReceivedMessages, errors=(404, 429, 503, 504),
            action=QUEUE_RECEIVE,
            headers={PROCESS_HEADER: "The client's `host:pid`, for the list of consumers"},
            summary="Receive messages and lease them for the visibility timeout; waits up to "
            "wait_ms for the first one",
        ),
        settlement("ack", "Acknowledge messages, which removes them from the queue"),
        settlement("nack", "Report a failed attempt, so that the messages are redelivered"),
        settlement("reject", "Dead-letter messages now, even if they have attempts left"),
        settlement("release", "Requeue unprocessed messages without counting an attempt"),
        settlement("extend", "Extend the visibility timeout of received messages"),
        Route(
            method="POST", path=f"{queue}/pause", handler=handlers.operation("pause"),
            request=controls.PauseRequest, status=204, errors=write_errors, action=QUEUE_RECEIVE,
            summary="Pause a queue or one of its keys for a time",
        ),
        Route(
            method="POST", path=f"{queue}/resume", handler=handlers.operation("resume"),
            status=204, errors=write_errors, action=QUEUE_MANAGE,
            summary="End the timed pause of a queue",
        ),
        Route(
            method="GET", path=f"{queue}/key", handler=handlers.operation("key.stats"),
            query={"key": "The key"}, response=KeyStats, errors=read_errors, action=QUEUE_PEEK,
            summary="Count the messages of one key, and get its pauses and limits",
        ),
        Route(
            method="PATCH", path=f"{queue}/key", handler=handlers.operation("key.change"),
            request=controls.ChangeKeyRequest, status=204, errors=write_errors, action=QUEUE_MANAGE,
            summary="Pause, resume or limit one key of a fair queue",
        ),
        Route(
            method="POST", path=f"{queue}/key/purge", handler=handlers.operation("key.purge"),
            request=controls.KeyRequest, response=Count, errors=write_errors, action=QUEUE_MANAGE,
            summary="Delete the messages of one key that no consumer has leased",
        ),
        Route(
            method="GET", path=f"{queue}/overrides", handler=handlers.operation("queue.overrides"),
            response=controls.KeyOverrides, errors=read_errors, action=QUEUE_PEEK,
            summary="List the keys that are paused or have limits of their own",
        ),
        Route(
            method="GET", path=f"{queue}/keys", handler=handlers.operation("queue.keys"),
            query=_KEYS_QUERY, response=BusyKeys, errors=(*read_errors, 409), action=QUEUE_PEEK,
            summary="List the busiest keys of a fair queue",
        ),
        Route(
            method="GET", path=f"{queue}/dead", handler=handlers.operation("dead.list"),
            query=_DEAD_QUERY, response=DeadPage, errors=read_errors, action=QUEUE_PEEK,
            summary="List dead letters, oldest first",
        ),
        Route(
            method="GET", path=f"{queue}/dead/reasons", handler=handlers.operation("dead.reasons"),
            query=_REASONS_QUERY, response=DeadReasons, errors=read_errors, action=QUEUE_PEEK,
            summary="Count the dead letters by cause and reason",
        ),
        Route(
            method="POST", path=f"{queue}/dead/redrive", handler=handlers.operation("dead.redrive"),
            request=RedriveRequest, response=Count, errors=write_errors, action=QUEUE_MANAGE,
            summary="Send dead letters again, to their own queue or to another one",
        ),
        Route(
            method="POST", path=f"{queue}/dead/drop", handler=handlers.operation("dead.drop"),
            request=DropDeadRequest, response=Count, errors=write_errors, action=QUEUE_MANAGE,
            summary="Delete dead letters",
        ),
        Route(
            method="POST", path=f"{queue}/promote", handler=handlers.operation("promote"),
            request=PromoteMessagesRequest, response=Count, errors=write_errors,
            action=QUEUE_MANAGE,
            summary="End the delay of messages, so that they run now",
        ),
        Route(
            method="POST", path=f"{queue}/interrupt", handler=handlers.operation("interrupt"),
            request=Interruption, status=204, errors=write_errors, action=QUEUE_MANAGE, waits=True,
            summary="Cancel a running task",
        ),
        Route(
            method="POST", path=f"{queue}/heartbeat", handler=handlers.heartbeat,
            request=Heartbeat, response=Interruptions, errors=read_errors, action=QUEUE_RECEIVE,
            summary="Report a worker's slots and tasks",
        ),
        *workers.routes(service),
        restore_route(service),
        stream_route(service),
        *queue_ring.routes(service),
    ]  # fmt: skip
