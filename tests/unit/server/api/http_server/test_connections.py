"""The HTTP port under silent, slow, broken and too many connections: real sockets."""

import asyncio
import io
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager

import pytest
from aiohttp import ClientSession, web

from dss.server.api.common import requests
from dss.server.api.common.permissions import ANY_TOKEN
from dss.server.api.common.problem import result_response
from dss.server.api.common.requests import read_body
from dss.server.api.common.routes import Route
from dss.server.api.http_server import connections
from dss.server.api.http_server.app import build_app, serve
from dss.server.config.nodes import NodeConfig, NodeSpec
from dss.server.observe import logs
from dss.server.observe.metrics import Registry
from helpers.waiting import run

Scenario = Callable[[int], Awaitable[None]]


async def echo(request: web.Request) -> web.Response:
    return result_response(200, {"bytes": len(await read_body(request))})


async def poll(request: web.Request) -> web.Response:
    await asyncio.sleep(float(request.query["s"]))
    return result_response(200, {"ok": True})


ROUTES = [
    Route(method="POST", path="/v1/locks/{name}", handler=echo, summary="", permission=ANY_TOKEN),
    Route(method="GET", path="/v1/locks", handler=poll, summary="", permission=ANY_TOKEN),
]


@asynccontextmanager
async def node() -> AsyncIterator[int]:
    config = NodeConfig(
        node_id="lock-1", role="lock", data_dir="/x",
        raft_peers=(NodeSpec("lock-1", "127.0.0.1", 8001, 9001),),
    )  # fmt: skip
    app = build_app(
        config=config, routes=ROUTES, readiness=lambda: None, registry=Registry(),
        cluster=lambda scheme: {"nodes": []},
    )  # fmt: skip
    runner = await serve(app, "127.0.0.1", 0)
    try:
        yield runner.addresses[0][1]
    finally:
        await runner.cleanup()


def run_with_node(scenario: Scenario) -> None:
    async def main() -> None:
        async with node() as port:
            await scenario(port)

    run(main())


async def say(port: int, *pieces: bytes, pause_s: float = 0.0) -> bytes:
    """Return everything that the server sends until it closes the connection."""
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    for piece in pieces:
        writer.write(piece)
        await asyncio.sleep(pause_s)
    answer = await asyncio.wait_for(reader.read(), 20)
    writer.close()
    return answer


def post(size: int, extra: bytes = b"") -> bytes:
    return b"POST /v1/locks/a HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n%s\r\n" % (
        size,
        extra,
    )


GET = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"


def test_node_stalls_while_it_accepts__every_request_gets_its_response(monkeypatch) -> None:
    monkeypatch.setattr(connections, "HEAD_MS_MAX", 300)
    create = connections.Connections.create_protocol

    async def scenario(port: int) -> None:
        loop = asyncio.get_running_loop()
        clock = loop.time

        def create_and_stall(self):
            protocol = create(self)
            loop.time = lambda: clock() + 5
            return protocol

        monkeypatch.setattr(connections.Connections, "create_protocol", create_and_stall)
        assert b"200 OK" in await say(port, post(0, b"Connection: close\r\n"))

    run_with_node(scenario)


def test_request_head_never_arrives__connection_is_closed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connections, "HEAD_MS_MAX", 300)

    async def scenario(port: int) -> None:
        silent, half, second = await asyncio.gather(
            say(port), say(port, GET[:20]), say(port, GET, GET[:20], pause_s=0.2)
        )
        assert (silent, half) == (b"", b"")
        assert second.count(b"HTTP/1.1 200 OK") == 1

    run_with_node(scenario)


def test_long_poll_slow_upload_and_idle_client__outlive_the_deadline_of_a_head(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connections, "HEAD_MS_MAX", 300)

    async def scenario(port: int) -> None:
        url = f"http://127.0.0.1:{port}"

        async def upload() -> AsyncIterator[bytes]:
            for _ in range(8):
                await asyncio.sleep(0.1)
                yield b"x"

        async with ClientSession() as http:
            async with http.get(f"{url}/v1/locks?s=0.9") as answer:
                assert answer.status == 200
                first = answer.connection and answer.connection.transport
            async with http.post(f"{url}/v1/locks/a", data=upload()) as answer:
                assert await answer.json() == {"bytes": 8}
            await asyncio.sleep(0.9)
            kept = [t for pool in http.connector._conns.values() for t, _ in pool]  # type: ignore[union-attr]
            assert len(kept) == 1
            assert kept[0].is_connected()
            assert first is None or not first.is_closing()

    run_with_node(scenario)


def test_body_stalls__408(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "BODY_IDLE_MS_MAX", 300)

    async def scenario(port: int) -> None:
        answer = await say(port, post(100, b"Connection: close\r\n"), b"x")
        assert answer.startswith(b"HTTP/1.1 408 ")
        assert b'"code":"body_timeout"' in answer
        assert b"the body timed out after 1 bytes" in answer

    run_with_node(scenario)


def test_connection_limit__evicts_silent_and_idle_connections_but_no_request(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(connections, "connections_max", lambda: 10)
    monkeypatch.setattr(connections, "EVICTION_GRACE_S", 0.1)

    async def scenario(port: int) -> None:
        poll = asyncio.create_task(
            say(port, b"GET /v1/locks?s=2 HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        )
        await asyncio.sleep(0.1)
        others = [await asyncio.open_connection("127.0.0.1", port) for _ in range(60)]
        for _, writer in others[:3]:
            writer.write(GET)
        answer = await say(port, GET.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"))
        assert answer.startswith(b"HTTP/1.1 200 ")
        assert (await poll).startswith(b"HTTP/1.1 200 ")
        closed = [reader.at_eof() for reader, _ in others]
        assert closed.count(False) <= 10
        for _, writer in others:
            writer.close()

    run_with_node(scenario)


def test_malformed_request_head__logs_one_line_without_its_content(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    written = io.StringIO()
    root = logging.getLogger()
    monkeypatch.setattr(root, "handlers", [])
    monkeypatch.setattr(root, "level", root.level)
    logs.configure(stream=written)
    secret = b"alice-token-0123456789abcdef"

    async def scenario(port: int) -> None:
        bad = GET.replace(b"\r\n\r\n", b"\r\nAuthorization: Bearer " + secret + b"\r\r\n\r\n")
        answers = await asyncio.gather(*(say(port, bad) for _ in range(20)))
        answers.append(await say(port, b"\x16\x03\x01 " + secret + b"\r\n\r\n"))
        answers.append(await say(port, GET[:-2] + b"X: " + 9_000 * b"x" + b"\r\n\r\n"))
        for answer in answers:
            assert answer[8:13] == b" 400 "
            assert b'"code":"malformed_request"' in answer
            assert secret not in answer
        assert b"Windows line ends" in answers[0]
        packed = post(len(secret), b"Content-Encoding: deflate\r\nConnection: close\r\n")
        answer = await say(port, packed + secret)
        assert answer[8:13] in (b" 422 ", b" 400 ")
        assert secret not in answer

    run_with_node(scenario)
    lines = written.getvalue().splitlines()
    assert 1 <= len(lines) <= 3
    assert [line for line in lines if "malformed_request" not in line] == []
    assert secret.decode() not in written.getvalue()
