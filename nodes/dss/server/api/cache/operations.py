"""The table of cache operations that HTTP and the WebSocket stream share.

Each operation has a request schema, a function that validates the request and starts the work in
services/cache/, and a function that renders the result. A transport only decodes the request and
encodes the response.

`get` is not in the table. It is the hot path, so each transport has its own handler for it. `keys`
is in listing.py, because its result depends on the caller.
"""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, Final

import msgspec

from dss.base import limits
from dss.base.errors import Conflict, Invalid
from dss.server.api.cache import schemas
from dss.server.api.cache.keys import check_key
from dss.server.api.cache.schemas import DEFAULT_CONTENT_TYPE, check_put, check_tags, check_ttl
from dss.server.api.common.audit import CACHE_KEYS_DELETED, CACHE_TAGS_INVALIDATED
from dss.server.api.common.callers import Caller
from dss.server.api.common.problem import ErrorReply
from dss.server.core.mesi.agent import ID_EXPIRED, ID_UNSUPPORTED
from dss.server.core.mesi.effects import CacheResult
from dss.server.core.mesi.lines import Line
from dss.server.core.mesi.messages import ANY_VERSION, RequestId
from dss.server.services.cache import load_leases, operations, prefixes, tags
from dss.server.services.cache.errors import require_success
from dss.server.services.cache.service import CacheService

Response = tuple[int, Any]
"""A status code and a response body that has not been encoded yet."""


class Operation(msgspec.Struct, frozen=True):
    """One cache operation, defined once for both HTTP and the WebSocket stream."""

    schema: Any
    """The struct type of the request."""
    start: Callable[[CacheService, Any], Awaitable[Any]]
    """Validates the request and starts the operation in the cache service. For a plain write, it
    returns a future rather than a coroutine, so that the WebSocket handler need not create a task.
    """
    render: Callable[[Any, Any], Response]
    """Builds the response from the request and the result of `start`, or raises the result's
    error.
    """
    audit_event: str = ""
    """The operation's event in the audit log, if it deletes anything."""

    def run(self, service: CacheService, args: Any, caller: Caller) -> Awaitable[Response]:
        """Validate and start a request, and return its pending response."""
        started = self.start(service, args)
        if self.audit_event and caller.is_audited(self.audit_event):
            return self.finish_audited(args, started, caller)
        return self._finish(args, started)

    def finish_audited(
        self, args: Any, started: Awaitable[Any], caller: Caller
    ) -> Awaitable[Response]:
        """Return the pending response of a started request, which writes an audit line."""
        names = {field: getattr(args, field, None) for field in ("key", "keys", "prefix", "tags")}
        return caller.audit_outcome(self.audit_event, self._finish(args, started), **names)

    async def _finish(self, args: Any, started: Awaitable[Any]) -> Response:
        return self.render(args, await started)


# --- validating and starting --------------------------------------------------------------


def _set(service: CacheService, args: schemas.SetArgs) -> Awaitable[CacheResult]:
    check_put(args)
    if_match, if_none_match = _versions(args.if_match), _versions(args.if_none_match)
    states = tags.decode_states(args.tag_states)
    if args.request_id is None:
        return operations.put(service, args, if_match, if_none_match, args.claim, None, states)
    if args.if_none_match != "*" or if_match is not None or args.claim or args.ttl_ms == 0:
        raise Invalid(
            'request_id is only for a write that adds a value: with if_none_match "*", and '
            "without if_match, claim or a ttl_ms of 0",
            field="request_id",
        )
    request_id = _request_id(service, args.request_id)
    return operations.put(service, args, None, if_none_match, request_id=request_id, states=states)


def _delete(service: CacheService, args: schemas.DeleteArgs) -> Awaitable[CacheResult]:
    if_match, if_none_match = _versions(args.if_match), _versions(args.if_none_match)
    return operations.delete(service, check_key(args.key), if_match, if_none_match)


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
        request_id=None if args.request_id is None else _request_id(service, args.request_id),
        states=tags.decode_states(args.tag_states),
    )


