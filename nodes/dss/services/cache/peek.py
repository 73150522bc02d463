"""Reads a value for inspection, without caching it or counting a hit or a miss.

A peek bypasses the coherence protocol, so it may miss a write that is in progress.
"""

from __future__ import annotations

from dss.core.mesi.effects import CacheResult
from dss.core.mesi.messages import TAG_KEY_PREFIX
from dss.services.cache import tags
from dss.services.cache.service import CacheService


async def peek(service: CacheService, key: str) -> CacheResult:
    """Return the value of `key`. A value with an invalidated tag is reported as missing.

    Raises:
        DssError: the key's home or the backing store is unavailable.
    """
    result = await service.diagnostics.peek(key)
    content_type, generations = tags.split_content_type(result.content_type)
    current = {tag: await service.diagnostics.peek(TAG_KEY_PREFIX + tag) for tag in generations}
    return tags.compare_generations(result, content_type, generations, current)
