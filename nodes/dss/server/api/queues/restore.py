"""The route to which `dss queue restore` sends a backup's messages."""

import asyncio
from typing import Final

import msgspec
from aiohttp import web

from dss.base.limits import BODY_BYTES_MAX, BODY_MS_MAX, KIB
from dss.server.api.common.permissions import ADMIN_ONLY
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import BodyTimeout, field_error, path_name, read_body
from dss.server.api.common.routes import Route
from dss.server.api.queues.execution import QUEUE_PATH, WRITE_ERRORS
from dss.server.services.queues.admin.restore import RestoreRequest, RestoreStatus
from dss.server.services.queues.service import QueueService

RESTORE_BODY_BYTES_MAX: Final = BODY_BYTES_MAX + 512 * KIB
"""A request of `dss queue restore` must fit the largest message, with its headers and failure."""


async def _restore(service: QueueService, route: Route, request: web.Request) -> web.Response:
    name = path_name(request)
    try:
        batch = msgspec.msgpack.decode(await _read_batch(request), type=RestoreRequest)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError) as error:
        raise field_error(str(error), "the body is not from `dss queue restore`") from error
    status = await service.restorer.restore(name, batch)
    if batch.schedules:
        added = await service.schedules.restore(await service.get(name), batch.schedules)
        status = msgspec.structs.replace(status, schedules_added=added)
    return result_response(200, status)


async def _read_batch(request: web.Request) -> bytes:
    length = request.content_length or 0
    if not BODY_BYTES_MAX < length <= RESTORE_BODY_BYTES_MAX:
        return await read_body(request)
    try:
        async with asyncio.timeout(BODY_MS_MAX / 1_000):
            return await request.content.readexactly(length)
    except TimeoutError, EOFError, web.RequestPayloadError:
        raise BodyTimeout("the body did not arrive in full; nothing was done") from None


ROUTES: Final = (
    Route(
        id="restore_queue", method="POST", path=f"{QUEUE_PATH}/restore",
        handler=_restore, permission=ADMIN_ONLY,  # A restore ignores the queue's size limits.
        request=bytes, response=RestoreStatus, errors=WRITE_ERRORS,
        summary="Add a backup's messages, dead letters, history and results to a queue",
    ),
)  # fmt: skip
