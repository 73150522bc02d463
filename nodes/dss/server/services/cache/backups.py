"""Exports cache values for a backup, and stores the values of a backup that is being restored."""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from itertools import batched
from typing import Any, Final

from dss.base.control_keys import is_control_key
from dss.base.errors import Overloaded
from dss.base.tasks import TaskSet
from dss.server.common import internal_limits
from dss.server.core.mesi.messages import ANY_VERSION, PUT
from dss.server.services.cache import operations, tags
from dss.server.services.cache.errors import require_success
from dss.server.services.cache.service import CacheService
from dss.server.services.cache_restore import RESTORE
from dss.server.storage.cache_files import SavedValue, decode_values
from dss.server.transport.ports import Peer, Transport

BACKUP_CACHE_READS_MAX: Final = 16
"""How many values a cache node reads at once for a backup. Each can have VALUE_BYTES_MAX."""


async def export(
    service: CacheService, keys: Sequence[str], states: tags.States
) -> list[SavedValue | None]:
    """Return the value or None for each key, but stop once the values fill a backup file."""
    found: list[SavedValue | None] = []
    size = 0
    for some in batched(keys, BACKUP_CACHE_READS_MAX, strict=False):
        reads = (_export_value(service, key, states) for key in some)
        for saved in await asyncio.gather(*reads, return_exceptions=True):
            if isinstance(saved, BaseException):
                if found:  # The caller continues with this key, perhaps at another node.
                    return found
                raise saved
            found.append(saved)
            size += len(saved.value) if saved else 0
            if size >= internal_limits.BACKUP_CACHE_FILE_BYTES:
                return found
    return found


async def _export_value(service: CacheService, key: str, states: tags.States) -> SavedValue | None:
    stored = service.read_local(key) or await service.read(key)
    result = await operations.finish_read(service, stored, states)
    if result.status == 404:
        return None
    content_type, generations = tags.split_content_type(stored.content_type)
    value, now_ms = require_success(result).value, service.memory.unix_ms()
    return SavedValue(key, value, content_type, result.ttl_left_ms, now_ms, tuple(generations))


class Importer:
    """Stores the cache files that a lock node sends during a restore, one at a time.

    Args:
        confirm: raises DssError unless the store belongs to the installation of this lock node.
    """

    def __init__(
        self, service: CacheService, transport: Transport, confirm: Callable[[str], Awaitable[None]]
    ) -> None:
        self._confirm = confirm
        self._service = service
        self._transport = transport
        self._tasks = TaskSet()

    async def start(self) -> None:
        RESTORE.serve(self._transport, self._on_file, self._tasks)

    async def stop(self) -> None:
        await self._tasks.stop()

    def readiness(self) -> str | None:
        return None

    def _on_file(self, peer: Peer, body: bytes) -> Coroutine[Any, Any, bytes]:
        if self._tasks.is_running(RESTORE.name):
            raise Overloaded("the previous file of the backup is still being stored")
        return self._import(peer.node_id, decode_values(body))

    async def _import(self, sender: str, values: list[SavedValue]) -> bytes:
        await self._confirm(sender)
        outcomes = await asyncio.gather(*map(self._add, values), return_exceptions=True)
        # A full store fails the file too, because a value may be the only copy of a task's result
        # or body. The lock node sends the file again.
        for error in outcomes:
            if error is not None:
                raise error
        return b""

    async def _add(self, saved: SavedValue) -> None:
        """Store a value, unless it has expired or a client has already written its key."""
        service, ttl_ms = self._service, saved.ttl_ms
        # A revocation must outlast its task, which has not aged in the backup either.
        if ttl_ms and not is_control_key(saved.key):
            ttl_ms -= max(0, service.memory.unix_ms() - saved.saved_unix_ms)
            if ttl_ms <= 0:
                return
        generations = await tags.current_generations(service, saved.tags)
        content_type = tags.tagged_content_type(saved.content_type, generations)
        result = await service.write(
            saved.key, PUT, saved.value, content_type, ttl_ms, if_none_match=(ANY_VERSION,)
        )
        if result.status != 412:
            require_success(result)
