"""Real nodes whose disks, processes or networks fail: what they do, and what they report."""

import asyncio
import contextlib
import itertools
import json
import signal
import socket
import threading
import time

import aiohttp
import pytest

from dss.server.api.http_server.disk_watchdog import DISK_EXIT_MS
from dss.server.api.queues.stream import PATH
from dss.server.common.node_problems import MESSAGES
from dss.server.services.queues.replicas.leadership import INTERVAL_S
from helpers.clients.raw_stream import RawStream
from helpers.processes.dss_up import dss, request
from helpers.processes.fault_proxy import PASS, FaultProxy
from helpers.processes.nodes import NodeProcesses
from tools.cluster.host_faults import SUPPORTED

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not SUPPORTED, reason="needs Linux and cc")]


class Nodes(NodeProcesses):
    def get(self, name, path):
        return request("GET", self.url(name) + path, timeout=5)

    def write(self, name, timeout=20):
        return request("POST", f"{self.url(name)}/v1/sessions", {}, timeout=timeout).status

    def groups(self, name):
        return self.get(name, "/v1/raft/status").body["groups"]

    def led(self, name):
        return [group["group_id"] for group in self.groups(name) if group["role"] == "leader"]

    def problems(self, *names):
        endpoints = ",".join(map(self.url, names))
        return json.loads(dss("status", "--json", "--endpoints", endpoints).stdout)["problems"]

    def causes(self, name):
        return list(self.get(name, "/v1/raft/status").body.get("problems", ()))

    def check_gives_way(self, name, cause):
        self.until(lambda: cause in self.causes(name) and not self.led(name), "a handover", 60)
        others = [other for other in self.names("lock") if other != name]
        report = f"{name}: {MESSAGES[cause]}"
        self.until(lambda: report in self.problems(*others), "status names the node")

    def set_disks(self, **faults):
        for name in self.all_names():
            self.host(name).set(**faults)

    def leader_first(self):
        self.until(lambda: self.write("lock-1") == 201, "the lock nodes commit")
        self.until(lambda: all(one["leader"] for one in self.groups("lock-1")), "both have leaders")
        return sorted(self.names("lock"), key=lambda name: 1 not in self.led(name))


@pytest.fixture
def start(tmp_path):
    with contextlib.ExitStack() as stack:

        def start_nodes(counts, proxy=None, **env):
            nodes = Nodes(tmp_path, counts, env)
            nodes.set_disks()
            if proxy is not None:
                nodes.route_peers(nodes.all_names(), proxy.listen)
            stack.callback(nodes.stop)
            nodes.start()
            return nodes

        yield start_nodes


@contextlib.contextmanager
def stalling(nodes, name, pause_s):
    done = threading.Event()

    def stall():
        while not done.wait(pause_s / 10):
            nodes.send([name], signal.SIGSTOP)
            time.sleep(pause_s)
            nodes.send([name], signal.SIGCONT)

    (thread := threading.Thread(target=stall)).start()
    try:
        yield
    finally:
        done.set()
        thread.join()


@pytest.mark.parametrize("pause_s", [0.25, 0.85])
def test_process_keeps_stalling__it_hands_over_and_is_named_until_it_recovers(start, pause_s):
    # With these timeouts, no pause causes an election.
    nodes = start((3, 0, 0), ELECTION_MIN_MS="2000", ELECTION_MAX_MS="4000")
    bad, *_ = nodes.leader_first()
    with stalling(nodes, bad, pause_s):
        nodes.check_gives_way(bad, "process_slow")
    nodes.until(lambda: "process_slow" not in nodes.causes(bad), "the report ends", 60)


