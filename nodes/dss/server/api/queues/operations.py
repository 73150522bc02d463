"""Collects the records of the operations on queues, for the router and the stream."""

from typing import Final

from dss.server.api.common.routes import Route
from dss.server.api.queues import (
    browsing,
    controls,
    listing,
    messages,
    previews,
    restore,
    runs,
    schedules,
    settings,
    settlements,
    stats,
    task_life,
    task_results,
    tasks,
    workers,
)

ROUTES: Final[tuple[Route, ...]] = (
    *settings.ROUTES,
    *listing.ROUTES,
    *stats.ROUTES,
    *messages.ROUTES,
    *settlements.ROUTES,
    *controls.ROUTES,
    *browsing.DEAD_LETTER_ROUTES,
    previews.ROUTE,
    *task_life.ROUTES,
    task_results.ROUTE,
    *runs.ROUTES,
    *tasks.ROUTES,
    *workers.ROUTES,
    *schedules.ROUTES,
    *restore.ROUTES,
)
"""In the order of `/openapi.json` and the manual."""
