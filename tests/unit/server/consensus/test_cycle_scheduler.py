"""A group commit starts in the next loop iteration, or later if more proposals are likely.

Slow iterations must not delay its heartbeats.
"""

import asyncio
import math
from concurrent.futures import Future
from functools import partial
from itertools import pairwise
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from dss.server.consensus.cycle_scheduler import LINGER_FROM_SUBMISSIONS, LINGER_ITERATIONS
from dss.server.consensus.sync_policy import SyncPolicy
from dss.server.core.raft.messages import AppendRequest, Configuration, Heartbeat, Member
from dss.server.services.admission.control import AdmissionControl
from dss.server.services.admission.flows import Flow, Job
from helpers.in_process.raft_nodes import GROUP, SETTINGS, Process, Sink, run_with_hosts, specs
from helpers.waiting import run, until


class Clients:
    """Submits commands to the leader."""

    def __init__(self, leader):
        self.leader, self.sink = leader, Sink()
        self._submitted = 0

    @property
    def entries(self):
        return self.leader.host.engine.groups[GROUP].raft.last_index

    def submit(self):
        self._submitted += 1
        self.leader.submit(self.sink, self._submitted)

    async def append(self, commands=1):
        """Submit commands, and return the loop iterations that pass until they are in the log."""
        before, iterations = self.entries, 0
        for _ in range(commands):
            self.submit()
        while self.entries == before:
            await asyncio.sleep(0)
            iterations += 1
        return iterations

    async def finish(self):
        await until(lambda: len(self.sink.responses) == self._submitted)
        assert set(self.sink.statuses.values()) <= {200}
        await until(lambda: not self.leader.host.engine.pending)


def with_one_writer(scenario):
    """Run `scenario` after one write. The only voter cannot be deposed."""

    async def prepare():
        node = Process("n1", specs("n1"))
        await node.start(Configuration((Member("n1", "inc-n1"),)))
        await until(lambda: node.host.is_leader(GROUP))
        clients = Clients(node)
        await clients.finish()
        clients.submit()
        await clients.finish()
        await scenario(clients)
        await clients.finish()
        await node.stop()

    run(prepare())


def test_commands_of_one_iteration__share_one_entry_in_the_next():
    async def scenario(clients):
        before = clients.entries
        assert await clients.append(20) == 1
        await clients.finish()
        assert clients.entries == before + 1

    with_one_writer(scenario)


@pytest.mark.parametrize(
    ("completed", "delay"),
    [(LINGER_FROM_SUBMISSIONS - 1, 0), (LINGER_FROM_SUBMISSIONS, LINGER_ITERATIONS)],
)
def test_many_requests_have_just_completed__commit_lingers(completed, delay):
    async def scenario(clients):
        await clients.append(completed)
        assert await clients.append() == 1 + delay

    with_one_writer(scenario)


def test_sync_runs_in_a_thread__next_command_waits_for_it():
    async def scenario(clients):
        clients.leader.host.sync_policy.threaded = True
        await clients.append()
        assert 2 not in clients.sink.statuses
        await clients.append()
        assert clients.sink.statuses[2] == 200

    with_one_writer(scenario)


@pytest.fixture
def advance(fake_clock, monkeypatch):
    """Return a function that lets time pass, as if the loop iteration were busy.

    The machine's speed has no effect. An executor thread does not make the clock follow real time,
    and a slow sync does not move the following ones to a thread.
    """
    monkeypatch.setattr(fake_clock, "loop_is_alone", lambda: True)
    monkeypatch.setattr(SyncPolicy, "record", lambda *_: None)
    return partial(fake_clock.advance, virtual=True)


