"""Receipts with secrets, through every API and between nodes of different releases."""

from itertools import islice

import pytest

from dss.base.ids import partition_group
from dss.client import connect
from dss.server.api.queues.stream import PATH
from dss.server.core.queues.receipts import SECRET_MIN, parse_id, parse_receipt
from dss.server.services.queues.receive.receipt_secrets import receipt_secrets
from helpers.clients.raw_stream import RawStream
from helpers.in_process.queue_servers import run_with_queue_servers


async def fill(setting, count):
    """Create the queue `q` with `count` messages in one partition. Return that Raft group."""
    stream = await setting.stream()
    await stream.one("queue.put", queue="q")
    messages = [{"body_json": b"1", "key": "k"}] * count
    _, sent = await stream.one("send", queue="q", messages=messages)
    return partition_group(parse_id(sent["results"][0]["id"])[0])


async def receive(setting, count=1, node=1):
    return (await setting.post("q/receive", {"max": count}, node))[1]["messages"]


def test_secrets__are_distinct_and_every_bit_varies():
    drawn = list(islice(receipt_secrets(), 2_000))
    assert len(set(drawn)) == len(drawn)
    assert all(SECRET_MIN <= one < 2**63 for one in drawn)
    assert all({one >> bit & 1 for one in drawn} == {0, 1} for bit in range(62))


@pytest.mark.parametrize("copies", [1, 3])
def test_another_consumer__cannot_settle_a_message_through_any_node(copies):
    async def scenario(setting):
        await fill(setting, 6)
        for node in (1, 2, 3):
            [mine], [other] = await receive(setting, 1, node), await receive(setting, 1, node)
            numbers = (mine["deliveries"], mine["token"], parse_receipt(other["receipt"])[2])
            guesses = {"receipts": [f"{mine['id']}-{number}" for number in numbers]}
            for op in ("extend", "nack", "reject", "release", "ack"):
                options = {"visibility_ms": 1} if op == "extend" else {}
                _, response = await setting.post(f"q/{op}", guesses | options, node)
                assert [one["code"] for one in response["results"]] == ["stale_receipt"] * 3
            for path in ("q", "q/messages", "q/stats", "q/consumers"):
                status, seen = await setting.get(path, node)
                assert status == 200
                assert str(parse_receipt(mine["receipt"])[2]) not in str(seen)
            assert await setting.post("q/ack", {"receipt": mine["receipt"]}, node % 3 + 1) == (
                200,
                {},
            )

    run_with_queue_servers(scenario, replication_factor=copies)


def test_client_that_does_not_read_secrets__gets_whole_receipts():
    async def scenario(setting):
        await fill(setting, 2)
        url, headers = setting.urls[0] + PATH, {"DSS-Answers": "brief"}
        stream = RawStream(await setting.http.ws_connect(url, headers=headers))
        _, response = await stream.one("receive", queue="q", max=2)
        receipts = [one["receipt"] for one in response["messages"]]
        assert await stream.one("ack", queue="q", receipts=receipts) == (200, {"done": 2})

    run_with_queue_servers(scenario)


def test_receipts__survive_a_leader_change(monkeypatch):
    async def scenario(setting):
        world, acks = setting.world, []
        number = await fill(setting, 60)
        group, apply = world.groups[number], world.apply

        def record(number, commands):
            acks.extend(name for one in commands if (name := type(one).__name__).startswith("Ack"))
            return apply(number, commands)

        monkeypatch.setattr(world, "apply", record)
        async with connect(setting.urls) as client:
            queue = client.queue("q")
            leased = await queue.receive(60)
            assert all(parse_receipt(one.receipt)[2] >= SECRET_MIN for one in leased)
            world.lead(number, next(name for name in group.machines if name != group.leader))
            await queue.ack(*leased)
        assert acks == ["AckReceiptRanges"]
        assert [machine.length("q") for machine in group.machines.values()] == [0, 0, 0]

    run_with_queue_servers(scenario)
