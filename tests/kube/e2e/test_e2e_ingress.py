"""Client traffic through the ingress controller: paths, long polls, streams and load."""

import asyncio
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import aiohttp
import msgspec
import pytest
from e2e_clients import locust
from e2e_dss import HOST, NAMESPACE, Cluster, retry_until_ok
from e2e_faults import require_env

from helpers.clients.console_check import check_console
from tools.cluster.http import http

pytestmark = pytest.mark.kube

LONG_MS = 25_000
"""A wait that exceeds the default request timeout of ingress controllers, 15 s."""
_encode = msgspec.msgpack.encode
_decode = msgspec.msgpack.decode
Args = dict[str, Any]


@pytest.fixture(scope="module")
def ingress(demo: Cluster) -> str:
    url = require_env("E2E_INGRESS", "testing the ingress")
    token = demo.token("client")
    retry_until_ok("the ingress serves", lambda: http("GET", f"{url}/v1/locks", host=HOST,
                                                    token=token, timeout_s=10))  # fmt: skip
    return url


def test_paths__each_service_and_each_colon_route_reaches_a_node_of_its_role(
    demo: Cluster, ingress: str
) -> None:
    found = demo.kubectl.get("-n", NAMESPACE, "ingress", "demo")
    [rule] = found["spec"]["rules"]
    assert rule["host"] == HOST
    paths = {path["path"]: path for path in rule["http"]["paths"]}
    assert {"/v1/sessions", "/v1/locks", "/v1/queues", "/v1/cache"} <= set(paths)
    assert "/v1/locks:stream" in paths
    for path, described in paths.items():
        exact = ":" in path or path == "/"
        assert described["pathType"] == ("Exact" if exact else "Prefix"), path
        status, body = probe(ingress + path, demo.token("client"))
        # A node must respond. The controller's own 404 would have no DSS error body.
        assert status in (200, 400, 404, 405, 422, 426), (path, status, body)
        if status >= 400:
            assert "wrong_role" not in body, path
            assert '"code"' in body or path.endswith(":stream"), (path, body)


def probe(url: str, token: str) -> tuple[int, str]:
    """Return the status of a GET, and its body if it failed. An event stream is not read."""
    headers = {"Host": HOST, "Authorization": f"Bearer {token}"}
    try:
        with urllib.request.urlopen(
            urllib.request.Request(url, headers=headers), timeout=60
        ) as response:
            return response.status, ""
    except urllib.error.HTTPError as error:
        with error:
            return error.code, error.read().decode()


def test_paths__internal_routes_are_not_exposed(ingress: str) -> None:
    for path in ("/metrics", "/v1/raft/status", "/v1/raft/backoff"):
        assert http("GET", ingress + path, host=HOST).status == 404, path
    assert http("GET", f"{ingress}/v1/locks", host=HOST).status == 401


@pytest.mark.smoke
def test_console__reaches_every_node(demo: Cluster, ingress: str) -> None:
    token = demo.token("client")
    check_console(lambda path: http("GET", ingress + path, host=HOST, token=token))


