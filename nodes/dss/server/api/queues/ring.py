"""`/v1/ring` and `/v1/partitions`: how the partitions are placed on the queue nodes.

The fields for drawing the ring need `?detail=true`, because `dss ring` and `dss partitions` print
every field of the plain responses as a column.
"""

from collections import Counter
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

import msgspec
from aiohttp import web
from msgspec import UNSET, UnsetType

from dss.server.api.common.permissions import ANY_TOKEN
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import read_query, reject_cursor
from dss.server.api.common.routes import Route
from dss.server.core.ring.ring import LOAD_PERCENT_MAX, VIRTUAL_NODES, fraction, node_points
from dss.server.services.queues.replicas.placement import PartitionView
from dss.server.services.queues.service import QueueService

_QUERY: Final = {
    "detail": "`true` to ask all leaders instead of giving this node's view, and to add the "
    "fields for drawing the ring; default `false`"
}


class _Query(msgspec.Struct):
    detail: bool = False


class RingNode(msgspec.Struct):
    """A queue node to which partitions are assigned."""

    id: str
    """The node's id."""
    replicas: int
    """The number of partitions that are assigned to the node."""
    preferred_leader_of: int
    """The number of partitions that the node should lead."""
    leads: int
    """The number of partitions that the node is known to lead."""
    share: float | UnsetType = UNSET
    """The node's fraction of all replicas, from 0 to 1. Only with `detail`."""
    ring_share: float | UnsetType = UNSET
    """The fraction of the ring that ends at the node's tokens. Only with `detail`."""
    tokens: tuple[float, ...] | UnsetType = UNSET
    """The positions of the node's virtual nodes, ascending from 0 to 1. Only with `detail`."""


class RingView(msgspec.Struct):
    """The hash ring of the queue nodes."""

    partitions: int
    """The number of partitions."""
    virtual_nodes: int
    """The number of ring positions per node."""
    load_percent_max: int
    """The limit on a node's share of the partitions, in percent of the average."""
    nodes: list[RingNode]
    """One entry per node, sorted by id."""


class PartitionPage(msgspec.Struct):
    """All partitions of the queues."""

    items: list[PartitionView]
    """One entry per partition, in order."""
    next: str | None = None
    """Always null, because this list has a single page."""


def _ring(partitions: Sequence[PartitionView], detail: bool) -> RingView:
    held = Counter(node for row in partitions for node in row.replicas)
    preferred = Counter(row.preferred_leader for row in partitions)
    leads = Counter(row.leader for row in partitions)
    nodes = [RingNode(node, held[node], preferred[node], leads[node]) for node in sorted(held)]
    if detail and nodes:
        arcs = _arcs(tuple(sorted(held)))
        for node in nodes:
            node.share = round(node.replicas / held.total(), 6)
            node.ring_share, node.tokens = arcs[node.id]
    return RingView(len(partitions), VIRTUAL_NODES, LOAD_PERCENT_MAX, nodes)


@lru_cache(maxsize=1)
def _arcs(nodes: tuple[str, ...]) -> dict[str, tuple[float, tuple[float, ...]]]:
    """Return each node's share of the ring, and the positions of its tokens."""
    tokens = {node: tuple(sorted(map(fraction, node_points(node)))) for node in nodes}
    ordered = sorted((position, node) for node in nodes for position in tokens[node])
    shares, previous = dict.fromkeys(nodes, 0.0), ordered[-1][0] - 1
    for position, node in ordered:
        shares[node] += position - previous
        previous = position
    return {node: (round(shares[node], 6), tokens[node]) for node in nodes}


async def _read(service: QueueService, request: web.Request) -> tuple[list[PartitionView], bool]:
    detail = read_query(request, _Query).detail
    return await service.placement.detailed() if detail else service.placement.local(), detail


async def _get_ring(service: QueueService, route: Route, request: web.Request) -> web.Response:
    return result_response(200, _ring(*await _read(service, request)))


async def _list_partitions(
    service: QueueService, route: Route, request: web.Request
) -> web.Response:
    reject_cursor(request)
    rows, _ = await _read(service, request)
    return result_response(200, PartitionPage(rows))


ROUTES: Final = (
    Route(
        id="get_ring", method="GET", path="/v1/ring",
        handler=_get_ring, permission=ANY_TOKEN,
        query=_QUERY, query_types=_Query, response=RingView,
        summary="List the nodes on the hash ring and their share of the partitions",
    ),
    Route(
        id="list_partitions", method="GET", path="/v1/partitions",
        handler=_list_partitions, permission=ANY_TOKEN,
        query=_QUERY, query_types=_Query, response=PartitionPage,
        summary="List each partition's assigned replicas and its leader",
    ),
)  # fmt: skip
