"""On throttled links, bulk data causes no election, times nothing out and is sent once."""

from itertools import combinations

import pytest

from dss.base.errors import Indeterminate
from dss.server.core.queues.commands import Message, Send
from dss.server.node.raft_role import QUIESCE_AFTER
from dss.server.transport.rpc import stall_timeout
from simulation.cache import availability
from simulation.moving.world import Setup
from simulation.queueing.users import PLAIN
from simulation.scripted.probes import Probe
from simulation.scripted.queues import LARGE_BYTES, QueueCluster
from simulation.scripted.run import production_plan
from simulation.sequences.events import parse
from simulation.sequences.state import State
from simulation.wire import BYTES_PER_MS, Wire

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("killed_tasks")]


@pytest.fixture
def written(monkeypatch):
    """The size of each write to a throttled link."""
    sizes, transmit = [], Wire.transmit

    def count(self, data, now_ms):
        sizes.append(len(data))
        return transmit(self, data, now_ms)

    monkeypatch.setattr(Wire, "transmit", count)
    return sizes


class Trio(QueueCluster):
    """Three idle queue nodes, with two partitions and only throttled links."""

    def __init__(self, *, log_bytes=10**8):
        state = State.of(queue=3)
        plan = production_plan(1, state, (), quiesce_after=QUIESCE_AFTER)
        plan.workloads, plan.clients, plan.chunk_bytes = ("queues",) * 2, 0, 500_000
        plan.log_budget_bytes, plan.snapshot_every_entries = log_bytes, 10**6
        plan.segment_bytes = plan.queues.file_bytes = plan.queues.chunk_bytes = 4_000_000
        super().__init__(1, setup=Setup(plan, 3, 3))
        self.bootstrap(state)
        for one, other in combinations(self.nodes, 2):
            self.do(f"throttle {one} {other}", 4_000)
        self.gid = self.first_gid
        [self.leader] = self.leaders(self.gid)
        self.follower = next(node for node in self.nodes.values() if node is not self.leader)

    def do(self, event, then_ms):
        self.inject(*parse(event))
        self._sleep(then_ms)

    def send(self, node, *sizes):
        """Send messages through a node, and return the client that gets the response."""
        bodies = (self._load(self.gid).next_body().ljust(size) for size in sizes)
        client = Probe(node, self.gid, lambda: Send(PLAIN, 1, tuple(map(Message, bodies))))
        client.poll()
        return client


def test_large_messages_through_every_node__cause_no_election():
    trio = Trio()
    before = trio.elections
    for name in trio.nodes:
        trio.do(f"overload {name}", 6_000)
    assert trio.elections == before


def test_forwarded_batch_takes_longer_than_its_deadline__succeeds():
    trio = Trio()
    client = trio.send(trio.follower, *[1_000_000] * 3)
    trio._sleep(60_000)
    assert client.succeeded


@pytest.mark.parametrize("source", ["log", "snapshot"])
def test_returning_replica__gets_its_backlog_once(source, written, caplog):
    trio = Trio(log_bytes=10**8 if source == "log" else 10_000)
    away = trio.follower
    trio.do(f"kill {away.node_id}", 1_000)
    trio.send(trio.leader, LARGE_BYTES)
    trio._sleep(20_000)
    written.clear()
    index = trio.leader.raft(trio.gid).commit_index
    trio.do(f"start {away.node_id}", 1_000)
    trio.wait_for(lambda: away.raft(trio.gid).applied_index >= index, "no catch-up")
    trio._sleep(3_000)
    assert bool(away.engine.snapshotter.installed) == (source != "log")
    assert LARGE_BYTES < sum(written) < 1.5 * LARGE_BYTES
    assert "no replica supplied" not in caplog.text


def test_links_fail_during_a_payload_fetch__no_damage_is_reported(caplog):
    trio = Trio(log_bytes=10_000)
    away = trio.follower
    trio.do(f"kill {away.node_id}", 1_000)
    trio.send(trio.leader, LARGE_BYTES)
    trio._sleep(20_000)
    trio.do(f"start {away.node_id}", 0)
    trio.wait_for(lambda: away.engine.payloads.reader._requests, "no fetch")
    for name in sorted(trio.nodes.keys() - {away.node_id}):
        trio.do(f"cut {name} {away.node_id}", 0)
    trio._sleep(8_000)
    assert "did not respond" in caplog.text
    assert "purge" not in caplog.text


@pytest.mark.parametrize("responds", [True, False])
def test_large_call__times_out_only_once_its_bytes_stop(responds):
    trio, body = Trio(), bytes(3_000 * BYTES_PER_MS)
    links, callee = trio.follower.links, trio.leader.node_id
    trio.leader.links.on_call("mirror", lambda peer, body, reply: responds and reply(200, body))

    async def call():
        async with stall_timeout(links, callee, 1.5):
            return await links.call(callee, "mirror", body, 1_000)

    task = trio.follower.loop.create_task(call())
    trio._sleep(3_000)
    assert not task.done()
    trio._sleep(5_000)
    assert task.result() == body if responds else isinstance(task.exception(), Indeterminate)


def test_idle_nodes__exchange_few_packets(written):
    trio = Trio()
    written.clear()
    trio._sleep(10_000)
    assert len(written) / 10 / 6 < 13, "packets per second and direction"


@pytest.mark.parametrize(("writer", "reader"), [("cache-1", "cache-2"), ("cache-2", "cache-1")])
def test_large_cache_value__is_read_and_not_retransmitted(writer, reader, written, monkeypatch):
    results, size = [], availability.LARGE_BYTES

    def write_then_read(self, _name):
        self._request(writer, "0", results.append, is_write=True, size=size)
        self._cluster.advance(5_000)
        written.clear()
        self._request(reader, "0", results.append, is_write=False)
        self._cluster.advance(8_000)

    monkeypatch.setattr(availability.Run, "_use_a_key", lambda self: None)
    monkeypatch.setattr(availability.Run, "_overload", write_then_read)
    availability.simulate(4, parse("throttle cache-1 cache-2; overload cache-1 +0ms"))
    assert len(results[1].value) == size
    assert sum(written) < 1.5 * size
