"""A group commit starts at the end of a socket read only if that costs no batching."""

import asyncio
from itertools import count

import pytest
from raft_world import GROUP, Sink, run_with_hosts
from waiting import until

from dss.consensus.cycle_scheduler import SHORT_READ_BYTES


class Clients:
    """Submits commands to the leader from within socket reads."""

    def __init__(self, world):
        self.leader, self.sink, self._ids = world.leader, Sink(), count(1)
        self._submitted = 0

    @property
    def entries(self):
        return self.leader.host.engine.groups[GROUP].raft.last_index

    def submit(self):
        self._submitted += 1
        self.leader.submit(self.sink, next(self._ids))

    def read(self, connection, messages=1, size=100):
        """Return True if the read's commands have reached the log when the read ends."""
        before = self.entries
        self.leader.host.run_read(
            connection, lambda _: [self.submit() for _ in range(messages)], bytes(size)
        )
        return self.entries > before

    async def finish(self):
        await until(lambda: len(self.sink.responses) == self._submitted)
        assert set(self.sink.statuses.values()) <= {200}
        while self.leader.host.engine.pending:  # noqa: ASYNC110
            await asyncio.sleep(0)


def with_one_writer(scenario):
    """Run `scenario` after a write from connection 1."""

    async def prepare(world):
        clients = Clients(world)
        await clients.finish()
        assert not clients.read(1)
        await clients.finish()
        await scenario(clients)
        await clients.finish()

    run_with_hosts(prepare)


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
