"""Stores and deletes the results of tasks that a queue node has cancelled or run again.

The queue node has already checked its caller's rights (services/queues/tasks/notifier.py).
"""

import re
from typing import Final

import msgspec

from dss.base.errors import Forbidden, Unavailable
from dss.base.large_references import chunk_keys
from dss.base.names import size_if_too_long
from dss.base.task_formats import ResultWrite
from dss.server.core.mesi.effects import CacheResult
from dss.server.core.mesi.messages import ANY_VERSION
from dss.server.services.cache import operations
from dss.server.services.cache.errors import require_success
from dss.server.services.cache.service import CacheService
from dss.server.services.result_calls import DELETE_RESULT, RESULT_VERSION, STORE_RESULT
from dss.server.transport.ports import Transport

SWAP_ATTEMPTS_MAX: Final = 5
_RESULT_KEY: Final = re.compile("task/|/results/")
"""Is part of each key that base/task_formats.py builds."""


class _Item(msgspec.Struct):
    key: str
    value: bytes = b""
    content_type: str = ""
    ttl_ms: int | None = 0
    """A TTL of 0 deletes the value."""
    tags: list[str] = []


def serve_task_results(cache: CacheService, transport: Transport) -> None:
    STORE_RESULT.serve(transport, lambda _, write: _store(cache, write))
    RESULT_VERSION.serve(transport, lambda _, key: _version(cache, key))
    DELETE_RESULT.serve(transport, lambda _, request: _delete(cache, *request))


def _check_key(key: str) -> None:
    """Limit a queue node to the keys of results, so that it cannot change other data."""
    if not key.isprintable() or size_if_too_long(key) or not _RESULT_KEY.search(key):
        raise Forbidden(f"{key[:100]!r} is not the key of a task's result")


async def _read(cache: CacheService, key: str) -> CacheResult | None:
    _check_key(key)
    result = await operations.finish_read(cache, operations.start_read(cache, key))
    return None if result.status == 404 else require_success(result)


async def _store(cache: CacheService, write: ResultWrite) -> None:
    """Store a result with a compare-and-swap, because a worker may be storing a success."""
    _check_key(write.key)
    item = _Item(write.key, write.value.encode(), write.content_type, write.ttl_ms)
    stored: CacheResult | None = None
    for _ in range(SWAP_ATTEMPTS_MAX):
        if stored is None:
            result = await operations.put(cache, item, if_none_match=(ANY_VERSION,))
        else:
            result = await operations.put(cache, item, if_match=(stored.version,))
        if result.status != 412:
            require_success(result)
            return
        stored = await _read(cache, write.key)
        if stored is not None and write.keeps(stored.value):
            return
    raise Unavailable("the task's result keeps changing", retry_after_ms=100)


async def _version(cache: CacheService, key: str) -> int:
    stored = await _read(cache, key)
    return 0 if stored is None else stored.version


async def _delete(cache: CacheService, key: str, version: int) -> None:
    """Delete one version of a result, with the chunks of a large one."""
    stored = await _read(cache, key)
    if stored is None or stored.version != version:
        return  # The new run has already replaced or deleted the result.
    result = await operations.put(cache, _Item(key), if_match=(version,))
    if result.status != 412:
        require_success(result)
        # A chunk that cannot be deleted expires by itself.
        await operations.delete_many(cache, list(chunk_keys(key, stored.value).values()))
