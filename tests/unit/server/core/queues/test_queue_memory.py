"""A partition's memory estimate compared with real allocations, and the release of that memory."""

import gc
from array import array

import pytest
from machine_bench import Bench, spill
from msgspec.structs import replace

from dss.base.levels import SERVED_LEVEL_MIN
from dss.server.core.machine import join_items
from dss.server.core.queues import commands as c
from dss.server.core.queues.blocks import Block
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.queue import Queue
from dss.server.core.queues.receipts import SECRET_MIN
from helpers.allocations import traced_allocations
from helpers.marks import smoke_first

COUNT = 3_000
BODY = b"x" * 100
EMPTY_BYTES = 5_000
"""The memory that does not depend on the number of messages."""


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
    machine.set_level(0, 0, SERVED_LEVEL_MIN)
    apply(machine, c.SetClock(1_800_000_000_000))
    apply(machine, c.Configure("q", 1, 1, c.QueueSettings(**settings)))
    return machine


def send_all(machine, make):
    for first in range(0, COUNT, 500):
        apply(machine, c.SendWithOptions("q", 1, tuple(map(make, range(first, first + 500)))))


def leases(machine):
    while taken := apply(machine, c.Receive("q", 500, secret=SECRET_MIN)):
        yield tuple((one.sequence, one.receipt_number) for one in taken)


KINDS = {
    "plain": lambda at: c.MessageWithOptions(c.Message(BODY)),
    "1 KB": lambda at: c.MessageWithOptions(c.Message(BODY * 10)),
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
    "all options": lambda at: c.MessageWithOptions(
        c.Message(BODY, headers={"a": "b"}, key=f"customer-{at}"), ttl_ms=60_000 + at, priority=3
    ),
}


@pytest.mark.parametrize("ordered", smoke_first(1, [False, True]))
@pytest.mark.parametrize("kind", KINDS)
def test_estimate__covers_the_allocations_and_is_less_than_twice_as_much(allocated, kind, ordered):
    machine = machine_with(ordered=ordered)
    allocated()
    send_all(machine, KINDS[kind])
    taken = allocated()
    assert taken <= machine.memory_bytes < 2 * taken
    assert machine.memory_of("q") == machine.memory_bytes - machine.payloads.memory


@pytest.mark.parametrize("fate", ["leased", "retried", "dead", "half dead", "moved"])
@pytest.mark.parametrize("kind", smoke_first(1, ["all options", "plain"]))
def test_estimate_of_spilled_messages__covers_any_later_state(allocated, kind, fate):
    """Only a send can be refused, so the memory that it reserves must last until the ack."""
    machine = machine_with(dead_letter_queue="failed" if fate == "moved" else None)
    apply(machine, c.Configure("failed", 2, 2, c.QueueSettings()))
    allocated()
    send_all(machine, KINDS[kind])
    spill(machine)
    reserved = machine.memory_bytes
    held = [array("q", (sequence for sequence, _ in each)) for each in leases(machine)]
    step = 2 if fate == "half dead" else 1
    while held and fate != "leased":
        deliveries = tuple((sequence, SECRET_MIN) for sequence in held.pop(0)[::step])
        failure = (
            c.Fail("q", deliveries, 9) if fate == "retried" else c.Reject("q", deliveries, "x")
        )
        assert apply(machine, failure).stale == ()
        del deliveries, failure
    del held
    assert allocated() <= reserved + EMPTY_BYTES + machine.recent_endings.memory
    assert machine.memory_bytes <= reserved + EMPTY_BYTES


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("size", [0, 10_000])
@pytest.mark.parametrize("kind", ["plain", "key", "delayed", "all options"])
def test_waiting_message_after_a_snapshot__takes_under_50_bytes(allocated, kind, size):
    def make(at):
        item = KINDS[kind](at)
        return replace(item, message=replace(item.message, body=bytes(size + at % 251)))

    machine = machine_with()
    allocated()
    send_all(machine, make)
    spill(machine)
    assert len(machine.snapshot()) < 30 * COUNT
    machine.shrink()
    assert allocated() < 50 * COUNT


