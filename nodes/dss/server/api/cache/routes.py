"""The HTTP routes of the cache, under `/v1/cache`.

A single value is the raw request or response body, and its version is a strong ETag. All other
requests and responses are JSON. `/v1/cache/{key}` serves keys that are safe in a URL path, and
`/v1/cache:value?key=` serves any key.
"""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Awaitable
from typing import Any, Final

import msgspec
from aiohttp import web

from dss.base import limits
from dss.base.errors import Invalid
from dss.server.api.cache import schemas
from dss.server.api.cache.keys import KEY_QUERY, VALUE_PATH, read_key
from dss.server.api.cache.listing import list_keys
from dss.server.api.cache.operations import OPERATIONS, Response, checked_keys, is_not_modified
from dss.server.api.cache.schemas import DEFAULT_CONTENT_TYPE
from dss.server.api.cache.stream import stream_route
from dss.server.api.common import permissions
from dss.server.api.common.callers import caller_of
from dss.server.api.common.permissions import ANY_TOKEN
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import (
    check_utf8,
    field_error,
    is_disconnected,
    read_body,
    read_json,
)
from dss.server.api.common.routes import Handler, Route
from dss.server.config.scopes import CACHE_READ, CACHE_WRITE
from dss.server.services.cache import backups, load_leases, operations, tags
from dss.server.services.cache.errors import require_success
from dss.server.services.cache.peek import peek
from dss.server.services.cache.service import CacheService
from dss.server.services.cache.views import CacheStats, DeletedPage, Keys, LineView

IF_MATCH: Final = "If-Match"
IF_NONE_MATCH: Final = "If-None-Match"
TTL_HEADER: Final = "DSS-TTL-MS"

_TRANSIENT: Final = (429, 503, 504)
"""The HTTP statuses of transient failures: too many requests for one key (429), the key's home node
or the backing store is unavailable (503), and the outcome is unknown (504).
"""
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
_KEYS_QUERY: Final = {
    "prefix": "The key prefix, percent-encoded; by default all keys are listed",
    "after": "The `next` cursor of the previous page",
    "limit": f"The approximate page size, 1 to {limits.BATCH_ITEMS_MAX:,} (the default)",
}
_ETAG: Final = re.compile(r'\s*(W/)?"(\d{1,19})"\s*')
_TTL_LIKE: Final = re.compile("ttl|expir", re.IGNORECASE)
"""Matches query parameters that are probably a misspelled `ttl_ms`. They are rejected, because
ignoring one would store a value that never expires."""


def routes(service: CacheService) -> list[Route]:
    """Return the routes of a cache node."""
    handlers = _Handlers(service)
    return [
        stream_route(service),
        Route(
            method="GET", path="/v1/cache:stats", handler=handlers.stats, response=CacheStats,
            action=ANY_TOKEN,
            summary="Get this node's hits, misses, line states, evictions and invalidations",
        ),
        Route(
            method="POST", path="/v1/cache:get", handler=handlers.get_many,
            request=schemas.GetMany, response=schemas.KeyResults, errors=(429,), action=CACHE_READ,
            summary="Read up to 1,000 keys",
        ),
        Route(
            method="POST", path="/v1/cache:set", handler=handlers.set_many,
            request=schemas.SetMany, response=schemas.KeyResults, errors=(429,), action=CACHE_WRITE,
            summary="Write up to 1,000 keys; each write succeeds or fails independently",
        ),
        Route(
            method="POST", path="/v1/cache:incr", handler=handlers.operation("incr"),
            request=schemas.Increment, response=schemas.Counted, errors=(404, 409, *_TRANSIENT),
            action=CACHE_WRITE,
            summary="Add to an integer atomically",
        ),
        Route(
            method="POST", path="/v1/cache:touch", handler=handlers.operation("touch"),
            request=schemas.Touch, response=schemas.Version, errors=(404, *_TRANSIENT),
            action=CACHE_WRITE,
            summary="Set a new TTL without sending the value again",
        ),
        Route(
            method="POST", path="/v1/cache:claim", handler=handlers.claim, waits=True,
            request=schemas.ClaimValue, response=schemas.Claimed, errors=(409, *_TRANSIENT),
            action=CACHE_WRITE,
            summary="Read a value; on a miss, one client gets a lease to load it (single-flight)",
        ),
        Route(
            method="POST", path="/v1/cache:wait", handler=handlers.operation("wait"), waits=True,
            request=schemas.WaitForKeys, response=schemas.ReadyKeys, errors=(429, 503),
            action=CACHE_READ,
            summary="Wait until any of up to 1,000 keys has a new value (long poll)",
        ),
        Route(
            method="POST", path="/v1/cache:forget", handler=handlers.operation("forget"),
            request=schemas.Forget, response=schemas.Forgotten, errors=(409, *_TRANSIENT),
            action=CACHE_WRITE,
            summary="Invalidate every value that has any of these tags",
        ),
        Route(
            method="POST", path="/v1/cache:check-tag", handler=handlers.operation("check_tag"),
            request=schemas.CheckTag, response=schemas.CheckedTag, errors=(409, *_TRANSIENT),
            action=CACHE_READ,
            summary="Read a tag at its home, for a node that cannot reach that home",
        ),
        Route(
            method="POST", path="/v1/cache:delete", handler=handlers.operation("delete_many"),
            request=schemas.GetMany, response=schemas.KeyResults, errors=(429,), action=CACHE_WRITE,
            summary="Delete up to 1,000 keys",
        ),
        Route(
            method="GET", path="/v1/cache:keys", handler=handlers.keys,
            query=_KEYS_QUERY, response=Keys, errors=_TRANSIENT, action=CACHE_READ,
            summary="List one page of the keys that start with a prefix, in no particular order",
        ),
        Route(
            method="POST", path="/v1/cache:delete-prefix",
            handler=handlers.operation("delete_prefix"),
            request=schemas.DeletePrefix, response=DeletedPage, errors=_TRANSIENT,
            action=CACHE_WRITE,
            summary="Delete one page of the keys that start with a prefix; continue with `next`",
        ),
        Route(
            method="POST", path="/v1/cache:export", handler=handlers.export,
            request=schemas.ExportKeys, response=bytes, errors=_TRANSIENT, admin=True,
            summary="Export values with their TTLs and tags, for a backup",
        ),
        *_value_routes(handlers, "/v1/cache/{key}", {}),
        *_value_routes(handlers, VALUE_PATH, KEY_QUERY),
        Route(
            method="GET", path="/v1/cache/{key}/line", handler=handlers.line, response=LineView,
            action=CACHE_READ,
            summary="Get a key's MESI state on this node, and its home, owner, sharers and version",
        ),
        Route(
            method="GET", path="/v1/cache:line", handler=handlers.line,
            query=KEY_QUERY, response=LineView, action=CACHE_READ,
            summary="Same as /v1/cache/{key}/line, for any key",
        ),
    ]  # fmt: skip