@pytest.mark.parametrize("fault", ["hung disk", "paused"])
@pytest.mark.parametrize("protocol", ["stream", "http"])
def test_client_leaves_a_node_that_froze_during_its_receive__the_lease_is_not_renewed(
    start, protocol, fault
):
    lease_s, frozen_s = 12, 8

    async def receive_and_leave():
        args = {"visibility_ms": lease_s * 1_000}
        async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(ssl=False)) as http:
            if protocol == "stream":
                stream = RawStream(await http.ws_connect(nodes.url(bad) + PATH))
                await stream.send(("receive", {"queue": "jobs", **args}))
            else:
                posting = http.post(f"{nodes.url(bad)}/v1/queues/jobs/receive", json=args)
                waiting = asyncio.ensure_future(posting)
            await asyncio.to_thread(nodes.until, is_leased, "the leader leases the message")
            if fault == "paused":
                nodes.send([bad], signal.SIGSTOP)
            else:
                nodes.host(bad).set(disk_hung=True)
            await asyncio.sleep(1)
            if protocol == "stream":
                with contextlib.suppress(ConnectionError):
                    await stream.ws.ping()  # The node reads this before it sees the disconnect.
            else:
                waiting.cancel()

    def is_leased():
        return nodes.get(leader, "/v1/queues/jobs/stats").body["leased"]

    with contextlib.ExitStack() as stack:
        stack.callback((proxy := FaultProxy()).stop)
        nodes = start((1, 3, 0), proxy, PARTITIONS="1")
        nodes.until(lambda: any(map(nodes.led, nodes.names("queue"))), "there is a leader")
        bad, _, leader = sorted(nodes.names("queue"), key=nodes.led)
        url = f"{nodes.url(leader)}/v1/queues/jobs"
        assert request("PUT", url, {}).status == 201
        assert request("POST", f"{url}/messages", {"body": 1}).status == 201
        proxy.change([(leader, bad)], PASS, delay_ms=500)  # The response arrives during the freeze.
        asyncio.run(receive_and_leave())
        proxy.change([(leader, bad)], PASS)
        time.sleep(frozen_s - 1)
        nodes.host(bad).set()
        nodes.send([bad], signal.SIGCONT)
        # The wait outlasts the lease, even after a leader change, but not a renewed lease.
        response = request("POST", f"{url}/receive", {"wait_ms": (lease_s - 1) * 1_000}, timeout=30)
        deliveries = [message["deliveries"] for message in response.body["messages"]]
        assert deliveries == [2], nodes.report()


def test_distant_node__leads_nothing_until_it_is_near_again(start):
    with contextlib.ExitStack() as stack:
        stack.callback((proxy := FaultProxy()).stop)
        nodes, far = start((1, 3, 0), proxy, PARTITIONS="3"), "queue-3"
        nodes.until(lambda: nodes.led(far), "the node leads a partition")
        links = [pair for pair in itertools.permutations(nodes.names("queue"), 2) if far in pair]
        proxy.change(links, PASS, delay_ms=60)
        nodes.check_gives_way(far, "network_slow")
        won = [group["elections"]["won"] for group in nodes.groups(far)]
        time.sleep(INTERVAL_S + 1)
        assert [group["elections"]["won"] for group in nodes.groups(far)] == won
        proxy.change(links, PASS)
        nodes.until(lambda: nodes.led(far), "the balancer hands back", 120)


