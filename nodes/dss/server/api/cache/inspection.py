"""The routes for operators: a node's statistics, a key's coherence state, and backups."""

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
from dss.server.services.cache import backup_holds, backups, tags
from dss.server.services.cache.service import CacheService
from dss.server.services.cache.views import CacheStats, LineView


async def _stats(service: CacheService, route: Route, request: web.Request) -> web.Response:
    return result_response(200, service.diagnostics.stats())


async def _export(service: CacheService, route: Route, request: web.Request) -> web.Response:
    args = await read_json(request, schemas.ExportKeys)
    keys = checked_keys(args)
    return await _exported(service, keys, tags.decode_states(args.tag_states))


async def _export_copies(service: CacheService, route: Route, request: web.Request) -> web.Response:
    args = await read_json(request, schemas.ExportCopies)
    return await _exported(
        service, backup_holds.copy_keys(args.after, args.through), tags.NO_STATES
    )


async def _exported(service: CacheService, keys: list[str], states: tags.States) -> web.Response:
    body = msgspec.msgpack.encode(await backups.export(service, keys, states))
    headers = {"Content-Type": DEFAULT_CONTENT_TYPE, "Server": "dss"}
    return web.Response(body=body, headers=headers)


async def _hold(service: CacheService, route: Route, request: web.Request) -> web.Response:
    args = await read_json(request, schemas.ChangeHolds)
    holds = await backup_holds.change_holds(service, args.delta, args.free_after)
    return result_response(200, holds)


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
BACKUP_ROUTES: Final = (
    Route(
        id="change_backup_holds", method="POST", path="/v1/backups/holds",
        handler=_hold, permission=ADMIN_ONLY,
        request=schemas.ChangeHolds, response=backup_holds.Holds, errors=TRANSIENT_ERRORS,
        summary="Keep copies of the chords and large messages that are deleted during a backup",
    ),
    Route(
        id="export_backup_copies", method="POST", path="/v1/backups/copies",
        handler=_export_copies, permission=ADMIN_ONLY,
        request=schemas.ExportCopies, response=bytes, media_types=(OCTETS,),
        errors=TRANSIENT_ERRORS,
        summary="Export the copies that were kept for a backup",
    ),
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
