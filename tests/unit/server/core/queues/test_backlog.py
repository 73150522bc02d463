"""Spilled payloads, and bounded work however long a queue is."""

import random
from itertools import islice

import pytest
from machine_bench import Bench, deliveries_of, restored, spill

from dss.base.levels import SERVED_LEVEL_MIN
from dss.server.common.internal_limits import DUE_ITEMS_MAX, SWEEP_ITEMS_MAX
from dss.server.core.queues import commands as c
from dss.server.core.queues import dead_letters, dedup, index, keys, receives, sends, settlements
from dss.server.core.queues.blocks import Block, PackedBlock
from dss.server.core.queues.machine import QueueMachine
from dss.server.core.queues.receives import with_payload
from dss.server.core.queues.settlements import DUE_TIMES_MAX
from helpers.marks import smoke_first

QUEUES = ("plain", "ordered", "failed")
BACKLOG = 100_000


def any_message(rng):
    headers = rng.choice([None, None, {"é": "x"}, {"dss-dead-queue": "plain", "z": "1"}])
    message = c.Message(rng.randbytes(rng.randrange(20)), True, headers, rng.choice([None, *"kl"]))
    return c.MessageWithOptions(
        message,
        delay_ms=rng.choice([0, 0, 40]),
        ttl_ms=rng.choice([None, None, 40, 900]),
        priority=rng.choice([0, 0, 9]),
        dedup_id=rng.choice([None, str(rng.randrange(15))]),
    )


def any_settings(rng, queue):
    return c.QueueSettings(
        visibility_ms=50,
        max_deliveries=rng.randint(1, 3),
        ordered=queue == "ordered",
        dead_letter_queue=rng.choice([None, "failed"]),
        dedup_window_ms=rng.choice([1_000, 2_000]),
    )


def any_command(rng, machine, step):
    queue = rng.choice(QUEUES)
    if machine.configured(queue) is None or rng.random() < 0.03:
        return c.Configure(queue, 1, step, any_settings(rng, queue))
    held = [(one.sequence, one.deliveries) for one in machine.messages(queue)] or [(1, 1)]
    some = tuple(held[rng.randrange(len(held)) :][:8])
    sequences = tuple(sequence for sequence, _ in some)
    often = [
        c.SendWithOptions(queue, 1, tuple(any_message(rng) for _ in range(rng.randint(1, 7)))),
        c.Receive(queue, rng.randint(1, 14), None, rng.choice([30, 10**6])),
        rng.choice([c.Ack(queue, some), c.Fail(queue, some, rng.choice([0, 40]), "x")]),
    ]
    seldom = [
        c.Reject(queue, some, "é"),
        c.Release(queue, some),
        c.Extend(queue, some, 500),
        c.Withdraw(queue, sequences),
        c.Purge(queue),
        c.Redrive(queue),
        c.Redrive(queue, sequences, to="plain"),
        c.DropDead(queue),
        c.Drop(queue, 1) if rng.random() < 0.2 else c.Expire(),
    ]
    return rng.choice(often if rng.random() < 0.7 else seldom)


@pytest.mark.parametrize("seed", smoke_first(4, range(60)))
def test_replica_that_spills_and_restarts__agrees_with_one_that_does_neither(seed, monkeypatch):
    for module, name, value in (
        (index, "BLOCK_ROWS", 6),
        (keys, "CHUNK_ITEMS", 4),
        (dedup, "CHUNK_IDS", 3),
        (sends, "DEDUP_SWEEP_IDS", 3),
        (sends, "SWEEP_ITEMS_MAX", 5),
        (dead_letters, "SWEEP_ITEMS_MAX", 5),
        (settlements, "DUE_ITEMS_MAX", 3),
        (receives, "DUE_ITEMS_MAX", 2),
    ):
        monkeypatch.setattr(module, name, value)
    rng, now_ms, files, read = random.Random(seed), 1, {}, 0
    steady, other = QueueMachine(0), QueueMachine(0)
    for machine in (steady, other):
        machine.set_level(0, now_ms, SERVED_LEVEL_MIN)
    for step in range(400):
        now_ms += rng.choice([0, 0, 1, 5, 40])
        commands = [any_command(rng, steady, step + 1) for _ in range(rng.randint(1, 2))]
        results = other.apply(1, now_ms, commands)
        for _, body in results:
            for at, one in enumerate(body if isinstance(body, list) else ()):
                if one.on_disk is not None:
                    body[at], read = with_payload(one, files[one.sequence]), read + 1
        assert results == steady.apply(1, now_ms, commands), (step, commands)
        for queue in QUEUES:
            assert other.stats(queue) == steady.stats(queue)
            assert other.oldest_dead(queue, 3) == steady.oldest_dead(queue, 3)
        if rng.random() < 0.3:
            files |= spill(other)
        if rng.random() < 0.1:
            steady.check_invariants()
            other.check_invariants()
            live = other.live_payloads(other.snapshot())
            files = {sequence: files[sequence] for sequence in live.sequences(0, live.through)}
            other = restored(other)
    assert read > 20


