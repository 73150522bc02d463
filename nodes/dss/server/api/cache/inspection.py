"""The routes for operators: a node's statistics, a key's coherence state, and backups."""

from __future__ import annotations

from typing import Final

import msgspec
from aiohttp import web

from dss.server.api.cache import schemas
from dss.server.api.cache.execution import TRANSIENT_ERRORS
from dss.server.api.cache.keys import KEY_QUERY
from dss.server.api.cache.operations import checked_keys
from dss.server.api.cache.schemas import DEFAULT_CONTENT_TYPE
from dss.server.api.cache.values import readable_key
from dss.server.api.common.permissions import ADMIN_ONLY, ANY_TOKEN, on_name
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import read_json
from dss.server.api.common.routes import OCTETS, Route
from dss.server.config.scopes import CACHE_READ
from dss.server.services.cache import backups, message_holds, tags
from dss.server.services.cache.service import CacheService
from dss.server.services.cache.views import CacheStats, LineView


async def _stats(service: CacheService, route: Route, request: web.Request) -> web.Response:
    return result_response(200, service.diagnostics.stats())


async def _export(service: CacheService, route: Route, request: web.Request) -> web.Response:
    args = await read_json(request, schemas.ExportKeys)
    keys = checked_keys(args)
    states = tags.decode_states(args.tag_states)
    body = msgspec.msgpack.encode(await backups.export(service, keys, states))
    headers = {"Content-Type": DEFAULT_CONTENT_TYPE, "Server": "dss"}
    return web.Response(body=body, headers=headers)


async def _hold(service: CacheService, route: Route, request: web.Request) -> web.Response:
    args = await read_json(request, schemas.ChangeHolds)
    return result_response(
        200, schemas.Holds(await message_holds.change_holds(service, args.delta))
    )


async def _line(service: CacheService, route: Route, request: web.Request) -> web.Response:
    return result_response(200, await service.diagnostics.line(readable_key(route, request)))


STATS: Final = Route(
    id="get_cache_stats", method="GET", path="/v1/cache:stats",
    handler=_stats, permission=ANY_TOKEN, urgent=True,
    response=CacheStats,
    summary="Get this node's hits, misses, line states, evictions and invalidations",
)  # fmt: skip
EXPORT: Final = Route(
    id="export_values", method="POST", path="/v1/cache:export",
    handler=_export, permission=ADMIN_ONLY,
    request=schemas.ExportKeys, response=bytes, media_types=(OCTETS,), errors=TRANSIENT_ERRORS,
    summary="Export values with their TTLs and tags, for a backup",
)  # fmt: skip
HOLD: Final = Route(
    id="hold_large_messages", method="POST", path="/v1/cache:hold-messages",
    handler=_hold, permission=ADMIN_ONLY,
    request=schemas.ChangeHolds, response=schemas.Holds, errors=TRANSIENT_ERRORS,
    summary="Keep Celery's large messages beyond their deletion, for a backup",
)  # fmt: skip
LINE_ROUTES: Final = (
    Route(
        id="get_cache_line", method="GET", path="/v1/cache/{key}/line",
        handler=_line, permission=on_name(CACHE_READ, "key"),
        response=LineView,
        summary="Get a key's MESI state on this node, and its home, owner, sharers and version",
    ),
    Route(
        id="get_cache_line_by_query", method="GET", path="/v1/cache:line",
        handler=_line, permission=on_name(CACHE_READ, "key"),
        query=KEY_QUERY, query_types={"key": schemas.Key}, response=LineView,
        summary="Same as /v1/cache/{key}/line, for any key",
    ),
)  # fmt: skip
