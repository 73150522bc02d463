"""Stores the ids of revoked tasks in the cache, so that they outlive the workers.

Celery only broadcasts a revocation, and running workers remember it for a few hours. The transport
also stores each id, and looks up the tasks that it receives. An additional key records that some
task has been revoked. While that key is missing, a worker checks only once per second: it learns of
a newer revocation from the broadcast.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Sequence
from typing import Final

from kombu import serialization

from dss.client.cache.cache import Cache
from dss.client.cache.values import fitting_key
from dss.client.celery.envelope import Envelope
from dss.client.celery.settings import OUTAGE
from dss.client.clock import clock_s
from dss.client.queues.leases import OUTAGE_S

EXPIRES_S: Final = 30 * 86_400.0
"""How long a revocation is stored by default."""
RECHECK_S: Final = 1.0
"""How long a worker relies on having found that no task is revoked."""

_log = logging.getLogger("dss.client")


def revoked_by(envelope: Envelope) -> list[str]:
    """Return the task ids that a control command revokes for all workers."""
    kind = envelope.content_type
    command = serialization.loads(envelope.body, kind, envelope.content_encoding, accept=[kind])
    match command:
        case {"method": "revoke" | "terminate", "arguments": {"task_id": ids}} if not (
            command.get("destination") or command.get("pattern")
        ):
            return [str(one) for one in (ids if isinstance(ids, list | tuple | set) else [ids])]
    return []


class Revocations:
    """Records and looks up revoked task ids. All methods run in the client's I/O thread."""

    def __init__(self, cache: Cache, prefix: str, expires_s: float) -> None:
        self._cache = cache
        self._expires_s = expires_s
        self._any_key = f"{prefix}revoked"
        self._any = False
        self._none_until_s = 0.0

    async def add(self, task_ids: Sequence[str]) -> None:
        """Store the ids of revoked tasks."""
        keys = [self._any_key, *map(self._key, task_ids)]
        await self._cache.set_many(dict.fromkeys(keys, True), ttl=self._expires_s)

    async def among(self, task_ids: Sequence[str]) -> set[str]:
        """Return the ids that are revoked.

        While the cache is unavailable, wait for it if revocations are known to exist. An
        application that revokes nothing keeps running its tasks.
        """
        while task_ids and clock_s() >= self._none_until_s:
            try:
                found = await self._cache.get_many([self._any_key, *map(self._key, task_ids)])
            except OUTAGE as error:
                _log.warning("revoked Celery tasks cannot be looked up: %s", error)
                if self._any:
                    await asyncio.sleep(OUTAGE_S)
                    continue
                found = {}
            self._any = bool(found)
            self._none_until_s = 0.0 if found else clock_s() + RECHECK_S
            return {one for one in task_ids if self._key(one) in found}
        return set()

    def _key(self, task_id: str) -> str:
        return fitting_key(f"{self._any_key}/{task_id.encode(errors='replace').decode()}")
