"""`/v1/cache`: values as raw bodies, their version as a strong ETag; batches and lines as JSON.

A key is any text. `/v1/cache/{key}` carries those that are names; `/v1/cache:value?key=` all.

What must not live here: decisions about coherence (core/mesi), about where a key lives.
"""

from __future__ import annotations

import base64
import binascii
import re
from typing import Annotated, Any, Final

import msgspec
from aiohttp import web

from dss.api.cache_calls import (
    claim,
    count,
    give_back,
    look,
    put,
    put_many,
    read,
    read_all,
    touch,
)
from dss.api.cache_keys import ANY_KEY, KEY_QUERY, check_key, key_of
from dss.api.cache_names import (
    KEYS_QUERY,
    DeletedPage,
    DeletePrefix,
    Keys,
    delete_many,
    delete_prefix,
    keys_wanted,
    list_keys,
)
from dss.api.cache_shapes import (
    BATCH,
    DEFAULT_TYPE,
    ClaimValue,
    ContentType,
    Counted,
    Forget,
    GetMany,
    Increment,
    Name,
    Put,
    Results,
    Tags,
    Touch,
    Ttl,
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
from dss.api.cache_stream import stream_route
from dss.api.cache_tags import forget
from dss.api.problem import has_gone, read_body, read_json
from dss.api.routes import Route
from dss.base import limits
from dss.base.errors import Invalid
from dss.core.mesi.effects import CacheResult
from dss.core.mesi.messages import ANY_VERSION, DELETE
from dss.services.cache.service import CacheService
from dss.services.cache.views import CacheStats, LineView

_NOTHING: Final = {"Server": "dss"}
_AWAY: Final = (429, 503, 504)
"""Too many requests for a key; its home or the main memory is away; nobody knows."""
IF_MATCH: Final = "If-Match"
IF_NONE_MATCH: Final = "If-None-Match"
CONDITIONS: Final = {
    IF_MATCH: "* or versions (ETags): only while the value has one of them",
    IF_NONE_MATCH: "* or versions (ETags): only while the value has none of them",
}
_encode = msgspec.json.Encoder().encode
_etag = re.compile(r'\s*(W/)?"(\d{1,19})"\s*')
TTL_HEADER: Final = "DSS-TTL-MS"
_PUT_QUERY: Final = {
    "tag": f"To forget it by; up to {limits.CACHE_TAGS_MAX}, each as a parameter of its own",
    "claim": "What `cache:claim` gave: stored only while that claim is open, else 412",
    "ttl_ms": f"Life of the value in ms, {limits.CACHE_TTL_MS_MIN:,} to "
    f"{limits.CACHE_TTL_MS_MAX:,}, or 0: gone at once; default: for ever",
}
_DELETE_QUERY: Final = {
    "claim": "What `cache:claim` gave, if the value will not come",
    "failed": "With `claim`. `true`: the load produced no value, so all waiters stop waiting",
}
_lifelike = re.compile("ttl|expir", re.IGNORECASE)
"""Query parameters that can only mean `ttl_ms`: ignored, the value would never end."""


class SetItem(msgspec.Struct, forbid_unknown_fields=True):
    """`value` is text, `value_base64` bytes: exactly one of them."""

    key: Name
    value: str | None = None
    value_base64: str | None = None
    ttl_ms: Ttl | None = None
    tags: Tags = []
    content_type: ContentType = ""
    """Empty: text in UTF-8, or bytes."""


class SetMany(msgspec.Struct, forbid_unknown_fields=True):
    items: Annotated[list[SetItem], BATCH]


class Claimed(msgspec.Struct):
    """The value, as text or else in `value_base64`; neither: there is none."""

    version: int
    content_type: str
    ttl_ms: int | None
    """Left to live; null: it has no end."""
    claim: str
    """Not empty: the caller is to load the value, and writes it with `?claim=`."""
    value: str | None = None
    value_base64: str | None = None


class Forgotten(msgspec.Struct):
    """`{}`: done."""


def routes(service: CacheService) -> list[Route]:
    """The cache's routes over `service`."""
    api = _CacheApi(service)
    return [
        stream_route(service),
        Route(
            method="GET",
            path="/v1/cache:stats",
            handler=api.stats,
            summary="Hits, misses, states, evictions, invalidations of the answering node",
            response=CacheStats,
        ),
        Route(
            method="POST",
            path="/v1/cache:get",
            handler=api.get_many,
            summary="Read up to 1,000 keys",
            request=GetMany,
            response=Results,
        ),
        Route(
            method="POST",
            path="/v1/cache:set",
            handler=api.set_many,
            summary="Write up to 1,000 keys; each is its own transaction",
            request=SetMany,
            response=Results,
        ),
        Route(
            method="POST",
            path="/v1/cache:incr",
            handler=api.increment,
            summary="Add to an integer, atomically",
            request=Increment,
            response=Counted,
            errors=(404, *_AWAY),
        ),
        Route(
            method="POST",
            path="/v1/cache:touch",
            handler=api.touch,
            summary="Give a value another life, without sending it",
            request=Touch,
            response=Version,
            errors=(404, *_AWAY),
        ),
        Route(
            method="POST",
            path="/v1/cache:claim",
            handler=api.claim,
            summary="Read a value; where there is none, one client alone is told to load it",
            request=ClaimValue,
            response=Claimed,
            errors=(409, *_AWAY),
        ),
        Route(
            method="POST",
            path="/v1/cache:forget",
            handler=api.forget,
            summary="Forget all values that have one of these tags",
            request=Forget,
            response=Forgotten,
            errors=(409, *_AWAY),
        ),
        Route(
            method="POST",
            path="/v1/cache:delete",
            handler=api.delete_many,
            summary="Delete up to 1,000 keys",
            request=GetMany,
            response=Results,
        ),
        Route(
            method="GET",
            path="/v1/cache:keys",
            handler=api.keys,
            summary="The keys that begin with a prefix, page by page, in no order",
            response=Keys,
            query=KEYS_QUERY,
            errors=_AWAY,
        ),
        Route(
            method="POST",
            path="/v1/cache:delete-prefix",
            handler=api.delete_prefix,
            summary="Delete a page of the keys that begin with a prefix: repeat it with `next`",
            request=DeletePrefix,
            response=DeletedPage,
            errors=_AWAY,
        ),
        *api.of_a_value("/v1/cache/{key}", {}),
        *api.of_a_value(ANY_KEY, KEY_QUERY),
        Route(
            method="GET",
            path="/v1/cache/{key}/line",
            handler=api.line,
            summary="The MESI state here, and home, owner, sharers, version",
            response=LineView,
        ),
        Route(
            method="GET",
            path="/v1/cache:line",
            handler=api.line,
            summary="As /v1/cache/{key}/line, of any key",
            response=LineView,
            query=KEY_QUERY,
        ),
    ]


class _CacheApi:
    """The handlers, bound to one service."""

    def __init__(self, service: CacheService) -> None:
        self._service = service

    def of_a_value(self, path: str, query: dict[str, str]) -> list[Route]:
        """The routes of one value, at a path that carries its key, or with a query that does."""
        read = Route(
            method="GET",
            path=path,
            handler=self.get,
            summary="Read a value: the raw body, its content type, its version as ETag; and in "
            f"{TTL_HEADER} the ms that it has left, if it has an end",
            response=bytes,
            also={304: None},
            query=query,
            headers=CONDITIONS,
            errors=(404, 412, *_AWAY),
        )
        return [
            read,
            msgspec.structs.replace(
                read, method="HEAD", summary="As GET, without the value", response=None
            ),
            Route(
                method="PUT",
                path=path,
                handler=self.put,
                summary="Write a value (the raw body, of any Content-Type, which a read gives "
                "back); acknowledged when main memory has it",
                request=bytes,
                response=Version,
                also={201: Version},
                headers=CONDITIONS,
                errors=(409, 412, *_AWAY),
                query=query | _PUT_QUERY,
            ),
            Route(
                method="DELETE",
                path=path,
                handler=self.delete,
                summary="Delete a value; or give a claim back, and delete nothing",
                status=204,
                query=query | _DELETE_QUERY,
                headers=CONDITIONS,
                errors=(404, 412, *_AWAY),
            ),
        ]

    async def get(self, request: web.Request) -> web.StreamResponse:
        key = key_of(request)
        found = await read(self._service, look(self._service, key))
        if found.status >= 400:
            raise failure(found)
        headers = {
            "Content-Type": found.content_type or DEFAULT_TYPE,
            "ETag": f'"{found.version}"',
            "Cache-Control": "no-transform",  # a proxy that compresses takes the ETag away
            "Server": "dss",
        }
        if found.ttl_left_ms:
            headers[TTL_HEADER] = str(found.ttl_left_ms)
        if IF_NONE_MATCH in request.headers or IF_MATCH in request.headers:
            wanted, unwanted = _conditions(request)
            if is_unchanged(key, found.version, wanted, unwanted):
                del headers["Content-Type"]
                return web.Response(status=304, headers=headers)
        return web.Response(body=found.value, headers=headers)

    async def put(self, request: web.Request) -> web.StreamResponse:
        key = key_of(request)
        ttl_ms = _ttl(request)
        wanted, unwanted = _conditions(request)
        item = Put(key, b"", request.headers.get("Content-Type", ""), ttl_ms, _tags(request))
        check_put(item)
        item.value = await read_body(request)
        claim = request.query.get("claim")
        if claim == "":
            raise Invalid(
                "claim is empty: another one loads this value, so that it is not written here",
                field="claim",
            )
        answer = await put(self._service, item, wanted, unwanted, claim or "")
        if answer.status >= 400:
            raise failure(answer)
        headers = {"Content-Type": "application/json", **_NOTHING}
        if answer.version:  # else nothing is there any more
            headers["ETag"] = f'"{answer.version}"'
        body = _encode(Version(answer.version))
        return web.Response(status=answer.status, body=body, headers=headers)

    async def delete(self, request: web.Request) -> web.StreamResponse:
        key = key_of(request)
        wanted, unwanted = _conditions(request)
        if "claim" in request.query:
            failed = request.query.get("failed", "").lower() == "true"
            answer = await give_back(self._service, key, request.query["claim"], failed=failed)
        else:
            answer = await self._service.write(key, DELETE, if_match=wanted, if_none_match=unwanted)
        if answer.status >= 400:
            raise failure(answer)
        return web.Response(status=204, headers=_NOTHING)

    async def line(self, request: web.Request) -> web.StreamResponse:
        return _json(await self._service.line(key_of(request)))

    async def stats(self, request: web.Request) -> web.StreamResponse:
        return _json(self._service.stats())

    async def get_many(self, request: web.Request) -> web.StreamResponse:
        body = await read_json(request, GetMany)
        for key in body.keys:
            check_key(key)
        # All are asked for before the first is awaited: their homes work side by side.
        service = self._service
        answers = await read_all(service, [look(service, key) for key in body.keys])
        check_together(answers)
        return _json(Results([_result(key, a) for key, a in zip(body.keys, answers, strict=True)]))

    async def set_many(self, request: web.Request) -> web.StreamResponse:
        items = [_item(item) for item in (await read_json(request, SetMany)).items]
        answers = await put_many(self._service, items)
        return _json(Results([result_of(i.key, a) for i, a in zip(items, answers, strict=True)]))

    async def increment(self, request: web.Request) -> web.StreamResponse:
        body = await read_json(request, Increment)
        check_increment(body)
        answer = await count(self._service, body)
        if answer.status >= 400:
            raise failure(answer)
        return _json(Counted(int(answer.value), answer.version))

    async def touch(self, request: web.Request) -> web.StreamResponse:
        body = await read_json(request, Touch)
        check_key(body.key)
        check_ttl(body.ttl_ms)
        answer = await touch(self._service, body.key, body.ttl_ms)
        if answer.status >= 400:
            raise failure(answer)
        return _json(Version(answer.version))

    async def claim(self, request: web.Request) -> web.StreamResponse:
        body = await read_json(request, ClaimValue)
        check_key(body.key)
        check_tags(body.tags)
        answer, text = await claim(self._service, body)
        if text and has_gone(request):
            give_back(self._service, body.key, text)
        if answer.status == 404:
            return _json(Claimed(0, "", None, text))
        if answer.status >= 400:
            raise failure(answer)
        kind, left = answer.content_type or DEFAULT_TYPE, answer.ttl_left_ms or None
        return _json(Claimed(answer.version, kind, left, text, **_text_or_bytes(answer.value)))

    async def forget(self, request: web.Request) -> web.StreamResponse:
        body = await read_json(request, Forget)
        check_tags(body.tags)
        await forget(self._service, body.tags)
        return _json(Forgotten())

    async def delete_many(self, request: web.Request) -> web.StreamResponse:
        keys = (await read_json(request, GetMany)).keys
        for key in keys:
            check_key(key)
        return _json(await delete_many(self._service, keys))

    async def keys(self, request: web.Request) -> web.StreamResponse:
        return _json(await list_keys(self._service, keys_wanted(request)))

    async def delete_prefix(self, request: web.Request) -> web.StreamResponse:
        return _json(await delete_prefix(self._service, await read_json(request, DeletePrefix)))


# --- helpers ------------------------------------------------------------------------------


def _conditions(request: web.Request) -> tuple[Versions, Versions]:
    headers = request.headers
    return _versions(headers, IF_MATCH), _versions(headers, IF_NONE_MATCH)


def _versions(headers: Any, name: str) -> Versions:
    """`*` or a list of ETags that this API has given out.

    A proxy that compresses makes them weak. RFC 9110 §13.1: If-None-Match compares weakly, and
    If-Match strongly, so that a weak one matches nothing.
    """
    text = headers.get(name)
    if text is None:
        return None
    if text.strip() == "*":
        return (ANY_VERSION,)
    versions = []
    for part in text.split(",")[: limits.BATCH_ITEMS_MAX]:
        match = _etag.fullmatch(part)
        if match is None:
            raise Invalid(f'{name}: expected * or versions like "17", not {part.strip()!r}')
        if match[1] is None or name == IF_NONE_MATCH:
            versions.append(min(int(match[2]), 2**63 - 1))
    return tuple(versions)


def _ttl(request: web.Request) -> int | None:
    for name in request.query:
        if name != "ttl_ms" and _lifelike.search(name):
            raise Invalid(f"?{name}=… is not known: the life of a value is ?ttl_ms=…, in ms")
    text = request.query.get("ttl_ms")
    if text is None:
        return None
    ttl_ms = int(text) if text.isascii() and text.isdigit() and len(text) <= 12 else -1
    check_ttl(ttl_ms, repr(text))
    return ttl_ms


def _tags(request: web.Request) -> list[str]:
    tags = request.query.getall("tag", [])
    if len(tags) > limits.CACHE_TAGS_MAX or "" in tags:
        raise Invalid(f"?tag=…: expected up to {limits.CACHE_TAGS_MAX} tags, and none empty")
    return tags


def _item(item: SetItem) -> Put:
    if (item.value is None) == (item.value_base64 is None):
        raise Invalid(f"{item.key!r}: give exactly one of value and value_base64")
    if item.value is not None:
        value, kind = item.value.encode(), "text/plain; charset=utf-8"
    else:
        try:
            value = base64.b64decode(item.value_base64 or "", validate=True)
        except (binascii.Error, ValueError) as error:
            raise Invalid(f"{item.key!r}: value_base64: {error}") from error
        kind = DEFAULT_TYPE
    put = Put(item.key, value, item.content_type or kind, item.ttl_ms, item.tags)
    check_put(put)
    return put


def _text_or_bytes(value: bytes) -> dict[str, str]:
    """What is not UTF-8 comes as `value_base64`."""
    try:
        return {"value": value.decode()}
    except UnicodeDecodeError:
        return {"value_base64": base64.b64encode(value).decode()}


def _result(key: str, answer: CacheResult) -> dict[str, Any]:
    """With its value."""
    result = result_of(key, answer)
    if answer.status < 400:
        result |= _text_or_bytes(answer.value)
        result["content_type"] = answer.content_type or DEFAULT_TYPE
    return result


def _json(body: Any) -> web.Response:
    return web.Response(
        body=_encode(body), headers={"Content-Type": "application/json", **_NOTHING}
    )
