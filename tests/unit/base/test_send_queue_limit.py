"""The limit on a socket's unsent bytes."""

import socket
import sys

import pytest

from dss.base.sockets import limit_send_queue


@pytest.mark.skipif(sys.platform != "linux", reason="not applicable: only Linux sets the limit")
def test_python_lacks_the_constant__the_limit_is_set(monkeypatch):
    option = getattr(socket, "TCP_NOTSENT_LOWAT", 25)
    monkeypatch.delattr(socket, "TCP_NOTSENT_LOWAT", raising=False)
    with socket.socket() as sock:
        limit_send_queue(sock, 4_096)
        assert sock.getsockopt(socket.IPPROTO_TCP, option) == 4_096
