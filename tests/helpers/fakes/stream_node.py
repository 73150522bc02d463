"""A fake queue or cache node that returns scripted responses."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import aiohttp
import msgspec
from aiohttp import WSMsgType, web

from dss.client.affinity import Affinity
from dss.client.transport.channel import Channel
from dss.client.transport.discovery import Nodes
from dss.client.transport.http import HttpTransport
from dss.client.transport.routing import RoutingPolicy
from dss.client.transport.send_batcher import SendBatcher
from dss.client.transport.stream import Stream
from helpers.waiting import run


class FakeNode:
    """Records each request and responds with the next entry of `responses`.

    An entry is (status, body), None to close the connection, or () to send no response.
    """

    def __init__(self) -> None:
        self.responses: list[tuple[int, Any] | tuple[()] | None] = []
        self.requests: list[tuple[str, Any]] = []
        self.batch_sizes: list[int] = []
        """The number of requests in each WebSocket message received."""
        self.handshakes = 0
        self.handshake_status = 0
        self.posted: list[tuple[str, Any]] = []
        """The (path, body) of each HTTP POST. These requests also consume `responses`."""
        self.sockets: list[web.WebSocketResponse] = []

    async def handle(self, request: web.Request) -> web.StreamResponse:
        if "Upgrade" not in request.headers:
            return web.Response(status=400)
        self.handshakes += 1
        if self.handshake_status:
            return web.Response(status=self.handshake_status)
        ws = web.WebSocketResponse()
        await ws.prepare(request)
        self.sockets.append(ws)
        async for message in ws:
            assert message.type is WSMsgType.BINARY
            requests = msgspec.msgpack.decode(message.data)
            self.batch_sizes.append(len(requests))
            for request_id, op, args in requests:
                self.requests.append((op, args))
                response = self.responses.pop(0)
                if response is None:
                    await ws.close()
                    return ws
                if response:
                    await ws.send_bytes(msgspec.msgpack.encode([(request_id, *response)]))
        return ws

    async def post(self, request: web.Request) -> web.StreamResponse:
        self.posted.append((request.path, await request.json()))
        response = self.responses.pop(0)
        assert response, "an HTTP request needs a scripted response"
        return web.json_response(response[1], status=response[0])


@asynccontextmanager
async def running(node: FakeNode, role: str) -> AsyncIterator[Channel]:
    """Serve `node` on a free local port, and yield an SDK channel that is connected to it.

    `role` is the kind of node that it imitates: "queue" or "cache".
    """
    app = web.Application()
    path = f"/v1/{role}s:stream" if role == "queue" else "/v1/cache:stream"
    app.router.add_get(path, node.handle)
    app.router.add_post("/v1/queues/{name}/{verb}", node.post)
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    async with aiohttp.ClientSession() as http:
        nodes = Nodes(http, [f"http://127.0.0.1:{runner.addresses[0][1]}"])
        stream = Stream(partial(nodes.newest, role), nodes=nodes, path=path, role=role)
        policy = RoutingPolicy(role, stream, SendBatcher(stream) if role == "queue" else None)
        channel = Channel(policy, HttpTransport(role, http, nodes), Affinity("", ""))
        try:
            yield channel
        finally:
            await channel.close()
            await runner.cleanup()


def run_with_fake_node(
    scenario: Callable[[FakeNode, Channel], Awaitable[None]], role: str = "queue"
) -> None:
    """Run `scenario` with a new fake node and a client channel connected to it."""

    async def main() -> None:
        node = FakeNode()
        async with running(node, role) as channel:
            await scenario(node, channel)

    run(main())
