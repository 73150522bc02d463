"""A group commit starts at the end of a socket read only if that costs no batching."""

import pytest
from fake_transport import FakeTransport
from lock_fakes import ListSink
from raft_world import GROUP, Process, Sink, specs
from waiting import run, until

from dss.api.locks.stream import LockStream
from dss.consensus.cycle_scheduler import LINGER_FROM_SUBMISSIONS, SHORT_READ_BYTES
from dss.core.raft.messages import Configuration, Member
from dss.services.locks.service import LockService


class Clients:
    """Submits commands to the leader from within socket reads."""

    def __init__(self, leader):
        self.leader, self.sink = leader, Sink()
        self._submitted = 0

    @property
    def entries(self):
        return self.leader.host.engine.groups[GROUP].raft.last_index

    def submit(self):
        self._submitted += 1
        self.leader.submit(self.sink, self._submitted)

    def read(self, connection, messages=1, size=100):
        """Return True if the read's commands have reached the log when the read ends."""
        before = self.entries
        self.leader.links.run_read(
            connection, lambda _: [self.submit() for _ in range(messages)], bytes(size)
        )
        return self.entries > before

    async def finish(self):
        await until(lambda: len(self.sink.responses) == self._submitted)
        assert set(self.sink.statuses.values()) <= {200}
        await until(lambda: not self.leader.host.engine.pending)


def with_one_writer(scenario):
    """Run `scenario` after a write from connection 1. The only voter cannot be deposed."""

    async def prepare():
        node = Process("n1", specs("n1"))
        await node.start(Configuration((Member("n1", "inc-n1"),)))
        await until(lambda: node.host.is_leader(GROUP))
        clients = Clients(node)
        await clients.finish()
        assert not clients.read(1)
        await clients.finish()
        await scenario(clients)
        await clients.finish()
        await node.stop()

    run(prepare())


def test_only_writer__all_messages_of_its_read_share_an_immediate_commit():
    async def scenario(clients):
        before = clients.entries
        assert clients.read(1, messages=3)
        assert clients.entries == before + 1

    with_one_writer(scenario)


def test_burst_from_many_connections__costs_one_additional_entry():
    async def scenario(clients):
        before = clients.entries
        assert [clients.read(each) for each in range(1, 21)] == [True] + 19 * [False]
        await clients.finish()
        assert clients.entries == before + 2

    with_one_writer(scenario)


@pytest.mark.parametrize("cause", ["long read", "other connection", "write outside a read"])
def test_more_writes_are_likely__commit_waits_for_the_next_iteration(cause):
    async def scenario(clients):
        if cause == "other connection":
            clients.read(2)
        elif cause == "write outside a read":
            clients.submit()
        await clients.finish()
        assert not clients.read(1, size=SHORT_READ_BYTES + (cause == "long read"))

    with_one_writer(scenario)


def test_many_requests_have_just_completed__commit_lingers():
    async def scenario(clients):
        assert clients.read(1, messages=LINGER_FROM_SUBMISSIONS)
        assert not clients.read(1)

    with_one_writer(scenario)


def test_sync_runs_in_a_thread__next_read_waits_for_it():
    async def scenario(clients):
        clients.leader.host.sync_policy.threaded = True
        assert [clients.read(1), clients.read(1)] == [True, False]

    with_one_writer(scenario)


def test_lock_stream__passes_its_reads_to_the_scheduler():
    async def scenario(clients):
        host, connection = clients.leader.host, ListSink()
        LockStream(LockService(host, FakeTransport()), connection)
        assert connection.run_read == host.run_read

    with_one_writer(scenario)


def test_parser_raises__earlier_and_later_commands_are_committed():
    async def scenario(clients):
        def parse(_):
            clients.submit()
            raise ValueError("malformed")

        with pytest.raises(ValueError, match="malformed"):
            clients.leader.host.run_read(1, parse, b"")
        await clients.finish()
        clients.submit()

    with_one_writer(scenario)
