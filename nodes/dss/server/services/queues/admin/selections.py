"""What a bulk operation shares with its preview: where a selection ends, and who may read it.

A selection is read only on a leader that has confirmed its leadership. A stale replica could still
list a letter that has since been redriven and has died for another reason, and a drop would then
delete a letter that does not match.
"""

import asyncio
from collections.abc import Awaitable, Callable, Container, Iterable
from itertools import compress
from typing import Final, NamedTuple

from dss.base.errors import Unavailable
from dss.server.core.queues.blocks import SEQUENCE
from dss.server.core.queues.index import MessageIndex
from dss.server.core.queues.search import Filter
from dss.server.services.queues.replicas.partitions import Partitions
from dss.server.transport.ports import Transport
from dss.server.transport.rpc import Method

LEADER_RETRY_S: Final = 0.1


class Bound(NamedTuple):
    """The state of one partition when a selection began. Later messages are not selected."""

    through: int
    """The highest sequence number in the selection's index."""
    log_ms: int


Cutoff = dict[int, Bound]
"""The bound of each partition. Nothing is selected in a partition that has none."""


def bound_of(index: MessageIndex | None, log_ms: int) -> Bound:
    blocks = index.blocks if index is not None else []
    return Bound(blocks[-1].columns[SEQUENCE][-1] if blocks else 0, log_ms)


def selects_dead(wanted: Filter) -> bool:
    """Return True if a filter selects dead letters. One with a source or a key selects messages."""
    return wanted.source is None and wanted.key is None


async def confirmed_partitions(partitions: Partitions, wanted: Container[int]) -> list[int]:
    """Return those of the `wanted` partitions that this node is confirmed to lead."""
    led = [partition for partition in partitions.led if partition in wanted]
    confirmed = await asyncio.gather(*map(partitions.confirm_leadership, led))
    return [partition for partition in compress(led, confirmed) if partition in partitions.led]


async def from_leaders[Request, Part](
    transport: Transport,
    partitions: Partitions,
    method: Method[Request, dict[int, Part]],
    read_here: Callable[[Request], Awaitable[dict[int, Part]]],
    request_for: Callable[[list[int]], Request],
    wanted: Iterable[int],
    wait_s: float,
) -> dict[int, Part]:
    """Return each wanted partition's part from its leader, waiting up to `wait_s` for an election.

    Raises:
        Unavailable: a partition has no leader that responds.
    """
    loop = asyncio.get_running_loop()
    deadline_s = loop.time() + wait_s
    found: dict[int, Part] = {}
    missing = list(wanted)
    while True:
        request = request_for(missing)
        local, (responses, _) = await asyncio.gather(
            read_here(request), method.call_each(transport, partitions.leaders(), request)
        )
        for part in (local, *responses.values()):
            found |= part
        missing = [partition for partition in missing if partition not in found]
        if not missing:
            return found
        if loop.time() >= deadline_s:
            raise Unavailable(
                f"partition {min(missing)} cannot be searched, because its leader is "
                "unreachable. Retry later, or select the messages by id",
                retry_after_ms=1_000,
            )
        await asyncio.sleep(LEADER_RETRY_S)
