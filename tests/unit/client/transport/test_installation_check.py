"""A client's requests reach only the installation that its endpoints name."""

import random
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from types import SimpleNamespace

import aiohttp
import pytest

from dss.base.errors import Unavailable
from dss.cli.common.http import HttpClient, Problem
from dss.client.affinity import Affinity
from dss.client.transport.channel import Channel
from dss.client.transport.discovery import Nodes
from dss.client.transport.http import HttpTransport
from dss.client.transport.installation import Installation
from dss.client.transport.routing import RoutingPolicy
from dss.client.transport.stream import Stream
from dss.server.api.common.permissions import ANY_TOKEN
from dss.server.api.common.problem import result_response
from dss.server.api.common.routes import Route
from dss.server.api.common.stream import close_streams, evict_foreign_streams, session_handler
from dss.server.api.http_server.app import build_app, serve
from dss.server.config.nodes import NodeConfig
from dss.server.observe.metrics import Registry
from helpers.fakes import http_node
from helpers.waiting import run

STREAM = "/v1/queues:stream"
each_transport = pytest.mark.parametrize("transport", ["stream", "http"])


class Node:
    """A real HTTP application whose queue service only counts its requests."""

    def __init__(self, installation, role="queue"):
        self.installation, self.writes, self.peer = installation, 0, self
        self.reports = []
        """The ids for the next discovery responses, as if a proxy had picked another node."""
        routes = [
            Route(
                method="GET",
                path=STREAM,
                handler=session_handler(self._session, ()),
                summary="",
                permission=ANY_TOKEN,
            ),
            Route(
                method="POST",
                path="/v1/queues/{name}/{verb}",
                handler=self._post,
                summary="",
                permission=ANY_TOKEN,
            ),
        ]
        self.app = build_app(
            config=NodeConfig(node_id=f"{role}-1", role=role, data_dir="/nowhere", raft_peers=()),
            routes=routes if role == "queue" else [],
            readiness=lambda: None,
            registry=Registry(),
            cluster=lambda _: {
                "node_id": f"{role}-1",
                "installation_id": self.reports.pop(0) if self.reports else self.installation,
                "nodes": [{"id": "queue-1", "role": "queue", "url": self.peer.url}],
            },
            installation=lambda: self.installation,
        )
        self.app.on_shutdown.append(close_streams)

    def join(self, installation):
        self.installation = installation
        evict_foreign_streams(self.app)

    async def _post(self, request):
        self.writes += 1
        return result_response(200, {})

    def _session(self, connection):
        def submit(requests, payload):
            for request_id, op, _ in requests:
                self.writes += op == "send"
                connection.respond(request_id, 200, {})
            connection.flush()

        return SimpleNamespace(submit=submit, end=lambda: None)


@asynccontextmanager
async def client_of(transport, given, *others):
    """Serve the nodes, and yield a function that writes, and the client's `Nodes`."""
    async with AsyncExitStack() as stack:
        for node in (*given, *others):
            runner = await serve(node.app, "127.0.0.1", 0)
            stack.push_async_callback(runner.cleanup)
            node.url = f"http://127.0.0.1:{runner.addresses[0][1]}"
        http = await stack.enter_async_context(aiohttp.ClientSession())
        nodes = Nodes(http, [node.url for node in given])
        stream = Stream(partial(nodes.newest, "queue"), nodes=nodes, path=STREAM, role="queue")
        policy = RoutingPolicy("queue", stream)
        channel = Channel(policy, HttpTransport("queue", http, nodes), Affinity("", ""))
        stack.push_async_callback(channel.close)
        if transport == "http":
            channel._http_until_s = float("inf")

        async def write():
            retries = [False, True]
            await channel.call_unchecked("send", {"queue": "q"}, lambda *_: retries.pop())

        yield write, nodes


@each_transport
@pytest.mark.parametrize("at_first", ["a", ""])
def test_discovered_node_joins_another_installation__gets_no_more_writes(transport, at_first):
    async def scenario():
        endpoint = Node("a", "lock")
        queue = endpoint.peer = Node(at_first)
        async with client_of(transport, [endpoint], queue) as (write, _):
            await write()
            queue.join("b")
            with pytest.raises(Unavailable, match="installation b, but the request is for 'a'"):
                await write()
            assert queue.writes == 1

    run(scenario())


