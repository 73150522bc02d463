"""A follower names the leader to the clients that request hints, once for each leader."""

import pytest

from dss.server.api.locks.stream import HINT_EVERY_MESSAGES, LockStream
from dss.server.services.locks.service import LockService
from helpers.clients.packed_commands import requests_of
from helpers.fakes.lock_dependencies import FakeConsensus, ListSink
from helpers.fakes.transport import FakeTransport
from helpers.waiting import run


@pytest.mark.parametrize(
    ("wants_hints", "leaders", "hinted"),
    [
        (True, ["lock-2", "lock-2", "lock-3"], ["lock-2", "lock-3"]),
        (True, ["lock-1", None, "lock-2"], ["lock-2"]),
        (False, ["lock-2"], []),
    ],
)
def test_leaders_seen_by_lock_1__each_other_node_is_hinted_once(wants_hints, leaders, hinted):
    async def scenario():
        consensus, sink = FakeConsensus(), ListSink()
        sink.wants_hints = wants_hints
        stream = LockStream(LockService(consensus, FakeTransport()), sink)
        for leader in leaders:
            consensus.leader = leader
            for _ in range(HINT_EVERY_MESSAGES):
                stream.submit(requests_of([[1, "unknown", {}]]), None)
        assert sink.pushed == [{"event": "leader_hint", "leader": leader} for leader in hinted]

    run(scenario())
