"""Binds the HTTP routes of a lock node to its service."""

from dss.server.api.common.routes import Route
from dss.server.api.locks import events, operations
from dss.server.api.locks.stream import stream_route
from dss.server.services.locks.service import LockService


def routes(service: LockService) -> list[Route]:
    """Return all routes of the lock service, including its WebSocket stream and event stream."""
    handlers = operations.Handlers(service)
    return [
        *(route.bind(handlers) for route in operations.ROUTES),
        stream_route(service),
        events.FOLLOW.bind(service.events),
    ]
