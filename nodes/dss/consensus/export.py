"""A group's whole state for a backup, with all that was acknowledged before it was asked for."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from typing import Final

from dss.base.errors import Unavailable
from dss.consensus.host import Host
from dss.engine.snapshotter import Export

LOOK_EVERY_S: Final = 0.5


@asynccontextmanager
async def export(host: Host, gid: int) -> AsyncIterator[Export]:
    """Copy the state of a group that this node leads, after a ReadIndex round.

    The copy is valid within the `async with` block.

    Raises:
        NoQuorum: it does not lead it. Unavailable: not now.
    """
    await host.read(gid)
    group = host.engine.groups[gid]
    cut: asyncio.Future[Export | None] = host.loop.create_future()
    if not host.is_leader(gid):  # it may even have given the group's data up since
        raise host.no_quorum(gid)
    host.engine.snapshotter.export(group, cut.set_result)
    try:
        while not cut.done() and not host.stopped:
            await asyncio.wait([cut], timeout=LOOK_EVERY_S)
        found = cut.result() if cut.done() else None
        if found is None:
            raise Unavailable(
                f"{host.node_id} is busy with another snapshot of group {gid}, or stops",
                retry_after_ms=500,
            )
        yield found
    finally:
        # After a cancellation the copy may not exist yet.
        cut.add_done_callback(partial(_release, host))


def _release(host: Host, cut: asyncio.Future[Export | None]) -> None:
    found = cut.result()
    if found is not None and not host.stopped:
        found.release()
