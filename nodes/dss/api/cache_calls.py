"""What the cache's operations do, whichever way they come: HTTP (cache.py) and the stream
(cache_stream.py) parse, call this, and render the answers.

Clients say `ttl_ms` 0 for "gone at once", where the core means "for ever"; and a value whose tags
were forgotten counts as missing. Both are settled here. What must not live here: shapes, decisions
about coherence (core/mesi).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

from dss.api.cache_shapes import ClaimValue, Increment, Put, Versions, failure
from dss.api.cache_tags import (
    FORGOTTEN,
    claim_of,
    claim_text,
    drop_forgotten,
    marked,
    seen,
    seen_all,
    take,
)
from dss.base import limits
from dss.base.errors import Indeterminate
from dss.core.mesi.effects import CacheResult
from dss.core.mesi.lines import Line
from dss.core.mesi.messages import ANY_VERSION, DELETE, INCR, PUT, TOUCH
from dss.services.cache.service import CacheService

ROUNDS_MAX: Final = 8
"""Another one begins only when another forgotten value was written meanwhile."""

Ask = Callable[[], asyncio.Future[CacheResult]]


Found = CacheResult | asyncio.Future[CacheResult]
"""What `look` gives; only `read` and `read_all` make of it what users may see."""


def look(service: CacheService, key: str) -> Found:
    """This node's copy of a value, or the question to its home."""
    line = service.lookup(key)
    return service.read(key) if line is None else copy_of(service, line)


def copy_of(service: CacheService, line: Line) -> CacheResult:
    """A line that has just been looked up, as the answer to a read."""
    left_ms = service.ttl_left_ms(line)
    return CacheResult(
        0, 200, "", "", line.version, line.value, line.content_type, ttl_left_ms=left_ms
    )


async def read(service: CacheService, found: Found) -> CacheResult:
    return await seen(service, found if isinstance(found, CacheResult) else await found)


async def read_all(service: CacheService, found: Sequence[Found]) -> list[CacheResult]:
    answers = [one if isinstance(one, CacheResult) else await one for one in found]
    return await seen_all(service, answers)


def put(
    service: CacheService,
    item: Put,
    if_match: Versions = None,
    if_none_match: Versions = None,
    claim: str = "",
) -> asyncio.Future[CacheResult]:
    """Write a value, with the tags of its own and those of its claim. Raises Invalid."""
    write = partial(_store, service, item, if_match=if_match, if_none_match=if_none_match)
    if not item.tags and not claim:
        return write(item.content_type)
    number, generations = claim_of(claim) if claim else (0, {})

    async def tagged() -> CacheResult:
        taken = await take(service, item.tags)
        return await write(marked(item.content_type, taken | generations), claim=number)

    return asyncio.ensure_future(tagged())


async def put_many(service: CacheService, items: Sequence[Put]) -> list[CacheResult]:
    """Each is a matter of its own, but for a tag whose home does not answer: then none is written.

    Raises:
        DssError: as `take`.
    """
    generations = await take(service, (tag for item in items for tag in item.tags))
    writes = []
    for item in items:
        kind = marked(item.content_type, {tag: generations[tag] for tag in item.tags})
        writes.append(_store(service, item, kind))
    return [await written for written in writes]


def _store(
    service: CacheService,
    item: Put,
    content_type: str,
    *,
    if_match: Versions = None,
    if_none_match: Versions = None,
    claim: int = 0,
) -> asyncio.Future[CacheResult]:
    """One that is gone at once is a deletion, of whatever there is."""
    if item.ttl_ms == 0:
        write = partial(service.write, item.key, DELETE)
    else:
        write = partial(service.write, item.key, PUT, item.value, content_type, item.ttl_ms or 0)
    write = partial(write, if_match=if_match, if_none_match=if_none_match, claim=claim)
    if item.ttl_ms != 0 and if_match is None and if_none_match is None:
        return write()
    return asyncio.ensure_future(_store_if(service, item, write, if_match, if_none_match))


