"""Serves the lock HTTP API for tests, on a real aiohttp server with a fake Raft group."""

import asyncio
import socket
from contextlib import asynccontextmanager

import aiohttp
import msgspec
from aiohttp import WSMsgType

from dss.server.api.common.stream import close_streams
from dss.server.api.http_server.app import build_app, serve
from dss.server.api.locks.routes import routes
from dss.server.config.nodes import NodeConfig, NodeSpec
from dss.server.observe.metrics import Registry
from dss.server.services.locks.service import LockService
from helpers.clients.declared_statuses import check_declared_statuses
from helpers.fakes.lock_dependencies import FakeConsensus
from helpers.fakes.transport import FakeTransport
from helpers.in_process.lock_machine import sid
from helpers.waiting import run, until

unpack = msgspec.msgpack.decode


@asynccontextmanager
async def server(guard=None, traffic=None):
    consensus = FakeConsensus()
    service = LockService(consensus, FakeTransport(), read_timeout_ms=100)
    config = NodeConfig(
        node_id="lock-1",
        role="lock",
        data_dir="/nowhere",
        raft_peers=(NodeSpec("lock-1", "127.0.0.1", 8001, 9001),),
    )
    app = build_app(
        config=config,
        routes=routes(service),
        readiness=service.readiness,
        registry=Registry(),
        cluster=lambda scheme: {},
        guard=guard,
        traffic=traffic,
    )
    app.on_shutdown.append(close_streams)
    await service.start()
    runner = await serve(app, "127.0.0.1", 0)
    port = runner.addresses[0][1]
    try:
        trace = check_declared_statuses(routes(service), tokens=guard is not None)
        async with aiohttp.ClientSession(f"http://127.0.0.1:{port}", trace_configs=[trace]) as http:
            yield consensus, http, app
    finally:
        await service.stop()
        await runner.cleanup()


def scenario(test):
    """Turn the coroutine `test(consensus, http, app)` into a test that runs with a server."""

    async def main():
        async with server() as parts:
            await test(*parts)

    def wrapper():
        run(main())

    wrapper.__name__ = test.__name__
    return wrapper


async def handshake(http, receive_bytes=None):
    """Open a WebSocket on a raw socket, so that a test can act as a misbehaving client."""
    plug = socket.socket()
    if receive_bytes is not None:
        plug.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, receive_bytes)
    plug.connect(("127.0.0.1", http._base_url.port))
    reader, writer = await asyncio.open_connection(sock=plug, limit=1_024)
    writer.write(
        b"GET /v1/locks:stream HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\n"
        b"Connection: Upgrade\r\nSec-WebSocket-Version: 13\r\n"
        b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    )
    await reader.readuntil(b"\r\n\r\n")
    return reader, writer


async def post(http, path, body=None, method="POST"):
    async with http.request(method, path, json=body) as response:
        return response.status, await response.json(content_type=None)


async def get(http, path):
    return await post(http, path, method="GET")


def create(rid, number):
    return [rid, "session.create", {"session": sid(number), "ttl_ms": 10_000}]


async def responses(ws, count):
    found = {}
    while len(found) < count:
        message = await ws.receive(timeout=5)
        assert message.type is WSMsgType.BINARY, message
        for rid, status, body in unpack(message.data):
            assert rid not in found
            found[rid] = (status, body)
    return found


async def session_of(http, name=""):
    return (await post(http, "/v1/sessions", {"ttl_ms": 20_000, "name": name}))[1]["session"]


async def keyed(http, path, body, key, method="POST"):
    headers = {"Idempotency-Key": key}
    async with http.request(method, path, json=body, headers=headers) as response:
        return response.status, await response.json(content_type=None)


class Events:
    """A client of server-sent events."""

    def __init__(self, response):
        self._response = response
        self._lines = response.content

    async def next(self):
        """Return (id, event type, data) of the next server-sent event that has data."""
        while True:
            block = {}
            while (line := (await self._lines.readline()).decode()) != "\n":
                assert line, "the stream has ended"
                field, _, value = line.rstrip("\n").partition(": ")
                block[field] = value
            if "data" in block:
                return int(block["id"]), block["event"], msgspec.json.decode(block["data"])


@asynccontextmanager
async def events_of(http, query="", **headers):
    async with http.get(f"/v1/locks:events{query}", headers=headers) as response:
        assert response.status == 200
        assert response.content_type == "text/event-stream"
        yield Events(response)


async def five_events(consensus, http):
    """Produce five lock events, and return the first grant's fencing token.

    The events concern the locks `a` and `b`: granted a, granted b, waiting a, released a, granted
    a.
    """
    one, two = await session_of(http, "one"), await session_of(http, "two")
    _, held = await post(http, "/v1/locks/a/acquire", {"session": one})
    await post(http, "/v1/locks/b/acquire", {"session": one})
    waiting = asyncio.create_task(
        post(http, "/v1/locks/a/acquire", {"session": two, "wait_ms": 900})
    )
    await until(lambda: consensus.lock_machine.waiting)
    await post(http, "/v1/locks/a/release", {"session": one, "token": held["token"]})
    await waiting
    return held["token"]