def _value_routes(handlers: _Handlers, path: str, query: dict[str, str]) -> list[Route]:
    """Return the GET, HEAD, PUT and DELETE routes for a single cache value.

    The cache key is a parameter in either the URL path (`path`) or the query string (`query`).
    """
    get = Route(
        method="GET", path=path, handler=handlers.get,
        query=query | _GET_QUERY | _STATE_QUERY, headers=_CONDITION_HEADERS,
        response=bytes, also={304: None}, errors=(404, 412, *_TRANSIENT), action=CACHE_READ,
        summary="Read a value as the raw body, with its content type, its version as the ETag, "
        f"and its remaining TTL, if any, in {TTL_HEADER}",
    )  # fmt: skip
    return [
        get,
        msgspec.structs.replace(
            get, method="HEAD", summary="Same as GET, without the value", response=None
        ),
        Route(
            method="PUT", path=path, handler=handlers.put,
            query=query | _PUT_QUERY | _STATE_QUERY, headers=_CONDITION_HEADERS, request=bytes,
            response=schemas.Version, also={201: schemas.Version}, errors=(409, 412, *_TRANSIENT),
            action=CACHE_WRITE,
            summary="Store the raw body with its Content-Type; acknowledged once the backing store "
            "has the value",
        ),
        Route(
            method="DELETE", path=path, handler=handlers.delete,
            query=query | _DELETE_QUERY, headers=_CONDITION_HEADERS,
            status=204, errors=(404, 412, *_TRANSIENT), action=CACHE_WRITE,
            summary="Delete a value; with `claim`, release that load lease instead",
        ),
    ]  # fmt: skip