def test_snapshot__has_the_buffered_payloads_and_not_the_spilled_ones():
    bench = Bench()
    bench.send(b"spilled")
    spill(bench.machine)
    bench.send(b"buffered")
    snapshot = bench.machine.snapshot()
    assert (b"spilled" in snapshot, b"buffered" in snapshot) == (False, True)
    assert bench.machine.live_payloads(snapshot).sequences(0, 9) == [1]
    assert [one.on_disk is None for one in bench.receive(2)] == [False, True]


def test_dead_letter_headers__are_added_to_a_spilled_payload_and_removed_by_a_redrive():
    bench = Bench(dead_letter_queue="failed")
    bench.do(c.Configure("failed", 2, 2, c.QueueSettings()))
    bench.send(b"1", headers={"trace": "t"})
    payload = spill(bench.machine)[1]
    bench.do(c.Reject("jobs", deliveries_of(*bench.receive()), "bad"))
    [letter] = bench.receive(queue="failed")
    assert with_payload(letter, payload).headers == {
        "trace": "t",
        "dss-dead-queue": "jobs",
        "dss-dead-cause": "rejected",
        "dss-dead-reason": "bad",
        "dss-dead-tries": "1",
    }
    bench.do(c.Release("failed", deliveries_of(letter)))
    bench.do(c.Redrive("failed"))
    assert with_payload(*bench.receive(), payload).headers == {"trace": "t"}


