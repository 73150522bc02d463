"""Record batches behave like individual messages in all results, counts and snapshots."""

import asyncio
import random

import msgspec
import pytest
from machine_bench import Bench
from marks import slow_after
from queue_servers import run_with_queue_servers

from dss.base.errors import Invalid
from dss.base.numbering import format_sequence
from dss.client import connect
from dss.core.machine import join_items
from dss.core.queueing import commands as c
from dss.core.queueing import partition, receives, sends, settlements
from dss.core.queueing.machine import QueueMachine
from dss.core.queueing.receipts import parse_receipt, receipt_ranges
from dss.core.queueing.records import RecordBatch
from dss.services.queues.leased import Leased, LeasedBuffer, expand_batches


def batches_in(machine, queue="jobs"):
    return [one for one in machine._queues[queue].distinct() if isinstance(one, RecordBatch)]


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


@pytest.mark.parametrize("seed", slow_after(5, range(20)))
def test_random_commands__match_a_machine_without_record_batches(seed, monkeypatch):
    monkeypatch.setattr(partition, "TOMBSTONES_MAX", 0)
    monkeypatch.setattr(sends, "SWEEP_ITEMS_MAX", 7)
    monkeypatch.setattr(sends, "PARTITION_MESSAGES_MAX", 60)
    monkeypatch.setattr(settlements, "DUE_ITEMS_MAX", 3)
    monkeypatch.setattr(receives, "RECORD_BATCH_MESSAGES_MIN", 2 + seed % 3)
    monkeypatch.setattr("dss.core.queueing.batches.EXPAND_CHUNK", 1 + seed % 4)
    settings = {"visibility_ms": 50, "max_deliveries": 2, "ordered": seed == 0}
    quick, plain = Bench(**settings).machine, Bench(**settings).machine
    chance, now_ms, runs = random.Random(seed), 1_000, 0
    for _ in range(500):
        now_ms += chance.choice([0, 0, 1, 20])
        command = any_command(chance, plain)
        payload = join_items(1, [quick.codec.encode_item(1, command)])
        [(status, body)] = quick.apply(1, now_ms, quick.codec.decode(payload))
        if isinstance(command, c.Receive):
            body = [one for each in body for one in each.expand()]
        same = command.expand() if isinstance(command, c.SendBodies | c.AckRanges) else command
        assert [(status, body)] == plain.apply(1, now_ms, [same])
        quick.check_invariants()
        for observe in (QueueMachine.snapshot, QueueMachine.next_due_ms, QueueMachine.take_ready):
            assert observe(quick) == observe(plain)
        assert quick.stats("jobs") == plain.stats("jobs")
        assert list(quick.messages("jobs", True)) == list(plain.messages("jobs", True))
        runs += len(batches_in(quick))
    assert (runs > 100) == (seed != 0)


def test_one_message_fails__only_the_messages_leased_with_it_are_expanded():
    machine = Bench().machine
    batch, receive = c.SendBodies("jobs", 1, [b"1"] * 100), c.Receive("jobs", 10)
    machine.apply(1, 1_000, [batch, batch, receive, c.Nack("jobs", ((3, 1),)), receive])
    assert [len(one.bodies) for one in batches_in(machine)] == [9, 81, 100]


def test_a_message_of_each_batch_is_withdrawn__the_rest_stays_batched():
    machine = Bench().machine
    batches = [c.SendBodies("jobs", 1, [b"1"] * 1_000)] * 3
    machine.apply(1, 1_000, [*batches, c.Withdraw("jobs", (500, 1_500, 2_500))])
    assert [len(one.bodies) for one in batches_in(machine)] == [496, 488] * 3


def test_below_level_3__batches_are_sent_as_individual_messages():
    async def scenario(setting):
        async with connect(setting.urls[0]) as client:
            queue = client.queue("q")
            await queue.create()
            await queue.send_many(range(20))
            messages = await queue.receive(20)
            assert [(one.body, one.token) for one in messages] == [(n, None) for n in range(20)]
            await queue.ack(*messages)

    run_with_queue_servers(scenario, level=2)


def test_batch_commands__need_level_3_and_are_bounded():
    codec = c.queue_codec()
    assert codec.level_of(c.SendBodies("q", 1, [b""])) == 3
    assert codec.level_of(c.AckRanges("q", ((1, 1),))) == 3
    with pytest.raises(Invalid, match="more than 1000"):
        codec.decode_args(
            "ack_runs", msgspec.msgpack.encode({"queue": "q", "runs": [[1, 600]] * 2})
        )


@pytest.mark.parametrize("first", [0, 1, 999, 1_000, 9_950, 2**62])
@pytest.mark.parametrize("count", [0, 1, 100, 2_001])
def test_numbered(first, count):
    expected = [f"3-{at}-1" for at in range(first, first + count)]
    assert format_sequence("3-", first, count, "-1") == " ".join(expected)


def test_receipt_ranges__match_individual_parsing_or_return_none():
    chance, taken = random.Random(1), 0
    odd = ["", "{} ", "0{}", "{}0", "4-5-1", "3-5-1", "3-5-2", "3-5-1 3-6-1", f"3-{2**63}-1"]
    for _ in range(3_000):
        firsts = chance.choices([1, 5, 990, 2**63 - 20], k=chance.randrange(4))
        texts = [f"3-{first + at}-1" for first in firsts for at in range(chance.randrange(30))]
        texts = [chance.choice(odd).format(one) if chance.random() < 0.01 else one for one in texts]
        if (found := receipt_ranges(texts)) is not None:
            named = c.AckRanges("q", found[1]).expand().deliveries
            assert [(found[0], *one) for one in named] == [parse_receipt(one) for one in texts]
            taken += 1
    assert 500 < taken < 2_500


@pytest.mark.parametrize("count", range(1, 13))
def test_leased_buffer__shares_of_any_size_have_each_message_once(count):
    five = Leased(1, c.Delivered(10, 1, b"a", token=7, more=[b"b", b"c", b"d", b"e"]))
    taken = [five, Leased(2, c.Delivered(3, 2, b"f")), five]
    pile, every = LeasedBuffer(taken), expand_batches(taken)
    for at in range(0, 11, count):
        assert pile.take(0) == []
        assert expand_batches(pile.take(count)) == every[at : at + count]
    assert not pile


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
                (one["id"], one["receipt"], one["token"], one["tries"]) for one in received
            ] == [(one.id, f"{one.id}-1", token, 1) for token, one in enumerate(sent, 1)]
            await queue.ack(*shares[2])
            assert [len(one.bodies) for one in batches_in(machine, "q")] == [10, 15, 15]
            results = await queue.ack(*[one["receipt"] for one in received], check=False)
            assert [one.ok for one in results] == [True] * 10 + [False] * 20 + [True] * 30
            counts = setting.services[0].counts["q"]
            assert (counts.received, counts.acked, machine.length("q")) == (60, 60, 0)

    run_with_queue_servers(scenario)
