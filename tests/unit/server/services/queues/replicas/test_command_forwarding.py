"""A queue node without a replica forwards commands to the partition's replicas."""

from types import SimpleNamespace

import pytest

from dss.server.core.metadata.commands import Partition, Replica
from dss.server.core.queues.commands import Message, Send
from dss.server.services.queues.replicas.forwarding import COMMAND, Forwarder
from helpers.waiting import run


@pytest.mark.parametrize(("working", "failures"), [("a", 0), ("b", 1), ("c", 2)])
def test_replicas_lack_a_quorum__retries_find_a_working_one_and_stay_there(working, failures):
    async def call(node, *_):
        return COMMAND.response.encode((200 if node == working else 503, {}))

    table = [Partition(tuple(Replica(node, "disk") for node in "abc"))]
    view = SimpleNamespace(table=table, queue_nodes="abcd")
    forwarder = Forwarder(None, SimpleNamespace(call=call, peer=str), view, "d", ())
    statuses = [run(forwarder.forward(0, Send("q", 1, (Message(b"m"),))))[0] for _ in range(5)]
    assert statuses == [503] * failures + [200] * (5 - failures)
