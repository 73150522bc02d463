"""The operations that start or cancel a task, and the heartbeat of the worker that runs it."""

from typing import Final

import msgspec
from aiohttp import web

from dss.base.heartbeats import Heartbeat, Interruption, Interruptions
from dss.server.api.common.permissions import on_name
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import path_name, read_json
from dss.server.api.common.routes import Route
from dss.server.api.queues.browsing import Count, Ids
from dss.server.api.queues.execution import (
    QUEUE_PATH,
    READ_ERRORS,
    WRITE_ERRORS,
    BodyRenderer,
    client_of,
    on_queue,
    serve,
)
from dss.server.api.queues.stream_schemas import HeartbeatArgs
from dss.server.config.scopes import QUEUE_MANAGE, QUEUE_RECEIVE
from dss.server.core.machine import Result
from dss.server.services.queues.service import QueueService


class PromoteMessagesRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The delayed messages to deliver now."""

    ids: Ids
    """The ids of the messages."""


async def _promote(
    service: QueueService, queue: str, args: PromoteMessagesRequest, _: BodyRenderer
) -> Result:
    return 200, Count(await service.management.promote(queue, args.ids))


async def _interrupt(
    service: QueueService, queue: str, args: Interruption, _: BodyRenderer
) -> Result:
    await service.get(queue)
    await service.workers.interrupt(queue, args)
    return 204, None


async def _heartbeat(service: QueueService, route: Route, request: web.Request) -> web.Response:
    name = path_name(request)
    body = await read_json(request, Heartbeat)
    return result_response(200, await service.heartbeat(name, client_of(request), body))


ROUTES: Final = (
    Route(
        name="promote", id="promote_messages", method="POST", path=f"{QUEUE_PATH}/promote",
        handler=serve, execute=_promote, permission=on_queue(QUEUE_MANAGE),
        request=PromoteMessagesRequest, response=Count, errors=WRITE_ERRORS,
        summary="End the delay of messages, so that they run now",
    ),
    Route(
        name="interrupt", id="interrupt_task", method="POST", path=f"{QUEUE_PATH}/interrupt",
        handler=serve, execute=_interrupt, permission=on_queue(QUEUE_MANAGE), waits=True,
        audit_event="task_interrupted",
        request=Interruption, status=204, errors=WRITE_ERRORS,
        summary="Cancel a running task",
    ),
    Route(
        name="heartbeat", id="send_heartbeat", method="POST", path=f"{QUEUE_PATH}/heartbeat",
        handler=_heartbeat, permission=on_name(QUEUE_RECEIVE, "queue"),
        args=HeartbeatArgs, request=Heartbeat, response=Interruptions, errors=READ_ERRORS,
        summary="Report a worker's slots and tasks",
    ),
)  # fmt: skip
