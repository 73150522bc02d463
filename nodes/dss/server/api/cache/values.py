"""The operations on a single value: get, set, delete, and the release of a load lease.

Over HTTP, the value is the raw request or response body, and its version is a strong ETag.
`/v1/cache/{key}` serves keys that are safe in a URL path, and `/v1/cache:value?key=` serves any
key.
"""

import re
from collections.abc import Awaitable
from typing import Any, Final

from aiohttp import web
from msgspec.structs import replace

from dss.base import limits
from dss.base.errors import Forbidden, Invalid
from dss.server.api.cache import schemas
from dss.server.api.cache.execution import (
    TRANSIENT_ERRORS,
    Response,
    parse_request_id,
    run,
    to_store,
)
from dss.server.api.cache.keys import KEY_QUERY, VALUE_PATH, check_key, read_key
from dss.server.api.cache.schemas import DEFAULT_CONTENT_TYPE, check_put, check_ttl
from dss.server.api.common.audit import CACHE_KEYS_DELETED
from dss.server.api.common.callers import caller_of
from dss.server.api.common.permissions import Permission, on_name
from dss.server.api.common.problem import ErrorReply, result_response
from dss.server.api.common.requests import read_body
from dss.server.api.common.routes import ANY_MEDIA_TYPE, Operation, Route
from dss.server.config.scopes import CACHE_READ, CACHE_WRITE
from dss.server.config.secret_keys import is_chunk_index
from dss.server.core.mesi.effects import CacheResult
from dss.server.core.mesi.messages import ANY_VERSION
from dss.server.services.cache import load_leases, operations, tags
from dss.server.services.cache.errors import require_success
from dss.server.services.cache.peek import peek
from dss.server.services.cache.service import CacheService

IF_MATCH: Final = "If-Match"
IF_NONE_MATCH: Final = "If-None-Match"
TTL_HEADER: Final = "DSS-TTL-MS"

_ETAG: Final = re.compile(r'\s*(W/)?"(\d{1,19})"\s*')
_TTL_LIKE: Final = re.compile("ttl|expir", re.IGNORECASE)
"""Matches query parameters that are probably a misspelled `ttl_ms`. They are rejected, because
ignoring one would store a value that never expires."""


# --- both transports ----------------------------------------------------------------------


def _set(service: CacheService, args: schemas.SetArgs) -> Awaitable[CacheResult]:
    check_put(args)
    if_match = _versions(args.if_match)
    if_none_match = _versions(args.if_none_match)
    states = tags.decode_states(args.tag_states)
    if args.request_id is None:
        return operations.put(service, args, if_match, if_none_match, args.claim, None, states)
    if args.if_none_match != "*" or if_match is not None or args.claim or args.ttl_ms == 0:
        raise Invalid(
            'request_id is only for a write that adds a value: with if_none_match "*", and '
            "without if_match, claim or a ttl_ms of 0",
            field="request_id",
        )
    request_id = parse_request_id(args.request_id)
    return operations.put(service, args, None, if_none_match, request_id=request_id, states=states)


def _delete(service: CacheService, args: schemas.DeleteArgs) -> Awaitable[CacheResult]:
    if_match = _versions(args.if_match)
    if_none_match = _versions(args.if_none_match)
    return operations.delete(service, check_key(args.key), if_match, if_none_match)


def _claim_back(service: CacheService, args: schemas.ClaimBackArgs) -> Awaitable[CacheResult]:
    return load_leases.release(service, check_key(args.key), args.claim, failed=args.failed)


def _versions(condition: schemas.Condition) -> operations.Versions:
    if condition is None:
        return None
    return (ANY_VERSION,) if condition == "*" else tuple(condition)


def is_not_modified(args: schemas.GetArgs, version: int) -> bool:
    """Evaluate a read's preconditions. Return True if the client already has this version (304).

    Raises:
        ErrorReply: 412 `precondition_failed`; `if_match` does not list this version.
    """
    if args.if_match is not None and not _matches(args.if_match, version):
        message = f"cache key {args.key!r}: the condition does not hold: its version is {version}"
        code = "precondition_failed"
        raise ErrorReply(412, {"code": code, "message": message, "version": version})
    return args.if_none_match is not None and _matches(args.if_none_match, version)


def _matches(condition: str | list[int], version: int) -> bool:
    return isinstance(condition, str) or version in condition


def _render_set(args: object, result: CacheResult) -> Response:
    return require_success(result).status, schemas.Version(result.version)


def _render_no_content(args: object, result: CacheResult) -> Response:
    require_success(result)
    return 204, None


# --- HTTP ---------------------------------------------------------------------------------


