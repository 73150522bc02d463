"""Keys by how they begin: told page by page, and deleted page by page.

A deletion has three phases, and each key is deleted by its home like any other:

1. Keys that are being loaded. This comes first, because a load that was still running could store
   its old value behind the scan of the second phase.
2. Keys in the backing store.
3. Keys that nodes have copies of, because a copy can outlive an eviction from the backing store.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec
from aiohttp import web

from dss.api.cache_shapes import Name, Results, failure, result_of
from dss.api.cache_tags import FORGOTTEN, PREFIX, seen_all
from dss.api.problem import check_utf8, wrong_field
from dss.base import limits
from dss.core.mesi.effects import CacheResult
from dss.core.mesi.messages import DELETE
from dss.memory.ports import KeyPage, ListedKey
from dss.services.cache.service import CacheService

Prefix = Annotated[str, msgspec.Meta(max_length=limits.NAME_BYTES_MAX)]
After = Annotated[str, msgspec.Meta(max_length=limits.NAME_BYTES_MAX)]
"""`next` of the page before; empty: the first page."""
COPIES: Final = f"{PREFIX}\0"
"""How the `after` of a page of copies begins."""


class ListKeys(msgspec.Struct, forbid_unknown_fields=True):
    prefix: Prefix = ""
    after: After = ""
    limit: Annotated[int, msgspec.Meta(ge=1, le=limits.BATCH_ITEMS_MAX)] = limits.BATCH_ITEMS_MAX


class Keys(msgspec.Struct):
    """One page. It may have no keys and yet not be the last."""

    keys: list[str]
    next: str | None
    """The next page's `after`; null: this is the last."""


KEYS_QUERY: Final = {
    "prefix": "how the keys begin, percent-encoded; default: all",
    "after": "`next` of the page before",
    "limit": f"keys a page, about, 1 to {limits.BATCH_ITEMS_MAX:,} (the default)",
}


def keys_wanted(request: web.Request) -> ListKeys:
    """Out of the query. Raises Invalid."""
    check_utf8(request.rel_url.raw_query_string)
    given = {name: request.query[name] for name in KEYS_QUERY if name in request.query}
    try:
        return msgspec.convert(given, ListKeys, strict=False)
    except msgspec.ValidationError as error:
        raise wrong_field(str(error), "the query") from error


class DeletePrefix(msgspec.Struct, forbid_unknown_fields=True):
    """Delete the next keys that begin with `prefix`; an empty one stands for all."""

    prefix: Prefix
    after: Annotated[str, msgspec.Meta(max_length=len(COPIES) + limits.NAME_BYTES_MAX)] = ""


class DeletedPage(msgspec.Struct):
    deleted: int
    next: str | None
    """There are more: repeat the request with this `after`. Null: that was all."""


async def list_keys(service: CacheService, wanted: ListKeys) -> Keys:
    page = _values(await service.memory.keys(wanted.prefix, wanted.after, wanted.limit))
    return Keys(await _visible(service, page.names), page.after or None)


def _values(page: KeyPage) -> KeyPage:
    """Without tags."""
    return KeyPage([name for name in page.names if not name.key.startswith(PREFIX)], page.after)


async def _visible(service: CacheService, names: list[ListedKey]) -> list[str]:
    """The keys whose value has not been forgotten."""
    found = [CacheResult(0, 200, content_type=name.content_type) for name in names]
    visible = []
    for name, answer in zip(names, await seen_all(service, found), strict=True):
        if answer.status < 400:
            visible.append(name.key)
        elif answer is not FORGOTTEN:
            raise failure(answer)
    return visible


async def delete_prefix(service: CacheService, wanted: DeletePrefix) -> DeletedPage:
    """One page.

    Raises:
        DssError: some are still there; the same request again deletes them.
    """
    deleted, after = 0, wanted.after
    if not after:
        deleted += await _invalidate_loads(service, wanted.prefix)
    if not after.startswith(COPIES):
        page = await service.memory.keys(wanted.prefix, after, limits.BATCH_ITEMS_MAX)
        deleted, after = deleted + await _delete(service, _values(page)), COPIES
        if page.after:
            return DeletedPage(deleted, page.after)
    page = await service.copies(wanted.prefix, after.removeprefix(COPIES))
    deleted += await _delete(service, _values(page))
    return DeletedPage(deleted, COPIES + page.after if page.after else None)


async def _invalidate_loads(service: CacheService, prefix: str) -> int:
    """Delete the keys that are being loaded; CACHE_LOAD_LEASES_MAX bounds their number at each home."""
    deleted, after = 0, ""
    while True:
        page = await service.loads(prefix, after)
        deleted += await _delete(service, _values(page))
        if not (after := page.after):
            return deleted


async def _delete(service: CacheService, page: KeyPage) -> int:
    visible = set(await _visible(service, page.names))  # what was forgotten goes without a word
    deleted = 0
    # All are asked for before the first is awaited: their homes work side by side.
    writes = {name.key: service.write(name.key, DELETE) for name in page.names}
    for key, write in writes.items():
        ended = await write
        if ended.status < 400:
            deleted += key in visible
        elif ended.status != 404:
            raise failure(ended)
    return deleted


async def delete_many(service: CacheService, keys: list[Name]) -> Results:
    answers = [service.write(key, DELETE) for key in keys]
    return Results([result_of(key, await a) for key, a in zip(keys, answers, strict=True)])