def test_full_queue_node__keeps_serving_and_replaces_a_lost_node_once_it_has_space(start):
    nodes, bad = start((1, 3, 0), PARTITIONS="3", SNAPSHOT_EVERY_ENTRIES="20"), "queue-3"
    url, sent = f"{nodes.url(bad)}/v1/queues/jobs", []

    def send():
        message = {"body": [len(sent), "x" * 30_000], "dedup_id": str(len(sent))}
        return request("POST", f"{url}/messages", message).status

    def send_many():
        for _ in range(60):
            nodes.until(lambda: send() in (200, 201), "a send succeeds")
            sent.append(len(sent))

    assert request("PUT", url, {"partitions": 3}).status == 201
    nodes.until(lambda: nodes.led(bad), "the node leads a partition")
    nodes.host(bad).set(disk_full=True)
    send_many()
    nodes.check_gives_way(bad, "disk_full")
    nodes.restart(bad)
    nodes.wait_ready()
    send_many()
    assert request("PATCH", url, {"max_length": len(sent)}).status == 200
    assert send() == 429, "the limit is not checked against the stale replicas"
    assert request("PATCH", url, {"max_length": 1_000}).status == 200
    received = set()

    def receive():
        response = request("POST", f"{url}/receive", {"max": 10})
        received.update(one["body"][0] for one in response.body.get("messages", ()))
        return sorted(received)

    nodes.until(receive, "the full node delivers")
    nodes.kill("queue-2")
    nodes.until(lambda: send() in (429, 503), "one disk is no quorum")
    nodes.host(bad).set()
    send_many()
    nodes.until(lambda: receive() == sent, "every message is delivered", 60)


def test_full_lock_node__gives_way_unless_the_quorum_needs_it(start):
    nodes = start((3, 1, 0), PARTITIONS="1", SNAPSHOT_EVERY_ENTRIES="20")
    for bad, good in itertools.pairwise(["lock-1", "lock-2", "lock-3", "lock-1"]):
        nodes.set_disks()
        nodes.wait_ready()
        logged = len(nodes.logs[bad])
        nodes.host(bad).set(disk_full=True)
        nodes.check_gives_way(bad, "disk_full")
        assert nodes.write(bad) == 503
        for _ in range(30):
            nodes.until(lambda good=good: nodes.write(good) == 201, "the other nodes commit")
        url = f"{nodes.url('queue-1')}/v1/queues/{bad}"
        assert request("PUT", url, {}).status == 201
        assert request("POST", f"{url}/messages", {"body": 1}).status == 201
        assert not any(
            "link to lock" in line and "is down" in line for line in nodes.logs[bad][logged:]
        )
    nodes.restart(bad)
    nodes.until(lambda: "full" in str(nodes.get(bad, "/readyz").body), "it starts while full")
    nodes.host(bad).set()
    nodes.kill(good)
    nodes.until(lambda: nodes.write(bad) == 201, "the node catches up")
    nodes.set_disks(disk_full=True)
    for _ in range(60):
        nodes.until(lambda: nodes.write(bad) == 201, "the nodes use the rest of their logs")


@pytest.mark.smoke(first_only=True)
@pytest.mark.parametrize("usual_ms", [0, 20], ids=["on the event loop", "in a thread"])
def test_hung_disk__the_node_gives_way_then_recovers_or_exits(start, usual_ms):
    nodes = start((3, 0, 0))
    nodes.set_disks(sync_delay_ms=usual_ms)
    bad, good, _ = nodes.leader_first()
    for _ in range(2 * usual_ms):
        nodes.write(bad)

    with socket.create_connection(("127.0.0.1", nodes.port(bad)), timeout=20) as idle:
        nodes.get(bad, "/healthz")  # The node has now accepted the earlier connection too.
        nodes.host(bad).set(disk_hung=True)
        assert nodes.write(bad) in (0, 503, 504)
        nodes.until(lambda: nodes.get(bad, "/readyz").status == 503, "the node is not ready")
        if nodes.get(bad, "/healthz").status != 200:
            assert not usual_ms, "a sync in a thread leaves the event loop running"
            idle.setblocking(False)
            assert idle.recv(1) == b"", "the watchdog disconnects the clients"
    assert nodes.write(bad) == 503
    nodes.until(lambda: nodes.write(good) == 201, "the other nodes commit")
    assert b'dss_node_problem{cause="disk_stalled"} 1' in nodes.get(bad, "/metrics").body
    assert f"{bad}: {MESSAGES['disk_stalled']}" in nodes.problems(bad, good)
    doctor = dss("doctor", "--endpoints", f"{nodes.url(bad)},{nodes.url(good)}")
    assert doctor.returncode == 1
    assert f"{bad}: " in doctor.stdout
    assert "stalled" in doctor.stdout

    nodes.host(bad).set()
    nodes.until(lambda: nodes.write(bad) == 201, "the node serves again")
    if not usual_ms:
        nodes.restart(bad)  # The stall has moved its syncs to a thread.
        nodes.wait_ready()
    nodes.host(bad).set(disk_hung=True)
    nodes.write(good)
    nodes.until(lambda: nodes.get(bad, "/readyz").status == 503, "the stall is detected")
    nodes.send([bad], signal.SIGTERM)  # A graceful shutdown must not wait for the disk forever.
    assert nodes.wait_for_exit(bad, 2 * DISK_EXIT_MS / 1_000) == 1
    assert any("exits after 30 s: its disk is stalled" in line for line in nodes.logs[bad])


