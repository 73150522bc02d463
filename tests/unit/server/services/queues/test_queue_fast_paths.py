"""The fast paths for batches give the same results as the general paths."""

import asyncio
import random

import msgspec
import pytest

from dss.client import NewMessage, connect
from dss.client.clock import clock_s
from dss.client.queues.queue import requests_of
from dss.client.transport.stream import Stream
from dss.server.api.queues import stream as queue_stream
from dss.server.api.queues.stream import PATH
from dss.server.core.queues.receipts import parse_receipt, parse_receipts
from dss.server.services.queues import scheduler
from helpers.in_process.queue_servers import run_with_queue_servers
from helpers.waiting import until


def test_parse_receipts__matches_individual_parsing_or_returns_none():
    chance, leased = random.Random(1), 0
    odd = ["", "4", "33", "03", "-", ";3", ",", "],[", " ", "1.0", "1e3", "\u0663", str(2**63)]

    def text():
        parts = ["3", str(chance.randrange(99)), "1", "2"][: chance.choice([1, 2, 4] + [3] * 20)]
        return "-".join(chance.choice(odd) if chance.random() < 0.1 else one for one in parts)

    for _ in range(20_000):
        texts = [text() for _ in range(chance.randrange(4))]
        if (found := parse_receipts(texts)) is not None:
            assert [(found[0], *one) for one in found[1]] == [parse_receipt(one) for one in texts]
            leased += 1
    assert 2_000 < leased < 18_000


@pytest.mark.parametrize(
    "bodies",
    [
        [b"", b"\xff"],
        [None, {"a": [1.5]}, "text"],
        [b"1", 1, bytearray(b"2")],
        [NewMessage(n, key=str(n), headers={"h": "1"}) for n in range(8)],
    ],
)
def test_compact_responses__match_the_http_responses(bodies):
    async def scenario(setting):
        async with connect(setting.urls) as client:
            queue = client.queue("q")
            await queue.create()
            first, second = await asyncio.gather(queue.send_many(bodies), queue.send_many(bodies))
            peeked = {one.id: one for one in await queue.peek(100)}
            assert sorted(peeked) == sorted(one.id for one in first + second)
            for result in first + second:
                there = peeked[result.id]
                body = there.body if there.body_bytes is None else there.body_bytes
                assert body == getattr(result.item, "body", result.item)
            for delivery, ending in enumerate(("nack", "ack"), 1):
                messages = []
                while len(messages) < len(peeked):
                    messages += await queue.receive(100, wait=30)
                for one in messages:
                    for name in ("body", "body_bytes", "headers", "key"):
                        assert getattr(one, name) == getattr(peeked[one.id], name)
                    assert one.deliveries == one.tries == delivery <= one.token
                receipts = {"receipts": [one.receipt for one in messages]}
                _, response = await setting.post(f"q/{ending}", receipts)
                assert response == {"results": [{"ok": True}] * len(messages)}

    run_with_queue_servers(scenario)


def test_compact_encoding_requested__a_failure_is_reported_per_item():
    async def scenario(setting):
        stream = Stream(setting.urls, path=PATH, brief=True)
        await stream.request("queue.put", {"queue": "q", "settings": {"partitions": 8}})
        _, sent = await stream.request("send", {"queue": "q", "bodies_bytes": [b"a", b"b"]})
        assert (sent["done"], sent["first"]) == (2, 1)
        _, received = await stream.request("receive", {"queue": "q", "max": 2})
        assert list(received) == ["packed"]
        both = [f"{p}-{row[0]}-{row[9]}" for p, row in msgspec.msgpack.decode(received["packed"])]
        assert (await stream.request("ack", {"queue": "q", "receipts": both[:1]}))[1] == {"done": 1}
        _, response = await stream.request("ack", {"queue": "q", "receipts": both})
        assert [one["ok"] for one in response["results"]] == [False, True]
        await stream.close()

    run_with_queue_servers(scenario)


@pytest.mark.parametrize(
    ("args", "field"),
    [
        ({"bodies_json": [b"1", b"{"]}, "bodies_json[1]"),
        ({"bodies_json": [b"1"], "key": "k"}, "bodies_json"),
        ({"bodies_json": [b"1"], "bodies_bytes": [b"1"]}, "bodies_bytes"),
        ({"bodies_bytes": [b"1"] * 1_001}, "bodies_bytes"),
    ],
)
def test_invalid_bodies__the_error_names_the_field_and_nothing_is_sent(args, field):
    async def scenario(setting):
        stream = await setting.stream()
        await stream.one("queue.put", queue="q")
        status, response = await stream.one("send", queue="q", **args)
        assert (status, response["field"]) == (422, field)
        assert (await stream.one("queue.stats", queue="q"))[1]["sent"] == 0

    run_with_queue_servers(scenario)


async def ack_with_receive(setting, **settings):
    """Send an ack with the next receive, as a consumer does. Return (stream, the ack's id)."""
    stream = await setting.stream()
    await stream.one("queue.put", queue="q", settings={"partitions": 8, **settings})
    await stream.one("send", queue="q", body_json=b"1")
    [message] = (await stream.one("receive", queue="q"))[1]["messages"]
    ack, _ = await stream.send(
        ("ack", {"queue": "q", "receipt": message["receipt"]}),
        ("receive", {"queue": "q", "wait_ms": 30_000}),
    )
    return stream, ack


