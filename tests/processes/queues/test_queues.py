"""Queues on real nodes: lease and ack, and a queue node killed while messages are in flight."""

import itertools
import threading
import time
import urllib.request
from typing import Any

import pytest

from helpers.processes.dss_up import Cluster, request
from helpers.waiting import wait_until


def make_queue(cluster: Cluster, name: str, **settings: Any) -> list[str]:
    """Create a queue, and return its URL on every queue node."""
    paths = [f"{url}/v1/queues/{name}" for url in cluster.urls("queue")]
    reply = request("PUT", paths[0], settings)
    assert reply.status in (200, 201), reply
    return paths


def test_message__leased_redelivered_and_gone_after_ack(cluster: Cluster) -> None:
    one, two, three = make_queue(cluster, "lease")
    sent = request("POST", f"{one}/messages", {"body": {"id": 1}})
    assert sent.status == 201, sent
    first = request("POST", f"{two}/receive", {"wait_ms": 5_000, "visibility_ms": 500}).body
    (message,) = first["messages"]
    assert message["body"] == {"id": 1}
    assert message["deliveries"] == 1
    again = request("POST", f"{three}/receive", {"wait_ms": 10_000, "visibility_ms": 60_000}).body
    (redelivered,) = again["messages"]
    assert (redelivered["id"], redelivered["deliveries"]) == (message["id"], 2)
    stale = request("POST", f"{one}/ack", {"receipts": [message["receipt"]]}).body
    assert stale["results"][0]["ok"] is False
    done = request("POST", f"{two}/ack", {"receipts": [redelivered["receipt"]]}).body
    assert done["results"][0]["ok"] is True
    empty = request("POST", f"{three}/receive", {"max": 10}).body
    assert empty["messages"] == []


@pytest.mark.slow
@pytest.mark.smoke
def test_change_and_deletion__every_node_reports_them_at_once(cluster: Cluster) -> None:
    for attempt in range(15):
        paths = make_queue(cluster, "changing")
        writer = paths.pop(attempt % 3)
        assert request("PATCH", writer, {"paused": True}).status == 200
        assert [request("GET", path).body["paused"] for path in paths] == [True, True]
        assert request("DELETE", writer).status == 204
        assert [request("GET", f"{path}/stats").status for path in paths] == [404, 404]


def test_long_poll__returns_when_a_message_arrives(cluster: Cluster) -> None:
    one, two, _ = make_queue(cluster, "poll")
    got: list[Any] = []
    poll = threading.Thread(
        target=lambda: got.append(request("POST", f"{one}/receive", {"wait_ms": 20_000}))
    )
    poll.start()
    time.sleep(0.5)
    assert request("POST", f"{two}/messages", {"body": "hello"}).status == 201
    poll.join()
    assert [m["body"] for m in got[0].body["messages"]] == ["hello"], got


@pytest.mark.slow
@pytest.mark.smoke
def test_client_disconnects_during_long_poll__uses_up_no_try(cluster: Cluster) -> None:
    paths = make_queue(cluster, "hung-up", max_deliveries=1, visibility_ms=60_000)
    for path in paths * 5:
        with pytest.raises(OSError, match="timed out"):
            urllib.request.urlopen(
                urllib.request.Request(f"{path}/receive", b'{"wait_ms": 20000}'), timeout=0.2
            )
    assert request("POST", f"{paths[0]}/messages", {"body": "the only one"}).status == 201
    reply = request("POST", f"{paths[1]}/receive", {"wait_ms": 10_000})
    [message] = reply.body["messages"]
    assert (message["body"], message["tries"]) == ("the only one", 1)
    released = request("POST", f"{paths[2]}/release", {"receipt": message["receipt"]})
    assert released.status == 200
    [message] = request("POST", f"{paths[0]}/receive", {"wait_ms": 10_000}).body["messages"]
    assert (message["deliveries"] > 1, message["tries"]) == (True, 1)


