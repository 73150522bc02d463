"""The route from which `dss backup` reads a Raft group's state on the group's leader."""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Sequence

from aiohttp import web

from dss.api.problem import path_name
from dss.api.routes import Route
from dss.base.errors import NotFound, Overloaded
from dss.base.limits import BACKUP_IDLE_MS_MAX, BACKUP_READERS_MAX, SNAPSHOT_CHUNK_BYTES
from dss.consensus.export import export
from dss.consensus.host import Host


def routes(host: Host, cluster_id: str) -> list[Route]:
    """Return the route that exports a Raft group's state for a backup.

    It needs an admin token, because the state contains all queued messages or lock session ids.
    """
    readers = asyncio.Semaphore(BACKUP_READERS_MAX)

    async def state(request: web.Request) -> web.StreamResponse:
        name = path_name(request, "group_id")
        if name not in map(str, host.engine.groups):
            raise NotFound(f"{host.node_id} has no group {name!r}: see /v1/raft/status")
        if readers.locked():
            raise Overloaded(
                f"{BACKUP_READERS_MAX} backups are already reading from {host.node_id}",
                retry_after_ms=1_000,
            )
        async with readers, export(host, int(name)) as exported:
            headers = {
                "Content-Type": "application/octet-stream",
                "Cache-Control": "no-store",
                "Server": "dss",
                "DSS-Cluster-Id": cluster_id,
                "DSS-Index": str(exported.index),
                "DSS-Log-Ms": str(exported.log_ms),
                "DSS-SHA256": await asyncio.to_thread(_digest, exported.pieces),
            }
            return await _send(request, web.StreamResponse(headers=headers), exported.pieces)

    return [
        Route(
            method="GET", path="/v1/raft/groups/{group_id}/state", handler=state,
            errors=(429, 503), admin=True, response=bytes,
            summary="Export the state of a Raft group that this node leads, for a backup",
        ),
    ]  # fmt: skip


def _digest(pieces: Sequence[bytes]) -> str:
    digest = hashlib.sha256()
    for piece in pieces:
        digest.update(piece)
    return digest.hexdigest()


async def _send(
    request: web.Request, response: web.StreamResponse, pieces: Sequence[bytes]
) -> web.StreamResponse:
    response.content_length = sum(map(len, pieces))
    try:
        await response.prepare(request)
        for piece in pieces:
            for offset in range(0, len(piece), SNAPSHOT_CHUNK_BYTES):
                async with asyncio.timeout(BACKUP_IDLE_MS_MAX / 1_000):
                    await response.write(piece[offset : offset + SNAPSHOT_CHUNK_BYTES])
                # Yield to the event loop, because `write` never blocks for a fast reader.
                await asyncio.sleep(0)
    except (TimeoutError, ConnectionError):
        if request.transport is not None:
            request.transport.abort()
    return response
