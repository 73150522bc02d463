"""Keeps the bodies of Celery's large messages while a backup needs them.

A worker deletes a large message's chunks when it has acknowledged the message's stub. A backup
requeues such a stub (core/queues/marks.py), so it needs the chunks too. While a backup holds the
messages, a deletion therefore only shortens a chunk's TTL. No client can notice that, because a
chunk never changes, and its key is never reused.

The holds are a counter in the cache itself, so all nodes see them, and abandoned ones expire.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Final

from dss.base.control_keys import is_message_chunk
from dss.base.limits import BACKUP_CHUNKS_MS_MAX, BACKUP_IDLE_MS_MAX
from dss.server.core.mesi.effects import CacheResult
from dss.server.core.mesi.messages import ANY_VERSION, DELETE, INCR, TAG_KEY_PREFIX, TOUCH
from dss.server.services.cache.errors import require_success
from dss.server.services.cache.service import CacheService

HOLDS_KEY: Final = f"{TAG_KEY_PREFIX}\1backups"
"""Clients can neither list nor name a key with this prefix, and no tag has a control character."""
RESTORED_TTL_MS: Final = 7 * 86_400_000
"""The TTL with which a backup saves a deleted chunk. It is that of a new message."""


async def change_holds(service: CacheService, delta: int) -> int:
    """Add `delta` to the holds, and renew them. Return their number, which is 0 if they expired."""
    if_match = None if delta > 0 else (ANY_VERSION,)
    result = await service.write(
        HOLDS_KEY, INCR, ttl_ms=BACKUP_IDLE_MS_MAX, if_match=if_match, delta=delta
    )
    if result.status == 412:
        return 0
    holds = int(require_success(result).value)
    if holds <= 0:
        await service.write(HOLDS_KEY, DELETE, if_match=(result.version,))
    return max(0, holds)


async def delete_or_hold(service: CacheService, keys: Sequence[str]) -> list[CacheResult]:
    """Delete values, some of which are chunks."""
    holds = await service.read(HOLDS_KEY)
    # If the counter cannot be read, a backup may be running.
    is_held = holds.status != 404
    writes = [
        service.write(key, TOUCH, ttl_ms=BACKUP_CHUNKS_MS_MAX)
        if is_held and is_message_chunk(key)
        else service.write(key, DELETE)
        for key in keys
    ]
    return await asyncio.gather(*writes)


def saved_ttl_ms(key: str, ttl_ms: int) -> int:
    """Return the TTL with which a backup saves a value that has `ttl_ms` left."""
    is_deleted = 0 < ttl_ms <= BACKUP_CHUNKS_MS_MAX and is_message_chunk(key)
    return RESTORED_TTL_MS if is_deleted else ttl_ms