def test_ack_sent_with_a_receive__is_piggybacked_on_the_next_write(monkeypatch):
    monkeypatch.setattr(scheduler, "LINGER_S", 3_600)

    async def scenario(setting):
        stream, ack = await ack_with_receive(setting)
        await until(lambda: setting.services[0].polls.waiting)
        assert (await stream.one("queue.stats", queue="q"))[1]["acked"] == 0
        await stream.one("send", queue="q", body_json=b"2")
        assert await stream.take([ack]) == [(200, {})]

    run_with_queue_servers(scenario)


@pytest.mark.parametrize(("ordered", "wait_s"), [(False, scheduler.LINGER_S), (True, 3_600)])
def test_no_next_write__the_ack_is_proposed_alone_and_at_once_if_ordered(
    monkeypatch, ordered, wait_s
):
    monkeypatch.setattr(scheduler, "LINGER_S", wait_s)

    async def scenario(setting):
        stream, ack = await ack_with_receive(setting, ordered=ordered)
        assert await stream.take([ack]) == [(200, {})]

    run_with_queue_servers(scenario)


async def provisional_lease(setting):
    """Return a stream, and the arguments that name its one provisional lease."""
    stream = await setting.stream()
    await stream.one("queue.put", queue="q", settings={"partitions": 8})
    await stream.one("send", queue="q", body_json=b"1")
    [message] = (await stream.one("receive", queue="q", provisional=True))[1]["messages"]
    return stream, {"queue": "q", "receipt": message["receipt"]}


@pytest.mark.parametrize("ending", ["ack", "nack", "reject", "release"])
def test_start_of_running_work__waits_for_the_next_settlement_and_precedes_it(monkeypatch, ending):
    monkeypatch.setattr(queue_stream, "LINGER_S", 3_600)

    async def scenario(setting):
        stream, lease = await provisional_lease(setting)
        [start] = await stream.send(("extend", lease | {"visibility_ms": 9_000, "started": True}))
        await asyncio.sleep(0.1)
        assert setting.services[0].counts["q"].extended == 0
        assert (await stream.one(ending, **lease))[0] == 200
        assert await stream.take([start]) == [(200, {})]

    run_with_queue_servers(scenario)


@pytest.mark.parametrize(
    ("flag", "wait_s"),
    [("started", scheduler.LINGER_S)]
    + [(flag, 3_600) for flag in ("before_start", "at_most_once", "final_delivery", "draining")]
    + [("check_cancelled", 3_600)],
)
def test_start_without_a_next_settlement__proposed_at_once_if_awaited(monkeypatch, flag, wait_s):
    monkeypatch.setattr(queue_stream, "LINGER_S", wait_s)

    async def scenario(setting):
        stream, lease = await provisional_lease(setting)
        args = lease | {"visibility_ms": 9_000, "started": True, flag: True}
        assert await stream.one("extend", **args) == (200, {})

    run_with_queue_servers(scenario)


@pytest.mark.parametrize("is_crash", [False, True])
def test_acks_between_starts__linger_until_the_last_ack_or_a_disconnect(monkeypatch, is_crash):
    monkeypatch.setattr(queue_stream, "LINGER_S", 3_600)

    async def scenario(setting):
        stream, counts = await setting.stream(), setting.services[0].counts
        await stream.one("queue.put", queue="q")
        for _ in range(4):
            await stream.one("send", queue="q", body_json=b"1")
        messages = (await stream.one("receive", queue="q", max=4, provisional=True))[1]["messages"]
        acks = []
        for number, message in enumerate(messages):
            lease = {"queue": "q", "receipt": message["receipt"]}
            await stream.send(*acks, ("extend", lease | {"visibility_ms": 9_000, "started": True}))
            results = [{"value_json": b"%d" % number, "ttl_ms": 60_000}] if number != 1 else [None]
            acks = [("ack", lease | {"outcome": "succeeded", "results": results})]
        await asyncio.sleep(0.1)
        assert (counts["q"].extended, counts["q"].acked) == (0, 0)
        await (stream.ws.close() if is_crash else stream.send(*acks))
        await until(lambda: (counts["q"].extended, counts["q"].acked) == (4, 4 - is_crash))
        reader = await setting.stream()
        found = [(await reader.one("task.result", queue="q", id=one["id"]))[1] for one in messages]
        assert [one.get("result_json") for one in found[:3]] == [b"0", None, b"2"]

    run_with_queue_servers(scenario)


def test_long_poll_has_waited__the_client_gets_a_close_lower_bound_of_its_lease():
    async def scenario(setting):
        async with connect(setting.urls) as client:
            queue = client.queue("q")
            await queue.create()
            requests = requests_of(queue)
            poll = asyncio.create_task(requests.receive({"provisional": True}, 30, None))
            await until(lambda: setting.services[0].polls.waiting)
            waiting_s = clock_s()
            await asyncio.sleep(1)
            await queue.send(1)
            assert len(await poll) == 1
            assert waiting_s + 0.5 < requests.leased_after_s <= clock_s()

    run_with_queue_servers(scenario)
