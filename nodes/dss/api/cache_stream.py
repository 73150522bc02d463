"""`/v1/cache:stream`: the cache routes as ops of the stream protocol.

| op | args | answer |
|---|---|---|
| get | `key`, conditions | 200 `{value, version, content_type, ttl_ms}`; 304 `{version}` |
| set | `key`, `value`, `content_type`, `ttl_ms`, `tags`, `claim`, conditions | `{version}` |
| claim | `key`, `load_ms`, `wait_ms`, `stale_ms`, `tags` | 200 as get, and `claim` |
| claim_back | `key`, `claim`, `failed` | 204 |
| touch | `key`, `ttl_ms` | 200 `{version}` |
| delete | `key`, conditions | 204 |
| incr | `key`, `delta`, `ttl_ms`, `ttl_from`, `create` | 200 `{value, version}` |
| forget | `tags` | 200 `{}` |
| get_many | `keys` | 200 `{results}`, each with its value |
| set_many | `items`: `key`, `value`, `content_type`, `ttl_ms`, `tags` | 200 `{results}` |
| delete_many | `keys` | 200 `{results}` |
| keys | `prefix`, `after`, `limit` | 200 `{keys, next}` |
| delete_prefix | `prefix`, `after` | 200 `{deleted, next}` |

Those of clients that keep copies are in cache_near.py.

Values are msgpack bytes. Conditions are `if_match` and `if_none_match`: `"*"` or a list of
versions, which are ETags over HTTP.

A copy that this node may serve is answered within the call that read the request, without a task
or an await; what asks a home is a future with a callback. What must not live here: decisions about
coherence (core/mesi), about where a key lives.
"""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine, Mapping, Sequence
from functools import partial
from typing import Annotated, Any, Final, Literal

import msgspec

from dss.api.cache_calls import (
    claim,
    copy_of,
    count,
    give_back,
    look,
    put,
    put_many,
    read,
    read_all,
    touch,
)
from dss.api.cache_keys import check_key
from dss.api.cache_names import (
    DeletePrefix,
    ListKeys,
    delete_many,
    delete_prefix,
    list_keys,
)
from dss.api.cache_near import NearCalls
from dss.api.cache_shapes import (
    BATCH,
    DEFAULT_TYPE,
    ClaimText,
    ClaimValue,
    Counted,
    Forget,
    GetMany,
    Increment,
    Put,
    Results,
    Touch,
    Version,
    Versions,
    check_increment,
    check_put,
    check_tags,
    check_together,
    check_ttl,
    failure,
    is_unchanged,
    result_of,
)
from dss.api.cache_tags import forget, seen_here
from dss.api.routes import Route
from dss.api.stream import StreamConnection, session_handler
from dss.api.stream_calls import Handle, Op, StreamCalls
from dss.base.clock import boottime_ms
from dss.base.limits import BATCH_ITEMS_MAX
from dss.core.machine import Result
from dss.core.mesi.effects import FOREVER_MS, CacheResult
from dss.core.mesi.lines import Line
from dss.core.mesi.messages import ANY_VERSION, DELETE, TAGS
from dss.services.cache.service import CacheService

PATH: Final = "/v1/cache:stream"

Condition = (
    Literal["*"]
    | Annotated[
        list[Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]],
        msgspec.Meta(max_length=BATCH_ITEMS_MAX),
    ]
    | None
)


class GetArgs(msgspec.Struct, forbid_unknown_fields=True):
    key: str
    if_match: Condition = None
    if_none_match: Condition = None


class DeleteArgs(GetArgs, forbid_unknown_fields=True):
    pass


class SetArgs(Put, forbid_unknown_fields=True):
    if_match: Condition = None
    if_none_match: Condition = None
    claim: ClaimText = ""


class ClaimBackArgs(msgspec.Struct, forbid_unknown_fields=True):
    key: str
    claim: ClaimText
    failed: bool = False


class SetManyArgs(msgspec.Struct, forbid_unknown_fields=True):
    items: Annotated[list[Put], BATCH]


class CachedValue(msgspec.Struct, gc=False, omit_defaults=True):
    value: bytes
    version: int
    content_type: str
    ttl_ms: int | None = None