async def _get_over_http(service: CacheService, route: Route, request: web.Request) -> web.Response:
    key = readable_key(route, request)
    states = tags.decode_states(_parse_states(request))
    if request.rel_url.raw_query_string and _parse_peek(request):
        result = require_success(await peek(service, key, states))
    else:
        read = operations.start_read(service, key)
        result = require_success(await operations.finish_read(service, read, states))
    headers = {
        "Content-Type": result.content_type or DEFAULT_CONTENT_TYPE,
        "ETag": f'"{result.version}"',
        "Cache-Control": "no-transform",  # a compressing proxy would remove the ETag
        "Content-Security-Policy": "sandbox",  # cached HTML must not run beside the console
        "Server": "dss",
    }
    if result.ttl_left_ms:
        headers[TTL_HEADER] = str(result.ttl_left_ms)
    if IF_NONE_MATCH in request.headers or IF_MATCH in request.headers:
        args = schemas.GetArgs(key, *_parse_conditions(request))
        if is_not_modified(args, result.version):
            del headers["Content-Type"]
            return web.Response(status=304, headers=headers)
    return web.Response(body=result.value, headers=headers)


async def _set_over_http(service: CacheService, route: Route, request: web.Request) -> web.Response:
    key = read_key(request)
    ttl_ms = _parse_ttl(request)
    conditions = _parse_conditions(request)
    content_type = request.headers.get("Content-Type", "")
    args = schemas.SetArgs(key, b"", content_type, ttl_ms, _parse_tags(request), *conditions)
    check_put(args)  # reject a bad request without waiting for its body
    args.value = await read_body(request)
    if request.query.get("claim") == "":
        raise Invalid(
            "claim is empty: another client holds the lease to load this value, so it was "
            "not stored",
            field="claim",
        )
    args.claim = request.query.get("claim", "")
    args.tag_states = _parse_states(request)
    status, body = await run(route, service, request, args)
    response = result_response(status, body)
    if body.version:  # 0 means that the key has no value after this write
        response.headers["ETag"] = f'"{body.version}"'
    return response


async def _delete_over_http(
    service: CacheService, route: Route, request: web.Request
) -> web.Response:
    args = schemas.DeleteArgs(read_key(request), *_parse_conditions(request))
    if "claim" not in request.query:
        return result_response(*await run(route, service, request, args))
    failed = request.query.get("failed", "").lower() == "true"
    release = schemas.ClaimBackArgs(args.key, request.query["claim"], failed)
    return result_response(*await run(CLAIM_BACK, service, request, release))


def readable_key(route: Route, request: web.Request) -> str:
    """Return the key of a read. A key in the path has already been authorized with the route."""
    key = read_key(request)
    if "key" not in request.match_info:
        caller_of(request).authorize(route, schemas.GetArgs(key))
    if is_chunk_index(key) and not caller_of(request).may_write_cache(key):
        raise Forbidden("this value can list session ids, so it needs a token that may write it")
    return key


def _parse_conditions(request: web.Request) -> tuple[schemas.Condition, schemas.Condition]:
    """Return the request's If-Match and If-None-Match preconditions."""
    headers = request.headers
    return _parse_etags(headers, IF_MATCH), _parse_etags(headers, IF_NONE_MATCH)


def _parse_etags(headers: Any, name: str) -> schemas.Condition:
    """Parse a precondition header, which holds `*` or a list of ETags that this API issued.

    A proxy that compresses a response may mark its ETag as weak (`W/"17"`). As RFC 9110 §13.1
    requires, a weak ETag can match in If-None-Match, but never in If-Match.
    """
    text = headers.get(name)
    if text is None:
        return None
    if text.strip() == "*":
        return "*"
    versions = []
    for part in text.split(",")[: limits.BATCH_ITEMS_MAX]:
        match = _ETAG.fullmatch(part)
        if match is None:
            raise Invalid(f'{name}: expected * or versions like "17", not {part.strip()!r}')
        if match[1] is None or name == IF_NONE_MATCH:
            versions.append(min(int(match[2]), 2**63 - 1))
    return versions


def _parse_peek(request: web.Request) -> bool:
    text = request.query.get("peek", "false")
    if text not in ("true", "false"):
        raise Invalid(f"peek must be true or false, not {text[:40]!r}", field="peek")
    return text == "true"


def _parse_ttl(request: web.Request) -> int | None:
    for name in request.query:
        if name != "ttl_ms" and _TTL_LIKE.search(name):
            raise Invalid(f"?{name}=… is not a known parameter: set the TTL with ?ttl_ms=…, in ms")
    text = request.query.get("ttl_ms")
    if text is None:
        return None
    ttl_ms = int(text) if text.isascii() and text.isdigit() and len(text) <= 12 else -1
    check_ttl(ttl_ms, repr(text))
    return ttl_ms


def _parse_states(request: web.Request) -> list[str]:
    return request.query.getall("tag_state", []) if request.rel_url.raw_query_string else []


