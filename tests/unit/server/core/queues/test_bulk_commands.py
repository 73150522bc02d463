"""Lists of bodies and ranges of acks have the same effect as individual sends and acks."""

import asyncio
import random

import msgspec
import pytest
from machine_bench import Bench

from dss.base.compact_encoding import sent_ids
from dss.base.errors import Invalid
from dss.client import connect
from dss.server.core.machine import join_items
from dss.server.core.queues import commands as c
from dss.server.core.queues import index, sends, settlements
from dss.server.core.queues.codec import queue_codec
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.receipts import message_id, parse_receipt, receipt_ranges
from helpers.in_process.queue_servers import run_with_queue_servers
from helpers.marks import smoke_first


def any_command(chance, machine):
    there = [(one.sequence, one.deliveries) for one in machine.messages("jobs")] or [(1, 1)]
    some = tuple(chance.choices(there, k=chance.randint(1, 3)))
    bodies = [chance.randbytes(chance.randrange(4)) for _ in range(chance.randint(1, 12))]
    planned = c.MessageWithOptions(c.Message(b"p"), ttl_ms=30, priority=chance.randrange(2))
    often = [
        c.SendBodies("jobs", chance.choice([0, 2, *[1] * 20]), bodies, chance.random() < 0.5),
        c.Receive("jobs", chance.randint(1, 20), None, chance.choice([1, 6, 999, 999])),
        c.AckRanges("jobs", tuple((first, chance.randint(1, 9)) for first, _ in some)),
    ]
    seldom = [
        *(kind("jobs", some) for kind in (c.Ack, c.Nack, c.Release, c.Reject)),
        c.Extend("jobs", some, 70),
        c.Send("jobs", 1, (c.Message(b"k", key="k", delay_ms=chance.choice([0, 20])),)),
        c.SendWithOptions("jobs", 1, (planned,)),
        c.Withdraw("jobs", tuple(sequence for sequence, _ in some)),
        c.Purge("jobs", some[0][0]),
        c.Redrive("jobs"),
        c.DropDead("jobs"),
    ]
    return chance.choice(often if chance.random() < 0.7 else seldom)


@pytest.mark.parametrize("seed", smoke_first(5, range(20)))
def test_random_commands__match_their_expanded_form(seed, monkeypatch):
    monkeypatch.setattr(sends, "SWEEP_ITEMS_MAX", 7)
    monkeypatch.setattr(settlements, "DUE_ITEMS_MAX", 3)
    monkeypatch.setattr(index, "BLOCK_ROWS", 8)
    settings = {"visibility_ms": 50, "max_deliveries": 2, "ordered": seed == 0}
    bulk, plain = Bench(**settings).machine, Bench(**settings).machine
    chance, now_ms = random.Random(seed), 1_000
    for _ in range(300):
        now_ms += chance.choice([0, 0, 1, 20])
        command = any_command(chance, plain)
        payload = join_items(1, [bulk.codec.encode_item(1, command)])
        results = bulk.apply(1, now_ms, bulk.codec.decode(payload))
        same = command.expand() if isinstance(command, c.SendBodies | c.AckRanges) else command
        assert results == plain.apply(1, now_ms, [same])
        bulk.check_invariants()
        for observe in (QueueMachine.snapshot, QueueMachine.next_due_ms, QueueMachine.take_ready):
            assert observe(bulk) == observe(plain)
    assert bulk.stats("jobs")["acked"] > 10


def test_batch_commands__are_bounded():
    codec = queue_codec()
    with pytest.raises(Invalid, match="more than 1000"):
        codec.decode_args(
            "ack_runs", msgspec.msgpack.encode({"queue": "q", "runs": [[1, 600]] * 2})
        )


@pytest.mark.parametrize("first", [0, 1, 999, 1_000, 9_950, 2**62])
@pytest.mark.parametrize("count", [0, 1, 100, 2_001])
def test_compact_send_response__expands_to_the_ids_of_the_node(first, count):
    expected = [message_id(3, at) for at in range(first, first + count)]
    assert sent_ids({"partition": 3, "first": first}, count) == expected


def test_receipt_ranges__match_individual_parsing_or_return_none():
    chance, taken = random.Random(1), 0
    odd = ["", "{} ", "0{}", "{}0", "4-5-1", "3-5-1", "3-5-2", "3-5-1 3-6-1", f"3-{2**63}-1"]
    for _ in range(3_000):
        firsts = chance.choices([1, 5, 990, 2**63 - 20], k=chance.randrange(4))
        texts = [
            f"3-{first + at}-{number}"
            for first, number in zip(firsts, chance.choices([1, 2, 2**63 - 1], k=3), strict=False)
            for at in range(chance.randrange(30))
        ]
        texts = [chance.choice(odd).format(one) if chance.random() < 0.01 else one for one in texts]
        if (found := receipt_ranges(texts)) is not None:
            named = c.AckReceiptRanges("q", found[1]).expand().deliveries
            assert [(found[0], *one) for one in named] == [parse_receipt(one) for one in texts]
            taken += 1
    assert 500 < taken < 2_500


@pytest.mark.parametrize("bodies", [[b"%d" % n for n in range(60)], [{"n": n} for n in range(60)]])
@pytest.mark.parametrize("node", [0, 1])
def test_a_batch__the_same_by_sdk_stream_and_http_at_any_node(bodies, node):
    async def scenario(setting):
        async with connect(setting.urls[node]) as producer, connect(setting.urls[0]) as client:
            queue = client.queue("q")
            await queue.create()
            sent = await producer.queue("q").send_many(bodies)
            machine = setting.services[node].partitions.machines[int(sent[0].id.split("-")[0])]
            shares = await asyncio.gather(queue.receive(9), queue.receive(1), queue.receive(20))
            assert list(map(len, shares)) == [9, 1, 20]
            messages = [one for share in shares for one in share]
            assert [one.body or one.body_bytes for one in messages] == bodies[:30]
            stream = await setting.stream()
            received = [msgspec.structs.asdict(one) for one in messages]
            received += (await stream.one("receive", queue="q", max=15))[1]["messages"]
            received += (await setting.post("q/receive", {"max": 99}))[1]["messages"]
            assert [
                (one["id"], one["receipt"].rpartition("-")[0], one["token"], one["tries"])
                for one in received
            ] == [(one.id, one.id, token, 1) for token, one in enumerate(sent, 1)]
            await queue.ack(*shares[2])
            assert machine.length("q") == 40
            results = await queue.ack(*[one["receipt"] for one in received], check=False)
            assert [one.ok for one in results] == [True] * 10 + [False] * 20 + [True] * 30
            counts = setting.services[0].counts["q"]
            assert (counts.received, counts.acked, machine.length("q")) == (60, 60, 0)

    run_with_queue_servers(scenario)
