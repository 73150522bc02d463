"""Lists the HTTP routes of lock, queue and cache nodes, so that any node can describe them.

No service is started, but importing this module imports the code of all three services.
"""

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

from dss.server.api.cache import routes as cache
from dss.server.api.cluster import backup, node_status, queue_nodes, store
from dss.server.api.cluster import routes as cluster
from dss.server.api.common.routes import Route
from dss.server.api.locks import routes as locks
from dss.server.api.queues import routes as queues


def routes_by_role(node_routes: Sequence[Route]) -> dict[str, list[Route]]:
    """Return the routes that each node role (lock, queue or cache) serves, for documentation.

    The routes' handlers must not be called. The Raft membership routes are listed only under
    `lock`, because other nodes respond to them with 421.

    Args:
        node_routes: the routes that app.py adds on every node.
    """
    # Building a route only stores its service for the handler, so a placeholder is enough.
    unused: Any = SimpleNamespace(events=None)
    shared = [*node_routes, *node_status.routes(unused), *cluster.routes(unused)]
    raft = [*cluster.event_routes(unused), *backup.routes(unused, "")]
    membership = [*cluster.member_routes(unused, None), *queue_nodes.routes(unused)]
    return {
        "lock": [*locks.routes(unused), *shared, *raft, *membership],
        "queue": [*queues.routes(unused), *shared, *raft],
        "cache": [*cache.routes(unused), *store.routes(unused, unused, unused), *shared],
    }