def test_partitions__every_one_on_three_distinct_nodes(cluster: Cluster) -> None:
    def placed() -> dict[int, int] | None:
        """Return each partition's replica count, or None while any partition has no leader."""
        leaders: dict[int, str] = {}
        replica_counts: dict[int, int] = {}
        for name in cluster.names("queue"):
            for group in cluster.raft_groups(name):
                replica_counts[group["group_id"]] = replica_counts.get(group["group_id"], 0) + 1
                if group["role"] == "leader":
                    leaders[group["group_id"]] = name
        return replica_counts if set(leaders) == set(replica_counts) else None

    replica_counts = wait_until("every partition has a leader", placed, 30)
    assert set(replica_counts) == set(range(16, 48))
    assert set(replica_counts.values()) == {3}


@pytest.mark.slow
@pytest.mark.smoke
def test_queue_node_killed_under_load__no_acknowledged_message_lost(cluster: Cluster) -> None:
    partitions = request("GET", f"{cluster.urls('queue')[0]}/v1/partitions").body["items"]
    paths = make_queue(cluster, "killed", partitions=len(partitions))
    stop = threading.Event()
    acknowledged: list[tuple[float, int]] = []
    numbers = itertools.count()

    def produce(number: int) -> None:
        nodes = itertools.cycle(paths[number % 3 :] + paths[: number % 3])
        path = next(nodes)
        while not stop.is_set():
            value = next(numbers)
            # Keys spread the messages over all partitions, a third of them led by the killed node.
            message = {"body": value, "key": str(value % 64)}
            reply = request("POST", f"{path}/messages", message, timeout=5)
            if reply.status == 201:
                acknowledged.append((time.monotonic(), value))
            else:
                path = next(nodes)
                time.sleep(0.01)

    producers = [threading.Thread(target=produce, args=(n,)) for n in range(4)]
    for producer in producers:
        producer.start()
    try:
        wait_until("the load runs", lambda: len(acknowledged) > 100, 30)
        killed_at = time.monotonic()
        cluster.kill("queue-2")
        wait_until(
            "sends are accepted again",
            lambda: sum(at > killed_at + 1 for at, _ in list(acknowledged)) > 100,
            20,
        )
    finally:
        stop.set()
        for producer in producers:
            producer.join(30)
    wait_until("all nodes ready again", cluster.all_ready, 60)
    gaps = []
    for key in range(64):
        ack_times = sorted(at for at, value in acknowledged if value % 64 == key and at > killed_at)
        gaps += [after - before for before, after in itertools.pairwise([killed_at, *ack_times])]
    print(
        f"\nqueue-2 killed under load: {len(acknowledged)} messages acknowledged, "
        f"longest gap of one key {max(gaps):.2f} s"
    )

    expected = {value for _, value in acknowledged}
    received: set[int] = set()
    deadline = time.monotonic() + 60
    while expected - received and time.monotonic() < deadline:
        body = {"max": 1_000, "wait_ms": 1_000, "visibility_ms": 60_000}
        reply = request("POST", f"{paths[0]}/receive", body)
        if reply.status != 200:
            time.sleep(0.1)
            continue
        received |= {message["body"] for message in reply.body["messages"]}
        if receipts := [message["receipt"] for message in reply.body["messages"]]:
            request("POST", f"{paths[0]}/ack", {"receipts": receipts})
    lost = expected - received
    assert not lost, (
        f"{len(lost)} of {len(expected)} acknowledged messages lost: {sorted(lost)[:10]}"
    )


def test_name_with_a_newline__reaches_its_queue_through_any_node(cluster: Cluster) -> None:
    path = "/v1/queues/two%0Alines"
    assert request("PUT", cluster.url("queue-1") + path, {}).status == 201
    assert request("GET", cluster.url("lock-1") + path).status == 421
    assert request("DELETE", f"{cluster.url('lock-1')}/ui/api/roles/queue{path}").status < 300
