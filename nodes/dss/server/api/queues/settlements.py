"""The operations on received messages: ack, nack, reject, release and extend.

The stream batches them, so it has its own handlers, in stream.py and stream_settlements.py.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from operator import attrgetter
from typing import Any, Final

import msgspec
from aiohttp import web

from dss.server.api.common.permissions import on_name
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import path_name, read_json
from dss.server.api.common.routes import Route
from dss.server.api.queues.execution import QUEUE_PATH, WRITE_ERRORS, client_of
from dss.server.api.queues.schemas import (
    AckRequest,
    ExtendRequest,
    NackRequest,
    RejectRequest,
    ReleaseRequest,
    SettledAnswer,
    SettleRequest,
    parse_receipts,
    parse_results,
    render_settled,
)
from dss.server.api.queues.stream_schemas import StreamResults
from dss.server.config.scopes import QUEUE_RECEIVE
from dss.server.services.queues.receive.consumers import Client, Consumer
from dss.server.services.queues.receive.settlements import Settlements
from dss.server.services.queues.service import QueueService
from dss.server.services.queues.types import Outcome

_Settle = Callable[..., Awaitable[list[Outcome]]]
_Options = Callable[[Any, QueueService, str, Client], tuple[Any, ...]]


class Settlement(Route, frozen=True, kw_only=True):
    """The record of an operation on received messages."""

    settle: _Settle
    """The `Settlements` method that executes the operation, such as `ack`. It takes the queue's
    name, the receipts and the options.
    """
    options: _Options
    """Extracts the operation's options, such as a nack's delay, from a request. Requests on the
    WebSocket stream are batched only if their options are equal.
    """


def _fields(*names: str) -> _Options:
    getter = attrgetter(*names)
    return lambda args, service, queue, client: getter(args)


def _ack_options(
    args: AckRequest, service: QueueService, queue: str, client: Client
) -> tuple[Any, ...]:
    entry = service.known(queue)
    ending = service.settlements.ending_of(entry, client, args.outcome, args.reason, args.report)
    return args.unstarted, ending


def note_settlement(consumer: Consumer, op: str, count: int, options: tuple[Any, ...]) -> None:
    """Record in the list of consumers that a client has settled or extended `count` messages."""
    if op == "extend":
        consumer.extend(count, options[0])
    else:
        consumer.settle(count)


async def _settle(service: QueueService, route: Settlement, request: web.Request) -> web.Response:
    name = path_name(request)
    body = await read_json(request, route.request)
    client = client_of(request)
    options = route.options(body, service, name, client)
    receipts, settle = parse_receipts(body), route.settle
    if results := getattr(body, "results", None):
        settle = partial(settle, results=parse_results(results, len(receipts)))
    outcomes = await settle(service.settlements, name, receipts, *options)
    note_settlement(service.consumers.of(name, client), route.name, len(outcomes), options)
    return result_response(*render_settled(outcomes, body.receipt is not None))


def _settlement(
    *,
    name: str,
    id: str,
    request: type[SettleRequest],
    settle: _Settle,
    options: _Options,
    summary: str,
) -> Settlement:
    # On the stream, the arguments are the HTTP request's body plus the field `queue`.
    fields: list[Any] = [("queue", str)]
    if "results" in request.__struct_fields__:
        fields.append(("results", StreamResults | None, None))
    args = msgspec.defstruct(f"{name.title()}Args", fields, bases=(request,), kw_only=True)
    return Settlement(
        name=name, id=id, method="POST", path=f"{QUEUE_PATH}/{name}",
        handler=_settle, permission=on_name(QUEUE_RECEIVE, "queue"), urgent=True,
        settle=settle, options=options,
        args=args, request=request, response=SettledAnswer, errors=WRITE_ERRORS,
        summary=summary,
    )  # fmt: skip


ROUTES: Final = (
    _settlement(
        name="ack", id="ack_messages", request=AckRequest,
        settle=Settlements.ack, options=_ack_options,
        summary="Acknowledge messages, which removes them from the queue",
    ),
    _settlement(
        name="nack", id="nack_messages", request=NackRequest,
        settle=Settlements.nack, options=_fields("delay_ms", "reason", "report"),
        summary="Report a failed attempt, so that the messages are redelivered",
    ),
    _settlement(
        name="reject", id="reject_messages", request=RejectRequest,
        settle=Settlements.reject, options=_fields("reason", "report", "unstarted"),
        summary="Dead-letter messages now, even if they have attempts left",
    ),
    _settlement(
        name="release", id="release_messages", request=ReleaseRequest,
        settle=Settlements.release,
        options=_fields("delay_ms", "interrupted", "unstarted", "snoozed", "reason"),
        summary="Requeue unprocessed messages without counting an attempt",
    ),
    _settlement(
        name="extend", id="extend_leases", request=ExtendRequest,
        settle=Settlements.extend,
        options=_fields(
            "visibility_ms", "started", "final_delivery", "draining", "before_start",
            "at_most_once", "check_cancelled",
        ),
        summary="Extend the visibility timeout of received messages",
    ),
)  # fmt: skip
SETTLEMENTS: Final = {route.name: route for route in ROUTES}
