"""`/v1/cache:stream`: the cache operations over the WebSocket stream protocol.

| op | args | response |
|---|---|---|
| get | `key`, conditions | 200 `{value, version, content_type, ttl_ms}`; 304 `{version}` |
| set | `key`, `value`, `content_type`, `ttl_ms`, `tags`, `claim`, conditions | `{version}` |
| claim | `key`, `load_ms`, `wait_ms`, `stale_ms`, `tags` | 200 as get, and `claim` |
| claim_back | `key`, `claim`, `failed` | 204 |
| wait | `keys`: a map from key to known version, `wait_ms` | 200 `{ready}` |
| touch | `key`, `ttl_ms` | 200 `{version}` |
| delete | `key`, conditions | 204 |
| incr | `key`, `delta`, `ttl_ms`, `ttl_from`, `create`, `request_id` | 200 `{value, version}` |
| forget | `tags` | 200 `{}` |
| get_many | `keys` | 200 `{results}`, each with its value |
| set_many | `items`: `key`, `value`, `content_type`, `ttl_ms`, `tags` | 200 `{results}` |
| delete_many | `keys` | 200 `{results}` |
| keys | `prefix`, `after`, `limit` | 200 `{keys, next}` |
| delete_prefix | `prefix`, `after`, `keep_control_state` | 200 `{deleted, next, kept}` |
| check_tag | `tag`, `generation` | 200 `{state}` |
| node | | 200 `{node_id, serving}` |
| homes | | 200 `{boot_id, nodes, slots}` |

Values are msgpack bytes. The conditions are `if_match` and `if_none_match`: `"*"` or a list of
versions. The ops for near caches are in near.py. `set` also takes a `request_id`.

A read of a value in this node's memory is served synchronously, without a task or an await. Other
requests go to the key's home node, which coordinates its reads and writes. A callback sends their
responses. A `set` without tags or conditions needs no future either.
"""

import asyncio
from collections.abc import Mapping
from functools import partial
from typing import Any, Final

import msgspec

from dss.base.limits import KIB
from dss.server.api.cache import near, values
from dss.server.api.cache.execution import Response, finish_audited
from dss.server.api.cache.keys import check_key
from dss.server.api.cache.listing import list_keys
from dss.server.api.cache.near import NearCacheOps
from dss.server.api.cache.operations import ROUTES, checked_keys, checked_size, render_values
from dss.server.api.cache.schemas import (
    DEFAULT_CONTENT_TYPE,
    CachedValue,
    ClaimedValue,
    GetArgs,
    GetMany,
    ListKeys,
    SetArgs,
    Version,
    check_put,
)
from dss.server.api.cache.values import is_not_modified
from dss.server.api.common.permissions import ANY_TOKEN, on_any_name
from dss.server.api.common.routes import NoArgs, Operation, Route, stream_table
from dss.server.api.common.stream import StreamConnection, session_handler
from dss.server.api.common.stream_dispatch import Op, OpHandler, StreamDispatcher
from dss.server.config.scopes import CACHE_READ
from dss.server.core.mesi.effects import FOREVER_MS, CacheResult
from dss.server.core.mesi.lines import Line
from dss.server.core.mesi.messages import TAGS
from dss.server.services.cache import operations, tags
from dss.server.services.cache.errors import require_success, to_error
from dss.server.services.cache.service import CacheService

PATH: Final = "/v1/cache:stream"
_HIT_BYTES_MAX: Final = 8 * KIB
"""A hit of up to this size needs no reservation, because it is sent before the next job starts."""
_ITEM_BYTES: Final = 100
"""The typical size of one result of `get_many`, without its value."""

OPERATIONS: Final = stream_table(
    *ROUTES,
    *values.ROUTES,
    values.CLAIM_BACK,
    *near.OPERATIONS,
    Operation(name="homes", permission=on_any_name(CACHE_READ), urgent=True),
    Operation(name="node", permission=on_any_name(CACHE_READ)),
)


