"""Stores the ids of revoked tasks in the cache, so that they outlive the workers.

Celery only broadcasts a revocation, and running workers remember it for a few hours. The transport
also stores each id, and looks up the tasks that it receives. An additional key holds a summary of
the revocations, which a busy worker reads once per second: it learns of a newer revocation from the
broadcast. While the summary is missing, no lookup is needed. During an outage, the worker's copy of
the summary replaces the lookup.
"""

import asyncio
import hashlib
import logging
import math
import random
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final

from kombu import serialization

from dss.base.errors import Conflict, DssError
from dss.base.limits import CACHE_TTL_MS_MAX, DELAY_MS_MAX
from dss.base.names import fitting_key
from dss.celery.envelope import Envelope
from dss.celery.settings import OUTAGE
from dss.client.cache.cache import Cache
from dss.client.clock import clock_s
from dss.client.queues.leases import OUTAGE_S

EXPIRES_S: Final = DELAY_MS_MAX / 1_000
"""How long a revocation is stored by default. It outlasts the longest delay in a queue, after which
a worker receives and discards the task, even if its ETA is still ahead.
"""
RECHECK_S: Final = 1.0
"""How long a worker relies on its copy of the summary."""
SUMMARY_MAX: Final = 1_000
"""The most revocations that the summary lists, which keeps it near 30 kB."""
SUMMARY_AGE_S: Final = 3_600.0
"""The oldest copy of the summary that may replace the lookup when an outage begins. Celery
remembers the broadcasts since then for three hours.
"""
PROBE_S: Final = 1.0
"""The timeout of a lookup once the summary replaces it, so that a hung cache delays few tasks."""
PROBE_INTERVAL_S: Final = 4.0
"""The time between two such lookups."""

_UNLISTED: Final = "*"
"""The summary's entry for all revocations that it does not list."""

Summary = dict[str, float]
"""Maps the digest of each revoked task id to the expiry of its revocation, in Unix seconds."""

_log = logging.getLogger("dss.client")


def decode_command(envelope: Envelope) -> dict[str, Any]:
    """Return the fields of a control command."""
    kind = envelope.content_type
    command = serialization.loads(envelope.body, kind, envelope.content_encoding, accept=[kind])
    return command if isinstance(command, dict) else {}


def revoked_by(command: dict[str, Any]) -> list[str]:
    """Return the task ids that a control command revokes for all workers."""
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
        self._summary_key = f"{prefix}revoked"
        self._summary: Summary = {}
        self._read_at_s = -math.inf
        self._probe_at_s: float | None = None
        """While the summary replaces the lookup, when the cache is tried again."""

    async def add(self, task_ids: Sequence[str]) -> None:
        """Store the ids of revoked tasks, with the time. A later rerun is not revoked."""
        keys = dict.fromkeys(map(self._key, task_ids), time.time())
        await self._cache.set_many(keys, ttl=self._expires_s)
        while not await self._summarize(task_ids):  # noqa: ASYNC110 - compare-and-swap
            await asyncio.sleep(random.uniform(0, 0.02))  # noqa: S311 - jitter

    async def _summarize(self, task_ids: Sequence[str]) -> bool:
        """Add ids to the stored summary. Return False if another client changed it meanwhile."""
        entry, now = await self._cache.entry(self._summary_key), time.time()
        summary = {} if entry is None else self._parse(entry.value)
        digests = map(_digest, task_ids[: SUMMARY_MAX + 1])
        summary |= dict.fromkeys(digests, math.ceil(now + self._expires_s))
        expiry = max(summary.values())
        if len(summary) > SUMMARY_MAX:
            summary = {_UNLISTED: expiry}
        ttl = min(expiry - now, CACHE_TTL_MS_MAX / 1_000)
        if entry is None:
            return bool(await self._cache.add(self._summary_key, summary, ttl=ttl))
        with suppress(Conflict):
            await self._cache.set(self._summary_key, summary, ttl=ttl, if_version=entry.version)
            return True
        return False

    def _parse(self, value: object) -> Summary:
        now = time.time()
        if not isinstance(value, dict):  # Older clients store only True.
            return {_UNLISTED: now + self._expires_s}
        return {digest: expiry for digest, expiry in value.items() if expiry > now}

    async def read_summary(self) -> None:
        """Get a first copy of the summary, with which a worker can keep working in an outage."""
        if self._read_at_s == -math.inf:
            with suppress(TimeoutError, DssError):
                async with asyncio.timeout(PROBE_S):
                    await self._look_up([], is_exact=True)

    async def among(self, task_ids: Sequence[str], *, is_exact: bool = False) -> dict[str, float]:
        """Return the ids that are revoked, each with the Unix time of its revocation.

        While the cache is unavailable, wait for it only if the summary may lack a revocation.

        Args:
            is_exact: include the revocations of the last second, which the worker otherwise learns
                from their broadcast.
        """
        if not (self._summary or is_exact or clock_s() >= self._read_at_s + RECHECK_S):
            return {}
        while task_ids and (self._probe_at_s is None or clock_s() >= self._probe_at_s):
            try:
                async with asyncio.timeout(None if self._probe_at_s is None else PROBE_S):
                    return await self._look_up(task_ids, is_exact)
            except (TimeoutError, *OUTAGE) as error:
                _log.warning("revoked Celery tasks cannot be looked up: %r", error)
            is_recent = self._probe_at_s is not None or clock_s() < self._read_at_s + SUMMARY_AGE_S
            # A worker that has never read the summary cannot know that nothing is revoked.
            is_empty = not self._summary and self._read_at_s > -math.inf
            if is_empty or (is_recent and _UNLISTED not in self._summary):
                self._probe_at_s = clock_s() + PROBE_INTERVAL_S
            else:
                await asyncio.sleep(OUTAGE_S)
        expiries = {one: self._summary.get(_digest(one)) for one in task_ids}
        return {one: max(1.0, at - self._expires_s) for one, at in expiries.items() if at}

    async def _look_up(self, task_ids: Sequence[str], is_exact: bool) -> dict[str, float]:
        is_stale = is_exact or clock_s() >= self._read_at_s + RECHECK_S
        keys = [self._key(one) for one in task_ids]
        found = await self._cache.get_many([self._summary_key, *keys] if is_stale else keys)
        if is_stale:
            # If the cache has a revocation but has lost the summary, others may exist too.
            # The same holds for a summary that has outlived its entries, as after a restore.
            summary = self._parse(found.get(self._summary_key)) or self._parse(None)
            self._summary = summary if found else {}
            self._read_at_s = clock_s()
        self._probe_at_s = None
        stored = {one: found[key] for one, key in zip(task_ids, keys, strict=True) if key in found}
        # Older clients store True instead of the time.
        return {one: at if isinstance(at, float) else 1.0 for one, at in stored.items()}

    def _key(self, task_id: str) -> str:
        return fitting_key(f"{self._summary_key}/{task_id.encode(errors='replace').decode()}")


def _digest(task_id: str) -> str:
    return hashlib.blake2b(task_id.encode(errors="replace"), digest_size=8).hexdigest()