class ClaimedValue(msgspec.Struct, gc=False):
    """`value` None: there is none. `claim` not empty: load it, and store it with that."""

    value: bytes | None
    version: int
    content_type: str
    ttl_ms: int | None
    claim: str


_DECODERS: Final = {
    op: msgspec.msgpack.Decoder(kind)
    for op, kind in (
        ("get", GetArgs), ("set", SetArgs), ("delete", DeleteArgs), ("incr", Increment),
        ("get_many", GetMany), ("set_many", SetManyArgs), ("delete_many", GetMany),
        ("keys", ListKeys), ("delete_prefix", DeletePrefix), ("touch", Touch), ("forget", Forget),
        ("claim", ClaimValue), ("claim_back", ClaimBackArgs),
    )
}  # fmt: skip


class CacheStream(StreamCalls):
    """One connection's cache requests."""

    def __init__(self, service: CacheService, connection: StreamConnection) -> None:
        self._near = NearCalls(service, connection, self._get_key)
        super().__init__(connection)
        self._service = service
        self._now_ms = 0
        """Looked up once for the values that one message asks for."""

    def ops(self) -> Mapping[str, Op]:
        handles: dict[str, Handle] = {
            "get": self._get, "set": self._set, "delete": self._delete, "incr": self._incr,
            "get_many": self._get_many, "set_many": self._set_many,
            "delete_many": self._delete_many, "keys": self._keys,
            "delete_prefix": self._delete_prefix, "touch": self._touch, "forget": self._forget,
            "claim": self._claim, "claim_back": self._claim_back,
        }  # fmt: skip
        ops: dict[str, Op] = {op: (_DECODERS[op], handle) for op, handle in handles.items()}
        return {**ops, **self._near.ops()}

    def end(self) -> None:
        """See StreamSession."""
        self._near.end()
        super().end()

    def taken(self) -> None:
        """See StreamCalls."""
        self._now_ms = 0

    def _get(self, request_id: int, args: GetArgs, size: int) -> bool:
        key = args.key
        check_key(key)
        service = self._service
        line = service.lookup(key)
        if line is not None and TAGS not in line.content_type:
            left = 0
            if line.expires_ms < FOREVER_MS:
                self._now_ms = self._now_ms or boottime_ms()
                left = line.expires_ms - self._now_ms
            self.connection.respond(request_id, *_found(args, line, left))
            return False
        found = service.read(key) if line is None else copy_of(service, line)
        if isinstance(found, CacheResult) and (visible := seen_here(service, found)) is not None:
            self.connection.respond(request_id, *_read(args, visible))
            return False
        answer = asyncio.ensure_future(read(service, found))
        return self.when_done(request_id, answer, partial(_read, args))

    def _get_key(self, request_id: int, key: str, size: int) -> bool:
        return self._get(request_id, GetArgs(key), size)

    def _set(self, request_id: int, args: SetArgs, size: int) -> bool:
        check_put(args)
        wanted, unwanted = _versions(args.if_match), _versions(args.if_none_match)
        answer = put(self._service, args, wanted, unwanted, args.claim)
        return self.when_done(request_id, answer, _written)

    def _claim(self, request_id: int, args: ClaimValue, size: int) -> bool:
        check_key(args.key)
        check_tags(args.tags)

        async def work() -> None:
            self.finish(request_id, 200, _claimed(*await claim(self._service, args)))

        self.spawn([request_id], work(), cancel=True)
        return True

    def _claim_back(self, request_id: int, args: ClaimBackArgs, size: int) -> bool:
        check_key(args.key)
        answer = give_back(self._service, args.key, args.claim, failed=args.failed)
        return self.when_done(request_id, answer, _deleted)

    def _touch(self, request_id: int, args: Touch, size: int) -> bool:
        check_key(args.key)
        check_ttl(args.ttl_ms)
        answer = asyncio.ensure_future(touch(self._service, args.key, args.ttl_ms))
        return self.when_done(request_id, answer, _touched)

    def _forget(self, request_id: int, args: Forget, size: int) -> bool:
        check_tags(args.tags)
        done = asyncio.ensure_future(forget(self._service, args.tags))
        return self.when_done(request_id, done, lambda _: (200, {}))

    def _delete(self, request_id: int, args: DeleteArgs, size: int) -> bool:
        check_key(args.key)
        wanted, unwanted = _versions(args.if_match), _versions(args.if_none_match)
        answer = self._service.write(args.key, DELETE, if_match=wanted, if_none_match=unwanted)
        return self.when_done(request_id, answer, _deleted)

    def _incr(self, request_id: int, args: Increment, size: int) -> bool:
        check_increment(args)
        answer = count(self._service, args)
        return self.when_done(request_id, answer, _counted)

    def _get_many(self, request_id: int, args: GetMany, size: int) -> bool:
        for key in args.keys:
            check_key(key)
        service = self._service
        found = [look(service, key) for key in args.keys]
        here = [
            one for one in found if isinstance(one, CacheResult) and TAGS not in one.content_type
        ]
        if len(here) == len(found):
            self.connection.respond(request_id, *_values(args.keys, here))
            return False
        answers = asyncio.ensure_future(read_all(service, found))
        return self.when_done(request_id, answers, partial(_values, args.keys))

    def _set_many(self, request_id: int, args: SetManyArgs, size: int) -> bool:
        items = args.items
        for item in items:
            check_put(item)
        answers = asyncio.ensure_future(put_many(self._service, items))

        def render(written: list[CacheResult]) -> Result:
            results = [result_of(i.key, a) for i, a in zip(items, written, strict=True)]
            return 200, Results(results)

        return self.when_done(request_id, answers, render)

    def _delete_many(self, request_id: int, args: GetMany, size: int) -> bool:
        for key in args.keys:
            check_key(key)
        return self._call(request_id, delete_many(self._service, args.keys))

    def _keys(self, request_id: int, args: ListKeys, size: int) -> bool:
        return self._call(request_id, list_keys(self._service, args))

    def _delete_prefix(self, request_id: int, args: DeletePrefix, size: int) -> bool:
        return self._call(request_id, delete_prefix(self._service, args))

    def _call(self, request_id: int, work: Coroutine[Any, Any, Any]) -> bool:
        """Answer 200 with what `work` gives."""
        return self.when_done(request_id, asyncio.ensure_future(work), lambda body: (200, body))


