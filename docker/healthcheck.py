"""The containers' health check: 0 when this node responds to /readyz with 200.

It runs every few seconds in eight containers, and imports would be most of its cost. It therefore
uses `_socket` instead of `socket`, and passes the host as bytes, which needs no IDNA codec.
Run with `python -I -S healthcheck.py [PORT]`.
"""

import _socket
import os
import sys


def target() -> tuple[str, int, bool]:
    """Return the host and port to check, and True if they use TLS."""
    url_file = os.path.join(os.environ.get("DATA_DIR", ""), "serve.url")
    if len(sys.argv) == 1 and os.path.exists(url_file):  # written by dss serve
        with open(url_file, encoding="utf-8") as file:
            scheme, _, address = file.read().partition("://")
        host, _, port = address.rpartition(":")
        return host.strip("[]"), int(port), scheme == "https"
    mode = os.environ.get("TLS", "")
    if mode_file := os.environ.get("TLS_FILE"):
        with open(mode_file, encoding="utf-8-sig") as file:
            mode = file.read()
    uses_tls = mode.strip().lower() not in ("", "off")
    return "127.0.0.1", int(sys.argv[1]) if len(sys.argv) > 1 else 8000, uses_tls


def connect(host: str, port: int, uses_tls: bool) -> _socket.socket:
    family, *_, address = min(_socket.getaddrinfo(host.encode(), port))  # IPv4 sorts first
    plain = _socket.socket(family)
    plain.settimeout(3)
    plain.connect(address)
    if not uses_tls:
        return plain
    import ssl

    # The check sends no secret, and the node's certificate need not name the loopback address.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context.wrap_socket(plain)  # type: ignore[arg-type] # it accepts the base class too


try:
    connection = connect(*target())
    connection.sendall(b"GET /readyz HTTP/1.0\r\nHost: localhost\r\n\r\n")
    response = b""
    while chunk := connection.recv(4096):
        response += chunk
except OSError as error:
    sys.exit(f"/readyz: {error}")
status = response.split(b"\r\n", 1)[0].split()
if len(status) < 2 or status[1] != b"200":
    body = response.rpartition(b"\r\n\r\n")[2]
    sys.exit(f"/readyz: {body.decode(errors='replace')[:300]}")
