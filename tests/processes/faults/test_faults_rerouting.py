"""The SDK leaves a node that is cut off from a leader, even if that node is not isolated."""

import json
import signal
from contextlib import contextmanager

import pytest

from dss.client import sync
from dss.client.transport.discovery import Nodes
from helpers.processes.dss_up import dss, request
from helpers.processes.fault_proxy import DROP, FaultProxy
from helpers.processes.nodes import NodeProcesses

pytestmark = pytest.mark.faults


@contextmanager
def running(folder, counts):
    nodes, proxy = NodeProcesses(folder, counts, {"PARTITIONS": "4"}), FaultProxy()
    try:
        nodes.route_peers(nodes.all_names(), proxy.listen)
        nodes.start()
        nodes.lock_leader()
        yield nodes, proxy
    finally:
        nodes.stop()
        proxy.stop()


def await_status(nodes, **expected):
    def matches():
        summary = json.loads(dss("status", "--json", "--endpoints", nodes.endpoints()).stdout)
        print(summary["problems"], {field: summary[field] for field in expected})
        return all(summary[field] == value for field, value in expected.items())

    nodes.until(matches, f"dss status shows {expected}")


def cut(nodes, proxy, links, *, one_way):
    await_status(nodes, failed_links=[])
    proxy.change(links if one_way else links + [link[::-1] for link in links], DROP)
    await_status(nodes, failed_links=sorted(map(sorted, links)))


@pytest.mark.parametrize("one_way", [False, True])
def test_no_lock_node_reaches_all_others__locks_work_from_every_node(
    tmp_path, monkeypatch, one_way
):
    monkeypatch.setattr(Nodes, "locks", lambda self: self.newest("lock"))  # Stay on a follower.
    with running(tmp_path, (5, 0, 0)) as (nodes, proxy):
        a, b, c, d, e = nodes.names("lock")
        cut(nodes, proxy, [(a, b), (c, d), (e, a)], one_way=one_way)
        for url in nodes.urls("lock"):
            with sync.connect(url) as client, client.lock("x") as held:
                held.check()


@pytest.mark.parametrize("one_way", [False, True])
def test_queue_node_cut_from_two_peers_and_the_lock_node__every_queue_works(tmp_path, one_way):
    with running(tmp_path, (1, 4, 0)) as (nodes, proxy):
        rows = request("GET", nodes.url("queue-1") + "/v1/partitions").body["items"]
        near, *others = rows[0]["replicas"]
        with sync.connect(nodes.url(near)) as client:
            for n in range(4):
                client.queue(f"q{n}").create()
            client.queue("wide").create(partitions=4)
            for n in range(40):
                client.queue("wide").send(n, key=str(n))
            cut(nodes, proxy, [(near, other) for other in (*others, "lock-1")], one_way=one_way)
            client.queue("q4").create()
            for n in range(5):
                client.queue(f"q{n}").send(n)
        with sync.connect(nodes.url(near)) as client:
            for n in range(5):
                queue = client.queue(f"q{n}")
                [message] = nodes.until(lambda queue=queue: queue.receive(wait=1), f"q{n} delivers")
                queue.ack(message)
            received = set()

            def is_drained():
                for message in client.queue("wide").receive(wait=1):
                    client.queue("wide").ack(message)
                    received.add(message.body)
                return len(received) == 40

            nodes.until(is_drained, "all partitions deliver", 60)


def test_nodes_are_paused__status_names_them_and_what_is_unavailable(tmp_path):
    with running(tmp_path, (3, 3, 2)) as (nodes, _):
        await_status(nodes, problems=[], failed_nodes=[], unavailable=[])
        nodes.send(first := ["cache-1", "lock-1", "queue-1"], signal.SIGSTOP)
        await_status(nodes, failed_nodes=first, failed_links=[], unavailable=[])
        nodes.send(["cache-2", "lock-2", "queue-2"], signal.SIGSTOP)
        await_status(
            nodes, unavailable=["locks", "queues", "cache"], unavailable_partitions=[0, 1, 2, 3]
        )
