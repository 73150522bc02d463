"""An in-process cluster for SDK tests: the real lock state machine, and fake queues and cache."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from typing import Any

import msgspec
from aiohttp import WSMsgType, web

from dss.client import Client, connect, sync
from dss.server.core.locks.machine import LockMachine
from dss.server.core.machine import PENDING
from helpers.waiting import run


class FakeCluster:
    """Serves three nodes: `n0` for locks, `n1` for queues and `n2` for the cache."""

    def __init__(self) -> None:
        self.machine = LockMachine()
        self.index = 0
        self.ops: list[str] = []
        self.refusals: list[tuple[int, dict[str, Any]]] = []
        """The (status, body) responses that the next lock commands get instead of being applied."""
        self.disconnect_on: str | None = None
        """A lock operation's name. Its next request is applied, but gets no response.

        The connection is closed instead.
        """
        self.refusals_after_disconnect: list[tuple[int, dict[str, Any]]] = []
        self.waits: dict[tuple[int, int], tuple[web.WebSocketResponse, int]] = {}
        self.messages: list[Any] = []
        self.acked: list[str] = []
        self.values: dict[str, tuple[bytes, str]] = {}
        self.unready_puts = 0
        self.urls: list[str] = []
        self.streams: set[web.WebSocketResponse] = set()
        self.delay_responses = False
        """While True, responses are held back until `send_delayed_responses` is called."""
        self.delayed_responses: list[tuple[web.WebSocketResponse, list[Any]]] = []

    def app(self, number: int) -> web.Application:
        app = web.Application()
        role = ("lock", "queue", "cache")[number]

        async def cluster(request: web.Request) -> web.Response:
            roles = zip(("n0", "n1", "n2"), ("lock", "queue", "cache"), self.urls, strict=True)
            nodes = [{"id": i, "role": r, "url": u, "up": True} for i, r, u in roles]
            return web.json_response({"node_id": f"n{number}", "nodes": nodes})

        app.router.add_get("/v1/cluster", cluster)
        if role == "lock":
            app.router.add_get("/v1/raft/status", self.raft_status)
            app.router.add_get("/v1/locks:stream", self.stream)
        elif role == "queue":
            app.router.add_route("*", "/v1/queues/{q}/{verb}", self.queue)
            app.router.add_get("/v1/queues/{q}", self.settings)
        else:
            app.router.add_route("*", "/v1/cache/{key}", self.cache)
        return app

    async def raft_status(self, request: web.Request) -> web.Response:
        return web.json_response({"groups": [{"group_id": 1, "leader": "n0"}]})

    # --- locks ---

    def apply(self, commands: list[Any]) -> list[tuple[int, Any]]:
        self.index += 1
        return list(self.machine.apply(self.index, int(time.monotonic() * 1_000), commands))

    async def stream(self, request: web.Request) -> web.WebSocketResponse:
        ws = web.WebSocketResponse()
        await ws.prepare(request)
        self.streams.add(ws)
        async for message in ws:
            if message.type is not WSMsgType.BINARY:
                continue
            for request_id, op, args in msgspec.msgpack.decode(message.data):
                self.ops.append(op)
                if op in ("get", "verify", "session.get"):
                    now_ms = int(time.monotonic() * 1_000)
                    if op == "get":
                        view = self.machine.describe(args["name"], now_ms)
                    elif op == "verify":
                        view = self.machine.verify(args["name"], args["token"])
                    else:
                        view = self.machine.describe_session(args["session"], now_ms)
                    await self.respond(ws, request_id, 200, view)
                    continue
                if self.refusals:
                    await self.respond(ws, request_id, *self.refusals.pop(0))
                    continue
                if op == "session.create":
                    args["session"] = f"{self.index:032x}"
                command = self.machine.codec.decode_args(op, msgspec.msgpack.encode(args))
                (result,) = self.apply([command])
                if op == self.disconnect_on:
                    self.disconnect_on = None
                    self.refusals = self.refusals_after_disconnect
                    await ws.close()
                    return ws
                if result == PENDING:
                    self.waits[self.index, 0] = (ws, request_id)
                else:
                    await self.respond(ws, request_id, *result)
                await self.wake()
        return ws

    async def respond(self, ws: web.WebSocketResponse, request_id: int, *result: Any) -> None:
        if self.delay_responses:
            self.delayed_responses.append((ws, [request_id, *result]))
        elif not ws.closed:
            with suppress(ConnectionError):  # the client has just disconnected
                await ws.send_bytes(msgspec.msgpack.encode([[request_id, *result]]))

    async def send_delayed_responses(self) -> None:
        """Send the responses that were held back, in order, and stop delaying new ones."""
        self.delay_responses = False
        kept, self.delayed_responses = self.delayed_responses, []
        for ws, response in kept:
            await ws.send_bytes(msgspec.msgpack.encode([response]))

    def command(self, op: str, args: dict[str, Any]) -> Any:
        """Build a lock command by decoding it as if a client had sent it."""
        return self.machine.codec.decode_args(op, msgspec.msgpack.encode(args))

    async def push(self, body: Any) -> None:
        """Send a push notification to every client that is connected by WebSocket."""
        for ws in self.streams:
            if not ws.closed:
                await ws.send_bytes(msgspec.msgpack.encode([[0, 200, body]]))

    async def wake(self) -> None:
        for wake in self.machine.take_wakes():
            ws, request_id = self.waits.pop((wake.index, wake.position))
            await self.respond(ws, request_id, wake.status, wake.body)

    async def run_timers(self) -> None:
        """Apply the state machine's timed commands, such as expiries, as they become due."""
        while True:
            await asyncio.sleep(0.02)
            commands = self.machine.due(int(time.monotonic() * 1_000))
            if commands:
                self.apply(commands)
                await self.wake()

    # --- queues and cache ---

    async def settings(self, request: web.Request) -> web.Response:
        return web.json_response({"max_deliveries": 20})

    async def queue(self, request: web.Request) -> web.Response:
        if request.method == "GET":  # peek at messages or dead letters
            items = [
                {"id": f"m{i}", "tries": 0, "deliveries": 0, "age_ms": 5, "state": "ready", **m}
                for i, m in enumerate(self.messages)
            ]
            return web.json_response({"items": items, "next": None})
        body = await request.json()
        match request.match_info["verb"]:
            case "messages" if "messages" in body:
                self.messages += body["messages"]
                results = [{"ok": True, "id": f"m{i}"} for i, _ in enumerate(body["messages"])]
                return web.json_response({"results": results})
            case "messages":
                self.messages.append(body)
                return web.json_response({"id": f"m{len(self.messages)}"}, status=201)
            case "receive":
                taken, self.messages = self.messages[: body["max"]], self.messages[body["max"] :]
                items = [
                    {"id": f"m{i}", "receipt": f"r{i}", "deliveries": 1, "unknown": 1, **m}
                    for i, m in enumerate(taken)
                ]
                return web.json_response({"messages": items})
            case _:
                self.acked += body["receipts"]
                stale = {"ok": False, "code": "stale_receipt", "message": "too late"}
                results = [stale if r == "old" else {"ok": True} for r in body["receipts"]]
                return web.json_response({"results": results})

    async def cache(self, request: web.Request) -> web.Response:
        key = request.match_info["key"]
        if request.method == "PUT":
            if self.unready_puts:
                self.unready_puts -= 1
                problem = {"code": "unavailable", "detail": "x", "retry_after_ms": 20}
                return web.json_response(problem, status=503)
            self.values[key] = (await request.read(), request.headers["Content-Type"])
            return web.json_response({}, headers={"ETag": '"7"'})
        if key not in self.values:
            return web.json_response({"code": "not_found", "detail": "none"}, status=404)
        if request.method == "DELETE":
            del self.values[key]
            return web.json_response({})
        body, kind = self.values[key]
        return web.Response(body=body, headers={"Content-Type": kind})


