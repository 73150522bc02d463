"""Message options (dedup_id, TTL, priority, long delays), and withdraw, purge and pause."""

import pytest
from machine_bench import Bench, deliveries_of

from dss.base.limits import DELAY_MS_MAX
from dss.server.core.queues.commands import (
    Ack,
    BulkResult,
    Expire,
    Extend,
    Fail,
    Message,
    MessageWithOptions,
    Nack,
    Purge,
    Receive,
    SendWithOptions,
    SentWithOptions,
    Withdraw,
    Withdrawn,
)


def test_duplicate_dedup_id__returns_the_original_sequence() -> None:
    bench = Bench(dedup_window_ms=1_000)
    assert bench.send_with_options(b"1", dedup_id="x").sequences == (1,)
    bench.do(Ack("jobs", deliveries_of(*bench.receive())))
    messages = [
        MessageWithOptions(Message(name.encode()), dedup_id=name) for name in ("y", "x", "y")
    ]
    _, again = bench.do(SendWithOptions("jobs", 1, (*messages, MessageWithOptions(Message(b"z")))))
    assert (again.sequences, again.duplicates) == ((2, 1, 2, 3), (1, 2))
    assert bench.bodies() == [b"y", b"z"]
    bench.now_ms += 999
    assert bench.send_with_options(b"1", dedup_id="x") == SentWithOptions((1,), (0,))
    bench.now_ms += 1
    assert bench.send_with_options(b"1", dedup_id="x") == SentWithOptions((4,))
    assert (bench.stats()["duplicates"], bench.stats()["sent"]) == (3, 4)


def test_dedup_window_grows__expired_ids_stay_expired() -> None:
    bench = Bench(dedup_window_ms=1_000)
    bench.send_with_options(b"1", dedup_id="x")
    bench.now_ms += 1_000
    bench.change(dedup_window_ms=9_000)
    assert bench.send_with_options(b"1", dedup_id="x").duplicates == ()


def test_ttl_expires__message_is_deleted_unless_leased() -> None:
    bench = Bench(visibility_ms=80)
    bench.send_with_options(b"tried", b"waits", ttl_ms=100)
    bench.send_with_options(b"late", ttl_ms=100, delay_ms=99)
    bench.do(Nack("jobs", deliveries_of(*bench.receive())))
    bench.now_ms += 50
    [held] = bench.receive()
    bench.now_ms += 50
    bench.do(Expire())
    assert (bench.stats()["lapsed"], bench.stats()["leased"]) == (2, 1)
    bench.now_ms += 30
    assert bench.bodies() == []
    assert bench.do(Ack("jobs", deliveries_of(held)))[1].stale == (0,)
    stats = bench.stats()
    assert (stats["lapsed"], stats["dead"], bench.machine.length("jobs")) == (2, 1, 0)


def test_ttl_expired_in_the_entry_that_receives__not_delivered() -> None:
    bench = Bench()
    bench.send_with_options(b"1", ttl_ms=100)
    first = bench.receive()
    bench.now_ms += 200
    commands = [Nack("jobs", deliveries_of(*first)), Receive("jobs", 5)]
    assert bench.machine.apply(2, bench.now_ms, commands)[1] == (200, [])
    bench.machine.check_invariants()


def test_priority__highest_first_then_fifo() -> None:
    bench = Bench()
    for number, priority in enumerate((0, 5, 9, 5, 0)):
        bench.send_with_options(b"%d" % number, priority=priority)
    first, second = bench.receive(2)
    assert (first.body, second.body) == (b"2", b"1")
    bench.do(Nack("jobs", deliveries_of(first)))
    assert bench.bodies() == [b"2", b"3", b"0", b"4"]


def test_delays__up_to_a_year() -> None:
    bench = Bench()
    bench.send_with_options(b"1", delay_ms=DELAY_MS_MAX)
    bench.send(b"2")
    bench.do(Fail("jobs", deliveries_of(*bench.receive(5)), DELAY_MS_MAX - 1))
    bench.now_ms += DELAY_MS_MAX - 1
    assert bench.bodies() == [b"2"]
    bench.now_ms += 1
    assert b"1" in bench.bodies()


def test_withdraw__deletes_unless_leased() -> None:
    bench = Bench()
    bench.send(b"1", b"2", b"3")
    bench.send_with_options(b"4", delay_ms=9)
    bench.receive()
    assert bench.do(Withdraw("jobs", (1, 2, 4, 2, 77))) == (200, Withdrawn((3, 4), (0,)))
    assert bench.bodies() == [b"3"]
    assert bench.stats()["withdrawn"] == 2


def test_purge__proceeds_in_chunks_and_spares_leased_messages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("dss.server.core.queues.sends.SWEEP_ITEMS_MAX", 2)
    bench = Bench()
    bench.send(b"1", b"2", b"3", b"4")
    first = bench.receive()
    assert bench.do(Purge("jobs")) == (200, BulkResult(2, True, 4))
    bench.send(b"5")
    assert bench.do(Purge("jobs", 4)) == (200, BulkResult(1, False, 4))
    bench.do(Nack("jobs", deliveries_of(*first)))
    assert bench.bodies() == [b"1", b"5"]


def test_many_withdrawn__their_blocks_are_freed() -> None:
    bench = Bench()
    for _ in range(3):
        bench.send(*[b"x"] * 500)
    for first in (1, 501, 1_001):
        bench.do(Withdraw("jobs", tuple(range(first, first + 499 + (first < 1_000)))))
    assert list(map(len, bench.machine._queues["jobs"].messages.blocks)) == [1]
    assert bench.bodies() == [b"x"]


def test_paused__nothing_is_delivered_and_other_operations_work() -> None:
    bench = Bench()
    bench.send(b"1", b"2")
    first = bench.receive()
    bench.change(paused=True)
    bench.send(b"3")
    bench.do(Ack("jobs", deliveries_of(*first)))
    assert (bench.machine.ready("jobs"), bench.bodies(), bench.stats()["ready"]) == (0, [], 2)
    bench.machine.take_ready()
    bench.change()
    assert bench.machine.take_ready() == ["jobs"]
    assert bench.bodies() == [b"2", b"3"]


@pytest.mark.parametrize("extension_ms", [100, 90_000])
def test_extend__resets_the_visibility_timeout(extension_ms: int) -> None:
    bench = Bench(visibility_ms=9_000)
    bench.send(b"1")
    bench.do(Extend("jobs", deliveries_of(*bench.receive()), extension_ms))
    assert bench.machine.next_due_ms() == bench.now_ms + extension_ms


def test_tokens__rise_from_delivery_to_delivery() -> None:
    bench = Bench(ordered=True)
    bench.send(b"1", b"2", key="a")
    tokens = []
    for _ in range(3):
        [one] = bench.receive()
        tokens.append(one.token)
        bench.do(
            Nack("jobs", deliveries_of(one))
            if len(tokens) == 1
            else Ack("jobs", deliveries_of(one))
        )
    assert tokens == [1, 2, 3]


def test_byte_limit_of_a_receive__counts_headers_and_keys() -> None:
    bench = Bench()
    bench.send(b"1", b"2", b"3", headers={"trace": "ü" * 400}, key="k" * 200)
    receive = Receive("jobs", 3, None, 2_000)
    status, taken = bench.do(receive)
    assert (status, len(taken)) == (200, 1)
    bench.do(Nack("jobs", deliveries_of(*taken)))
    assert len(bench.do(receive)[1]) == 1
