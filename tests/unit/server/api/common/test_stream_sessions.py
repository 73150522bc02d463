"""The stream protocol and the WebSocket handshake, using an echo service on a real server."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import msgspec
import pytest
from aiohttp import WSMsgType, web
from aiohttp.test_utils import make_mocked_request

from dss.base.errors import NoQuorum
from dss.base.websocket import BINARY, frame
from dss.server.api.common.stream import (
    ADMISSION_CHECK,
    ISOLATED_REASON,
    StreamConnection,
    close_streams,
    drain_streams,
    evict_streams,
    session_handler,
)
from dss.server.api.http_server.app import stop_accepting
from helpers.waiting import until

PATH = "/v1/x:stream"
HANDSHAKE = (
    b"GET /v1/x:stream HTTP/1.1\r\nHost: x\r\nUpgrade: websocket\r\n"
    b"Connection: keep-alive, Upgrade\r\nSec-WebSocket-Version: 13\r\n"
    b"Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)
pack = msgspec.msgpack.encode


class Echo:
    """A stream session that echoes each request's args, except for a few special test ops."""

    def __init__(self, connection: StreamConnection) -> None:
        self.connection = connection
        self.ended = 0

    def submit(self, requests: Any, payload: bytes | None) -> None:
        connection = self.connection
        for request_id, op, args in requests:
            if op == "bug":
                raise RuntimeError("a bug")
            if op != "never":
                connection.respond(request_id, 200, args)
            if op == "unsaid":
                return
        connection.flush()

    def end(self) -> None:
        self.ended += 1


class Setting:
    def __init__(self, runner: web.AppRunner, http: aiohttp.ClientSession, port: int) -> None:
        self.runner, self.app, self.http, self.port = runner, runner.app, http, port
        self.sessions: list[Echo] = []

    def begin(self, connection: StreamConnection) -> Echo:
        self.sessions.append(Echo(connection))
        return self.sessions[-1]


@asynccontextmanager
async def running() -> AsyncIterator[Setting]:
    app = web.Application()
    settings: list[Setting] = []
    app.router.add_get(PATH, session_handler(lambda connection: settings[0].begin(connection), ()))
    runner = web.AppRunner(app, access_log=None, shutdown_timeout=0.5)
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    port = runner.addresses[0][1]
    try:
        async with aiohttp.ClientSession(f"http://127.0.0.1:{port}") as http:
            settings.append(Setting(runner, http, port))
            yield settings[0]
    finally:
        await runner.cleanup()


def scenario(test: Callable[[Setting], Awaitable[None]]) -> Callable[[], None]:
    async def run() -> None:
        async with asyncio.timeout(60), running() as setting:
            await test(setting)

    def wrapper() -> None:
        asyncio.run(run())

    wrapper.__name__ = test.__name__
    return wrapper


async def next_responses(ws: aiohttp.ClientWebSocketResponse) -> Any:
    """Return the responses in the next message, or the close code if the stream is closed."""
    message = await ws.receive(5)
    if message.type is WSMsgType.CLOSE:
        return message.data
    return msgspec.msgpack.decode(message.data)


@scenario
async def test_bug_in_a_service__closes_its_connection_with_1011_and_no_other(
    setting: Setting,
) -> None:
    records: list[logging.LogRecord] = []
    handler = logging.Handler()
    handler.emit = records.append  # type: ignore[method-assign]
    log = logging.getLogger("dss.http")
    log.addHandler(handler)
    try:
        async with setting.http.ws_connect(PATH) as bad, setting.http.ws_connect(PATH) as good:
            await bad.send_bytes(pack([[1, "bug", None]]))
            assert await next_responses(bad) == 1011
            await good.send_bytes(pack([[1, "echo", "fine"]]))
            assert await next_responses(good) == [[1, 200, "fine"]]
            await until(lambda: setting.sessions[0].ended)
    finally:
        log.removeHandler(handler)
    assert [record.getMessage() for record in records] == ["unexpected_error"]
    await until(lambda: [session.ended for session in setting.sessions] == [1, 1])


@scenario
async def test_message_that_is_not_the_protocol__1007(setting: Setting) -> None:
    nested = b"\x91\x93\x01\xa1x" + 1_000_000 * b"\x91" + b"\x00"
    for payload in (b"", b"\xc1", pack({}), pack([1]), pack([[1, "x"]]), pack([]) + b"x", nested):
        async with setting.http.ws_connect(PATH) as ws:
            await ws.send_bytes(payload)
            assert await next_responses(ws) == 1007


@scenario
async def test_message_after_a_refused_one__is_not_processed(setting: Setting) -> None:
    async with setting.http.ws_connect(PATH) as ws:
        await ws.send_bytes(pack([[1, "never", None]]))
        await ws.send_bytes(pack([[1, "echo", None]]))
        await ws.send_bytes(pack([[3, "echo", None]]))
        assert await next_responses(ws) == 1007
    await until(lambda: setting.sessions[0].ended)
    assert setting.sessions[0].connection.in_flight == 0


