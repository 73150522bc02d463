"""A worker's health endpoint and `dss worker-health`: addresses, bounds and bad requests."""

import socket
from contextlib import ExitStack, closing, suppress

import pytest

from dss.base.health_address import parse_health_address
from dss.cli.main import main
from dss.client import Invalid, Worker
from dss.client.worker import health, health_server
from dss.client.worker.health_server import CONNECTIONS_MAX, REQUEST_BYTES_MAX, HealthServer
from helpers.processes.free_ports import free_port


@pytest.fixture
def port():
    port = free_port()
    with closing(HealthServer(port, lambda: health.READY)):
        yield port


def connect(port):
    return socket.create_connection(("127.0.0.1", port), 60)


def response_to(port, *parts):
    with connect(port) as connection, suppress(ConnectionError):
        for part in parts:
            connection.sendall(part)
        with connection.makefile("rb") as stream:
            return stream.read()
    return b""


@pytest.mark.parametrize(
    ("address", "expected"),
    [(80, "127.0.0.1"), ("80", "127.0.0.1"), (":80", ""), ("10.0.0.1:80", "10.0.0.1"),
     ("[::1]:80", "::1")],
)  # fmt: skip
def test_address__is_local_unless_it_says_otherwise(address, expected):
    assert parse_health_address(address) == (expected, 80)


@pytest.mark.parametrize("address", [True, 0, 65_536, 80.0, "", ":", "1.2:80", "host:80", "80\n"])
def test_bad_address__is_refused(address):
    with pytest.raises(Invalid, match="the health address is a port"):
        Worker(health=address)


def test_port_in_use__is_an_error_that_names_it(port):
    with pytest.raises(Invalid, match=f"cannot listen on {port}: Address already in use"):
        HealthServer(port, lambda: health.READY)


@pytest.mark.parametrize(
    ("state", "live_code", "ready_code"),
    [(health.READY, 0, 0), (health.STARTING, 0, 1), (health.STOPPING, 0, 1),
     (health.BLOCKED, 1, 1), (health.CANNOT_START, 1, 1)],
)  # fmt: skip
def test_command__exits_with_0_or_1_and_prints_the_state(capsys, state, live_code, ready_code):
    address = str(free_port())
    with closing(HealthServer(address, lambda: state)):
        assert main(["worker-health", address, "--live"]) == live_code
        assert main(["worker-health", address]) == ready_code
    assert capsys.readouterr().out == f"{state.detail}\n" * 2
    assert main(["worker-health", address, "--live"]) == 1
    assert f"--health {address}" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("parts", "start", "end"),
    [
        ([b"GET /liv", b"ez?a=1 HTTP/1.1\r\nHost: a\r\n", b"\r\n"], b"HTTP/1.1 200", b"ready\n"),
        ([b"HEAD /readyz HTTP/1.1\r\n\r\n"], b"HTTP/1.1 200", b"\r\n\r\n"),
        ([b"POST /livez HTTP/1.1\r\n\r\n"], b"HTTP/1.1 404", b"/readyz\n"),
        ([b"\xff\x00\n\n"], b"HTTP/1.1 404", b"/readyz\n"),
    ],
)
def test_request__gets_its_response(port, parts, start, end):
    response = response_to(port, *parts)
    assert (response[: len(start)], response[-len(end) :]) == (start, end)


def test_long_or_slow_request__is_disconnected(port, monkeypatch):
    assert response_to(port, b"GET /livez " + b"x" * REQUEST_BYTES_MAX + b"\r\n\r\n") == b""
    monkeypatch.setattr(health_server, "REQUEST_S", 0.01)
    assert response_to(port, b"GET /livez") == b""


def test_idle_connections__are_bounded_and_do_not_lock_out_a_probe(port, monkeypatch):
    monkeypatch.setattr(health_server, "REQUEST_S", 600)
    with ExitStack() as stack:
        idle = [stack.enter_context(connect(port)) for _ in range(CONNECTIONS_MAX)]
        assert response_to(port, b"GET /livez HTTP/1.0\r\n\r\n").endswith(b"ready\n")
        assert idle[0].recv(1) == b""