class _Hit(msgspec.Struct, gc=False):
    """A successful `KeyResult` of `get_many`. A struct is cheaper to build than a dict."""

    ok: bool
    key: str
    version: int
    value: bytes
    content_type: str


class CacheStream(StreamDispatcher):
    """Handles the cache requests of one WebSocket connection."""

    operations = OPERATIONS

    def __init__(self, service: CacheService, connection: StreamConnection) -> None:
        self._near = NearCacheOps(service, connection, self._get_key, self.may_respond)
        super().__init__(connection)
        self._service = service
        self._has_puts = False
        """True if the current WebSocket message has queued puts, which the service must flush."""

    def ops(self) -> Mapping[str, Op]:
        shared = {
            name: partial(self._start_waiting if operation.waits else self._start, operation)
            for name, operation in OPERATIONS.items()
            if operation.execute is not None
        }
        specialized: dict[str, OpHandler] = {
            "get": self._get,
            "set": self._set,
            "get_many": self._get_many,
            "keys": self._keys,
            "homes": self._homes,
            "node": self._node,
            **self._near.ops(),
        }
        return self.with_schemas({**shared, **specialized})

    def end(self) -> None:
        self._near.end()
        del self._near  # It refers to this object.
        super().end()

    def after_message(self) -> None:
        if self._has_puts:
            self._has_puts = False
            self._service.flush()

    def _start(self, operation: Operation, request_id: int, args: Any, size: int) -> bool:
        """Start a cache operation, and respond to the client when it completes."""
        assert operation.execute is not None
        assert operation.render is not None
        started = operation.execute(self._service, args)
        if operation.audit_event and self.connection.caller.is_audited(operation.audit_event):
            audited = finish_audited(operation, args, started, self.connection.caller)
            task = asyncio.ensure_future(audited)
            return self.finish_when_done(request_id, task, lambda done: done)
        future = started if type(started) is asyncio.Future else asyncio.ensure_future(started)
        return self.finish_when_done(request_id, future, partial(operation.render, args))

    def _set(self, request_id: int, args: SetArgs, size: int) -> bool:
        has_condition = args.if_match is not None or args.if_none_match is not None
        has_options = args.tags or args.tag_states or args.claim or args.request_id is not None
        if has_condition or has_options or args.ttl_ms == 0:
            return self._start(OPERATIONS["set"], request_id, args, size)
        check_put(args)
        on_result = partial(self._finish_set, request_id)
        self._service.start_put(
            args.key, args.value, args.content_type, args.ttl_ms or 0, on_result
        )
        self._has_puts = True
        return True

    def _finish_set(self, request_id: int, result: CacheResult) -> None:
        if result.status < 400:
            self.finish(request_id, result.status, Version(result.version))
        else:
            self.fail([request_id], to_error(result))

    def _keys(self, request_id: int, args: ListKeys, size: int) -> bool:
        future = asyncio.ensure_future(list_keys(self._service, args, self.connection.caller))
        return self.finish_when_done(request_id, future, lambda page: (200, page))

    def _homes(self, request_id: int, args: NoArgs, size: int) -> bool:
        self.connection.respond(request_id, 200, self._service.homes())
        return False

    def _node(self, request_id: int, args: NoArgs, size: int) -> bool:
        service = self._service
        serving = {node.id: node.boot_id for node in service.homes().nodes if node.boot_id}
        self.connection.respond(request_id, 200, {"node_id": service.node_id, "serving": serving})
        return False

    def _get(self, request_id: int, args: GetArgs, size: int) -> bool:
        key = args.key
        check_key(key)
        service = self._service
        now_ms = service.now_ms()
        line = service.core.agent.lookup(key, now_ms)
        if line is not None and TAGS not in line.content_type:
            size = len(line.value)
            if size > _HIT_BYTES_MAX and not self.may_respond(request_id, size, "get", args):
                return True
            ttl_left_ms = line.expires_ms - now_ms if line.expires_ms < FOREVER_MS else 0
            self.connection.respond(request_id, *_render_value(args, line, ttl_left_ms))
            return False
        states = tags.decode_states(args.tag_states)
        read = service.read(key) if line is None else service.result_from(line)
        if (
            isinstance(read, CacheResult)
            and (result := tags.verify_locally(service, read)) is not None
        ):
            if response := self._render_read(request_id, args, result):
                self.connection.respond(request_id, *response)
            return response is None
        future = asyncio.ensure_future(operations.finish_read(service, read, states))
        return self.finish_when_done(
            request_id, future, partial(self._render_read, request_id, args)
        )

    def _render_read(self, request_id: int, args: GetArgs, result: CacheResult) -> Response | None:
        response = _render_value(args, require_success(result), result.ttl_left_ms)
        return response if self.may_respond(request_id, len(result.value), "get", args) else None

    def _get_key(self, request_id: int, key: str, size: int) -> bool:
        return self._get(request_id, GetArgs(key), size)

    def _get_many(self, request_id: int, args: GetMany, size: int) -> bool:
        """Handle `get_many`, a read of several cache keys.

        If all the values are in this node's memory and none has tags, respond immediately.
        Otherwise respond when the reads finish. A tagged value first needs a check that its tags
        are still valid.
        """
        service = self._service
        lines = service.lookup_many(checked_keys(args))
        plain = [line for line in lines if line is not None and TAGS not in line.content_type]
        if len(plain) == len(lines):
            if not self.may_respond(request_id, _response_size(plain), "get_many", args):
                return True
            self.connection.respond(request_id, 200, _render_hits(plain))
            return False
        reads = [
            service.read(key) if line is None else service.result_from(line)
            for key, line in zip(args.keys, lines, strict=True)
        ]
        future = asyncio.ensure_future(operations.finish_reads(self._service, reads))

        def render(results: list[CacheResult]) -> Response | None:
            response, total = render_values(args, results), _response_size(results)
            return response if self.may_respond(request_id, total, "get_many", args) else None

        return self.finish_when_done(request_id, future, render)

    def _start_waiting(self, operation: Operation, request_id: int, args: Any, size: int) -> bool:
        """Start an operation that can wait for other clients: `claim` or `wait`.

        The request runs in a task that is cancelled if the client disconnects. A load lease can
        then pass to another client.
        """
        assert operation.execute is not None
        pending = operation.execute(self._service, args)

        async def respond() -> None:
            assert operation.render is not None
            status, body = operation.render(args, await pending)
            is_read = isinstance(body, ClaimedValue) and not body.claim
            if not is_read or self.may_respond(request_id, len(body.value or b""), "claim", args):
                self.finish(request_id, status, body)

        self.spawn([request_id], respond(), cancel_on_disconnect=True)
        return True


