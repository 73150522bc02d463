"""The cache operations whose HTTP requests and responses are JSON, such as batches and counters."""

import base64
import binascii
from collections.abc import Awaitable, Sequence
from typing import Any, Final

from aiohttp import web

from dss.base import limits
from dss.base.errors import Invalid
from dss.base.names import NAME_CHARACTERS_SAFE
from dss.server.api.cache import schemas
from dss.server.api.cache.execution import (
    TRANSIENT_ERRORS,
    Response,
    parse_request_id,
    run,
    serve,
    to_store,
)
from dss.server.api.cache.keys import check_key
from dss.server.api.cache.listing import LIST_KEYS
from dss.server.api.cache.schemas import DEFAULT_CONTENT_TYPE, check_put, check_tags, check_ttl
from dss.server.api.common.audit import CACHE_KEYS_DELETED, CACHE_TAGS_INVALIDATED
from dss.server.api.common.permissions import Permission, Requirement, on_name, on_names
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import is_disconnected, read_json
from dss.server.api.common.routes import Route
from dss.server.config.scopes import CACHE_READ, CACHE_WRITE
from dss.server.core.mesi.effects import CacheResult
from dss.server.core.mesi.lines import Line
from dss.server.services.cache import load_leases, operations, prefixes, tags
from dss.server.services.cache.errors import require_success
from dss.server.services.cache.service import CacheService
from dss.server.services.cache.views import DeletedPage

# --- validating and starting --------------------------------------------------------------


def _increment(service: CacheService, args: schemas.Increment) -> Awaitable[CacheResult]:
    check_key(args.key)
    check_ttl(args.ttl_ms)
    keep_expiry = args.ttl_from == "created"
    if args.ttl_ms == 0 and keep_expiry:
        raise Invalid(
            "ttl_ms 0 expires the counter immediately, so ttl_from must not be 'created'",
            field="ttl_ms",
        )
    return operations.increment(
        service,
        args.key,
        args.delta,
        ttl_ms=args.ttl_ms,
        keep_expiry=keep_expiry,
        create=args.create,
        request_id=None if args.request_id is None else parse_request_id(args.request_id),
        states=tags.decode_states(args.tag_states),
    )


def _touch(service: CacheService, args: schemas.Touch) -> Awaitable[CacheResult]:
    check_key(args.key)
    check_ttl(args.ttl_ms)
    return operations.touch(service, args.key, args.ttl_ms, tags.decode_states(args.tag_states))


def _claim(service: CacheService, args: schemas.ClaimValue) -> Awaitable[tuple[CacheResult, str]]:
    check_key(args.key)
    check_tags(args.tags)
    return load_leases.get_or_acquire(
        service,
        args.key,
        load_ms=args.load_ms,
        wait_ms=args.wait_ms,
        stale_ms=args.stale_ms,
        tag_names=args.tags,
        states=tags.decode_states(args.tag_states),
    )


def _wait(service: CacheService, args: schemas.WaitForKeys) -> Awaitable[list[str]]:
    for key in args.keys:
        check_key(key)
    return operations.wait(service, args.keys, args.wait_ms)


def _forget(service: CacheService, args: schemas.Forget) -> Awaitable[None]:
    check_tags(args.tags)
    return tags.invalidate(service, args.tags)


def _check_tag(service: CacheService, args: schemas.CheckTag) -> Awaitable[str]:
    check_tags([args.tag])
    return tags.check(service, args.tag, args.generation)


def _get_many(service: CacheService, args: schemas.GetMany) -> Awaitable[list[CacheResult]]:
    reads = [operations.start_read(service, key) for key in checked_keys(args)]
    return operations.finish_reads(service, reads)


def _set_many(service: CacheService, args: schemas.SetManyArgs) -> Awaitable[list[CacheResult]]:
    for item in args.items:
        check_put(item)
    return operations.put_many(service, args.items)


def _delete_many(service: CacheService, args: schemas.GetMany) -> Awaitable[list[CacheResult]]:
    return operations.delete_many(service, checked_keys(args))


def _delete_prefix(service: CacheService, args: schemas.DeletePrefix) -> Awaitable[object]:
    return prefixes.delete_prefix(
        service, args.prefix, args.after, keep_control_state=args.keep_control_state
    )