@each_transport
@pytest.mark.parametrize(("at_first", "warnings"), [("a", 1), ("", 0)])
def test_endpoint_is_reset_or_upgraded__the_client_continues(transport, at_first, warnings, caplog):
    async def scenario():
        node = Node(at_first)
        async with client_of(transport, [node]) as (write, nodes):
            await write()
            node.join("b")
            await write()
            await nodes.refresh()
            assert (node.writes, nodes.installation.id, len(caplog.records)) == (2, "b", warnings)

    run(scenario())


@each_transport
def test_endpoint_is_repointed__the_client_leaves_the_running_old_nodes(transport):
    async def scenario():
        endpoint, old, new = Node("a", "lock"), Node("a"), Node("b")
        endpoint.peer = old
        async with client_of(transport, [endpoint], old, new) as (write, nodes):
            await write()
            endpoint.installation, endpoint.peer = "b", new
            await nodes.refresh()
            await write()
            assert (old.writes, new.writes) == (1, 1)

    run(scenario())


@each_transport
def test_one_of_two_endpoints_is_reset__the_client_stays_and_warns_once(transport, caplog):
    async def scenario():
        first, second = Node("a"), Node("a")
        async with client_of(transport, [first, second]) as (write, nodes):
            await nodes.refresh()
            first.join("b")
            for _ in range(3):
                await write()
                await nodes.refresh()
            assert (first.writes, second.writes, caplog.text.count("stays with a")) == (0, 3, 1)

    run(scenario())


def test_proxy_alternates_between_two_installations__the_client_stays():
    async def scenario():
        proxy = Node("a")
        proxy.reports = ["a", "b"] * 20
        async with client_of("stream", [proxy]) as (_, nodes):
            for _ in range(4):
                await nodes.refresh()
            assert (nodes.installation.id, nodes.installation.resets) == ("a", 0)

    run(scenario())


def test_endpoints_are_repointed_and_retired_one_by_one__the_client_follows():
    installation = Installation()
    steps = [({"a": "old", "b": "old"}, "old"), ({"a": "new", "b": "old"}, "old")]
    for reported, expected in [*steps, ({"a": "new"}, "new"), ({"b": "old"}, "new")]:
        installation.update(reported)
        assert installation.id == expected


def test_id_is_chosen_between_discovery_and_handshake__the_client_learns_it():
    async def scenario():
        node = Node("a")
        node.reports = [""]
        async with client_of("stream", [node]) as (write, nodes):
            await write()
            assert nodes.installation.id == "a"

    run(scenario())


def test_random_outages__never_move_a_client_but_a_reset_of_all_endpoints_does():
    for seed in range(100):
        rng, client = random.Random(seed), Installation()
        endpoints = {url: rng.choice("abc") for url in "wxyz"}
        for _ in range(20):
            client.update({url: one for url, one in endpoints.items() if rng.random() < 0.5})
        assert client.resets == 0, seed
        client.update(dict.fromkeys(endpoints, "new"))
        assert (client.id, client.resets) == ("new", 1), seed


@pytest.mark.parametrize("is_given", [True, False])
def test_command__sends_its_first_endpoints_id_to_other_nodes(is_given, request):
    queue = http_node.Node({"POST /v1/queues": (200, {})})
    view = {"installation_id": "a", "nodes": [{"id": "q", "role": "queue", "url": queue.url}]}
    lock = http_node.Node({"GET /v1/cluster": (200, view)})
    if is_given:
        lock.replies = {"POST .*": (421, {"code": "wrong_role", "installation_id": "a"})}
    for node in (queue, lock):
        request.addfinalizer(node.server_close)
        request.addfinalizer(node.shutdown)
    HttpClient([lock.url, queue.url][: 1 + is_given]).request("queue", "POST", "/v1/queues", {})
    assert queue.headers["Dss-Installation"] == "a"


@pytest.mark.parametrize(("second", "follows"), [("a", False), ("b", True)])
def test_watching_command__follows_a_reset_of_all_endpoints(second, follows, request):
    views = [{"installation_id": one, "nodes": []} for one in ("a", second)]
    refusal = 421, {"code": "wrong_installation"}
    nodes = [http_node.Node({"GET /v1/cluster": (200, view), ".*": refusal}) for view in views]
    for node in nodes:
        request.addfinalizer(node.server_close)
        request.addfinalizer(node.shutdown)
    client = HttpClient([node.url for node in nodes])
    client.cluster()
    views[0]["installation_id"] = "b"
    with pytest.raises(Problem):
        client.get_from(nodes[0].url, "/v1/raft/status")
    assert (client.follow_reset(), client.follow_reset()) == (follows, False)
    client.cluster()
    assert nodes[0].headers["Dss-Installation"] == second
