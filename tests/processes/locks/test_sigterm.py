"""A lock leader's graceful shutdown (SIGTERM) fails no request: it transfers leadership and drains.

Waiters on other nodes are unaffected. Waiters on the stopping node get 503 `stopping`, retry on
another node, and keep their positions in the wait queue.
"""

import http.client
import json
import os
import signal
import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest

from helpers.processes.dss_up import Cluster, request
from helpers.waiting import wait_until

pytestmark = pytest.mark.slow

THREADS_PER_NODE = 4


class Client:
    """A client that acquires and releases its own lock over one connection, and records failures.

    A node that is shutting down responds with `Connection: close` and then refuses connections, and
    the client moves to another node. Any other error counts as a failure.
    """

    def __init__(self, cluster: Cluster, node: str, number: str) -> None:
        self.cluster = cluster
        self.nodes = [node, *(name for name in cluster.names("lock") if name != node)]
        self.name = f"lock-of-{node}-{number}"
        self.done = 0
        self.moved = 0
        self.failures: list[str] = []
        self.connection: http.client.HTTPConnection | None = None
        self.session = ""

    def run(self, stop: threading.Event) -> None:
        try:
            self.load(stop)
        finally:
            if self.connection is not None:
                self.connection.close()

    def load(self, stop: threading.Event) -> None:
        self.session = self.post("/v1/sessions", {"ttl_ms": 30_000})["session"]
        while not stop.is_set():
            held = self.post(f"/v1/locks/{self.name}/acquire", {"session": self.session})
            body = {"session": self.session, "token": held.get("token")}
            self.post(f"/v1/locks/{self.name}/release", body)
            self.done += 1

    def post(self, path: str, body: Any) -> dict[str, Any]:
        for _ in range(20):
            connection = self.connect()
            try:
                connection.request("POST", path, json.dumps(body).encode())
                reply = connection.getresponse()
                data = json.loads(reply.read())
            except ConnectionRefusedError as refused:
                self.switch_node(refused)
                continue
            except (OSError, http.client.HTTPException) as error:
                self.failures.append(f"{self.nodes[0]} {path}: {error!r}")
                self.switch_node(error)
                continue
            if reply.status >= 300:
                self.failures.append(f"{self.nodes[0]} {path}: {reply.status} {data}")
            if reply.getheader("Connection") == "close":
                self.switch_node(None)
            return dict(data)
        raise AssertionError(f"{self.name}: no node responds")

    def connect(self) -> http.client.HTTPConnection:
        if self.connection is None:
            port = self.cluster.port(self.nodes[0])
            self.connection = http.client.HTTPConnection("127.0.0.1", port, timeout=20)
        return self.connection

    def switch_node(self, error: Exception | None) -> None:
        if self.connection is not None:
            self.connection.close()
        self.connection = None
        self.moved += 1
        self.nodes.append(self.nodes.pop(0))
        if isinstance(error, ConnectionRefusedError):
            time.sleep(0.05)


@pytest.fixture(scope="module")
def trio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    made = Cluster(tmp_path_factory.mktemp("sigterm") / "data", counts=(3, 1, 1))
    try:
        made.start()
        yield made
    finally:
        made.stop()


@pytest.mark.smoke(first_only=True)
@pytest.mark.parametrize("round_number", range(3))
def test_leader_is_terminated_under_load__no_request_fails(
    trio: Cluster, round_number: int
) -> None:
    wait_until("every node is ready", trio.all_ready, 60)
    stop = threading.Event()
    clients = [
        Client(trio, name, f"{round_number}-{number}")
        for name in trio.names("lock")
        for number in range(THREADS_PER_NODE)
    ]
    threads = [threading.Thread(target=client.run, args=(stop,)) for client in clients]
    for thread in threads:
        thread.start()
    try:
        wait_until("the load runs", lambda: min(client.done for client in clients) >= 5, 30)
        leader = trio.lock_leader()
        pid = trio.pid(leader)
        before = [client.done for client in clients]
        os.kill(pid, signal.SIGTERM)
        wait_until("a new leader is elected", lambda: trio.lock_leader() != leader, 30)
        wait_until("the old leader has exited", lambda: trio.pid(leader) != pid, 30)
        wait_until(
            "every client makes progress",
            lambda: all(client.done > old + 5 for client, old in zip(clients, before, strict=True)),
            30,
        )
    finally:
        stop.set()
        for thread in threads:
            thread.join(30)
    failures = [failure for client in clients for failure in client.failures]
    assert failures == []
    assert any(client.moved for client in clients)


