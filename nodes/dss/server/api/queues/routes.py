"""Binds the HTTP routes of a queue node to its service."""

from dss.server.api.common.routes import Route
from dss.server.api.queues import operations, ring
from dss.server.api.queues.stream import stream_route
from dss.server.services.queues.service import QueueService


def routes(service: QueueService) -> list[Route]:
    """Return the routes of a queue node."""
    return [
        *(route.bind(service) for route in operations.ROUTES),
        stream_route(service),
        *(route.bind(service) for route in ring.ROUTES),
    ]
