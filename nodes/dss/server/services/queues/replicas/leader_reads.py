"""Routes a read to a partition's leader, and waits out a change of leader."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Final

from dss.base.errors import DssError
from dss.server.services.queues.replicas.partitions import Partitions

LEADER_BACKOFF_S: Final = 0.1
"""How long a request pauses while its partition has no reachable leader."""
ELECTION_WAIT_S: Final = 2.0
"""How long a read waits for a leader, so that a leadership transfer does not fail it."""


async def read_on_leader[Response](
    partitions: Partitions,
    partition: int,
    read_here: Callable[[], Awaitable[Response | None]],
    read_on: Callable[[str], Awaitable[Response | None]],
    fallback: Callable[[], Awaitable[Response | None]] | None = None,
) -> Response | None:
    """Return the leader's response, or None if no leader responds within ELECTION_WAIT_S.

    Args:
        read_here, read_on: read on this node or on a peer. They return None if it is no leader.
        fallback: returns a response that needs no leader, or None.
    """
    clock = asyncio.get_running_loop().time
    deadline_s = clock() + ELECTION_WAIT_S
    while True:
        if (response := await read_here()) is not None:
            return response
        for node in partitions.possible_leaders(partition):
            with suppress(DssError):
                if (response := await read_on(node)) is not None:
                    return response
        if fallback is not None and (response := await fallback()) is not None:
            return response
        if clock() >= deadline_s:
            return None
        await asyncio.sleep(LEADER_BACKOFF_S)