def _parse_tags(request: web.Request) -> list[str]:
    names = request.query.getall("tag", [])
    if len(names) > limits.CACHE_TAGS_MAX or "" in names:
        raise Invalid(f"?tag=…: expected up to {limits.CACHE_TAGS_MAX} tags, and none empty")
    return names


# --- records ------------------------------------------------------------------------------

_CONDITION_HEADERS: Final = {
    IF_MATCH: "* or a list of versions (ETags); proceed only if the value has one of them",
    IF_NONE_MATCH: "* or a list of versions (ETags); proceed only if the value has none of them",
}
_STATE_QUERY: Final = {
    "tag_state": "A result of `cache:check-tag`, if a 503 has asked for it; may be repeated",
}
_GET_QUERY: Final = {
    "peek": "`true`: inspect the value without caching it on this node or counting a hit or miss",
}
_PUT_QUERY: Final = {
    "tag": f"A tag to invalidate the value by; repeat it for up to {limits.CACHE_TAGS_MAX} tags",
    "claim": "The load lease from `cache:claim`; the write fails with 412 if the lease has ended",
    "ttl_ms": f"The TTL in ms, {limits.CACHE_TTL_MS_MIN:,} to {limits.CACHE_TTL_MS_MAX:,}, or 0 to "
    "expire immediately; by default the value never expires",
}
_DELETE_QUERY: Final = {
    "claim": "The load lease from `cache:claim`, to release it without storing a value",
    "failed": "With `claim`. `true`: the load produced no value, so all waiters stop waiting",
}
_KEY_PATH: Final = "/v1/cache/{key}"

_GET: Final = Route(
    name="get", id="get_value", method="GET", path=_KEY_PATH,
    handler=_get_over_http, permission=on_name(CACHE_READ, "key"),
    args=schemas.GetArgs, headers=_CONDITION_HEADERS,
    query=_GET_QUERY | _STATE_QUERY, query_types={"peek": bool, "tag_state": schemas.TagStates},
    response=bytes, also={304: None}, errors=(404, 412, *TRANSIENT_ERRORS),
    response_headers=("ETag", TTL_HEADER), media_types=ANY_MEDIA_TYPE,
    summary="Read a value as the raw body, with its content type, its version as the ETag, "
    f"and its remaining TTL, if any, in {TTL_HEADER}",
)  # fmt: skip
_HEAD: Final = replace(
    _GET, name="", id="check_value", method="HEAD", response=None, media_types=(),
    summary="Same as GET, without the value",
)  # fmt: skip
_SET: Final = Route(
    name="set", id="set_value", method="PUT", path=_KEY_PATH,
    handler=_set_over_http, execute=_set, render=_render_set,
    permission=Permission(CACHE_WRITE, to_store),
    args=schemas.SetArgs, request=bytes, headers=_CONDITION_HEADERS,
    query=_PUT_QUERY | _STATE_QUERY,
    query_types={
        "tag": schemas.Tags, "claim": str, "ttl_ms": schemas.Ttl, "tag_state": schemas.TagStates,
    },
    response=schemas.Version, also={201: schemas.Version}, errors=(409, 412, *TRANSIENT_ERRORS),
    response_headers=("ETag",),
    summary="Store the raw body with its Content-Type; acknowledged once the backing store "
    "has the value",
)  # fmt: skip
CLAIM_BACK: Final = Operation(
    name="claim_back", args=schemas.ClaimBackArgs, execute=_claim_back, render=_render_no_content,
    permission=on_name(CACHE_WRITE, "key"), urgent=True,
)  # fmt: skip
_DELETE: Final = Route(
    name="delete", id="delete_value", method="DELETE", path=_KEY_PATH,
    handler=_delete_over_http, execute=_delete, render=_render_no_content,
    permission=on_name(CACHE_WRITE, "key"), audit_event=CACHE_KEYS_DELETED,
    args=schemas.DeleteArgs, headers=_CONDITION_HEADERS,
    query=_DELETE_QUERY, query_types={"claim": str, "failed": bool}, variants={"claim": CLAIM_BACK},
    status=204, errors=(404, 412, *TRANSIENT_ERRORS),
    summary="Delete a value; with `claim`, release that load lease instead",
)  # fmt: skip


def _by_query(route: Route) -> Route:
    """Return the route's twin, which takes the key from the query instead of the path."""
    assert isinstance(route.query_types, dict)
    return replace(
        route,
        name="",
        id=f"{route.id}_by_query",
        path=VALUE_PATH,
        query=KEY_QUERY | route.query,
        query_types={"key": schemas.Key} | route.query_types,
    )


_BY_PATH: Final = (_GET, _HEAD, _SET, _DELETE)
ROUTES: Final = (*_BY_PATH, *map(_by_query, _BY_PATH))
