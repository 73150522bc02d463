"""Reads a value for inspection, without caching it or counting a hit or a miss.

A peek bypasses the coherence protocol, so it may miss a write that is in progress.
"""

from dss.server.core.mesi.effects import CacheResult
from dss.server.core.mesi.messages import TAG_KEY_PREFIX
from dss.server.services.cache import tags
from dss.server.services.cache.errors import served_elsewhere
from dss.server.services.cache.service import CacheService


async def peek(service: CacheService, key: str, states: tags.States) -> CacheResult:
    """Return the value of `key`. A value with an invalidated tag is reported as missing.

    Raises:
        DssError: the key's home or the backing store is unavailable.
    """
    result = await _peek(service, key)
    content_type, generations = tags.split_content_type(result.content_type)
    current = {tag: await _peek(service, TAG_KEY_PREFIX + tag) for tag in generations}
    return tags.compare_generations(result, content_type, generations, current, states)


async def _peek(service: CacheService, key: str) -> CacheResult:
    unreached = service.unreached_homes().get(service.ring.home(key))
    if unreached is not None and unreached.owner not in ("", service.node_id):
        return served_elsewhere(unreached.owner)
    return await service.diagnostics.peek(key)
