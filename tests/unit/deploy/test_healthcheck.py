"""The containers' health check against a real socket."""

import socket
import subprocess
import sys
import threading
from pathlib import Path

import pytest

SCRIPT = Path(__file__).parents[3] / "docker/healthcheck.py"


def check(port: int, *options: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-I", "-S", *options, str(SCRIPT), str(port)]
    return subprocess.run(command, capture_output=True, text=True, timeout=60)


@pytest.mark.parametrize(
    ("response", "code", "stderr"),
    [
        (b"HTTP/1.1 200 OK\r\n\r\n{}", 0, ""),
        (b"HTTP/1.1 503 Service Unavailable\r\nA: b\r\n\r\nno quorum", 1, "/readyz: no quorum\n"),
        (b"HTTP/1.1 2000 OK\r\n\r\n", 1, "/readyz: \n"),
        (b"", 1, "/readyz: \n"),
        (b"\xff", 1, "/readyz: \ufffd\n"),
    ],
)
def test_response__decides_health_and_gives_the_reason(
    response: bytes, code: int, stderr: str
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:

        def serve() -> None:
            connection, _ = server.accept()
            with connection:
                assert connection.recv(4096).startswith(b"GET /readyz HTTP/1.0\r\n")
                connection.sendall(response)

        thread = threading.Thread(target=serve)
        thread.start()
        result = check(server.getsockname()[1])
        thread.join()
    assert (result.returncode, result.stderr) == (code, stderr)


def test_connection_refused__unhealthy_with_the_reason() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    result = check(port)
    assert result.returncode == 1
    assert "refused" in result.stderr


def test_check_without_tls__imports_no_costly_module() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        printed = set(check(unused.getsockname()[1], "-X", "importtime").stderr.split())
    assert "_socket" in printed
    assert not printed & {"enum", "collections", "re", "ssl", "encodings.idna"}
