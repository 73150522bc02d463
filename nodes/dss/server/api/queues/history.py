"""The route that returns a queue's recent counts."""

from __future__ import annotations

import msgspec
from aiohttp import web

from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import path_name
from dss.server.api.common.routes import Route
from dss.server.config.scopes import QUEUE_DESCRIBE
from dss.server.services.queues.admin.history import QueueSample
from dss.server.services.queues.service import QueueService


class QueueHistory(msgspec.Struct):
    """A queue's counts during the last 15 minutes."""

    samples: list[QueueSample]
    """One sample every five seconds, oldest first."""


def history_route(service: QueueService) -> Route:
    async def handle(request: web.Request) -> web.Response:
        return result_response(200, QueueHistory(await service.recent_counts(path_name(request))))

    return Route(
        method="GET", path="/v1/queues/{name}/history", handler=handle, response=QueueHistory,
        errors=(404, 503), action=QUEUE_DESCRIBE,
        summary="Get a queue's message counts of the last 15 minutes",
    )  # fmt: skip
