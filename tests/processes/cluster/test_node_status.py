"""`GET /v1/node` and `GET /v1/raft/events` on real nodes."""

import json
from unittest import mock

import msgspec
import pytest

from dss.base.limits import RESTART_REASON_CHARS_MAX
from dss.cli.main import main
from dss.client import sync
from dss.server.api.cluster.node_status import NodeStatus
from dss.server.api.cluster.routes import RaftEventList
from helpers.clients.lock_requests import session
from helpers.processes.dss_up import Cluster, request
from helpers.waiting import wait_until

pytestmark = pytest.mark.processes


def status(cluster: Cluster, name: str, query: str = "") -> NodeStatus:
    reply = request("GET", f"{cluster.url(name)}/v1/node{query}")
    assert reply.status == 200, reply
    return msgspec.convert(reply.body, NodeStatus)


def test_healthy_cluster__every_group_has_one_leader_and_nothing_is_wrong(cluster: Cluster) -> None:
    def settled() -> dict[str, NodeStatus] | None:
        nodes = {name: status(cluster, name) for name in cluster.all_names()}
        problems = [
            node.links_down or node.groups.leaderless or node.groups.under_replicated
            for node in nodes.values()
        ]
        led = sum(node.groups.led for node in nodes.values())
        return nodes if not any(problems) and led == 2 + nodes["queue-1"].groups.total else None

    nodes = wait_until("a healthy cluster", settled, 60)
    for name, node in nodes.items():
        assert (node.node_id, node.ready, node.auth, node.traffic) == (name, True, False, None)
        assert (node.disk is None) == (node.role == "cache")
        assert node.capacity is not None
    [leader] = [node for node in nodes.values() if node.leads_locks]
    assert leader.peer_lag.keys() == set(cluster.names("lock")) - {leader.node_id}
    assert nodes["queue-1"].memory.limit_bytes > nodes["queue-1"].memory.used_bytes


@pytest.mark.slow
@pytest.mark.smoke
def test_client_requests__show_in_the_counts_and_the_next_traffic_sample(cluster: Cluster) -> None:
    url = cluster.url("lock-1")
    since_ms = request("GET", f"{url}/v1/raft/events").body["now_ms"]
    owner = session(url)
    assert request("POST", f"{url}/v1/locks/counted/acquire", {"session": owner}).status == 200
    wait_until("the lock is counted", lambda: status(cluster, "lock-1").counts["locks_held"], 30)
    request("DELETE", f"{url}/v1/sessions/{owner}")

    def busy_samples() -> list:
        samples = status(cluster, "lock-1", f"?since_ms={since_ms}").traffic.samples
        return samples if sum(sample.requests for sample in samples) >= 3 else []

    assert all(sample.at_ms % 5_000 == 0 for sample in wait_until("a sample", busy_samples, 30))


def test_status__mentions_a_queue_until_it_has_a_worker_and_no_dead_letters(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    def kinds() -> list[str]:
        main(["status", "--json", "--endpoints", cluster.url("lock-1")])
        notices = json.loads(capsys.readouterr().out)["notices"]
        return [notice["kind"] for notice in notices if notice["name"] == "noticed"]

    # Other tests have left queues on the shared cluster.
    with (
        mock.patch("dss.cli.cluster.notices._QUEUES_SHOWN_MAX", 1_000),
        mock.patch("dss.cli.cluster.notices._QUEUES_READ_MAX", 1_000),
        sync.connect(cluster.endpoints()) as client,
    ):
        queue = client.queue("noticed")
        queue.create()
        queue.send_many(["a", "b"])
        wait_until("no worker is mentioned", lambda: kinds() == ["no_worker"], 30)
        queue.reject(*queue.receive(wait=30))
        wait_until("the dead letter is mentioned", lambda: kinds() == ["dead_letters"], 30)
        queue.delete()


def test_raft_events__are_filtered_by_group_and_time(cluster: Cluster) -> None:
    url = f"{cluster.url(cluster.lock_leader())}/v1/raft/events"
    found = msgspec.convert(request("GET", f"{url}?group_id=1").body, RaftEventList)
    assert {event.group_id for event in found.items} == {1}
    assert found.items[0].kind == "started"
    assert "leader" in [event.role for event in found.items]
    newer = request("GET", f"{url}?since_ms={found.started_at_ms}").body["items"]
    assert {event["group_id"] for event in newer} == {0, 1}
    assert "started" not in [event["kind"] for event in newer]
    assert request("GET", f"{url}?group_id=999").body["items"] == []
    refused = request("GET", f"{url}?since_ms=-1")
    assert (refused.status, refused.body["field"]) == (422, "since_ms")


def test_restart_report__is_recorded_only_if_it_is_bounded_and_names_a_peer(
    cluster: Cluster,
) -> None:
    url = f"{cluster.url('lock-1')}/v1/raft/events"
    since_ms = request("GET", url).body["now_ms"]
    report = {"member": "lock-2", "boot_id": "b1", "by": "a script", "reason": "stuck"}
    for change, status in (
        ({"member": "lock-1"}, 404),
        ({"member": "queue-1"}, 404),
        ({"reason": "x" * (RESTART_REASON_CHARS_MAX + 1)}, 422),
        ({"caller": "another token"}, 422),
        ({}, 200),
    ):
        assert request("POST", url, report | change).status == status, change
    items = request("GET", f"{url}?since_ms={since_ms}&group_id=1").body["items"]
    [event] = [each for each in items if each["kind"] == "restart"]
    assert event.items() >= (report | {"caller": "127.0.0.1"}).items()