def stream_route(service: CacheService) -> Route:
    """The route of the stream."""
    return Route(
        method="GET",
        path=PATH,
        handler=session_handler(partial(CacheStream, service)),
        status=101,
        errors=(400,),
        summary="WebSocket: msgpack arrays of [request_id, op, args] and answers",
    )


def _versions(condition: Condition) -> Versions:
    if condition is None:
        return None
    return (ANY_VERSION,) if condition == "*" else tuple(condition)


def _found(args: GetArgs, found: Line | CacheResult, left_ms: int) -> Result:
    if (args.if_match is not None or args.if_none_match is not None) and is_unchanged(
        args.key, found.version, _versions(args.if_match), _versions(args.if_none_match)
    ):
        return 304, Version(found.version)
    kind = found.content_type or DEFAULT_TYPE
    return 200, CachedValue(found.value, found.version, kind, left_ms or None)


def _read(args: GetArgs, answer: CacheResult) -> Result:
    return _found(args, _checked(answer), answer.ttl_left_ms)


def _written(answer: CacheResult) -> Result:
    return _checked(answer).status, Version(answer.version)


def _touched(answer: CacheResult) -> Result:
    return 200, Version(_checked(answer).version)


def _claimed(answer: CacheResult, claim: str) -> ClaimedValue:
    if answer.status == 404:
        return ClaimedValue(None, 0, "", None, claim)
    kind = _checked(answer).content_type or DEFAULT_TYPE
    return ClaimedValue(answer.value, answer.version, kind, answer.ttl_left_ms or None, claim)


def _deleted(answer: CacheResult) -> Result:
    _checked(answer)
    return 204, None


def _counted(answer: CacheResult) -> Result:
    return 200, Counted(int(_checked(answer).value), answer.version)


def _checked(answer: CacheResult) -> CacheResult:
    if answer.status >= 400:
        raise failure(answer)
    return answer


def _values(keys: Sequence[str], answers: Sequence[CacheResult]) -> Result:
    check_together(answers)
    results: list[dict[str, Any]] = []
    for key, answer in zip(keys, answers, strict=True):
        result = result_of(key, answer)
        if answer.status < 400:
            result["value"] = answer.value
            result["content_type"] = answer.content_type or DEFAULT_TYPE
        results.append(result)
    return 200, Results(results)
