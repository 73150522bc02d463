"""The health policy (client/transport/health.py), against fake nodes and on the virtual clock."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any

import msgspec
import pytest
from aiohttp import WSMsgType, web

from dss.client import Client, Indeterminate, Unauthenticated, Unavailable, connect
from dss.client.clock import clock_s
from dss.client.transport.link import Link
from dss.client.transport.operations import CACHE
from dss.client.transport.retries import RETRY_S, Retries
from dss.client.transport.throttle import Throttle
from helpers.waiting import run, until

PAUSE_S = 4


class Node:
    """A queue node. Its `fault` is "", "paused", "disk" (only pings work) or "tokens"."""

    def __init__(self, name: str, peers: list[Node]) -> None:
        self.name, self.peers = name, peers
        self.url = ""
        self.role = "queue"
        self.fault = self.hint = ""
        self.delay_s = 0.0
        self.has_websockets = True
        self.ops: list[str] = []
        self.sockets: list[web.WebSocketResponse] = []
        """The connections that work. Any other is reset when the client next writes to it."""

    async def handle(self, request: web.Request) -> web.StreamResponse:
        await self.outlast("paused")
        if self.fault == "tokens":
            return web.json_response({"code": "unauthenticated", "detail": "no"}, status=401)
        if request.path == "/v1/cluster":
            nodes = [{"id": n.name, "role": n.role, "url": n.url} for n in self.peers]
            return web.json_response({"node_id": self.name, "nodes": nodes})
        if self.role != "queue":
            return web.json_response({"code": "wrong_role", "detail": "no"}, status=421)
        if "Upgrade" in request.headers:
            return await self.stream(request) if self.has_websockets else web.Response(status=400)
        return web.json_response(await self.execute("send" if request.method == "POST" else "read"))

    async def outlast(self, *faults: str) -> None:
        await until(lambda: self.fault not in faults)

    async def execute(self, op: str) -> dict[str, Any]:
        self.ops.append(op)
        await self.outlast("paused", "disk")
        await asyncio.sleep(3 if op == "receive" else self.delay_s)
        return {"id": self.name, "messages": []}

    async def stream(self, request: web.Request) -> web.StreamResponse:
        async def respond(request_id: int, op: str) -> None:
            hints = [(0, 200, {"queue": "q", "leader": self.hint})] if self.hint else []
            message = [*hints, (request_id, 200, await self.execute(op))]
            await ws.send_bytes(msgspec.msgpack.encode(message))

        ws, tasks = web.WebSocketResponse(autoping=False), []
        await ws.prepare(request)
        self.sockets.append(ws)
        try:
            async for message in ws:
                await self.outlast("paused")
                if ws not in self.sockets:
                    request.transport.abort()
                elif message.type is WSMsgType.PING:
                    await ws.pong(message.data)
                else:
                    for request_id, op, _ in msgspec.msgpack.decode(message.data):
                        tasks.append(asyncio.create_task(respond(request_id, op)))
        finally:
            for task in tasks:
                task.cancel()
        return ws


def with_nodes(scenario: Callable[..., Awaitable[None]], way: str = "direct", count: int = 2):
    """Run `scenario(client, *nodes)`. The proxy picks the first node for two of three requests."""

    async def serve(stack: AsyncExitStack, handle: Any) -> str:
        app = web.Application()
        app.router.add_route("*", "/{path:.*}", handle)
        runner = web.AppRunner(app, access_log=None, handler_cancellation=True)
        await runner.setup()
        stack.push_async_callback(runner.cleanup)
        await web.TCPSite(runner, "127.0.0.1", 0).start()
        return f"http://127.0.0.1:{runner.addresses[0][1]}"

    async def main() -> None:
        nodes: list[Node] = []
        nodes += [Node(name, nodes) for name in "ab"[:count]]
        rotation = itertools.cycle([nodes[0], *nodes])

        async def proxy(request: web.Request) -> web.StreamResponse:
            return await next(rotation).handle(request)

        async with AsyncExitStack() as stack:
            proxy_url = await serve(stack, proxy)
            for node in nodes:
                node.has_websockets = "http" not in way
                node.url = await serve(stack, gone if "proxy" in way else node.handle)
            async with connect(proxy_url if "proxy" in way else [n.url for n in nodes]) as client:
                await scenario(client, *nodes)

    async def gone(request: web.Request) -> web.StreamResponse:
        request.transport.abort()
        return web.Response()

    run(main())


async def send(client: Client, body: Any = 1, **options: Any) -> str:
    """Send a message, and return the name of the node that took it."""
    async with asyncio.timeout(PAUSE_S):
        return await client.queue("q").send(body, **options)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("way", ["direct", "proxy", "http"])
@pytest.mark.parametrize("fault", ["paused", "disk"])
def test_node_hangs__only_the_idempotent_write_is_repeated_elsewhere(fault: str, way: str) -> None:
    async def scenario(client: Client, a: Node, b: Node) -> None:
        assert await send(client) == "a"
        a.fault = fault
        plain = asyncio.create_task(send(client))
        assert await send(client, dedup_id="x") == "b"
        with pytest.raises(Indeterminate):
            await plain
        assert b.ops.count("send") == 1
        assert await send(client) == "b"

    with_nodes(scenario, way)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("way", ["direct", "proxy", "http", "http proxy"])
@pytest.mark.parametrize("fault", ["paused", "tokens"])
def test_first_node_is_faulty__new_client_uses_another(fault: str, way: str) -> None:
    async def scenario(client: Client, a: Node, b: Node) -> None:
        a.fault = fault
        async with asyncio.timeout(2 * PAUSE_S if way == "http proxy" else PAUSE_S):
            assert await client.queue("q").send(1, dedup_id="x") == "b"

    with_nodes(scenario, way)


@pytest.mark.parametrize("way", ["direct", "proxy"])
def test_all_nodes_refuse_the_token__call_fails_without_retries(way: str) -> None:
    async def scenario(client: Client, a: Node, b: Node) -> None:
        a.fault = b.fault = "tokens"
        with pytest.raises(Unauthenticated):
            await send(client)

    with_nodes(scenario, way)


def test_only_queue_node_has_no_tokens__it_counts_as_an_outage() -> None:
    async def scenario(client: Client, a: Node, b: Node) -> None:
        a.fault, b.role = "tokens", "lock"
        with pytest.raises(Unavailable, match="AUTH_TOKENS_FILE"):
            await client.queue("q").send(1)

    with_nodes(scenario)


def test_node_recovers_after_the_move__its_write_succeeds_and_hints_are_ignored() -> None:
    async def scenario(client: Client, a: Node, b: Node) -> None:
        await send(client)
        a.fault, b.hint = "disk", "a"
        plain = asyncio.create_task(send(client))
        assert await send(client, dedup_id="x") == "b"
        a.fault = ""
        assert await plain == "a"
        for _ in range(3):
            assert await send(client) == "b"
            await asyncio.sleep(0.05)

    with_nodes(scenario)


def test_hinted_leader_hangs__sends_leave_it_and_return_later(monkeypatch) -> None:
    async def scenario(client: Client, a: Node, b: Node) -> None:
        async def uses_leader() -> bool:
            return await send(client) == "b"

        a.hint = "b"
        await until(uses_leader)
        b.fault = "paused"
        assert await send(client, dedup_id="x") == "a"
        b.fault = ""
        await until(uses_leader)

    monkeypatch.setattr("dss.client.transport.health.AVOID_S", 0.2)
    with_nodes(scenario)


def test_sends_wait_for_the_window__the_hinted_leader_learns_the_backlog(monkeypatch) -> None:
    async def scenario(client: Client, a: Node, b: Node) -> None:
        async def uses_leader() -> bool:
            return await send(client) == "b"

        a.hint = "b"
        await until(uses_leader)
        await until(lambda: b.url in reported)
        assert reported[b.url] == 7

    reported = {}
    monkeypatch.setattr(Throttle, "backlog", lambda _: 7)
    monkeypatch.setattr(Link, "report_backlog", lambda link, n: reported.update({link.endpoint: n}))
    with_nodes(scenario)


@pytest.mark.parametrize("way", ["direct", "proxy", "http"])
def test_all_nodes_are_slow__write_succeeds(way: str) -> None:
    async def scenario(client: Client, a: Node, b: Node) -> None:
        a.delay_s = b.delay_s = 3.7
        assert await send(client) == "a"

    with_nodes(scenario, way)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize(("count", "size"), [(1, 1), (2, 200_000)], ids=["one node", "upload"])
def test_silence_without_proof_of_a_fault__write_succeeds(count: int, size: int) -> None:
    async def scenario(client: Client, a: Node, *_: Node) -> None:
        await send(client)
        a.fault = "paused"
        asyncio.get_running_loop().call_later(5, setattr, a, "fault", "")
        assert await client.queue("q").send("x" * size) == "a"

    with_nodes(scenario, count=count)


def test_long_poll__keeps_its_node_and_causes_one_probe() -> None:
    async def scenario(client: Client, a: Node, b: Node) -> None:
        await client._queues.call("receive", {"queue": "q", "wait_ms": 5_000})
        assert (a.ops, b.sockets) == (["receive", "queue.stats"], [])

    with_nodes(scenario)


@pytest.mark.parametrize("is_forgotten", [False, True])
def test_client_was_frozen__writes_succeed(is_forgotten: bool, fake_clock) -> None:
    async def scenario(client: Client, a: Node, b: Node) -> None:
        a.delay_s = 0.6
        in_flight = asyncio.create_task(client.queue("q").send(1))
        await until(lambda: in_flight.done() if is_forgotten else a.ops)
        if is_forgotten:
            await a.sockets.pop().send_bytes(b"\x90")  # input from before the freeze
        fake_clock.advance(25)
        assert await send(client) == ("b" if is_forgotten else "a")
        assert await in_flight == "a"

    with_nodes(scenario)


def test_slow_detection__leaves_time_to_retry_unless_a_request_id_could_expire() -> None:
    def delay_s(op: str, args: dict[str, Any]) -> float:
        retries = Retries(CACHE[op], args, clock_s() - 60, lambda _, t, at_s: at_s < t + RETRY_S)
        return retries.delay_after(Indeterminate("lost"))

    assert delay_s("get", {})
    with pytest.raises(Indeterminate):
        delay_s("incr", {"request_id": "x"})
