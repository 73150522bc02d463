"""A viewer token reads every route of real nodes, changes nothing and sees no whole session id."""

import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from hashlib import sha256
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from dss.server.api.http_server.reference.catalog import routes_by_role
from helpers.processes.dss_up import Cluster, Reply, request
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

ROLES = ("viewer", "admin")


@pytest.fixture
def guarded(tmp_path: Path) -> Iterator[Cluster]:
    tokens = [{"name": r, "role": r, "sha256": sha256(r.encode()).hexdigest()} for r in ROLES]
    made = Cluster(
        tmp_path / "data", (1, 1, 1), {"AUTH_TOKENS": json.dumps(tokens), "DSS_TOKEN": "admin"}
    )
    try:
        made.start()
        yield made
    finally:
        made.stop()


def test_viewer__every_route_changes_nothing_and_shows_no_whole_session_id(
    guarded: Cluster,
) -> None:
    def send(token: str, role: str, method: str, path: str, body: object = None) -> Reply:
        headers = {"Authorization": f"Bearer {token}"}
        return request(method, guarded.url(f"{role}-1") + path, body, headers=headers)

    def write(role: str, method: str, path: str, body: object = None) -> Reply:
        reply = send("admin", role, method, path, body)
        assert reply.status < 300, reply
        return reply

    def state() -> list[object]:
        # The lock nodes' logs also grow without a change, by no-ops and the timers' checkpoints.
        partitions = write("queue", "GET", "/v1/raft/status").body["groups"]
        queues = write("queue", "GET", "/v1/queues").body["items"]
        return [
            [group["last_log_index"] for group in partitions],
            [holder["token"] for holder in write("lock", "GET", "/v1/locks/a").body["holders"]],
            [lock["name"] for lock in write("lock", "GET", "/v1/locks").body["items"]],
            len(write("lock", "GET", "/v1/locks:waits").body["edges"]),
            [queue["name"] for queue in queues],
            write("cache", "GET", "/v1/cache/a").body,
        ]

    # Unnamed sessions without an owner are the case in which only the id identifies a holder.
    holder, waiter = (
        write("lock", "POST", "/v1/sessions", {"ttl_ms": 600_000}).body["session"] for _ in range(2)
    )
    write("lock", "POST", "/v1/locks/a/acquire", {"session": waiter})
    write("lock", "DELETE", "/v1/locks/a")
    write("lock", "POST", "/v1/locks/a/acquire", {"session": holder})
    write("queue", "PUT", "/v1/queues/a", {})
    write("queue", "POST", "/v1/queues/a/messages", {"body": 1})
    write("cache", "PUT", "/v1/cache/a", {})
    with ThreadPoolExecutor() as pool:
        wait = {"session": waiter, "wait_ms": 30_000}
        pool.submit(send, "admin", "lock", "POST", "/v1/locks/a/acquire", wait)
        wait_until("a waiter", lambda: write("lock", "GET", "/v1/locks:waits").body["edges"], 30)
        before = state()
        seen = [
            send("viewer", role, route.method, re.sub(r"{\w+}", name, route.path))
            for role, routes in routes_by_role([]).items()
            for route in routes
            for name in ("a", "missing", holder[:8])
            if route.path != "/v1/locks:events"
        ]
        assert state() == before
        write("lock", "DELETE", f"/v1/sessions/{waiter}")
    url = f"{guarded.url('lock-1')}/v1/locks:events?since=0"
    with urlopen(Request(url, headers={"Authorization": "Bearer viewer"}), timeout=30) as stream:
        events = b""
        while b"event: waiting" not in events or not events.endswith(b"\n\n"):
            events += stream.readline()
    text = f"{seen}{events!r}"
    assert max(reply.status for reply in seen) < 500
    for session in (holder, waiter):
        assert session[:8] in text
        assert session[:9] not in text
