"""HTTP routes of queues: parse, call the service, render. What must not live here: decisions.

A JSON body is kept and given back as the bytes that were sent; `body_base64` carries any bytes.
What is asked for seldom stands in queue_calls.py, for the stream as well.
"""

from __future__ import annotations

from base64 import b64encode
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import msgspec
from aiohttp import web

from dss.api import queue_calls
from dss.api.problem import (
    check_one_page,
    has_gone,
    path_name,
    read_json,
    result_response,
    wrong_field,
)
from dss.api.queue_calls import (
    CALLS,
    SETTLEMENTS,
    Count,
    DeadPage,
    DropDeadRequest,
    NoArgs,
    PeekedMessages,
    RedriveRequest,
    WithdrawRequest,
)
from dss.api.queue_shapes import (
    BatchResults,
    QueueDetail,
    QueuePage,
    QueueStats,
    ReceivedMessages,
    ReceiveRequest,
    SendRequest,
    SentMessage,
    SettledAnswer,
    messages_of,
    receipts_of,
    received,
    sent,
    settled,
)
from dss.api.queue_stream import stream_route
from dss.api.routes import Handler, Route
from dss.core.queueing.commands import QueueSettings
from dss.core.ring.ring import LOAD_PERCENT_MAX, VIRTUAL_NODES
from dss.services.queues.leased import expand_batches
from dss.services.queues.service import QueueService


class _Handlers:
    """One method per route; each parses, calls and renders."""

    def __init__(self, service: QueueService) -> None:
        self._service = service

    async def put(self, request: web.Request) -> web.Response:
        return await self._set(request, queue_calls.put)

    async def change(self, request: web.Request) -> web.Response:
        return await self._set(request, queue_calls.change)

    async def _set(self, request: web.Request, change: Callable[..., Any]) -> web.Response:
        name = path_name(request)
        given = await read_json(request, dict[str, Any])
        return result_response(*await change(self._service, name, given))

    def call(self, op: str) -> Handler:
        """A route that does what the stream's `op` does; a GET has its args in the query."""
        call = CALLS[op]

        async def handle(request: web.Request) -> web.Response:
            name = path_name(request)
            if call.args is NoArgs:
                args = NoArgs()
            elif request.method == "GET":
                try:
                    args = msgspec.convert(dict(request.query), call.args, strict=False)
                except msgspec.ValidationError as error:
                    raise wrong_field(str(error), "the query") from error
            else:
                args = await read_json(request, call.args)
            return result_response(*await call.run(self._service, name, args, _http_body))

        return handle

    async def list_queues(self, request: web.Request) -> web.Response:
        check_one_page(request)
        return result_response(200, await queue_calls.list_queues(self._service))

    async def send(self, request: web.Request) -> web.Response:
        name = path_name(request)
        body = await read_json(request, SendRequest)
        messages = messages_of(body)
        outcomes = await self._service.send(name, messages) if messages else []
        return result_response(*sent(outcomes, body.messages is None))

    async def receive(self, request: web.Request) -> web.Response:
        name = path_name(request)
        body = await read_json(request, ReceiveRequest)
        taken = await self._service.receive(
            name, body.max, body.wait_ms, body.visibility_ms, partial(has_gone, request)
        )
        return result_response(
            200, ReceivedMessages([received(one) for one in expand_batches(taken)])
        )

    def settlement(self, op: str) -> Handler:
        """Return the handler for one of the SETTLEMENTS."""
        settlement = SETTLEMENTS[op]

        async def handle(request: web.Request) -> web.Response:
            name = path_name(request)
            body = await read_json(request, settlement.schema)
            options = settlement.options(body)
            outcomes = await settlement.method(self._service, name, receipts_of(body), *options)
            return result_response(*settled(outcomes, body.receipt is not None))

        return handle

    async def ring(self, request: web.Request) -> web.Response:
        return result_response(200, _ring(self._service.placement()))

    async def partitions(self, request: web.Request) -> web.Response:
        check_one_page(request)
        return result_response(200, {"items": self._service.placement(), "next": None})


def _http_body(body: bytes, base64: bool) -> dict[str, Any]:
    return {"body_base64": b64encode(body).decode()} if base64 else {"body": msgspec.Raw(body)}