async def _store_if(
    service: CacheService, item: Put, write: Ask, if_match: Versions, if_none_match: Versions
) -> CacheResult:
    """What is forgotten has no version: no condition may find one."""
    if if_match is not None:
        await drop_forgotten(service, item.key)
    answer = await write()
    for _ in range(ROUNDS_MAX):
        if if_none_match is None or answer.code != "precondition_failed":
            break
        if not await drop_forgotten(service, item.key):
            break
        answer = await write()
    if item.ttl_ms == 0 and (answer.status < 400 or answer.status == 404):
        return CacheResult(answer.ref, 200, version=answer.version)
    return answer


def count(service: CacheService, wanted: Increment) -> asyncio.Future[CacheResult]:
    """Add to an integer. The sum is told also where it is gone at once."""
    gone = wanted.ttl_ms == 0
    # Such a one ends soon in any case; and not by the deletion if somebody has written since.
    life_ms = limits.CACHE_TTL_MS_MIN if gone else wanted.ttl_ms or 0
    keep_end = wanted.ttl_from == "created"
    write = partial(service.write, wanted.key, INCR, ttl_ms=life_ms, keep_end=keep_end)
    add = partial(write, delta=wanted.delta, if_match=None if wanted.create else (ANY_VERSION,))
    return asyncio.ensure_future(_count(service, wanted.key, add, add(), gone=gone))


async def _count(
    service: CacheService, key: str, add: Ask, first: asyncio.Future[CacheResult], *, gone: bool
) -> CacheResult:
    answer = await first
    for _ in range(ROUNDS_MAX):
        visible = await seen(service, answer)
        if answer.status < 400 <= visible.status != 404:
            raise Indeterminate(f"{key!r} was counted, or begins anew: {visible.message}")
        if visible is not FORGOTTEN:
            break
        await drop_forgotten(service, key)
        answer = await add()
    if answer.code == "precondition_failed":  # the only condition is that the counter exists
        return CacheResult(answer.ref, 404, "not_found", f"cache key {key!r}: no such key")
    if gone and answer.status < 400:
        await service.write(key, DELETE, if_match=(answer.version,))
    return answer


async def touch(service: CacheService, key: str, ttl_ms: int | None) -> CacheResult:
    """Give a value another end; None: no end."""
    if ttl_ms == 0:
        return await service.write(key, DELETE)
    return await seen(service, await service.write(key, TOUCH, ttl_ms=ttl_ms or 0))


async def claim(service: CacheService, wanted: ClaimValue) -> tuple[CacheResult, str]:
    """A read's answer; and the claim, as text, if the caller is the one to load the value."""
    key = wanted.key
    if wanted.tags and not service.knows_claims:
        return await read(service, look(service, key)), ""  # it could not be stored
    clock = asyncio.get_running_loop().time
    ends = clock() + wanted.wait_ms / 1000
    number = 0
    try:
        for _ in range(ROUNDS_MAX):
            wait_ms = max(0, round((ends - clock()) * 1000))
            answer = await service.claim(
                key, load_ms=wanted.load_ms, wait_ms=wait_ms, stale_ms=wanted.stale_ms
            )
            number = answer.claim
            visible = await seen(service, answer)
            if visible is not FORGOTTEN:
                break
            await drop_forgotten(service, key)
        if not number:
            return visible, ""
        if visible.status >= 400 and visible.status != 404:
            raise failure(visible)
        # Not before: a `forget` while this one waited does not concern what is loaded now.
        generations = await take(service, wanted.tags)
    except BaseException:  # the client may have gone, too
        if number:
            service.write(key, DELETE, claim=number)
        raise
    return visible, claim_text(number, generations)


def give_back(
    service: CacheService, key: str, claim: str, *, failed: bool = False
) -> asyncio.Future[CacheResult]:
    """Release a claim: to the next waiter, or to nobody if its load `failed`. Raises Invalid."""
    return service.write(key, DELETE, claim=claim_of(claim)[0], failed=failed)
