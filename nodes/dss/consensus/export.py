"""Copies a group's state for a backup, including every write acknowledged before the request."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from dss.base.errors import Unavailable
from dss.consensus.host import Host
from dss.engine.snapshotter import Export

POLL_INTERVAL_S: Final = 0.5


@asynccontextmanager
async def export(host: Host, gid: int) -> AsyncIterator[Export]:
    """Copy the state of a Raft group that this node leads, as a linearizable read.

    The copy is valid within the `async with` block.

    Raises:
        NoQuorum: this node is not the leader.
        Unavailable: another snapshot is in progress, or the node is stopping.
    """
    await host.read(gid)
    group = host.engine.groups[gid]
    future: asyncio.Future[Export | None] = host.loop.create_future()
    if not host.is_leader(gid):  # The node may even have left the group during the read.
        raise host.no_quorum(gid)
    host.engine.snapshotter.export(group, future.set_result)
    try:
        while not future.done() and not host.stopped:
            await asyncio.wait([future], timeout=POLL_INTERVAL_S)
        exported = future.result() if future.done() else None
        if exported is None:
            raise Unavailable(
                f"{host.node_id} is busy with another snapshot of group {gid}, or is stopping",
                retry_after_ms=500,
            )
        yield exported
    finally:
        # After a cancellation the copy may not exist yet.
        future.add_done_callback(partial(_release, host))


def _release(host: Host, future: asyncio.Future[Export | None]) -> None:
    exported = future.result()
    if exported is not None and not host.stopped:
        exported.release()
