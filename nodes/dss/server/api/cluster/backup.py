"""The routes with which `dss backup` marks the partitions, and reads states and payloads."""

import asyncio
import hashlib
import re
from collections.abc import Iterable, Sequence
from typing import Annotated, Final

import msgspec
from aiohttp import web

from dss.base.errors import Invalid, NotFound, Overloaded
from dss.base.limits import BACKUP_IDLE_MS_MAX, BACKUP_READERS_MAX
from dss.server.api.common.permissions import ADMIN_ONLY
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import path_name, read_json
from dss.server.api.common.routes import OCTETS, Route
from dss.server.common.internal_limits import SNAPSHOT_CHUNK_BYTES
from dss.server.consensus.export import export, export_payloads
from dss.server.consensus.host import Host
from dss.server.core.queues.commands import MarkBackup, Marked, MarkStep
from dss.server.storage.payloads import encode_file

_PARTITION: Final = "queue partition with group id"
_BACKUP: Final = "An id that the backup chooses, under which the node holds its payload files."


class MarkRequest(msgspec.Struct, forbid_unknown_fields=True):
    """A marked partition keeps the messages that end, until the backup has exported them."""

    backup: Annotated[str, msgspec.Meta(pattern=r"^[0-9A-Za-z]{1,64}$", description=_BACKUP)]
    step: MarkStep
    """`begin` creates the mark, `seal` excludes later messages, and `end` removes the mark."""


def routes(host: Host, cluster_id: str) -> list[Route]:
    """Return the routes that export a Raft group's data for a backup.

    They need an admin token, because the data contains all queued messages or lock session ids.
    """
    readers = asyncio.Semaphore(BACKUP_READERS_MAX)
    common = {
        "Content-Type": OCTETS,
        "Cache-Control": "no-store",
        "Server": "dss",
        "DSS-Cluster-Id": cluster_id,
    }

    def find(request: web.Request, groups: Iterable[int], kind: str) -> int:
        name = path_name(request, "group_id")
        if name not in map(str, groups):
            raise NotFound(f"{host.node_id} has no {kind} {name!r}: see /v1/raft/status")
        return int(name)

    def admit(request: web.Request, groups: Iterable[int], kind: str) -> int:
        group = find(request, groups, kind)
        if readers.locked():
            raise Overloaded(
                f"{BACKUP_READERS_MAX} backups are already reading from {host.node_id}",
                retry_after_ms=1_000,
            )
        return group

    async def state(request: web.Request) -> web.StreamResponse:
        group = admit(request, host.engine.groups, "group")
        async with readers, export(host, group, _backup_id(request)) as exported:
            headers = common | {
                "DSS-Index": str(exported.index),
                "DSS-Log-Ms": str(exported.log_ms),
                "DSS-SHA256": await asyncio.to_thread(_digest, exported.pieces),
            }
            return await _send(request, web.StreamResponse(headers=headers), exported.pieces)

    async def payloads(request: web.Request) -> web.StreamResponse:
        group = admit(request, host.engine.payloads.groups, _PARTITION)
        after, through = _sequence(request, "after"), _sequence(request, "through")
        if through <= after:
            raise Invalid("query parameter 'through' must be above 'after'", field="through")
        async with readers:
            end, found = await export_payloads(host, group, _backup_id(request), after, through)
            pieces = await asyncio.to_thread(list, encode_file(group, after, end, found))
            del found
            return await _send(request, web.StreamResponse(headers=common), pieces)

    async def release(request: web.Request) -> web.StreamResponse:
        partitions = host.engine.payloads.groups
        partitions[find(request, partitions, _PARTITION)].holds.release(_backup_id(request))
        return web.Response(status=204)

    async def mark(request: web.Request) -> web.StreamResponse:
        group = find(request, host.engine.payloads.groups, _PARTITION)
        args = await read_json(request, MarkRequest)
        command = MarkBackup(args.backup, args.step, BACKUP_IDLE_MS_MAX)
        return result_response(*await host.call(group, command))

    return [
        Route(
            id="mark_partition", method="POST", path="/v1/raft/groups/{group_id}/mark",
            handler=mark, permission=ADMIN_ONLY,
            request=MarkRequest, response=Marked, errors=(409, 429, 503, 504),
            summary="Begin, seal, renew or end a backup's mark on a queue partition",
        ),
        Route(
            id="export_group_state", method="GET", path="/v1/raft/groups/{group_id}/state",
            handler=state, permission=ADMIN_ONLY,
            query={"backup": _BACKUP}, query_types={"backup": str},
            response=bytes, media_types=(OCTETS,), errors=(429, 503),
            response_headers=("DSS-Cluster-Id", "DSS-Index", "DSS-Log-Ms", "DSS-SHA256"),
            summary="Export the state of a Raft group that this node leads, for a backup",
        ),
        Route(
            id="export_payloads", method="GET", path="/v1/raft/groups/{group_id}/payloads",
            handler=payloads, permission=ADMIN_ONLY,
            query={
                "after": "The sequence number after which the range starts. Required.",
                "through": "The last sequence number of the range. Required.",
                "backup": _BACKUP,
            },
            query_types={"after": int, "through": int, "backup": str},
            response=bytes, media_types=(OCTETS,), errors=(429, 503),
            response_headers=("DSS-Cluster-Id",),
            summary="Export some of a queue partition's stored payloads, for a backup",
        ),
        Route(
            id="release_payload_hold", method="DELETE", path="/v1/raft/groups/{group_id}/hold",
            handler=release, permission=ADMIN_ONLY,
            query={"backup": _BACKUP}, query_types={"backup": str}, status=204,
            summary="Release the payload files that this node holds for a backup",
        ),
    ]  # fmt: skip


def _backup_id(request: web.Request) -> str:
    text = request.query.get("backup", "")
    if not re.fullmatch("[0-9A-Za-z]{0,64}", text):
        raise Invalid(
            "query parameter 'backup' must be up to 64 letters and digits", field="backup"
        )
    return text


def _sequence(request: web.Request, name: str) -> int:
    text = request.query.get(name, "")
    if not re.fullmatch("[0-9]{1,16}", text):
        raise Invalid(f"query parameter {name!r} must be a sequence number", field=name)
    return int(text)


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
    except TimeoutError, ConnectionError:
        if request.transport is not None:
            request.transport.abort()
    return response