def checked_keys(args: schemas.GetMany) -> list[str]:
    """Return the keys of a batch, or raise Invalid if any of them is not a valid key."""
    for key in args.keys:
        if not 0 < len(key) <= NAME_CHARACTERS_SAFE:
            check_key(key)
    return args.keys


# --- rendering ----------------------------------------------------------------------------


def _render_touch(args: object, result: CacheResult) -> Response:
    return 200, schemas.Version(require_success(result).version)


def _render_counter(args: object, result: CacheResult) -> Response:
    return 200, schemas.Counted(int(require_success(result).value), result.version)


def _render_claim(args: object, outcome: tuple[CacheResult, str]) -> Response:
    result, token = outcome
    if result.status == 404:
        return 200, schemas.ClaimedValue(None, 0, "", None, token)
    content_type = require_success(result).content_type or DEFAULT_CONTENT_TYPE
    ttl_ms = result.ttl_left_ms or None
    return 200, schemas.ClaimedValue(result.value, result.version, content_type, ttl_ms, token)


def render_values(args: schemas.GetMany, results: Sequence[CacheResult]) -> Response:
    """Build the response to a `get_many`. Raise TooLarge if the values do not fit one response."""
    checked_size(results)
    items = []
    for key, result in zip(args.keys, results, strict=True):
        item = _batch_item(key, result)
        if result.status < 400:
            item["value"] = result.value
            item["content_type"] = result.content_type or DEFAULT_CONTENT_TYPE
        items.append(item)
    return 200, schemas.Results(items)


def checked_size(found: Sequence[CacheResult] | Sequence[Line]) -> int:
    """Return the total size of the values, or raise TooLarge if they do not fit one response."""
    size = sum([len(each.value) for each in found])
    if size > limits.STREAM_MESSAGE_BYTES_MAX:
        raise operations.too_many_bytes()
    return size


def _render_set_many(args: schemas.SetManyArgs, results: Sequence[CacheResult]) -> Response:
    pairs = zip(args.items, results, strict=True)
    return 200, schemas.Results([_batch_item(item.key, result) for item, result in pairs])


def _render_delete_many(args: schemas.GetMany, results: Sequence[CacheResult]) -> Response:
    pairs = zip(args.keys, results, strict=True)
    return 200, schemas.Results([_batch_item(key, result) for key, result in pairs])


def _batch_item(key: str, result: CacheResult) -> dict[str, Any]:
    if result.status >= 400:
        home = {"home": result.home} if result.home else {}
        return {"ok": False, "key": key, "code": result.code, "message": result.message, **home}
    return {"ok": True, "key": key, "version": result.version}


# --- HTTP handlers for the operations whose values are text or base64 ---------------------


async def _get_many_over_http(
    service: CacheService, route: Route, request: web.Request
) -> web.Response:
    args = await read_json(request, schemas.GetMany)
    status, body = await run(route, service, request, args)
    for item in body.results:
        if item["ok"]:
            item |= _json_value(item.pop("value"))
            item["content_type"] = item.pop("content_type")  # keep it after the value
    return result_response(status, body)


async def _set_many_over_http(
    service: CacheService, route: Route, request: web.Request
) -> web.Response:
    items = (await read_json(request, schemas.SetMany)).items
    args = schemas.SetManyArgs([_decode_item(item) for item in items])
    return result_response(*await run(route, service, request, args))


async def _claim_over_http(
    service: CacheService, route: Route, request: web.Request
) -> web.Response:
    args = await read_json(request, schemas.ClaimValue)
    status, body = await run(route, service, request, args)
    if body.claim and is_disconnected(request):
        load_leases.release(service, args.key, body.claim)
    value = {} if body.value is None else _json_value(body.value)
    claimed = schemas.Claimed(body.version, body.content_type, body.ttl_ms, body.claim, **value)
    return result_response(status, claimed)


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


# --- records ------------------------------------------------------------------------------


def _check_tag_requirements(args: schemas.CheckTag) -> list[Requirement]:
    return [Requirement(CACHE_READ if args.generation else CACHE_WRITE, args.tag)]


