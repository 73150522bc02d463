"""The HTTP port with TLS: its limits, and how an expired certificate is reported."""

import asyncio
import json
from contextlib import AsyncExitStack
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import aiohttp
import pytest

from dss.base.errors import Invalid
from dss.base.trust import client_context
from dss.cli.main import main
from dss.local.certificates import CertificateDirectory
from dss.server.api.common.plaintext import PlaintextClients
from dss.server.api.http_server import connections
from dss.server.api.http_server.app import build_app, serve
from dss.server.config.nodes import NodeSpec
from dss.server.observe.metrics import Registry
from dss.server.pki import authority
from dss.server.transport.tls import Tls
from helpers.inputs.tls_files import subject, tls_config
from helpers.waiting import run


@pytest.fixture
def directory(tmp_path, monkeypatch):
    certificates = CertificateDirectory(tmp_path)
    certificates.issue(map(subject, ("cache-1", "cache-2")))
    monkeypatch.setenv("DSS_CA_FILE", str(certificates.bundle))
    return certificates


async def start(stack, directory, name, members):
    """Serve a node, and append it to `members`."""
    config = tls_config(directory, NodeSpec(name, "127.0.0.1", 1, 2))
    tls = Tls(config)
    app = build_app(
        config=config, routes=[], readiness=lambda: None, registry=Registry(), tls=tls,
        cluster=lambda scheme: {"node_id": name, "nodes": members},
    )  # fmt: skip
    runner = await serve(app, "127.0.0.1", 0, PlaintextClients(tls))
    stack.push_async_callback(runner.cleanup)
    port = runner.addresses[0][1]
    url = f"https://127.0.0.1:{port}"
    members.append({"id": name, "role": "cache", "url": url, "up": True})
    return SimpleNamespace(tls=tls, port=port, url=url)


def expire(node, directory):
    """Make a running node present a certificate that has expired."""
    ca = authority.authority_in(
        directory.bundle.read_bytes(), (directory.path / "ca.key").read_bytes()
    )
    pair = authority.issue(ca, subject("cache-2"), datetime.now(UTC) - timedelta(days=400))
    path = directory.path / "expired.pem"
    path.write_bytes(pair.certificate + pair.key)
    node.tls.certificates.http_server.load_cert_chain(path)


def test_certificate_has_expired__status_and_console_say_so(directory, capsys):
    async def scenario():
        async with AsyncExitStack() as stack:
            members = []
            good = await start(stack, directory, "cache-1", members)
            expired = await start(stack, directory, "cache-2", members)
            expire(expired, directory)

            await asyncio.to_thread(main, ["status", "--json", "--endpoints", good.url])
            problems = json.loads(capsys.readouterr().out)["problems"]
            assert f"{expired.url}: its certificate has expired. Renew it" in problems

            http = await stack.enter_async_context(aiohttp.ClientSession(good.url))
            response = await http.get("/ui/api/nodes/cache-2/v1/node", ssl=client_context())
            assert "certificate has expired" in (await response.json())["detail"]

    run(scenario())


def test_ca_given_as_text__is_trusted_unless_a_file_is_set(directory, monkeypatch):
    monkeypatch.setenv("DSS_CA_PEM", "ca.crt")
    assert client_context() is not None
    monkeypatch.delenv("DSS_CA_FILE")
    with pytest.raises(Invalid, match="DSS_CA_PEM has no PEM certificate"):
        client_context()
    monkeypatch.setenv("DSS_CA_PEM", directory.bundle.read_text())

    async def scenario():
        async with AsyncExitStack() as stack:
            node = await start(stack, directory, "cache-1", [])
            http = await stack.enter_async_context(aiohttp.ClientSession(node.url))
            assert (await http.get("/healthz", ssl=client_context())).ok

    run(scenario())


def test_idle_connections__have_a_lower_limit_with_tls(directory, monkeypatch):
    monkeypatch.setattr(connections, "IDLE_TLS_CONNECTIONS_MAX", 3)

    async def scenario():
        async with AsyncExitStack() as stack:
            node = await start(stack, directory, "cache-1", [])
            readers = []
            for _ in range(4):
                reader, writer = await asyncio.open_connection(
                    "127.0.0.1", node.port, ssl=client_context()
                )
                stack.push_async_callback(writer.wait_closed)
                stack.callback(writer.close)
                writer.write(b"HEAD /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
                await reader.readuntil(b"\r\n\r\n")
                readers.append(reader)
            assert await asyncio.wait_for(readers[0].read(), 10) == b""
            assert not readers[-1].at_eof()

    run(scenario())


def test_idle_connections_with_grown_buffers__share_a_memory_budget(directory, monkeypatch):
    monkeypatch.setattr(connections, "IDLE_TLS_BUFFER_BYTES_MAX", 40_000)
    small = b"HEAD /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n"
    large = small[:-2] + b"Content-Length: 30000\r\n\r\n" + bytes(30_000)

    async def scenario():
        async with AsyncExitStack() as stack:
            node = await start(stack, directory, "cache-1", [])
            pairs = []
            for request in (small, large, large):
                reader, writer = await asyncio.open_connection(
                    "127.0.0.1", node.port, ssl=client_context()
                )
                stack.push_async_callback(writer.wait_closed)
                stack.callback(writer.close)
                writer.write(request)
                await reader.readuntil(b"\r\n\r\n")
                pairs.append((reader, writer))
            assert await asyncio.wait_for(pairs.pop(1)[0].read(), 10) == b""
            for reader, writer in pairs:
                writer.write(small)
                assert (await reader.readline()).startswith(b"HTTP/1.1 ")

    run(scenario())
