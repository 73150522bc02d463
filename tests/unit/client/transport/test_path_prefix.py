"""Clients of a `dss serve` behind a proxy keep their endpoint's path prefix."""

import aiohttp
import pytest

from dss.cli.common.http import HttpClient
from dss.client.transport.discovery import Nodes
from helpers.controlled_clock import external_server
from helpers.fakes.http_node import Node
from helpers.waiting import run


@pytest.mark.parametrize("path", ["/staging", "/staging/nodes/lock-1"])
def test_discovered_nodes__are_below_the_prefix(path, request):
    proxy = Node({})
    request.addfinalizer(proxy.server_close)
    request.addfinalizer(proxy.shutdown)
    listed = [{"id": "queue-1", "role": "queue", "url": f"{proxy.url}/nodes/queue-1"}]
    proxy.replies[f"GET {path}/v1/cluster"] = 200, {"node_id": "lock-1", "nodes": listed}

    async def discover():
        with external_server():
            async with aiohttp.ClientSession() as session:
                return (await Nodes(session, [proxy.url + path]).of_role("queue"))[0]

    [node] = HttpClient([proxy.url + path]).list_nodes()
    assert node["url"] == run(discover()) == f"{proxy.url}/staging/nodes/queue-1"
