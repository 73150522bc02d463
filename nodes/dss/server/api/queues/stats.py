"""The operations that report on one queue: its consumers, and its current and recent counts."""

from typing import Final

import msgspec
from aiohttp import web

from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import path_name
from dss.server.api.common.routes import NoArgs, Route
from dss.server.api.queues.execution import QUEUE_PATH, READ_ERRORS, BodyRenderer, on_queue, serve
from dss.server.api.queues.schemas import QueueStats
from dss.server.config.scopes import QUEUE_DESCRIBE
from dss.server.core.machine import Result
from dss.server.services.queues.admin.history import QueueSample
from dss.server.services.queues.receive.consumers import ConsumerList
from dss.server.services.queues.service import QueueService


class QueueHistory(msgspec.Struct):
    """A queue's counts during the last 15 minutes."""

    samples: list[QueueSample]
    """One sample every five seconds, oldest first."""


async def _consumers(service: QueueService, queue: str, args: NoArgs, _: BodyRenderer) -> Result:
    await service.get(queue)
    return 200, await service.consumers.collect(queue)


async def _stats(service: QueueService, queue: str, args: NoArgs, _: BodyRenderer) -> Result:
    await service.get(queue)
    return 200, QueueStats(queue, **(await service.stats([queue]))[queue])


async def _history(service: QueueService, route: Route, request: web.Request) -> web.Response:
    return result_response(200, QueueHistory(await service.recent_counts(path_name(request))))


ROUTES: Final = (
    Route(
        name="queue.consumers", id="list_consumers", method="GET", path=f"{QUEUE_PATH}/consumers",
        handler=serve, execute=_consumers, permission=on_queue(QUEUE_DESCRIBE),
        response=ConsumerList, errors=READ_ERRORS,
        summary="List the clients that are receiving from a queue",
    ),
    Route(
        name="queue.stats", id="get_queue_stats", method="GET", path=f"{QUEUE_PATH}/stats",
        handler=serve, execute=_stats, permission=on_queue(QUEUE_DESCRIBE), urgent=True,
        response=QueueStats, errors=READ_ERRORS,
        summary="Get a queue's message counts",
    ),
    Route(
        id="get_queue_history", method="GET", path=f"{QUEUE_PATH}/history",
        handler=_history, permission=on_queue(QUEUE_DESCRIBE),
        response=QueueHistory, errors=READ_ERRORS,
        summary="Get a queue's message counts of the last 15 minutes",
    ),
)  # fmt: skip
