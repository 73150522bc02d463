"""The operations that send, receive and delete messages.

Over HTTP, a message's JSON body is stored and returned as the exact bytes that were sent, and
`body_base64` carries binary data. The stream's handlers of send and receive are in stream.py.
"""

from functools import partial
from typing import Final

import msgspec
from aiohttp import web

from dss.base.client_identity import PROCESS_HEADER
from dss.base.errors import Invalid
from dss.server.api.common.audit import MESSAGES_WITHDRAWN
from dss.server.api.common.permissions import on_name
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import is_disconnected, path_name, read_json
from dss.server.api.common.routes import Route
from dss.server.api.queues.browsing import PEEK, Count, Id, Ids
from dss.server.api.queues.cutoffs import CutoffText, parse_cutoff
from dss.server.api.queues.execution import (
    QUEUE_PATH,
    WRITE_ERRORS,
    BodyRenderer,
    client_of,
    on_queue,
    serve,
)
from dss.server.api.queues.schemas import (
    BatchResults,
    ReceivedMessages,
    ReceiveRequest,
    SendRequest,
    SentMessage,
    SettledAnswer,
    parse_messages,
    render_received,
    render_sent,
    render_settled,
)
from dss.server.api.queues.stream_schemas import ReceiveArgs, SendArgs
from dss.server.config.scopes import QUEUE_MANAGE, QUEUE_RECEIVE, QUEUE_SEND
from dss.server.core.machine import Result
from dss.server.services.queues.service import QueueService


class WithdrawRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The messages to withdraw (delete) from a queue: several `ids`, or a single `id`.

    With `ids`, the response has one result per item.
    """

    ids: Ids | None = None
    """The ids of several messages. Null if `id` is set."""
    id: Id | None = None
    """The id of one message. Null if `ids` is set."""


class PurgeRequest(msgspec.Struct, forbid_unknown_fields=True):
    """Limits a purge."""

    cutoff: CutoffText | None = None
    """The `cutoff` of a preview, to leave later messages alone. Null selects up to now."""


async def _send(service: QueueService, route: Route, request: web.Request) -> web.Response:
    name = path_name(request)
    body = await read_json(request, SendRequest)
    messages = parse_messages(body, service.unix_ms)
    service.check_task_headers(messages)
    outcomes = await service.send(name, messages) if messages else []
    return result_response(*render_sent(outcomes, body.messages is None))


async def _receive(service: QueueService, route: Route, request: web.Request) -> web.Response:
    name = path_name(request)
    body = await read_json(request, ReceiveRequest)
    disconnected = partial(is_disconnected, request)
    taken = await service.receive(
        name,
        body.max,
        body.wait_ms,
        body.visibility_ms,
        disconnected,
        client_of(request),
        body.provisional,
    )
    return result_response(200, ReceivedMessages([render_received(lease) for lease in taken]))


async def _withdraw(
    service: QueueService, queue: str, args: WithdrawRequest, _: BodyRenderer
) -> Result:
    if (args.ids is None) == (args.id is None):
        raise Invalid("give either 'ids' (a list) or one 'id'", field="ids")
    ids = args.ids if args.ids is not None else [str(args.id)]
    return render_settled(await service.management.withdraw(queue, ids), args.id is not None)


async def _purge(service: QueueService, queue: str, args: PurgeRequest, _: BodyRenderer) -> Result:
    cutoff = parse_cutoff(args.cutoff, service.partitions.count)
    return 200, Count(await service.management.purge(queue, cutoff=cutoff))


ROUTES: Final = (
    Route(
        name="send", id="send_messages", method="POST", path=f"{QUEUE_PATH}/messages",
        handler=_send, permission=on_name(QUEUE_SEND, "queue"),
        args=SendArgs, request=SendRequest,
        status=201, response=SentMessage, also={200: BatchResults}, errors=WRITE_ERRORS,
        summary="Send one message (201) or a batch (200, a result per message)",
    ),
    PEEK,
    Route(
        name="withdraw", id="withdraw_messages", method="POST", path=f"{QUEUE_PATH}/withdraw",
        handler=serve, execute=_withdraw, permission=on_queue(QUEUE_MANAGE),
        audit_event=MESSAGES_WITHDRAWN,
        request=WithdrawRequest, response=SettledAnswer, errors=WRITE_ERRORS,
        summary="Delete the given messages, unless a consumer has leased them",
    ),
    Route(
        name="purge", id="purge_queue", method="POST", path=f"{QUEUE_PATH}/purge",
        handler=serve, execute=_purge, permission=on_queue(QUEUE_MANAGE),
        audit_event="queue_purged",
        request=PurgeRequest, needs_body=False, response=Count, errors=WRITE_ERRORS,
        summary="Delete all messages that no consumer has leased",
    ),
    Route(
        name="receive", id="receive_messages", method="POST", path=f"{QUEUE_PATH}/receive",
        handler=_receive, permission=on_name(QUEUE_RECEIVE, "queue"), waits=True,
        args=ReceiveArgs, request=ReceiveRequest,
        headers={PROCESS_HEADER: "The client's `host:pid`, for the list of consumers"},
        response=ReceivedMessages, errors=(404, 429, 503, 504),
        summary="Receive messages and lease them for the visibility timeout; waits up to "
        "wait_ms for the first one",
    ),
)  # fmt: skip