def stream_route(service: CacheService) -> Route:
    """Return the route that opens a WebSocket for cache requests."""
    return Route(
        id="open_cache_stream",
        method="GET",
        path=PATH,
        handler=session_handler(partial(CacheStream, service), OPERATIONS.values()),
        status=101,
        errors=(400,),
        permission=ANY_TOKEN,
        summary="Open a WebSocket that carries msgpack arrays of [request_id, op, args]",
    )


def _render_value(args: GetArgs, value: Line | CacheResult, ttl_left_ms: int) -> Response:
    conditional = args.if_match is not None or args.if_none_match is not None
    if conditional and is_not_modified(args, value.version):
        return 304, Version(value.version)
    content_type = value.content_type or DEFAULT_CONTENT_TYPE
    return 200, CachedValue(value.value, value.version, content_type, ttl_left_ms or None)


def _render_hits(lines: list[Line]) -> dict[str, list[_Hit]]:
    """Build the same body as `render_values`, for a `get_many` that has only cache hits."""
    hits = [
        _Hit(True, line.key, line.version, line.value, line.content_type or DEFAULT_CONTENT_TYPE)
        for line in lines
    ]
    return {"results": hits}


def _response_size(found: list[Line] | list[CacheResult]) -> int:
    return checked_size(found) + _ITEM_BYTES * len(found)