def test_restore__frees_the_replaced_index_without_a_garbage_collection():
    def blocks():
        # isinstance would initialize lazy objects, such as Django's.
        return sum(type(each) is Block for each in gc.get_objects())

    machine = machine_with()
    empty = machine.snapshot()
    gc.collect()
    gc.disable()
    try:
        before = blocks()
        send_all(machine, KINDS["delayed"])
        assert blocks() > before
        machine.restore(empty)
        assert blocks() == before
    finally:
        gc.enable()


@pytest.mark.slow
@pytest.mark.smoke
def test_estimate__covers_dead_letters_and_their_reasons(allocated):
    machine = machine_with()
    allocated()
    send_all(machine, KINDS["plain"])
    for deliveries in leases(machine):
        for delivery in deliveries:
            apply(machine, c.Reject("q", (delivery,), f"{delivery[0]:0500}"))
    apply(machine, c.Expire(), 2 * 10**9)
    machine.shrink()
    assert COUNT * 600 < allocated() <= machine.memory_bytes


@pytest.mark.slow
@pytest.mark.smoke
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
    # About 50 KB are caches, whose size depends on earlier tests. One leaked object per message
    # would add at least 32 bytes each.
    assert allocated() < 32 * COUNT + machine.recent_endings.memory


def test_shrink__visits_an_emptied_queue_once_and_never_an_unused_one(monkeypatch):
    machine, visited = machine_with(), []
    monkeypatch.setattr(Queue, "shrink", lambda queue: visited.append(queue.name))
    for name in ("emptied", "full"):
        apply(machine, c.Configure(name, 2, 2, c.QueueSettings()))
        apply(machine, c.Send(name, 2, (c.Message(BODY),)))
    apply(machine, c.Purge("emptied"))
    machine.shrink()
    machine.shrink()
    assert visited == ["emptied", "full", "full"]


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


@pytest.mark.parametrize("per_key", smoke_first(1, [1, 2, 100]))
@pytest.mark.parametrize("unique", [False, True])
def test_estimate_of_a_fair_queue__covers_keys_ids_and_later_buckets(allocated, per_key, unique):
    def message(at):
        keyed = c.Message(BODY, key=str(at // per_key))
        return c.MessageWithOptions(keyed, unique_id=str(at) if unique else None)

    machine = machine_with(fair=True, key_rate=c.Rate(1, 60_000))
    allocated()
    for first in range(0, COUNT, 500):
        apply(machine, c.SendUnique("q", 1, tuple(map(message, range(first, first + 500)))))
    reserved = machine.memory_bytes
    assert allocated() <= reserved < 2 * allocated()
    for deliveries in leases(machine):
        apply(machine, c.Release("q", deliveries))
    del deliveries
    assert allocated() <= reserved
    for _ in range(0, COUNT, 500):
        apply(machine, c.Purge("q"))
    machine.shrink()
    machine.shrink()
    assert allocated() <= machine.memory_bytes + machine.recent_endings.memory + 4 * EMPTY_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("is_used", [False, True])
@pytest.mark.parametrize(
    "options", [{}, {"ordered": True}, {"fair": True}, {"rate": c.Rate(5, 1_000)}], ids=str
)
def test_empty_queues__are_cheap_and_accounted_before_and_after_a_restart(
    allocated, options, is_used
):
    machines, settings = [QueueMachine(each) for each in range(32)], c.QueueSettings(**options)
    allocated()
    for machine in machines:
        machine.set_level(0, 0, SERVED_LEVEL_MIN)
        for number in range(1_000, 1_100):
            name = f"customer-{number}"
            apply(machine, c.Configure(name, number, number, settings, 0))
            changed = replace(settings, dedup_window_ms=5_000)
            apply(machine, c.Configure(name, number, number + 1, changed, 0))
            if is_used and not machine.partition:
                apply(machine, c.Send(name, number, (c.Message(BODY),)))
            apply(machine, c.Purge(name))
    for _ in range(2):
        estimate = sum(machine.overhead_bytes for machine in machines)
        assert 0.8 * allocated() <= estimate <= 100 * 20_000
        for machine in machines:
            machine.restore(machine.snapshot())
