"""Reads and writes as clients see them, built on the primitives of CacheService.

These functions add two rules that the primitives do not know:

* A value with an invalidated tag counts as missing (see tags.py). Such a value is still stored,
  however. A conditional write or an increment that encounters it therefore deletes it and tries
  again.
* For clients, `ttl_ms` 0 means "expire immediately" and None means "never expire". For the
  primitives, 0 means "never expire".

A failed read or write of the key itself is reported in the result's status, not raised.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from typing import Final, Protocol

from msgspec.structs import replace

from dss.base import limits
from dss.base.control_keys import is_deleted_by_tasks
from dss.base.errors import DssError, Indeterminate, TooLarge
from dss.server.core.mesi.effects import CacheResult
from dss.server.core.mesi.messages import ANY_VERSION, DELETE, INCR, PUT, TOUCH, RequestId
from dss.server.core.mesi.request_ids import FINAL_REFUSAL
from dss.server.services.cache import backup_holds, load_leases, tags
from dss.server.services.cache.errors import served_elsewhere, to_error
from dss.server.services.cache.service import CacheService

RETRY_AFTER_MS: Final = 100

Versions = tuple[int, ...] | None
"""The versions that a precondition lists. ANY_VERSION matches any; None means no precondition."""
PendingRead = CacheResult | asyncio.Future[CacheResult]
"""A local cache hit, or a read in progress at the key's home node. The value has not yet been
checked for invalidated tags.
"""
_StartWrite = Callable[..., asyncio.Future[CacheResult]]


class Item(Protocol):
    """A value to store, with its key and options."""

    key: str
    value: bytes
    content_type: str
    ttl_ms: int | None
    tags: list[str]


def start_read(service: CacheService, key: str) -> PendingRead:
    """Return this node's cached copy of `key`, or else start a read through the key's home.

    The home is the node that orders the key's writes.
    """
    return service.read_local(key) or service.read(key)


async def finish_read(
    service: CacheService, read: PendingRead, states: tags.States = tags.NO_STATES
) -> CacheResult:
    """Wait for a read. A value with an invalidated tag is reported as missing."""
    return await tags.verify(service, read if isinstance(read, CacheResult) else await read, states)


async def finish_reads(service: CacheService, reads: Sequence[PendingRead]) -> list[CacheResult]:
    """Wait for several reads. A value with an invalidated tag is reported as missing.

    Raises:
        TooLarge: the values far exceed one response, so the node must not collect them all.
    """
    results, size = [], 0
    for read in reads:
        results.append(read if isinstance(read, CacheResult) else await read)
        size += len(results[-1].value)
        # The factor allows for invalidated values, which the response omits.
        if size > 4 * limits.STREAM_MESSAGE_BYTES_MAX:
            raise too_many_bytes()
    return await tags.verify_many(service, results)


def too_many_bytes() -> TooLarge:
    """Return the error for a read whose values do not fit one response."""
    limit = limits.STREAM_MESSAGE_BYTES_MAX
    return TooLarge(f"the values total more than {limit} bytes: request fewer keys", limit=limit)


async def wait(service: CacheService, versions: Mapping[str, int], wait_ms: int) -> list[str]:
    """Wait until a key has a value whose version is not the given one, and return such keys."""
    return await service.waits.wait(versions, wait_ms, partial(_check_or_watch, service))


async def _check_or_watch(service: CacheService, key: str, version: int) -> bool:
    """Return True if the key has a value with another version. Otherwise wait for a write."""
    stored = service.read_local(key)
    if stored is None:
        async with service.waits.read_permit():
            stored = await service.read(key)
    visible = await tags.verify(service, stored)
    if visible.status == 200 and visible.version != version:
        return True
    if visible.home:
        raise to_error(served_elsewhere(visible.home))
    if visible.status in (200, 404):
        await service.watch(key, stored.version if stored.status == 200 else 0)
    return False


def put(
    service: CacheService,
    item: Item,
    if_match: Versions = None,
    if_none_match: Versions = None,
    lease_token: str = "",
    request_id: RequestId | None = None,
    states: tags.States = tags.NO_STATES,
) -> asyncio.Future[CacheResult]:
    """Store a value with the cache tags in `item.tags`.

    If the client loaded the value under a load lease (the exclusive right to load a missing value),
    pass that lease's `lease_token`. Any tags that the client gave when it requested the lease are
    then added to `item.tags`.

    Raises:
        Invalid: `lease_token` is malformed.
    """
    if not item.tags and not lease_token:
        return _store(
            service, item, item.content_type, if_match, if_none_match, 0, request_id, states
        )
    lease, at_grant = load_leases.decode_token(lease_token) if lease_token else (0, {})

    async def store_tagged() -> CacheResult:
        generations = await tags.current_generations(service, item.tags, states) | at_grant
        content_type = tags.tagged_content_type(item.content_type, generations)
        return await _store(
            service, item, content_type, if_match, if_none_match, lease, request_id, states
        )

    return asyncio.ensure_future(store_tagged())


async def put_many(service: CacheService, items: Sequence[Item]) -> list[CacheResult]:
    """Store several values. Each write succeeds or fails independently.

    Raises:
        DssError: the current version of a cache tag could not be read. No value has been written.
    """
    try:
        current = await tags.current_generations(service, (t for item in items for t in item.tags))
    except DssError as error:
        if "home" not in error.extra:
            raise
        # Only a single write can bring tag states, and clients retry failed items singly.
        return [served_elsewhere(error.extra["home"])] * len(items)
    writes = []
    for item in items:
        generations = {tag: current[tag] for tag in item.tags}
        content_type = tags.tagged_content_type(item.content_type, generations)
        writes.append(_store(service, item, content_type))
    return [await write for write in writes]


def _store(
    service: CacheService,
    item: Item,
    content_type: str,
    if_match: Versions = None,
    if_none_match: Versions = None,
    lease: int = 0,
    request_id: RequestId | None = None,
    states: tags.States = tags.NO_STATES,
) -> asyncio.Future[CacheResult]:
    """Write one item. If its `ttl_ms` is 0 (expire immediately), delete the key instead."""
    if item.ttl_ms != 0 and if_match is None and if_none_match is None:
        return service.write(item.key, PUT, item.value, content_type, item.ttl_ms or 0, claim=lease)
    if item.ttl_ms == 0:
        write = partial(service.write, item.key, DELETE)
    else:
        write = partial(service.write, item.key, PUT, item.value, content_type, item.ttl_ms or 0)
    write = partial(write, if_match=if_match, if_none_match=if_none_match, claim=lease)
    return asyncio.ensure_future(
        _store_if(service, item, write, if_match, if_none_match, request_id, states)
    )


async def _store_if(
    service: CacheService,
    item: Item,
    write: _StartWrite,
    if_match: Versions,
    if_none_match: Versions,
    request_id: RequestId | None,
    states: tags.States,
) -> CacheResult:
    """Run a conditional write, treating a value with an invalidated tag as missing."""
    if if_match is not None:
        await tags.delete_if_invalidated(service, item.key, states)
    elif request_id is not None and service.unreached_homes():
        await tags.require_verifiable(service, item.key, states)
    result = await write(request_id=request_id)
    if result.code == FINAL_REFUSAL:
        return replace(result, code="precondition_failed")
    for _ in range(tags.RETRIES_MAX):
        if if_none_match is None or result.code != "precondition_failed":
            break
        if not await tags.delete_if_invalidated(service, item.key, states):
            break
        result = await write()
    if item.ttl_ms == 0 and (result.status < 400 or result.status == 404):
        return CacheResult(result.ref, 200, version=result.version)
    return result


def increment(
    service: CacheService,
    key: str,
    delta: int,
    *,
    ttl_ms: int | None = None,
    keep_expiry: bool = False,
    create: bool = True,
    request_id: RequestId | None = None,
    states: tags.States = tags.NO_STATES,
) -> asyncio.Future[CacheResult]:
    """Add `delta` to a counter atomically. The result holds the new value.

    Args:
        ttl_ms: the counter's TTL. With 0, the counter is deleted right after the increment.
        keep_expiry: apply `ttl_ms` only if this call creates the counter.
        create: start a missing counter at 0. If False, a missing counter is a 404.
    """
    expire_now = ttl_ms == 0
    # A counter that expires immediately is deleted after the increment. It also gets the shortest
    # TTL, so that it still expires soon if that deletion fails.
    core_ttl_ms = limits.CACHE_TTL_MS_MIN if expire_now else ttl_ms or 0
    write = partial(service.write, key, INCR, ttl_ms=core_ttl_ms, keep_end=keep_expiry)
    add = partial(write, delta=delta, if_match=None if create else (ANY_VERSION,))

    async def add_if_verifiable() -> CacheResult:
        await tags.require_verifiable(service, key, states)
        return await add(request_id=request_id)

    first = add_if_verifiable() if service.unreached_homes() else add(request_id=request_id)
    return asyncio.ensure_future(
        _finish_increment(service, key, add, first, states, expire_now=expire_now)
    )


async def _finish_increment(
    service: CacheService,
    key: str,
    add: _StartWrite,
    first_attempt: Awaitable[CacheResult],
    states: tags.States,
    *,
    expire_now: bool,
) -> CacheResult:
    """Wait for an increment. If the counter had an invalidated tag, delete it and retry."""
    result = await first_attempt
    for retries in range(tags.RETRIES_MAX + 1):
        visible = await tags.verify(service, result, states)
        if result.status < 400 <= visible.status != 404:
            raise Indeterminate(
                f"{key!r} was incremented, but may have been invalidated: {visible.message}"
            )
        if visible is not tags.INVALIDATED:
            break
        if retries == tags.RETRIES_MAX:
            # Every attempt changed only the invalidated counter, so the client can safely retry.
            message = f"cache key {key!r}: concurrent writes prevented its reset; retry the request"
            return CacheResult(
                result.ref, 503, "unavailable", message, retry_after_ms=RETRY_AFTER_MS
            )
        await tags.delete_if_invalidated(service, key, states)
        result = await add()
    if result.status == 412:  # the only precondition is that the counter exists
        return CacheResult(result.ref, 404, "not_found", f"cache key {key!r}: no such key")
    if expire_now and result.status < 400:
        await service.write(key, DELETE, if_match=(result.version,))
    return result


async def touch(
    service: CacheService, key: str, ttl_ms: int | None, states: tags.States = tags.NO_STATES
) -> CacheResult:
    """Set a new TTL without changing the value. None removes the expiry; 0 deletes the value."""
    if ttl_ms == 0:
        return await service.write(key, DELETE)
    if service.unreached_homes():
        await tags.require_verifiable(service, key, states)
    return await tags.verify(service, await service.write(key, TOUCH, ttl_ms=ttl_ms or 0), states)


def delete(
    service: CacheService, key: str, if_match: Versions = None, if_none_match: Versions = None
) -> asyncio.Future[CacheResult]:
    """Delete a value if the preconditions hold."""
    if not is_deleted_by_tasks(key):
        return service.write(key, DELETE, if_match=if_match, if_none_match=if_none_match)

    async def copy_and_delete() -> CacheResult:
        write = partial(service.write, op=DELETE, if_match=if_match, if_none_match=if_none_match)
        [result] = await backup_holds.delete(service, [key], write)
        return result

    return asyncio.ensure_future(copy_and_delete())


async def delete_many(service: CacheService, keys: Sequence[str]) -> list[CacheResult]:
    """Delete several values concurrently. Each deletion succeeds or fails independently."""
    if any(map(is_deleted_by_tasks, keys)):
        return await backup_holds.delete(service, keys, partial(service.write, op=DELETE))
    writes = [service.write(key, DELETE) for key in keys]
    return [await write for write in writes]
