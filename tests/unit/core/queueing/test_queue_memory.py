"""A partition's memory estimate compared with real allocations, and the release of that memory."""

from __future__ import annotations

import pytest
from allocations import traced_allocations
from machine_bench import Bench

from dss.core.machine import join_items
from dss.core.queueing import commands as c
from dss.core.queueing import sends
from dss.core.queueing.machine import QueueMachine

COUNT = 3_000
BODY = b"x" * 100


@pytest.fixture
def allocated():
    """Return a function that reports the growth in allocated memory since its first call."""
    readings = []
    with traced_allocations() as total:

        def read():
            readings.append(total())
            return readings[-1] - readings[0]

        yield read


def apply(machine, command, log_ms=10**9):
    """Apply an encoded copy of `command`, so that the machine shares no object with the test."""
    codec = machine.codec
    [(status, body)] = machine.apply(
        1, log_ms, codec.decode(join_items(1, [codec.encode_item(1, command)]))
    )
    assert status == 200, body
    return body


def machine_with(**settings):
    machine = QueueMachine(0)
    machine.set_level(0, 0, 4)
    apply(machine, c.Configure("q", 1, 1, c.QueueSettings(**settings)))
    return machine


def send_all(machine, make):
    for first in range(0, COUNT, 500):
        apply(machine, c.SendWithOptions("q", 1, tuple(map(make, range(first, first + 500)))))


def leases(machine):
    while taken := apply(machine, c.Receive("q", 500)):
        yield tuple((one.sequence, one.deliveries) for one in taken)


KINDS = {
    "plain": lambda at: c.MessageWithOptions(c.Message(BODY)),
    "key": lambda at: c.MessageWithOptions(c.Message(BODY, key=f"customer-{at}")),
    "headers": lambda at: c.MessageWithOptions(
        c.Message(BODY, headers={f"a{at}": f"{at}", "b": "x" * 50})
    ),
    "non-ASCII": lambda at: c.MessageWithOptions(c.Message(BODY, headers={"a": "😀" + "x" * 500})),
    "dedup_id": lambda at: c.MessageWithOptions(c.Message(BODY), dedup_id=f"{at:036}"),
    "delayed": lambda at: c.MessageWithOptions(c.Message(BODY), delay_ms=60_000 + at),
    "priority and TTL": lambda at: c.MessageWithOptions(
        c.Message(BODY), ttl_ms=60_000 + at, priority=3
    ),
}


@pytest.mark.parametrize("ordered", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_estimate__covers_the_allocations_and_is_less_than_twice_as_much(allocated, kind, ordered):
    machine = machine_with(ordered=ordered)
    allocated()
    send_all(machine, KINDS[kind])
    taken = allocated()
    assert taken <= machine.memory_bytes < 2 * taken
    assert machine.memory_by_queue() == {"q": machine.memory_bytes}


def test_estimate__covers_dead_letters_and_their_reasons(allocated):
    machine = machine_with()
    allocated()
    send_all(machine, KINDS["plain"])
    for deliveries in leases(machine):
        for delivery in deliveries:
            apply(machine, c.Reject("q", (delivery,), "x" * 500))
    apply(machine, c.Expire(), 2 * 10**9)
    machine.shrink()
    assert COUNT * 600 < allocated() <= machine.memory_bytes


@pytest.mark.parametrize("emptied_by", ["acks", "deletion"])
def test_emptied_queue__frees_its_memory(allocated, emptied_by):
    machine = machine_with(ordered=True)
    allocated()
    send_all(machine, KINDS["key"])
    for deliveries in leases(machine):
        if emptied_by == "acks":
            apply(machine, c.Ack("q", deliveries))
    apply(machine, c.Drop("q", 1) if emptied_by == "deletion" else c.Expire())
    machine.next_due_ms()
    machine.shrink()
    assert machine.memory_bytes == 0
    assert allocated() < 20 * COUNT


def test_deleted_queue__frees_its_bodies_although_other_timers_are_pending(allocated):
    machine = machine_with()
    apply(machine, c.Configure("other", 2, 2, c.QueueSettings()))
    apply(machine, c.Send("other", 2, (c.Message(BODY, delay_ms=1),)))
    allocated()
    apply(machine, c.Send("q", 1, (c.Message(bytes(100_000), delay_ms=60_000),) * 10))
    apply(machine, c.Drop("q", 1))
    assert allocated() < 100_000


def test_dedup_ids__expire_although_no_further_send_arrives():
    bench = Bench(dedup_window_ms=4_000)
    bench.send_with_options(b"1", dedup_id="a")
    bench.do(c.Purge("jobs"))
    assert bench.machine.memory_bytes > 0
    bench.now_ms = bench.machine.next_due_ms()
    assert bench.now_ms == 1_000 + 5_000
    [command] = bench.machine.due(bench.now_ms)
    bench.do(command)
    assert (bench.machine.memory_bytes, bench.machine.next_due_ms()) == (0, None)


@pytest.mark.parametrize(
    "limit", ["PARTITION_BYTES_MAX", "PARTITION_MESSAGES_MAX", "DEDUP_IDS_MAX"]
)
@pytest.mark.parametrize(("level", "fit"), [(3, 0), (4, 2)])
def test_partition_filled_by_one_queue__accepts_a_few_messages_of_others(
    monkeypatch, limit, level, fit
):
    monkeypatch.setattr(sends, limit, 64)
    bench = Bench(level)

    def count_accepted(queue):
        bench.do(c.Configure(queue, 1, 1, c.QueueSettings()))
        messages = (c.MessageWithOptions(c.Message(b"1"), dedup_id=str(at)) for at in range(70))
        return sum(bench.do(c.SendWithOptions(queue, 1, (one,)))[0] == 200 for one in messages)

    assert [count_accepted(queue) for queue in ["jobs", *"abcde"]] == [64, *[fit] * 4, 0]
    assert bench.send_with_options(b"1", dedup_id="0").duplicates == (0,), (
        "a retry needs no capacity"
    )
