"""Keeps a copy of the task state that workers delete while a backup runs.

A backup requeues the tasks that end while it runs (core/queues/marks.py). By then, their workers
have deleted what they need: the chunks of a large Celery message, or the state of a chord. While a
backup has a hold, such a value is therefore copied to a hidden key before it is deleted. The backup
reads the values first and the copies afterwards, so it finds each value in one of the two places.

The holds are a counter in the cache itself, so all nodes see them, and abandoned ones expire.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgspec

from dss.base.control_keys import is_deleted_by_tasks
from dss.base.errors import DssError
from dss.base.limits import BACKUP_COPIES_MS_MAX, BACKUP_IDLE_MS_MAX, BATCH_ITEMS_MAX
from dss.server.core.mesi.effects import CacheResult
from dss.server.core.mesi.messages import ANY_VERSION, DELETE, INCR, PUT, TAG_KEY_PREFIX
from dss.server.services.cache.errors import require_success
from dss.server.services.cache.service import CacheService
from dss.server.storage.cache_files import SavedValue

log = logging.getLogger("dss.cache")

_HOLDS_KEY: Final = f"{TAG_KEY_PREFIX}\1holds"
"""Clients can neither list nor name a key with this prefix, and no tag has a control character."""
_COPIES_KEY: Final = f"{TAG_KEY_PREFIX}\1copies"
"""A counter that numbers the copies, so that a backup finds them without a scan."""


class Holds(msgspec.Struct):
    """The holds of the running backups."""

    holds: int
    """The number of backups that have a hold. It is 0 if their holds have expired."""
    copies: int
    """The number of the newest copy."""


def copy_keys(after: int, through: int) -> list[str]:
    """Return the keys of the first BATCH_ITEMS_MAX copies in a range."""
    last = min(through, after + BATCH_ITEMS_MAX)
    return [f"{_COPIES_KEY}/{number}" for number in range(after + 1, last + 1)]


async def change_holds(service: CacheService, delta: int, free_after: int | None) -> Holds:
    """Add `delta` to the holds, and renew them. If none remain, delete the copies in a range."""
    # Count first. A backup that starts later needs none of these copies.
    copies = await _count_copies(service, 0)
    if_match = None if delta > 0 else (ANY_VERSION,)
    result = await service.write(
        _HOLDS_KEY, INCR, ttl_ms=BACKUP_IDLE_MS_MAX, if_match=if_match, delta=delta
    )
    if result.status == 412:
        return Holds(0, copies)
    holds = int(require_success(result).value)
    if holds <= 0:
        await service.write(_HOLDS_KEY, DELETE, if_match=(result.version,))
        for start in range(copies if free_after is None else free_after, copies, BATCH_ITEMS_MAX):
            await asyncio.gather(*(service.write(key, DELETE) for key in copy_keys(start, copies)))
    return Holds(max(0, holds), copies)


async def _count_copies(service: CacheService, delta: int) -> int:
    result = await service.write(_COPIES_KEY, INCR, ttl_ms=BACKUP_COPIES_MS_MAX, delta=delta)
    return int(require_success(result).value)


async def delete(
    service: CacheService, keys: Sequence[str], write: Callable[[str], Awaitable[CacheResult]]
) -> list[CacheResult]:
    """Delete values by calling `write`. First copy those that a running backup may need."""
    # If the counter cannot be read, a backup may be running.
    is_held = (await service.read(_HOLDS_KEY)).status != 404

    async def delete_one(key: str) -> CacheResult:
        failure = await _copy(service, key) if is_held and is_deleted_by_tasks(key) else None
        return failure or await write(key)

    return await asyncio.gather(*map(delete_one, keys))


async def _copy(service: CacheService, key: str) -> CacheResult | None:
    """Copy a value. Return a failure if it must not be deleted yet."""
    stored = await service.read(key)
    if stored.status >= 400:
        return None if stored.status == 404 else stored
    now_ms = service.memory.unix_ms()
    saved = SavedValue(key, stored.value, stored.content_type, stored.ttl_left_ms, now_ms)
    try:
        number = await _count_copies(service, 1)
        [name], value = copy_keys(number - 1, number), msgspec.msgpack.encode(saved)
        require_success(await service.write(name, PUT, value, ttl_ms=BACKUP_COPIES_MS_MAX))
    except DssError as error:
        # The store may be full, and only deletions free space. The backups must fail instead.
        log.warning("ending the holds of all backups, because a copy has failed: %s", error)
        ended = await service.write(_HOLDS_KEY, DELETE)
        return ended if ended.status >= 400 else None
    return None