def backlog(count=BACKLOG, **options):
    """Return a machine that has just restarted with `count` spilled messages, sent at time 1."""
    machine = Bench().machine
    send = c.SendWithOptions("jobs", 1, (c.MessageWithOptions(c.Message(b""), **options),) * 1_000)
    machine.apply(1, 1, [send] * (count // 1_000))
    spill(machine)
    return restored(machine)


@pytest.fixture
def work(monkeypatch):
    """Count the blocks that are decompressed, and the rows that are read as records."""
    counts = {"unpack": 0, "record": 0}

    def count_calls(owner, name):
        method = getattr(owner, name)

        def counted(*arguments):
            counts[name] += 1
            return method(*arguments)

        monkeypatch.setattr(owner, name, counted)

    count_calls(PackedBlock, "unpack")
    count_calls(Block, "record")
    return counts


def test_many_delays_end_at_once__each_entry_processes_a_bounded_number_in_order(work):
    machine = backlog(delay_ms=10)
    for entry in (1, 2, 3):
        machine.apply(1, 11, machine.due(11))
        assert machine.ready("jobs") == entry * DUE_ITEMS_MAX
    assert work["record"] == 3 * DUE_ITEMS_MAX
    assert work["unpack"] <= 3 * DUE_ITEMS_MAX // index.BLOCK_ROWS + 2
    [(_, delivered)] = machine.apply(1, 11, [c.Receive("jobs", 1_000)])
    assert [one.sequence for one in delivered] == list(range(1, 1_001))


def test_many_ttls_expire_at_once__receives_expire_a_bounded_number():
    machine = backlog(ttl_ms=10)
    assert machine.apply(1, 11, [c.Receive("jobs")] * 3) == [(200, [])] * 3
    assert machine.stats("jobs")["lapsed"] == 2 * DUE_ITEMS_MAX


def test_message_behind_many_expired_ones__the_consumer_is_woken_until_it_gets_it():
    machine = backlog(5_000, ttl_ms=10)
    machine.apply(1, 1, [c.Send("jobs", 1, (c.Message(b"fresh"),))])
    delivered = []
    while not delivered:
        assert machine.take_ready() == ["jobs"]
        [(_, delivered)] = machine.apply(1, 11, [c.Receive("jobs")])
    assert [one.body for one in delivered] == [b"fresh"]


def test_purge_of_a_long_queue__reads_only_the_rows_that_it_deletes(work):
    [(_, result)] = backlog().apply(1, 2, [c.Purge("jobs")])
    assert result == c.BulkResult(SWEEP_ITEMS_MAX, True, BACKLOG)
    assert (work["record"], work["unpack"]) == (0, 2)


def test_page_of_many_dead_letters__reads_only_the_blocks_of_that_page(work):
    machine = backlog(10_000)
    for now_ms in range(2, 12):
        [(_, leased)] = machine.apply(1, now_ms, [c.Receive("jobs", 1_000)])
        machine.apply(1, now_ms, [c.Reject("jobs", deliveries_of(*leased))])
    machine = restored(machine)
    work.update(unpack=0, record=0)
    page = [one.sequence for one in islice(machine.letters("jobs", 9_000), 100)]
    assert page == list(range(9_001, 9_101))
    assert machine.oldest_dead("jobs", 2) == [(2, 1), (2, 2)]
    assert work["unpack"] == 2


def test_few_dead_letters_among_many_messages__a_redrive_reads_only_their_rows(work):
    machine = Bench(dead_letter_queue="failed").machine
    machine.apply(1, 1, [c.Configure("failed", 2, 2, c.QueueSettings())])
    mixed = [c.SendBodies("jobs", 1, [b"job"]), c.SendBodies("failed", 2, [b""] * 1_000)] * 10
    *_, (_, leased) = machine.apply(1, 1, [*mixed, c.Receive("jobs", 10)])
    machine.apply(1, 1, [c.Reject("jobs", deliveries_of(*leased))])
    work.update(record=0)
    assert machine.apply(1, 1, [c.Redrive("failed")]) == [(200, c.BulkResult(10, False, 1))]
    assert (work["record"], machine.length("jobs")) == (10, 10)


def test_payload_of_a_replica_that_restored_before_a_redrive__has_no_dead_letter_headers() -> None:
    first = QueueMachine(0)
    first.set_level(0, 0, SERVED_LEVEL_MIN)
    first.apply(
        1,
        1,
        [
            c.Configure("failed", 1, 1, c.QueueSettings()),
            c.Configure("jobs", 1, 1, c.QueueSettings(dead_letter_queue="failed")),
            c.Send("jobs", 1, (c.Message(b"x"),)),
            c.Receive("jobs"),
            c.Reject("jobs", ((1, 1),)),
        ],
    )
    [(_, [moved])] = restored(first).apply(2, 2, [c.Receive("failed")])
    assert moved.headers
    # A snapshot of format 3 has these headers inside the payload.
    [payload] = c.encode_payloads([c.Message(b"x", headers=moved.headers)])
    first.apply(2, 2, [c.Redrive("failed")])
    first.payloads.evict(1)
    [(_, [delivered])] = first.apply(3, 3, [c.Receive("jobs")])
    assert with_payload(delivered, payload).headers is None


def test_many_different_deadlines__one_entry_processes_a_limited_number():
    machine = backlog(0)
    delayed = tuple(c.Message(b"x", delay_ms=1 + n) for n in range(3 * DUE_TIMES_MAX))
    machine.apply(1, 1, [c.Send("jobs", 1, delayed)])
    for entry in (1, 2, 3):
        machine.apply(1, 10_000, machine.due(10_000))
        assert machine.ready("jobs") == entry * DUE_TIMES_MAX


def test_ordered_queue_created_again__does_not_get_the_dead_letters_of_its_predecessor():
    """The new queue may keep the key in another partition, where its order is enforced."""
    settings = c.QueueSettings(ordered=True, dead_letter_queue="jobs", partitions=1)
    machine = backlog(0)

    def fail_one(incarnation):
        send = c.Send("o", incarnation, (c.Message(b"%d" % incarnation, key="k"),))
        *_, (_, [one]) = machine.apply(
            1, 1, [c.Configure("o", incarnation, incarnation, settings), send, c.Receive("o")]
        )
        machine.apply(1, 1, [c.Reject("o", ((one.sequence, 1),))])

    fail_one(1)
    fail_one(2)
    machine = restored(machine)
    [(_, result), (_, [one])] = machine.apply(1, 1, [c.Redrive("jobs"), c.Receive("o")])
    assert (result.count, one.body, machine.ready("jobs")) == (1, b"2", 1)
