"""Listing and deleting cache keys by prefix, one page at a time.

Each key is deleted through its home node, like any other deletion. A deletion by prefix finds the
keys in three phases:

1. Keys whose value a client is loading from its source. These come first, because such a client
   could otherwise store an outdated value after the scan in phase 2 has passed its key.
2. Keys in the backing store.
3. Keys that nodes have cached, because a cached copy can outlive an eviction from the backing
   store.

While a link between cache nodes is cut, no node may be able to delete all keys. The deletion then
starts again, and makes one pass for each home, at the node that serves that home's keys.
"""

import zlib
from itertools import batched
from typing import Final, Literal

from dss.base import limits
from dss.base.control_keys import is_needed_by_tasks
from dss.base.task_state import spares_by_default, task_state_by_name, task_state_by_value
from dss.server.backing_store.ports import KeyPage, ListedKey
from dss.server.core.mesi.effects import CacheResult
from dss.server.core.mesi.messages import DELETE, TAG_KEY_PREFIX
from dss.server.services.cache import tags
from dss.server.services.cache.errors import served_elsewhere, to_error
from dss.server.services.cache.service import CacheService
from dss.server.services.cache.views import DeletedPage, Keys

COPIES_CURSOR_PREFIX: Final = f"{TAG_KEY_PREFIX}\0"
"""The prefix of a `delete_prefix` cursor whose scan of the backing store has finished. The
remaining pages list the keys that are still cached on nodes.
"""
PASS_CURSOR_CHARS: Final = len(COPIES_CURSOR_PREFIX) + limits.NAME_BYTES_MAX + 1
"""The length of the part of a cursor that names one home's pass. It exceeds every other cursor."""
READS_MAX: Final = 32
"""How many values a deletion reads at a time to recognize task state. Each can have 1 MiB."""

_Phase = Literal["loading", "stored", "cached"]


async def list_keys(service: CacheService, prefix: str, after: str, limit: int) -> Keys:
    """Return one page of the backing store's keys that start with `prefix`."""
    page = _without_tag_keys(await service.memory.keys(prefix, after, limit))
    return Keys(await _visible_keys(service, page), page.after or None)


async def delete_prefix(
    service: CacheService, prefix: str, after: str, *, keep_control_state: bool | None = None
) -> DeletedPage:
    """Delete one page of the keys that start with `prefix`.

    Args:
        after: the cursor that the previous page returned, or "" for the first page.
        keep_control_state: whether to spare task state. None spares it unless `prefix` names it.

    Raises:
        DssError: some keys of this page were not deleted. Retry with the same cursor.
    """
    if keep_control_state is None:
        keep_control_state = spares_by_default(prefix)
    if len(after) < PASS_CURSOR_CHARS:
        if any(unreached.owner for unreached in service.unreached_homes().values()):
            return DeletedPage(0, _pass_cursors(service)[0])
        return await _delete_next(service, prefix, after, "", keep_control_state)
    passes, current = _pass_cursors(service), after[:PASS_CURSOR_CHARS]
    if current not in passes:  # The keys have moved, because the list of cache nodes has changed.
        return DeletedPage(0, passes[0])
    index = passes.index(current)
    home = sorted(service.peers)[index]
    page = await _delete_next(service, prefix, after[len(current) :], home, keep_control_state)
    page.next = current + page.next if page.next else [*passes, None][index + 1]
    return page


def _pass_cursors(service: CacheService) -> list[str]:
    ring = zlib.crc32(",".join(sorted(service.peers)).encode())
    return [f"{ring}/{n}".ljust(PASS_CURSOR_CHARS, ".") for n in range(len(service.peers))]


