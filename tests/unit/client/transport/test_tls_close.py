"""The SDK leaves no TLS connection open, even if the node does not confirm the shutdown."""

import asyncio
import socket
import ssl
from concurrent.futures import ThreadPoolExecutor

import pytest

from dss.base.trust import client_context
from dss.client.transport.http import http_session
from dss.local.certificates import CertificateDirectory
from helpers.inputs.tls_files import subject


def test_request_cancelled_and_client_closed__the_socket_is_closed(tmp_path, monkeypatch):
    directory = CertificateDirectory(tmp_path)
    directory.issue([subject("lock-1")])
    monkeypatch.setenv("DSS_CA_FILE", str(directory.bundle))
    files = directory.variables("lock-1")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(files["TLS_CERT_FILE"], files["TLS_KEY_FILE"])

    def read_request():
        connection = context.wrap_socket(server.accept()[0], server_side=True)
        connection.recv(4_096)
        return connection

    async def scenario():
        async with http_session({}, client_context()) as http:
            request = asyncio.ensure_future(http.get(f"https://127.0.0.1:{port}/"))
            connection = await asyncio.wrap_future(threads.submit(read_request))
            request.cancel()
            with pytest.raises(asyncio.CancelledError):
                await request
        return connection

    with socket.create_server(("127.0.0.1", 0)) as server, ThreadPoolExecutor() as threads:
        port = server.getsockname()[1]
        with socket.socket(fileno=asyncio.run(scenario()).detach()) as raw:
            raw.settimeout(10)
            assert raw.recv(4_096) == b""
