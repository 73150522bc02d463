"""The SDK's HTTP fallback, in which lock commands also have sequence numbers."""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

from aiohttp import web

from dss.client.client import Client, connect
from helpers.waiting import run

SESSION = "5" * 32
GRANT = {"token": 7, "mode": "exclusive", "expires_in_ms": 10_000}


class Node:
    """A fake lock node that rejects WebSockets and records the writes that it receives."""

    def __init__(self) -> None:
        self.seen: list[tuple[str, dict[str, Any]]] = []
        """The path and body of each write."""
        self.disconnect_on: list[str] = []
        """Path suffixes for which the node closes the connection instead of responding, once each.
        """

    async def handle(self, request: web.Request) -> web.StreamResponse:
        if request.path.endswith(":stream"):
            return web.Response(status=400)
        if request.method == "GET":
            return web.json_response({})
        body = await request.json() if request.can_read_body else {}
        self.seen.append((request.path, body))
        if request.path == "/v1/sessions":
            return web.json_response({"session": SESSION, "ttl_ms": 10_000}, status=201)
        for end in self.disconnect_on:
            if request.path.endswith(end):
                self.disconnect_on.remove(end)
                assert request.transport is not None
                request.transport.close()
        return web.json_response(GRANT)

    def sent(self, op: str) -> list[tuple[int, int]]:
        """Return the (seq, ack) of each attempt of `op`."""
        return [(body["seq"], body["ack"]) for path, body in self.seen if path.endswith(op)]


def run_with_http_node(test: Callable[[Client, Node], Awaitable[None]], node: Node) -> None:
    async def main() -> None:
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", node.handle)
        runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        try:
            async with (
                connect(f"http://127.0.0.1:{runner.addresses[0][1]}") as client,
            ):
                await test(client, node)
        finally:
            await runner.cleanup()

    run(main())


async def acquire_and_release(client: Client, node: Node) -> None:
    async with client.lock("a/b", wait=1) as held:
        assert held.token == 7


def test_proxy_without_websockets__http_requests_have_sequence_numbers() -> None:
    node = Node()
    run_with_http_node(acquire_and_release, node)
    assert [path for path, _ in node.seen] == [
        "/v1/sessions", "/v1/locks/a/b/acquire", "/v1/locks/a/b/release", f"/v1/sessions/{SESSION}",
    ]  # fmt: skip
    assert node.seen[1][1] == {
        "session": SESSION, "owner": "~1", "seq": 1, "ack": 0,
        "wait_ms": node.seen[1][1]["wait_ms"],
    }  # fmt: skip
    assert node.sent("acquire") == [(1, 0)]
    assert node.sent("release") == [(2, 1)]


def test_lost_response__retried_with_the_same_sequence_number() -> None:
    node = Node()
    node.disconnect_on = ["acquire", "release"]
    run_with_http_node(acquire_and_release, node)
    assert node.sent("acquire") == [(1, 0)] * 2
    assert node.sent("release") == [(2, 1)] * 2


def test_nodes_without_quorum__each_retry_goes_to_another_node() -> None:
    """The HTTP fallback fails over in the same way as a stream."""
    tried_ports: list[str] = []

    async def main() -> None:
        async def handle(request: web.Request) -> web.StreamResponse:
            here = str(request.url.port)
            if request.path == "/v1/cluster":
                nodes = [{"id": url, "role": "queue", "url": url} for url in urls]
                return web.json_response({"node_id": here, "nodes": nodes})
            if request.method == "GET":  # the WebSocket handshake
                return web.Response(status=400)
            tried_ports.append(here)
            if here not in urls[-1]:
                problem = {"code": "no_quorum", "detail": "cut off", "retry_after_ms": 1}
                return web.json_response(problem, status=503)
            return web.json_response({"id": "0-1"}, status=201)

        urls: list[str] = []
        async with AsyncExitStack() as stack:
            for _ in range(4):
                app = web.Application()
                app.router.add_route("*", "/{path:.*}", handle)
                runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.1)
                await runner.setup()
                stack.push_async_callback(runner.cleanup)
                await web.TCPSite(runner, "127.0.0.1", 0).start()
                urls.append(f"http://127.0.0.1:{runner.addresses[0][1]}")
            client = await stack.enter_async_context(connect(urls[0]))
            assert await client.queue("jobs").send(1) == "0-1"

    asyncio.run(asyncio.wait_for(main(), 60))
    assert len(tried_ports) == len(set(tried_ports)) == 4
