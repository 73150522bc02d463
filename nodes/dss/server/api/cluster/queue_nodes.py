"""`/v1/queue-nodes`: lists, adds, removes and replaces queue nodes. Served by lock nodes."""

from typing import Annotated

import msgspec
from aiohttp import web

from dss.base.limits import NAME_BYTES_MAX
from dss.server.api.common.callers import caller_of
from dss.server.api.common.permissions import ADMIN_ONLY
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import path_name, read_json
from dss.server.api.common.routes import Route
from dss.server.services.metadata.queue_nodes import Plan, QueueNodes, QueueNodeView


class QueueNodesView(msgspec.Struct):
    """The queue nodes that are registered with the cluster."""

    nodes: list[QueueNodeView]
    """One entry per queue node."""


class AddQueueNodeRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The queue node to add."""

    node_id: Annotated[str, msgspec.Meta(min_length=1, max_length=NAME_BYTES_MAX)]
    """The id of a running queue node."""
    dry_run: bool = False
    """If true, report which partitions would move, and change nothing."""


class ChangeQueueNodeRequest(msgspec.Struct, forbid_unknown_fields=True):
    """The options for removing a queue node."""

    dry_run: bool = False
    """If true, report which partitions would move, and change nothing."""


def routes(nodes: QueueNodes) -> list[Route]:
    """Return the routes that manage queue nodes. All of them require an admin token."""

    async def view(request: web.Request) -> web.Response:
        return result_response(200, QueueNodesView(await nodes.view()))

    async def add(request: web.Request) -> web.Response:
        body = await read_json(request, AddQueueNodeRequest)
        return result_response(200, await nodes.add(body.node_id, dry_run=body.dry_run))

    async def remove(route: Route, request: web.Request) -> web.Response:
        body = await read_json(request, ChangeQueueNodeRequest)
        node_id = path_name(request, "node_id")
        removal = nodes.remove(node_id, dry_run=body.dry_run)
        if not body.dry_run:
            removal = caller_of(request).audit_removal(route.audit_event, node_id, removal)
        return result_response(200, await removal)

    async def replace(request: web.Request) -> web.Response:
        return result_response(200, await nodes.replace(path_name(request, "node_id")))

    errors = (409, 503, 504)
    return [
        Route(
            id="list_queue_nodes", method="GET", path="/v1/queue-nodes",
            handler=view, permission=ADMIN_ONLY,
            response=QueueNodesView, errors=(503, 504),
            summary="List the queue nodes, with their assigned partition counts and disks",
        ),
        Route(
            id="add_queue_node", method="POST", path="/v1/queue-nodes",
            handler=add, permission=ADMIN_ONLY,
            request=AddQueueNodeRequest, response=Plan, errors=errors,
            summary="Add a queue node and move its share of the partitions to it",
        ),
        Route(
            id="remove_queue_node", method="POST", path="/v1/queue-nodes/{node_id}/remove",
            handler=remove, permission=ADMIN_ONLY, audit_event="node_removed",
            request=ChangeQueueNodeRequest, response=Plan, errors=(404, *errors),
            summary="Remove a queue node and move its partitions to the other nodes",
        ).bind(),
        Route(
            id="replace_queue_node", method="POST", path="/v1/queue-nodes/{node_id}/replace",
            handler=replace, permission=ADMIN_ONLY,
            response=Plan, errors=(404, *errors),
            summary="Replace a queue node that has lost its disk",
        ),
    ]  # fmt: skip