def _ring(partitions: Sequence[dict[str, Any]]) -> dict[str, Any]:
    """Per node how many partitions it holds, should lead and leads."""
    held = Counter(node for row in partitions for node in row["replicas"])
    preferred = Counter(row["preferred_leader"] for row in partitions)
    leads = Counter(row["leader"] for row in partitions)
    nodes = [
        {
            "id": node,
            "replicas": held[node],
            "preferred_leader_of": preferred[node],
            "leads": leads[node],
        }
        for node in sorted(held)
    ]
    return {
        "partitions": len(partitions),
        "virtual_nodes": VIRTUAL_NODES,
        "load_percent_max": LOAD_PERCENT_MAX,
        "nodes": nodes,
    }


def routes(service: QueueService) -> list[Route]:
    """The routes of a queue node."""
    handle = _Handlers(service)
    queue = "/v1/queues/{name}"

    def route(
        method: str,
        path: str,
        handler: Handler,
        summary: str,
        request: Any = None,
        response: Any = None,
        status: int = 200,
        errors: tuple[int, ...] = (),
        also: dict[int, Any] | None = None,
        query: dict[str, str] | None = None,
    ) -> Route:
        return Route(
            method=method,
            path=path,
            handler=handler,
            summary=summary,
            request=request,
            response=response,
            status=status,
            errors=errors,
            also=also or {},
            query=query or {},
        )

    write_errors = (404, 409, 429, 503, 504)

    def settlement(op: str, summary: str) -> Route:
        return route(
            "POST", f"{queue}/{op}", handle.settlement(op), summary,
            SETTLEMENTS[op].schema, SettledAnswer, errors=write_errors,
        )  # fmt: skip

    return [
        route("PUT", queue, handle.put,
              "Make a queue (201) or replace its settings: what is not named gets its default, but "
              "`ordered` and `paused` stay",
              QueueSettings, QueueDetail, 201, write_errors, {200: QueueDetail}),
        route("PATCH", queue, handle.change,
              "Make a queue (201) or change some settings: what is not named stays as it is",
              QueueSettings, QueueDetail, 201, write_errors, {200: QueueDetail}),
        route("GET", queue, handle.call("queue.get"), "A queue's settings", None, QueueDetail,
              errors=(404, 503)),
        route("DELETE", queue, handle.call("queue.delete"), "Delete a queue and its messages",
              status=204, errors=(404, 503, 504)),
        route("GET", "/v1/queues", handle.list_queues, "All queues", None, QueuePage,
              errors=(503,)),
        route("GET", f"{queue}/stats", handle.call("queue.stats"), "Counts of a queue", None,
              QueueStats, errors=(404, 503)),
        route("POST", f"{queue}/messages", handle.send,
              "Send one message (201) or a batch (200, a result per message)",
              SendRequest, SentMessage, 201, write_errors, {200: BatchResults}),
        route("GET", f"{queue}/messages", handle.call("peek"),
              "Look at the oldest messages, or the newest ones; none is taken",
              None, PeekedMessages, errors=(404, 503),
              query={"limit": "how many, 1 to 1,000; default 10", "newest": "true or false"}),
        route("POST", f"{queue}/withdraw", handle.call("withdraw"),
              "Take messages back that nobody has", WithdrawRequest, SettledAnswer,
              errors=write_errors),
        route("POST", f"{queue}/purge", handle.call("purge"),
              "Take back everything that nobody has", None, Count, errors=write_errors),
        route("POST", f"{queue}/receive", handle.receive,
              "Receive messages, leased until acknowledged; waits up to wait_ms for the first",
              ReceiveRequest, ReceivedMessages, errors=(404, 429, 503, 504)),
        settlement("ack", "Acknowledge messages, which removes them from the queue"),
        settlement("nack", "Report a failed attempt, so that the messages are redelivered"),
        settlement("reject", "Dead-letter messages now, even if they have attempts left"),
        settlement("release", "Requeue unprocessed messages without counting an attempt"),
        settlement("extend", "Extend the visibility timeout of received messages"),
        route("GET", f"{queue}/dead", handle.call("dead.list"), "Dead letters, the oldest first",
              None, DeadPage, errors=(404, 503),
              query={"limit": "items a page, 1 to 1,000; default 100",
                     "cursor": "`next` of the page before"}),
        route("POST", f"{queue}/dead/redrive", handle.call("dead.redrive"),
              "Send dead letters again, also to another queue", RedriveRequest, Count,
              errors=write_errors),
        route("POST", f"{queue}/dead/drop", handle.call("dead.drop"), "Forget dead letters",
              DropDeadRequest, Count, errors=write_errors),
        stream_route(service),
        route("GET", "/v1/ring", handle.ring, "Nodes on the ring and their share", None, dict),
        route("GET", "/v1/partitions", handle.partitions,
              "Where each partition should be, and who leads it", None, dict),
    ]  # fmt: skip
