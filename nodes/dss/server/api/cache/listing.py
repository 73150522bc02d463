"""Lists the cache keys that a caller may read.

The backing store scans one prefix at a time. If a token's scope has several prefixes within the
requested one, the listing scans them in turn, and its cursor starts with a digest of the current
prefix.

A caller that may not write the keys does not see those that may contain a session id.
"""

from hashlib import blake2b
from typing import Final

import msgspec
from aiohttp import web

from dss.base.errors import Forbidden, Invalid
from dss.base.limits import BATCH_ITEMS_MAX, NAME_BYTES_MAX
from dss.server.api.cache.execution import TRANSIENT_ERRORS
from dss.server.api.cache.schemas import CURSOR_DIGEST_CHARS, ListKeys
from dss.server.api.common.callers import Caller, caller_of
from dss.server.api.common.permissions import on_prefix
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import check_utf8, field_error
from dss.server.api.common.routes import Route
from dss.server.config.scopes import CACHE_READ
from dss.server.config.secret_keys import secret_range
from dss.server.services.cache import prefixes
from dss.server.services.cache.service import CacheService
from dss.server.services.cache.views import Keys


async def list_keys(service: CacheService, args: ListKeys, caller: Caller) -> Keys:
    """Return one page of the keys that start with `args.prefix` and that the caller may read."""
    if secret_range(args.prefix) and not caller.may_write_cache(args.prefix):
        raise Forbidden(
            "keys with this prefix can contain session ids, so listing them needs a client token "
            "that may write the prefix"
        )
    allowed = caller.prefixes(CACHE_READ, args.prefix)
    if allowed == (args.prefix,):
        if len(args.after) > NAME_BYTES_MAX:
            raise _invalid_cursor()
        return await _page(service, caller, args.prefix, args.after, args.limit)
    digests = [
        blake2b(prefix.encode(), digest_size=CURSOR_DIGEST_CHARS // 2).hexdigest()
        for prefix in allowed
    ]
    digest, after = args.after[:CURSOR_DIGEST_CHARS], args.after[CURSOR_DIGEST_CHARS:]
    if digest and digest not in digests:
        raise _invalid_cursor()
    keys: list[str] = []
    for index in range(digests.index(digest) if digest else 0, len(allowed)):
        if len(keys) >= args.limit:
            return Keys(keys, digests[index])
        page = await _page(service, caller, allowed[index], after, args.limit - len(keys))
        keys += page.keys
        if page.next is not None:
            return Keys(keys, digests[index] + page.next)
        after = ""
    return Keys(keys, None)


async def _page(service: CacheService, caller: Caller, prefix: str, after: str, limit: int) -> Keys:
    if caller.may_write_cache(prefix):
        return await prefixes.list_keys(service, prefix, after, limit)
    if secret_range(prefix):
        return Keys([], None)
    page = await prefixes.list_keys(service, prefix, _past_secrets(after), limit)
    keys = [key for key in page.keys if not secret_range(key)]
    return Keys(keys, page.next and _past_secrets(page.next))


def _past_secrets(cursor: str) -> str:
    """Move a cursor that lies among secret keys to their end.

    A SQLite cursor is a key. Returning a secret one would reveal it, and accepting one would let
    the caller find a session id by binary search.
    """
    start = secret_range(cursor)
    return f"{start}\U0010ffff"[:NAME_BYTES_MAX] if start else cursor


def _invalid_cursor() -> Invalid:
    return Invalid(
        "field 'after' is not the `next` of a page, or the token's scope has changed: start again "
        "without it",
        field="after",
    )


async def _list_over_http(
    service: CacheService, route: Route, request: web.Request
) -> web.Response:
    check_utf8(request.rel_url.raw_query_string)
    query = {name: request.query[name] for name in route.query if name in request.query}
    try:
        args = msgspec.convert(query, ListKeys, strict=False)
    except msgspec.ValidationError as error:
        raise field_error(str(error), "the query") from error
    caller = caller_of(request)
    caller.authorize(route, args)
    return result_response(200, await list_keys(service, args, caller))


_QUERY: Final = {
    "prefix": "The key prefix, percent-encoded; by default all keys are listed",
    "after": "The `next` cursor of the previous page",
    "limit": f"The approximate page size, 1 to {BATCH_ITEMS_MAX:,} (the default)",
}

LIST_KEYS: Final = Route(
    name="keys", id="list_keys", method="GET", path="/v1/cache:keys",
    handler=_list_over_http, permission=on_prefix(CACHE_READ),
    query=_QUERY, query_types=ListKeys, response=Keys, errors=TRANSIENT_ERRORS,
    summary="List one page of the keys that start with a prefix, in no particular order",
)  # fmt: skip