def _request_id(service: CacheService, uuid: str) -> RequestId:
    """Return the time and the random bits of a UUID of version 7, or raise Conflict."""
    if not service.supports_request_ids:
        raise Conflict("feature_level", ID_UNSUPPORTED)
    number = int(uuid.replace("-", ""), 16)
    time_ms = number >> 80
    if time_ms > time.time_ns() // 1_000_000 + limits.CACHE_ID_AHEAD_MS:
        raise Conflict(
            ID_EXPIRED,
            "the time in request_id is ahead of this node's clock, so nothing was done: correct "
            "the clock, or send the request without request_id",
        )
    return time_ms, (number ^ (number >> 64)) % 2**64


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


def _claim_back(service: CacheService, args: schemas.ClaimBackArgs) -> Awaitable[CacheResult]:
    return load_leases.release(service, check_key(args.key), args.claim, failed=args.failed)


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
        check_key(key)
    return args.keys


def _versions(condition: schemas.Condition) -> operations.Versions:
    if condition is None:
        return None
    return (ANY_VERSION,) if condition == "*" else tuple(condition)


# --- rendering ----------------------------------------------------------------------------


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


def _render_touch(args: object, result: CacheResult) -> Response:
    return 200, schemas.Version(require_success(result).version)


def _render_counter(args: object, result: CacheResult) -> Response:
    return 200, schemas.Counted(int(require_success(result).value), result.version)


def _render_no_content(args: object, result: CacheResult) -> Response:
    require_success(result)
    return 204, None


def _render_claim(args: object, outcome: tuple[CacheResult, str]) -> Response:
    result, token = outcome
    if result.status == 404:
        return 200, schemas.ClaimedValue(None, 0, "", None, token)
    content_type = require_success(result).content_type or DEFAULT_CONTENT_TYPE
    ttl_ms = result.ttl_left_ms or None
    return 200, schemas.ClaimedValue(result.value, result.version, content_type, ttl_ms, token)


def render_values(args: schemas.GetMany, results: Sequence[CacheResult]) -> Response:
    """Build the response to a `get_many`. Raise TooLarge if the values do not fit one response."""
    _check_total_size(results)
    items = []
    for key, result in zip(args.keys, results, strict=True):
        item = _batch_item(key, result)
        if result.status < 400:
            item["value"] = result.value
            item["content_type"] = result.content_type or DEFAULT_CONTENT_TYPE
        items.append(item)
    return 200, schemas.Results(items)


def render_lines(lines: Sequence[Line]) -> Response:
    """Build the same response as `render_values`, for a `get_many` that has only cache hits."""
    _check_total_size(lines)
    items = [
        {
            "ok": True, "key": line.key, "version": line.version, "value": line.value,
            "content_type": line.content_type or DEFAULT_CONTENT_TYPE,
        }
        for line in lines
    ]  # fmt: skip
    return 200, schemas.Results(items)


def _check_total_size(found: Sequence[CacheResult] | Sequence[Line]) -> None:
    if sum([len(each.value) for each in found]) > limits.STREAM_MESSAGE_BYTES_MAX:
        raise operations.too_many_bytes()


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


OPERATIONS: Final[dict[str, Operation]] = {
    "set": Operation(schemas.SetArgs, _set, _render_set),
    "delete": Operation(schemas.DeleteArgs, _delete, _render_no_content, CACHE_KEYS_DELETED),
    "incr": Operation(schemas.Increment, _increment, _render_counter),
    "touch": Operation(schemas.Touch, _touch, _render_touch),
    "claim": Operation(schemas.ClaimValue, _claim, _render_claim),
    "claim_back": Operation(schemas.ClaimBackArgs, _claim_back, _render_no_content),
    "wait": Operation(
        schemas.WaitForKeys, _wait, lambda args, keys: (200, schemas.ReadyKeys(keys))
    ),
    "forget": Operation(
        schemas.Forget, _forget, lambda args, _: (200, schemas.Forgotten()), CACHE_TAGS_INVALIDATED
    ),
    "check_tag": Operation(
        schemas.CheckTag, _check_tag, lambda args, state: (200, schemas.CheckedTag(state))
    ),
    "get_many": Operation(schemas.GetMany, _get_many, render_values),
    "set_many": Operation(schemas.SetManyArgs, _set_many, _render_set_many),
    "delete_many": Operation(
        schemas.GetMany, _delete_many, _render_delete_many, CACHE_KEYS_DELETED
    ),
    "delete_prefix": Operation(
        schemas.DeletePrefix, _delete_prefix, lambda args, page: (200, page), "cache_prefix_deleted"
    ),
}
"""The cache operations, keyed by their name in the WebSocket stream protocol."""
