"""Binds the HTTP routes of a cache node to its service."""

from dss.server.api.cache import inspection, operations, values
from dss.server.api.cache.stream import stream_route
from dss.server.api.common.routes import Route
from dss.server.services.cache.service import CacheService


def routes(service: CacheService) -> list[Route]:
    """Return the routes of a cache node, in the order of `/openapi.json` and the manual."""
    declared = (
        inspection.STATS,
        *operations.ROUTES,
        inspection.EXPORT,
        *inspection.BACKUP_ROUTES,
        *values.ROUTES,
        *inspection.LINE_ROUTES,
    )
    return [stream_route(service), *(route.bind(service) for route in declared)]