def test_slow_disk__the_node_leads_nothing_until_it_recovers(start):
    nodes = start((1, 3, 0), PARTITIONS="6")
    bad = "queue-1"
    nodes.until(lambda: nodes.led(bad), "the node leads a partition")
    nodes.host(bad).set(sync_delay_ms=300)
    nodes.until(lambda: not nodes.led(bad), "the idle node hands over", 30)

    def is_reported():
        view = nodes.get("lock-1", "/v1/cluster").body["nodes"]
        return any(one["id"] == bad and "disk_slow" in one.get("problems", ()) for one in view)

    # The node can lose its leaderships before its disk monitor has reached a verdict.
    nodes.until(is_reported, "the lock node learns of the slow disk", 10)
    assert f"{bad}: {MESSAGES['disk_slow']}" in nodes.problems("lock-1")
    won = [group["elections"]["won"] for group in nodes.groups(bad)]
    time.sleep(INTERVAL_S + 1)
    assert [group["elections"]["won"] for group in nodes.groups(bad)] == won
    assert nodes.get(bad, "/readyz").status == 200
    nodes.host(bad).set()
    nodes.until(lambda: nodes.led(bad), "the balancer hands back", 90)


@pytest.mark.faults
@pytest.mark.parametrize("locks", [1, 3])
def test_all_disks_slow_or_hung__no_node_gives_way(start, locks):
    nodes = start((locks, 0, 0))
    leader, *_ = names = nodes.leader_first()
    terms = [group["term"] for group in nodes.groups(leader)]
    for delay_ms in (200, 1_500):
        nodes.set_disks(sync_delay_ms=delay_ms)
        assert [nodes.write(leader) for _ in range(5)] == [201] * 5
        assert nodes.all_ready()
    assert [group["term"] for group in nodes.groups(leader)] == terms
    nodes.set_disks(disk_hung=True)
    assert nodes.write(leader, timeout=DISK_EXIT_MS / 1_000 + 3) != 201
    assert nodes.all_ready()
    assert f"{leader}: {MESSAGES['disk_stalled']}" in nodes.problems(leader)
    assert not [line for name in names for line in nodes.logs[name] if "gives way" in line]


@pytest.mark.parametrize("fault", ["frozen", "hung disk"])
def test_bad_replica__nodes_without_a_replica_forward_to_another(start, fault):
    nodes = start((1, 4, 0), PARTITIONS="8")
    urls = [f"{nodes.url(name)}/v1/queues/jobs" for name in nodes.names("queue")[1:]]
    assert request("PUT", urls[0], {"partitions": 8}).status == 201
    if fault == "frozen":
        nodes.send(["queue-1"], signal.SIGSTOP)
    else:
        nodes.host("queue-1").set(disk_hung=True)

    def reaches_all_partitions():
        return all(
            request("POST", f"{url}/messages", {"body": 1, "key": str(key)}, timeout=2).status
            == 201
            for url, key in itertools.product(urls, range(24))
        )

    nodes.until(reaches_all_partitions, "every node reaches every partition", 20)
    assert any(line.startswith("queue-1: ") for line in nodes.problems("lock-1"))