@pytest.mark.parametrize("is_threaded", [False, True])
@pytest.mark.parametrize("commands", [0, 1, 2 * LINGER_FROM_SUBMISSIONS])
@pytest.mark.parametrize("iteration_s", [0.021, 0.025, 0.03])
def test_loop_iterations_are_slow__followers_hear_from_the_leader_within_three(
    iteration_s, commands, is_threaded, advance, monkeypatch
):
    async def scenario(world):
        clients, host = Clients(world.leader), world.leader.host
        host.sync_policy.threaded = is_threaded
        sent_in, buffer = {follower.name: [0] for follower in world.followers}, host.links.buffer

        def record(peer, message):
            if isinstance(message, AppendRequest | Heartbeat):
                sent_in[peer].append(iteration)
            buffer(peer, message)

        def run_at_once(executor, function):
            """Do a thread's work in no time, so that the clock stays virtual."""
            done = Future()
            done.set_result(function())
            return asyncio.wrap_future(done)

        iteration = 0
        monkeypatch.setattr(host.loop, "run_in_executor", run_at_once)
        monkeypatch.setattr(host.links, "buffer", record)
        while (iteration := iteration + 1) <= 30:
            for _ in range(commands):
                clients.submit()
            advance(iteration_s)
            await asyncio.sleep(0)
        for iterations in sent_in.values():
            assert max(b - a for a, b in pairwise([*iterations[2:], iteration])) <= 3
        await clients.finish()

    run_with_hosts(scenario)


def record_sends(host, monkeypatch):
    """Return a list that gets the time of each message to a peer."""
    sent_ms, buffer = [], host.links.buffer

    def record(peer, message):
        sent_ms.append(host.now_ms())
        buffer(peer, message)

    monkeypatch.setattr(host.links, "buffer", record)
    return sent_ms


@pytest.mark.parametrize("is_quiescent", [False, True])
@pytest.mark.parametrize("connections", [1, 100])
def test_node_queues_and_sheds_requests_for_longer_than_an_election__heartbeats_continue(
    connections, is_quiescent, advance, monkeypatch
):
    monkeypatch.setattr(
        "helpers.in_process.raft_nodes.SETTINGS", replace(SETTINGS, quiesce_after=2 * is_quiescent)
    )

    async def scenario(world):
        host, admission, refusals = world.leader.host, AdmissionControl(), []
        await until(lambda: host.engine.groups[GROUP].raft.quiescent == is_quiescent)
        admission.send_heartbeats = host.send_overdue_heartbeats
        flows = [Flow(Mock(is_closing=lambda: False)) for _ in range(connections)]

        def refuse(job, refusal):
            refusals.append(refusal)
            advance(0.00007)

        began_ms, sent_ms = host.now_ms(), record_sends(host, monkeypatch)
        for number in range(1_000):
            admission.enqueue(Job(flows[number % connections], 1, 10, refuse))
            advance(0.00007)
        while any(flow.jobs for flow in flows):
            admission._shed(math.inf)
        for _ in range(1_000):
            admission.sheds_arrival()
            advance(0.00007)
        gaps_ms = [b - a for a, b in pairwise([began_ms, *sent_ms, host.now_ms()])]
        assert len(refusals) == 1_000
        assert max(gaps_ms) < 0.6 * SETTINGS.election_min_ms

    run_with_hosts(scenario)


@pytest.mark.parametrize("is_hung", [False, True])
def test_loop_has_not_seen_the_end_of_a_sync__only_a_hung_disk_silences_the_leader(
    is_hung, advance, monkeypatch
):
    monkeypatch.setattr(
        "helpers.in_process.raft_nodes.SETTINGS", replace(SETTINGS, quiesce_after=1_000)
    )

    async def scenario(world):
        host, synced = world.leader.host, asyncio.get_running_loop().create_future()
        host.sync_policy.threaded = True
        with monkeypatch.context() as patch:
            patch.setattr(host.loop, "run_in_executor", lambda *_: synced)
            await Clients(world.leader).append()
        host.engine.wal.sync_started_ns = int(is_hung)
        for _ in range(2):  # The first round outlasts the time for which any sync is tolerated.
            sent_ms = record_sends(host, monkeypatch)
            for _ in range(11):
                advance(0.01)
                host.send_overdue_heartbeats()
        assert bool(sent_ms) != is_hung
        host.engine.sync()
        synced.set_result(None)

    run_with_hosts(scenario)


def test_leader_was_paused_with_its_followers__overdue_heartbeats_do_not_depose_it(advance):
    async def scenario(world):
        host = world.leader.host
        advance(2 * SETTINGS.election_max_ms / 1_000)
        host.send_overdue_heartbeats()
        assert host.is_leader(GROUP)

    run_with_hosts(scenario)