ROUTES: Final = (
    Route(
        name="get_many", id="get_values", method="POST", path="/v1/cache:get",
        handler=_get_many_over_http, execute=_get_many, render=render_values,
        permission=on_names(CACHE_READ, "keys"), bulk_read=True,
        request=schemas.GetMany, response=schemas.KeyResults, errors=(429,),
        summary="Read up to 1,000 keys",
    ),
    Route(
        name="set_many", id="set_values", method="POST", path="/v1/cache:set",
        handler=_set_many_over_http, execute=_set_many, render=_render_set_many,
        permission=Permission(CACHE_WRITE, lambda args: to_store(*args.items)),
        args=schemas.SetManyArgs, request=schemas.SetMany,
        response=schemas.KeyResults, errors=(429,),
        summary="Write up to 1,000 keys; each write succeeds or fails independently",
    ),
    Route(
        name="incr", id="increment_counter", method="POST", path="/v1/cache:incr",
        handler=serve, execute=_increment, render=_render_counter,
        permission=on_name(CACHE_WRITE, "key"),
        request=schemas.Increment, response=schemas.Counted, errors=(404, 409, *TRANSIENT_ERRORS),
        summary="Add to an integer atomically",
    ),
    Route(
        name="touch", id="set_ttl", method="POST", path="/v1/cache:touch",
        handler=serve, execute=_touch, render=_render_touch,
        permission=on_name(CACHE_WRITE, "key"),
        request=schemas.Touch, response=schemas.Version, errors=(404, *TRANSIENT_ERRORS),
        summary="Set a new TTL without sending the value again",
    ),
    Route(
        name="claim", id="claim_load_lease", method="POST", path="/v1/cache:claim",
        handler=_claim_over_http, execute=_claim, render=_render_claim,
        permission=Permission(CACHE_WRITE, to_store), waits=True,
        request=schemas.ClaimValue, response=schemas.Claimed, errors=(409, *TRANSIENT_ERRORS),
        summary="Read a value; on a miss, one client gets a lease to load it (single-flight)",
    ),
    Route(
        name="wait", id="wait_for_values", method="POST", path="/v1/cache:wait",
        handler=serve, execute=_wait, render=lambda args, keys: (200, schemas.ReadyKeys(keys)),
        permission=on_names(CACHE_READ, "keys"), waits=True,
        request=schemas.WaitForKeys, response=schemas.ReadyKeys, errors=(429, 503),
        summary="Wait until any of up to 1,000 keys has a new value (long poll)",
    ),
    Route(
        name="forget", id="invalidate_tags", method="POST", path="/v1/cache:forget",
        handler=serve, execute=_forget, render=lambda args, _: (200, schemas.Forgotten()),
        permission=on_names(CACHE_WRITE, "tags"), audit_event=CACHE_TAGS_INVALIDATED,
        request=schemas.Forget, response=schemas.Forgotten, errors=(409, *TRANSIENT_ERRORS),
        summary="Invalidate every value that has any of these tags",
    ),
    Route(
        name="check_tag", id="check_tag", method="POST", path="/v1/cache:check-tag",
        handler=serve, execute=_check_tag,
        render=lambda args, state: (200, schemas.CheckedTag(state)),
        permission=Permission(CACHE_READ, _check_tag_requirements),
        request=schemas.CheckTag, response=schemas.CheckedTag, errors=(409, *TRANSIENT_ERRORS),
        summary="Read a tag at its home, for a node that cannot reach that home",
    ),
    Route(
        name="delete_many", id="delete_values", method="POST", path="/v1/cache:delete",
        handler=serve, execute=_delete_many, render=_render_delete_many,
        permission=on_names(CACHE_WRITE, "keys"), audit_event=CACHE_KEYS_DELETED,
        request=schemas.GetMany, response=schemas.KeyResults, errors=(429,),
        summary="Delete up to 1,000 keys",
    ),
    LIST_KEYS,
    Route(
        name="delete_prefix", id="delete_prefix", method="POST", path="/v1/cache:delete-prefix",
        handler=serve, execute=_delete_prefix, render=lambda args, page: (200, page),
        permission=on_name(CACHE_WRITE, "prefix"), audit_event="cache_prefix_deleted",
        request=schemas.DeletePrefix, response=DeletedPage, errors=TRANSIENT_ERRORS,
        summary="Delete one page of the keys that start with a prefix; continue with `next`",
    ),
)  # fmt: skip
