"""Copies a group's state for a backup, including every write acknowledged before the request."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from dss.base.errors import Unavailable
from dss.server.common.internal_limits import PAYLOAD_FILE_BYTES
from dss.server.consensus.host import Host
from dss.server.core.payloads import BUFFER_ENTRY_BYTES, Payloads
from dss.server.engine.snapshotter import Export

PIECE_BYTES: Final = PAYLOAD_FILE_BYTES // 2
"""About how many bytes of payloads one request of a backup gets."""


@asynccontextmanager
async def export(host: Host, gid: int, backup: str) -> AsyncIterator[Export]:
    """Copy the state of a Raft group that this node leads, as a linearizable read.

    The copy is valid within the `async with` block. Its payload files are held for `backup`.

    Raises:
        NoQuorum: this node is not the leader.
        Unavailable: another snapshot is in progress, or the node is stopping.
    """
    await host.read(gid)
    group = host.engine.groups[gid]
    future: asyncio.Future[Export | None] = host.loop.create_future()
    if not host.is_leader(gid):  # The node may even have left the group during the read.
        raise host.no_quorum(gid)
    host.engine.snapshotter.export(group, future.set_result, backup)
    try:
        exported = await host.unless_stopped(future)
        if exported is None:
            raise Unavailable(
                f"{host.node_id} is busy with another snapshot of group {gid}",
                retry_after_ms=500,
            )
        yield exported
    finally:
        # After a cancellation the copy may not exist yet.
        future.add_done_callback(partial(_release, host))


async def export_payloads(
    host: Host, gid: int, backup: str, after: int, through: int
) -> tuple[int, Payloads]:
    """Read the first part of a range of a partition's payloads, and hold the range for `backup`.

    Return the part's last sequence number, and its payloads.

    Raises:
        Unavailable: no replica supplied the start of the range, or the node is stopping.
    """
    manager, payloads, memory, cursor = host.engine.payloads, Payloads(), 0, after
    manager.groups[gid].holds.renew(backup, after, through, host.now_ms())
    while cursor < through and memory < PIECE_BYTES:
        end, chunk = await _read_range(host, gid, cursor, through)
        if not end:
            break
        payloads |= chunk
        memory += sum(map(len, chunk.values())) + len(chunk) * BUFFER_ENTRY_BYTES
        cursor = end
    if cursor == after:
        raise Unavailable(
            f"no replica of group {gid} supplied the payloads after message {after}",
            retry_after_ms=1_000,
        )
    return cursor, payloads


async def _read_range(host: Host, gid: int, after: int, through: int) -> tuple[int, Payloads]:
    future: asyncio.Future[tuple[int, Payloads]] = host.loop.create_future()
    host.engine.payloads.reader.read_range(
        gid, after, through, lambda *read: future.set_result(read)
    )
    return await host.unless_stopped(future)


def _release(host: Host, future: asyncio.Future[Export | None]) -> None:
    exported = future.result()
    if exported is not None and not host.stopped:
        exported.release()