@scenario
async def test_message_in_one_segment_with_the_handshake__is_processed(setting: Setting) -> None:
    reader, writer = await asyncio.open_connection("127.0.0.1", setting.port)
    writer.write(HANDSHAKE + frame(BINARY, pack([[7, "echo", "early"]]), b"mask"))
    head = await reader.readuntil(b"\r\n\r\n")
    assert head.startswith(b"HTTP/1.1 101 ")
    # RFC 6455 §1.3: the base64 of SHA-1 over the key and the protocol's GUID.
    assert b"Sec-WebSocket-Accept: ICX+Yqv66kxgM0FcWaLWlFLwTAI=" in head
    assert b"Content-Length" not in head
    assert b"Transfer-Encoding" not in head
    answer = frame(BINARY, pack([[7, 200, "early"]]))
    assert await reader.readexactly(len(answer)) == answer
    writer.close()
    await until(lambda: setting.sessions[0].ended)


@pytest.mark.parametrize(
    ("header", "instead"),
    [
        (b"Upgrade: websocket\r\n", b""),
        (b"Upgrade: websocket", b"Upgrade: h2c"),
        (b"Connection: keep-alive, Upgrade", b"Connection: keep-alive"),
        (b"Version: 13", b"Version: 12"),
        (b"AAAAAAAAAAAAAAAAAAAAAA==", b"AAAA"),
        (b"AAAAAAAAAAAAAAAAAAAAAA==", b"?" * 24),
    ],
)
def test_invalid_handshake__400(header: bytes, instead: bytes) -> None:
    @scenario
    async def run(setting: Setting) -> None:
        reader, writer = await asyncio.open_connection("127.0.0.1", setting.port)
        assert header in HANDSHAKE
        writer.write(HANDSHAKE.replace(header, instead))
        assert (await reader.readline()).startswith(b"HTTP/1.1 400 ")
        assert setting.sessions == []
        writer.close()

    run()


@scenario
async def test_graceful_shutdown__ready_responses_are_sent_before_1001(
    setting: Setting,
) -> None:
    async def leave(app: web.Application) -> None:
        drain_streams(app)

    for stop in (leave, close_streams):
        async with setting.http.ws_connect(PATH) as ws:
            await ws.send_bytes(pack([[1, "unsaid", "done"]]))
            await asyncio.sleep(0.05)
            stopping = asyncio.ensure_future(stop(setting.app))
            assert await next_responses(ws) == [[1, 200, "done"]]
            assert await next_responses(ws) == 1001
            await stopping


@scenario
async def test_graceful_shutdown_with_a_request_in_flight__1001_after_its_response_else_1012(
    setting: Setting,
) -> None:
    async with setting.http.ws_connect(PATH) as ws:
        await ws.send_bytes(pack([[1, "never", None]]))
        await until(lambda: setting.sessions and setting.sessions[0].connection.in_flight)
        drain_streams(setting.app)
        await ws.send_bytes(pack([[2, "echo", "too late"]]))
        await asyncio.sleep(0.02)
        connection = setting.sessions[0].connection
        connection.respond(1, 200, "at last")
        connection.flush()
        assert await next_responses(ws) == [[1, 200, "at last"]]
        assert await next_responses(ws) == 1001
    async with setting.http.ws_connect(PATH) as ws:
        await ws.send_bytes(pack([[1, "never", None]]))
        await until(lambda: setting.sessions[1:] and setting.sessions[1].connection.in_flight)
        stopping = asyncio.ensure_future(close_streams(setting.app))
        assert await next_responses(ws) == 1012
        await stopping


@scenario
async def test_node_that_is_cut_off__admitted_requests_are_indeterminate_and_later_ones_refused(
    setting: Setting,
) -> None:
    async with setting.http.ws_connect(PATH) as idle, setting.http.ws_connect(PATH) as busy:
        await busy.send_bytes(pack([[1, "never", None]]))
        await until(lambda: any(one.connection.in_flight for one in setting.sessions))
        evict_streams(setting.app, ISOLATED_REASON)
        await busy.send_bytes(pack([[2, "echo", "too late"]]))
        assert await next_responses(idle) == 1001
        [[request_id, status, body]] = await next_responses(busy)
        assert (request_id, status, body["code"]) == (1, 504, "indeterminate")
        assert await next_responses(busy) == 1001


def test_node_that_is_cut_off__refuses_new_streams_until_it_reconnects() -> None:
    reason: list[NoQuorum] = [NoQuorum("cut off")]

    async def run() -> None:
        app = web.Application()
        app.router.add_get(PATH, session_handler(Echo, ()))
        app[ADMISSION_CHECK] = lambda: reason[0] if reason else None
        request = make_mocked_request("GET", PATH, app=app)
        handler = session_handler(Echo, ())
        with pytest.raises(NoQuorum, match="cut off"):
            await handler(request)
        reason.clear()
        with pytest.raises(web.HTTPBadRequest):  # not a WebSocket request
            await handler(request)

    asyncio.run(run())


@scenario
async def test_stream_opened_on_a_kept_connection_during_a_shutdown__accepts_no_request(
    setting: Setting,
) -> None:
    async with setting.http.get("/absent") as response:
        await response.read()
    await stop_accepting(setting.runner)
    async with setting.http.ws_connect(PATH) as ws:
        await ws.send_bytes(pack([[1, "echo", "too late"]]))
        assert await next_responses(ws) == 1001
