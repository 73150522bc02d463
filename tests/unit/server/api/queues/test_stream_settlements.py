"""Acks of different connections share a command, and each keeps its own outcome."""

import pytest

from dss.server.core.queues.commands import Message, QueueSettings
from helpers.in_process.queue_servers import run_with_queue_servers


@pytest.mark.parametrize(("queue", "expected"), [("jobs", [200, 409, 422, 200]), ("no", [404] * 4)])
def test_simultaneous_acks__take_one_log_entry(queue, expected):
    async def scenario(setting):
        await setting.services[0].put("jobs", QueueSettings())
        await setting.services[0].send("jobs", [Message(b"1")] * 2)
        first, second = (await setting.post("jobs/receive", {"max": 2}))[1]["messages"]
        receipts = [first["receipt"], "0-99-1", "nonsense", second["receipt"]]
        streams = {receipt: await setting.stream() for receipt in receipts}
        before = setting.entries()
        sent = [
            (stream, await stream.send(("ack", {"queue": queue, "receipt": receipt})))
            for receipt, stream in streams.items()
        ]
        assert [(await stream.take(ids))[0][0] for stream, ids in sent] == expected
        assert setting.entries() - before == (queue == "jobs")

    run_with_queue_servers(scenario, partitions=1)