async def _delete_next(
    service: CacheService, prefix: str, after: str, home: str, keep_control_state: bool
) -> DeletedPage:
    """Delete the next page of the keys of `home`, or of all homes if it is ""."""
    result, diagnostics = DeletedPage(0, None), service.diagnostics
    loading_keys, cached_keys = diagnostics.loading_keys, diagnostics.cached_keys
    if home and (unreached := service.unreached_homes()):
        routes = service.core.agent.routes
        node = unreached[home].owner if home in unreached else routes.node_of(home)
        if node == service.node_id:
            loading_keys, cached_keys = diagnostics.served_loading_keys, diagnostics.served_keys
        elif node:
            raise to_error(served_elsewhere(node))

    async def delete(page: KeyPage, phase: _Phase) -> str:
        names = [name for name in page.names if not home or service.ring.home(name.key) == home]
        if keep_control_state:
            names, kept = await _without_task_state(service, names, phase)
            if phase == "stored":  # The other phases list some of the same keys again.
                result.kept += kept
        deleted = await _delete_page(service, KeyPage(names, ""))
        result.deleted += len(deleted)
        if not keep_control_state:
            result.control_keys_deleted += sum(map(is_needed_by_tasks, deleted))
        return page.after

    if not after:
        # One call handles all keys with a load lease, as a node has at most CACHE_LOAD_LEASES_MAX.
        cursor = ""
        while cursor := await delete(await loading_keys(prefix, cursor), "loading"):
            pass
    if not after.startswith(COPIES_CURSOR_PREFIX):
        page = await service.memory.keys(prefix, after, limits.BATCH_ITEMS_MAX)
        if cursor := await delete(page, "stored"):
            result.next = cursor
            return result
        after = COPIES_CURSOR_PREFIX
    page = await cached_keys(prefix, after.removeprefix(COPIES_CURSOR_PREFIX))
    if cursor := await delete(page, "cached"):
        result.next = COPIES_CURSOR_PREFIX + cursor
    return result


async def _without_task_state(
    service: CacheService, names: list[ListedKey], phase: _Phase
) -> tuple[list[ListedKey], int]:
    """Return the keys to delete, and the number of keys that are task state."""
    to_delete: list[ListedKey] = []
    ambiguous: list[ListedKey] = []
    kept = 0
    for name in names:
        is_task_state = task_state_by_name(name.key)
        if is_task_state is None:
            ambiguous.append(name)
        elif is_task_state:
            kept += 1
        else:
            to_delete.append(name)
    for batch in batched(ambiguous, READS_MAX, strict=False):
        reads = [(name, service.read(name.key)) for name in batch]
        for name, read in reads:
            result = await read
            if result.status == 404:
                # Deleting a missing key could hit a result that a worker has just stored. Only a
                # load lease needs the deletion, and workers take none.
                if phase == "loading":
                    to_delete.append(name)
            elif result.status >= 400:
                raise to_error(result)
            elif task_state_by_value(name.key, result.value, result.content_type):
                kept += 1
            else:
                to_delete.append(name)
    return to_delete, kept


async def _delete_page(service: CacheService, page: KeyPage) -> list[str]:
    """Delete a page of keys, and return those that had a value.

    A value with an invalidated tag is deleted but not returned: clients already see it as missing.
    """
    page = _without_tag_keys(page)
    visible = set(await _visible_keys(service, page))
    deleted = []
    # Start all deletions before awaiting any, so that the homes work in parallel.
    writes = {name.key: service.write(name.key, DELETE) for name in page.names}
    for key, write in writes.items():
        result = await write
        if result.status < 400:
            deleted.append(key)
        elif result.status != 404:
            raise to_error(result)
    return [key for key in deleted if key in visible]


def _without_tag_keys(page: KeyPage) -> KeyPage:
    names = [name for name in page.names if not name.key.startswith(TAG_KEY_PREFIX)]
    return KeyPage(names, page.after)


async def _visible_keys(service: CacheService, page: KeyPage) -> list[str]:
    """Return the page's keys, except those whose value is known to have an invalidated tag."""
    stored = [CacheResult(0, 200, content_type=name.content_type) for name in page.names]
    visible = []
    for name, result in zip(page.names, await tags.verify_many(service, stored), strict=True):
        if result.status < 400 or result.home:
            visible.append(name.key)
        elif result is not tags.INVALIDATED:
            raise to_error(result)
    return visible
