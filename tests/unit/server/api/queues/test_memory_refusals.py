"""A node without memory refuses new connections and queues, but can still be drained."""

import aiohttp
import pytest

from dss.base.errors import Overloaded
from dss.base.limits import MIB
from dss.server.api.http_server import connections
from dss.server.core.queues import sizes
from dss.server.core.queues.commands import Message, QueueSettings
from dss.server.observe.resources import Resources
from helpers.in_process.queue_servers import run_with_queue_servers
from helpers.waiting import until


@pytest.mark.parametrize(("resident_mib", "count"), [(100, 16), (500, 2)])
def test_connections_fill_their_budget__only_short_requests_pass(resident_mib, count, monkeypatch):
    resources = Resources(512 * MIB, resident=resident_mib * MIB)
    monkeypatch.setattr(connections, "Resources", lambda _: resources)
    monkeypatch.setattr(connections, "CONNECTION_BYTES", 16 * MIB)

    async def scenario(setting):
        await setting.services[0].put("jobs", QueueSettings())
        await setting.services[0].send("jobs", [Message(b"1")])
        streams = [await setting.stream() for _ in range(count)]
        with pytest.raises(aiohttp.WSServerHandshakeError, match="429"):
            await setting.stream()
        _, refusal = await setting.post("jobs/receive", {"wait_ms": 1_000})
        assert "the memory for connections is full" in refusal["detail"]
        (message,) = (await streams[0].one("receive", queue="jobs"))[1]["messages"]
        assert (await setting.post("jobs/ack", {"receipt": message["receipt"]}))[0] == 200
        await streams[0].ws.close()

        async def accepts_a_poll():
            return (await setting.post("jobs/receive", {}))[0] == 200

        await until(accepts_a_poll)

    run_with_queue_servers(scenario, partitions=1)


def test_queues_take_half_of_the_capacity__a_new_one_needs_a_deletion(monkeypatch):
    monkeypatch.setattr(sizes, "QUEUE_BYTES", 2_000 * MIB)

    async def scenario(setting):
        service = setting.services[0]
        await service.put("jobs", QueueSettings())
        await until(lambda: service.capacity.own().queues_bytes)
        with pytest.raises(Overloaded, match="the memory for queues is full"):
            await service.put("mails", QueueSettings())
        await service.put("jobs", QueueSettings(paused=True))
        await service.delete("jobs")
        await until(lambda: not any(each.queues_bytes for each in service.capacity.reports()))
        await service.put("mails", QueueSettings())

    run_with_queue_servers(scenario, partitions=1)