class _Handlers:
    """The cache's HTTP handlers. They translate between HTTP and `cache_operations.OPERATIONS`."""

    def __init__(self, service: CacheService) -> None:
        self._service = service

    def _run(self, request: web.Request, name: str, args: Any) -> Awaitable[Response]:
        caller = caller_of(request)
        caller.authorize(permissions.CACHE.get(name), args)
        return OPERATIONS[name].run(self._service, args, caller)

    def operation(self, name: str) -> Handler:
        """Return a handler for an operation whose request and response are plain JSON."""
        schema = OPERATIONS[name].schema

        async def handle(request: web.Request) -> web.Response:
            args = await read_json(request, schema)
            return result_response(*await self._run(request, name, args))

        return handle

    async def get(self, request: web.Request) -> web.Response:
        key = _readable_key(request)
        states = tags.decode_states(_parse_states(request))
        if request.rel_url.raw_query_string and _parse_peek(request):
            result = require_success(await peek(self._service, key, states))
        else:
            read = operations.start_read(self._service, key)
            result = require_success(await operations.finish_read(self._service, read, states))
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

    async def put(self, request: web.Request) -> web.Response:
        key, ttl_ms, conditions = read_key(request), _parse_ttl(request), _parse_conditions(request)
        content_type = request.headers.get("Content-Type", "")
        args = schemas.SetArgs(key, b"", content_type, ttl_ms, _parse_tags(request), *conditions)
        schemas.check_put(args)  # reject a bad request without waiting for its body
        args.value = await read_body(request)
        if request.query.get("claim") == "":
            raise Invalid(
                "claim is empty: another client holds the lease to load this value, so it was "
                "not stored",
                field="claim",
            )
        args.claim, args.tag_states = request.query.get("claim", ""), _parse_states(request)
        status, body = await self._run(request, "set", args)
        response = result_response(status, body)
        if body.version:  # 0 means that the key has no value after this write
            response.headers["ETag"] = f'"{body.version}"'
        return response

    async def delete(self, request: web.Request) -> web.Response:
        args = schemas.DeleteArgs(read_key(request), *_parse_conditions(request))
        if "claim" not in request.query:
            return result_response(*await self._run(request, "delete", args))
        failed = request.query.get("failed", "").lower() == "true"
        release = schemas.ClaimBackArgs(args.key, request.query["claim"], failed)
        return result_response(*await self._run(request, "claim_back", release))

    async def get_many(self, request: web.Request) -> web.Response:
        args = await read_json(request, schemas.GetMany)
        status, body = await self._run(request, "get_many", args)
        for item in body.results:
            if item["ok"]:
                item |= _json_value(item.pop("value"))
                item["content_type"] = item.pop("content_type")  # keep it after the value
        return result_response(status, body)

    async def set_many(self, request: web.Request) -> web.Response:
        items = (await read_json(request, schemas.SetMany)).items
        args = schemas.SetManyArgs([_decode_item(item) for item in items])
        return result_response(*await self._run(request, "set_many", args))

    async def claim(self, request: web.Request) -> web.Response:
        args = await read_json(request, schemas.ClaimValue)
        status, body = await self._run(request, "claim", args)
        if body.claim and is_disconnected(request):
            load_leases.release(self._service, args.key, body.claim)
        value = {} if body.value is None else _json_value(body.value)
        claimed = schemas.Claimed(body.version, body.content_type, body.ttl_ms, body.claim, **value)
        return result_response(status, claimed)

    async def keys(self, request: web.Request) -> web.Response:
        check_utf8(request.rel_url.raw_query_string)
        query = {name: request.query[name] for name in _KEYS_QUERY if name in request.query}
        try:
            args = msgspec.convert(query, schemas.ListKeys, strict=False)
        except msgspec.ValidationError as error:
            raise field_error(str(error), "the query") from error
        caller = caller_of(request)
        caller.authorize(permissions.CACHE["keys"], args)
        return result_response(200, await list_keys(self._service, args, caller))

    async def export(self, request: web.Request) -> web.Response:
        args = await read_json(request, schemas.ExportKeys)
        keys, states = checked_keys(args), tags.decode_states(args.tag_states)
        body = msgspec.msgpack.encode(await backups.export(self._service, keys, states))
        headers = {"Content-Type": DEFAULT_CONTENT_TYPE, "Server": "dss"}
        return web.Response(body=body, headers=headers)

    async def line(self, request: web.Request) -> web.Response:
        return result_response(200, await self._service.diagnostics.line(_readable_key(request)))

    async def stats(self, request: web.Request) -> web.Response:
        return result_response(200, self._service.diagnostics.stats())


def _readable_key(request: web.Request) -> str:
    """Return the key of a read. A key in the path has already been authorized with the route."""
    key = read_key(request)
    if "key" not in request.match_info:
        caller_of(request).authorize(permissions.CACHE["get"], schemas.GetArgs(key))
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
    schemas.check_ttl(ttl_ms, repr(text))
    return ttl_ms


def _parse_states(request: web.Request) -> list[str]:
    return request.query.getall("tag_state", []) if request.rel_url.raw_query_string else []


def _parse_tags(request: web.Request) -> list[str]:
    names = request.query.getall("tag", [])
    if len(names) > limits.CACHE_TAGS_MAX or "" in names:
        raise Invalid(f"?tag=…: expected up to {limits.CACHE_TAGS_MAX} tags, and none empty")
    return names


def _decode_item(item: schemas.SetItem) -> schemas.Put:
    """Convert a JSON batch item, whose value is text or base64, to an item that holds bytes."""
    if (item.value is None) == (item.value_base64 is None):
        raise Invalid(f"{item.key!r}: give exactly one of value and value_base64")
    if item.value is not None:
        value, default_type = item.value.encode(), "text/plain; charset=utf-8"
    else:
        try:
            value = base64.b64decode(item.value_base64 or "", validate=True)
        except (binascii.Error, ValueError) as error:
            raise Invalid(f"{item.key!r}: value_base64: {error}") from error
        default_type = DEFAULT_CONTENT_TYPE
    return schemas.Put(item.key, value, item.content_type or default_type, item.ttl_ms, item.tags)


def _json_value(value: bytes) -> dict[str, str]:
    """Return the JSON field for a value: `value` if it is valid UTF-8, or else `value_base64`."""
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"value_base64": base64.b64encode(value).decode()}