@asynccontextmanager
async def running(fake: FakeCluster) -> AsyncIterator[None]:
    """Serve the three nodes of `fake` on free local ports for the duration of the block."""
    runners = []
    clock = asyncio.create_task(fake.run_timers())
    try:
        for number in range(3):
            runner = web.AppRunner(fake.app(number), access_log=None, shutdown_timeout=0.1)
            runners.append(runner)
            await runner.setup()
            await web.TCPSite(runner, "127.0.0.1", 0).start()
            fake.urls.append(f"http://127.0.0.1:{runner.addresses[0][1]}")
        yield
    finally:
        clock.cancel()
        for runner in runners:
            await runner.cleanup()


def run_with_fake_cluster(scenario: Callable[[FakeCluster, Client], Awaitable[None]]) -> None:
    """Run `scenario` with a new fake cluster and a client connected to it."""

    async def main() -> None:
        fake = FakeCluster()
        # The client is given only the cache node, so it has to discover the others.
        async with running(fake), connect(fake.urls[2]) as client:
            await scenario(fake, client)

    run(main())


def in_thread(fake: FakeCluster, scenario: Any) -> None:
    """Serve `fake` and run `scenario` in a thread, with a blocking client."""

    def blocking() -> None:
        with sync.connect(fake.urls[0], name="blocking") as client:
            scenario(client)

    async def main() -> None:
        async with running(fake):
            await asyncio.to_thread(blocking)

    asyncio.run(asyncio.wait_for(main(), 60))