class Waiter(threading.Thread):
    """A thread that waits for a lock on one node, and moves on if that node shuts down."""

    def __init__(self, cluster: Cluster, node: str, name: str, number: int) -> None:
        super().__init__(daemon=True)
        self.nodes = [node, *(each for each in cluster.names("lock") if each != node)]
        self.cluster = cluster
        self.path = f"/v1/locks/{name}"
        self.key = f"{name}-{number}"
        self.session = request("POST", f"{cluster.url(node)}/v1/sessions", {"ttl_ms": 60_000}).body[
            "session"
        ]
        self.moved: list[Any] = []
        self.failures: list[Any] = []
        self.granted_s = 0.0
        self.token = 0

    def run(self) -> None:
        body = {"session": self.session, "wait_ms": 30_000}
        headers = {"Idempotency-Key": self.key}
        for _ in range(20):
            url = self.cluster.url(self.nodes[0]) + self.path
            reply = request("POST", f"{url}/acquire", body, headers=headers)
            if reply.status == 200:
                self.granted_s = time.monotonic()
                self.token = reply.body["token"]
                return
            if reply.status == 503 and reply.body["code"] == "stopping":
                assert reply.headers["retry-after"] == "1"
                self.moved.append(reply.body)
            elif reply.status == 0 and "refused" in str(reply.body):
                time.sleep(0.05)
            else:
                self.failures.append((self.nodes[0], reply))
            self.nodes.append(self.nodes.pop(0))


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_node_is_terminated_while_clients_wait_at_all_nodes__all_are_granted_in_their_order(
    trio: Cluster, role: str
) -> None:
    wait_until("every node is ready", trio.all_ready, 60)
    leader = trio.lock_leader()
    follower = next(name for name in trio.names("lock") if name != leader)
    victim, other = (leader, follower) if role == "leader" else (follower, leader)
    name = f"waited-for-at-{role}"
    url = f"{trio.url(other)}/v1/locks/{name}"
    holder = request("POST", f"{trio.url(other)}/v1/sessions", {"ttl_ms": 60_000}).body["session"]
    held = request("POST", f"{url}/acquire", {"session": holder})
    assert held.status == 200, held
    waiters = []
    for number, node in enumerate(trio.names("lock") * 2):
        waiter = Waiter(trio, node, name, number)
        waiter.start()
        waiters.append(waiter)
        wait_until(
            "the waiter is queued",
            lambda n=number: request("GET", url).body["waiting"] == n + 1,
            30,
        )
    pid = trio.pid(victim)
    os.kill(pid, signal.SIGTERM)
    wait_until("the node runs again", lambda: trio.pid(victim) not in (0, pid), 60)
    wait_until(
        "all waiters are queued",
        lambda: request("GET", url).body.get("waiting") == len(waiters),
        30,
    )
    positions = [each["session"] for each in request("GET", url).body["waiters"]]
    assert positions == [waiter.session[:8] for waiter in waiters], (
        "the waiters must keep their order"
    )
    release_body = {"session": holder, "token": held.body["token"]}
    wait_until(
        "released", lambda: request("POST", f"{url}/release", release_body).status == 200, 30
    )
    for waiter in waiters:
        waiter.join(40)
        assert waiter.token, waiter.failures
        release_body = {"session": waiter.session, "token": waiter.token}
        assert request("POST", f"{url}/release", release_body).status == 200
    assert [waiter.failures for waiter in waiters] == [[]] * len(waiters)
    tokens = [waiter.token for waiter in waiters]
    assert tokens == sorted(set(tokens))
    moved = {waiter.key for waiter in waiters if waiter.moved}
    at_victim = {
        f"{name}-{number}" for number, node in enumerate(trio.names("lock") * 2) if node == victim
    }
    assert moved == at_victim, "only the stopped node's waiters should move"