def test_long_polls_and_idle_streams__outlive_the_controllers_timeouts(
    demo: Cluster, ingress: str
) -> None:
    token = demo.token("client")

    def send(path: str, body: object) -> tuple[int, object, float]:
        began = time.monotonic()
        response = http(
            "POST", ingress + path, body, host=HOST, token=token, timeout_s=LONG_MS / 1_000 + 60
        )
        return response.status, response.json, time.monotonic() - began

    path = "/v1/queues/e2e-empty"
    retry_until_ok("a queue", lambda: http("PUT", ingress + path, {}, host=HOST, token=token))
    holder, waiter = (send("/v1/sessions", {"ttl_ms": 60_000})[1]["session"]  # type: ignore[index]
                      for _ in range(2))  # fmt: skip
    lock, body = "/v1/locks/e2e-long/acquire", {"mode": "exclusive"}
    assert send(lock, body | {"session": holder})[0] == 200
    with ThreadPoolExecutor(4) as pool:
        keepalives = pool.submit(events_for, ingress, token, LONG_MS / 1_000)
        received = pool.submit(send, f"{path}/receive", {"max": 1, "wait_ms": LONG_MS})
        acquired = pool.submit(send, lock, body | {"session": waiter, "wait_ms": LONG_MS})
        streamed = pool.submit(asyncio.run, _idle_streams(ingress, token, LONG_MS / 1_000))
        status, response, took = received.result()
        assert (status, response) == (200, {"messages": []})
        assert took >= LONG_MS / 1_000 - 1
        status, response, took = acquired.result()
        assert (status, response["code"]) == (409, "lock_timeout")  # type: ignore[index]
        assert took >= LONG_MS / 1_000 - 1
        assert keepalives.result() >= 2, "expected a keepalive every ten seconds"
        for path, statuses in streamed.result().items():
            assert [status // 100 for status in statuses] == [2, 2], (path, statuses)


def events_for(ingress: str, token: str, seconds: float) -> int:
    """Read an event stream for `seconds` and count its keepalive comments. It must stay open."""
    url = f"{ingress}/v1/locks:events?prefix=e2e-nobody"
    headers = {"Host": HOST, "Authorization": f"Bearer {token}"}
    end, lines = time.monotonic() + seconds, 0
    with urllib.request.urlopen(
        urllib.request.Request(url, headers=headers), timeout=60
    ) as response:
        while time.monotonic() < end:
            line = response.readline()
            assert line, f"the event stream ended after {lines} lines"
            lines += line.startswith(b":")
    return lines


STREAMS: dict[str, tuple[tuple[str, Args], tuple[str, Args]]] = {
    "/v1/locks:stream": (
        ("session.create", {"ttl_ms": 60_000}),
        ("session.create", {"ttl_ms": 60_000}),
    ),
    "/v1/queues:stream": (
        ("queue.put", {"queue": "e2e-stream"}),
        ("send", {"queue": "e2e-stream", "body_json": b'{"n": 1}'}),
    ),
    "/v1/cache:stream": (
        ("set", {"key": "e2e-stream", "value": b"1"}),
        ("get", {"key": "e2e-stream"}),
    ),
}
"""For each stream path, the requests to send before and after an idle period."""


async def _idle_streams(ingress: str, token: str, idle_s: float) -> dict[str, list[int]]:
    async with aiohttp.ClientSession() as session:
        statuses_by_path = await asyncio.gather(
            *(_idle_stream(session, ingress + path, token, idle_s, requests)
              for path, requests in STREAMS.items())
        )  # fmt: skip
    return dict(zip(STREAMS, statuses_by_path, strict=True))


async def _idle_stream(
    session: aiohttp.ClientSession,
    url: str,
    token: str,
    idle_s: float,
    requests: tuple[tuple[str, Args], tuple[str, Args]],
) -> list[int]:
    """Send two requests over one WebSocket, `idle_s` apart, and return their statuses."""
    headers = {"Host": HOST, "Authorization": f"Bearer {token}"}
    (first_op, first_args), (second_op, second_args) = requests
    async with session.ws_connect(url, headers=headers) as socket:
        await socket.send_bytes(_encode([[1, first_op, first_args]]))
        [[_, first, _]] = _decode((await socket.receive(timeout=60)).data)
        # aiohttp responds to pings only while a receive is pending.
        receiving = asyncio.ensure_future(socket.receive())
        early, _ = await asyncio.wait([receiving], timeout=idle_s)
        assert not early, f"{url} did not stay idle and open: {receiving.result()}"
        await socket.send_bytes(_encode([[2, second_op, second_args]]))
        [[_, second, _]] = _decode((await asyncio.wait_for(receiving, 60)).data)
        return [first, second]


@pytest.mark.smoke
def test_locust__thirty_seconds_through_the_ingress_zero_failures(
    demo: Cluster, ingress: str, tmp_path: Path
) -> None:
    with locust(demo, ingress, tmp_path, users=20):
        time.sleep(30)
