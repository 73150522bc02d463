"""A group commit starts in the next loop iteration, or later if more proposals are likely."""

import asyncio

import pytest
from raft_world import GROUP, Process, Sink, specs
from waiting import run, until

from dss.consensus.cycle_scheduler import LINGER_FROM_SUBMISSIONS, LINGER_ITERATIONS
from dss.core.raft.messages import Configuration, Member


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
