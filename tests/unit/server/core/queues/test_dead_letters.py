"""Dead letters: their cause, redrive, dropping, and dead-letter queues."""

from typing import Any

import pytest
from machine_bench import Bench, deliveries_of

from dss.server.core.queues.commands import (
    Ack,
    BulkResult,
    Configure,
    Drop,
    DropDead,
    Expire,
    Fail,
    Message,
    Nack,
    QueueSettings,
    Redrive,
    Reject,
    Release,
    Send,
    Settled,
    decode_payload,
)
from dss.server.core.queues.records import CAUSES


def letters(bench: Bench, queue: str = "jobs") -> list[tuple[Any, ...]]:
    """Return (body, attempts, time of failure, cause, reason) of each dead letter."""
    payloads = bench.machine.payloads.copy()
    bodies = {sequence: decode_payload(payload).body for sequence, payload in payloads.items()}
    return [
        (bodies[one.sequence], one.tries, one.died_ms, one.failure.cause, one.failure.reason)
        for one in bench.machine.letters(queue)
    ]


def kill(bench: Bench, *bodies: bytes) -> None:
    bench.send(*bodies)
    for _ in bodies:
        bench.do(Reject("jobs", deliveries_of(*bench.receive()), "bad"))


def test_last_attempt_fails__the_dead_letter_records_the_cause() -> None:
    bench = Bench(max_deliveries=1, visibility_ms=100)
    bench.send(b"nacked", b"failed", b"rejected", b"silent")
    nacked, failed, rejected, _ = bench.receive(4)
    bench.do(Nack("jobs", deliveries_of(nacked)))
    bench.do(Fail("jobs", deliveries_of(failed), 5, "ValueError: 7"))
    result = bench.do(Reject("jobs", deliveries_of(rejected, rejected), "no such mailbox"))
    assert result == (200, Settled((1,)))
    bench.now_ms += 100
    bench.do(Expire())
    assert letters(bench) == [
        (b"nacked", 1, 1_000, 1, ""),
        (b"failed", 1, 1_000, 1, "ValueError: 7"),
        (b"rejected", 1, 1_000, 3, "no such mailbox"),
        (b"silent", 1, 1_100, 2, ""),
    ]
    stats = bench.stats()
    assert (stats["dead"], stats["dead_lettered"], stats["rejected"]) == (4, 4, 1)


def test_reason_of_an_earlier_attempt__not_kept() -> None:
    bench = Bench(max_deliveries=2)
    bench.send(b"1")
    bench.do(Fail("jobs", deliveries_of(*bench.receive()), 0, "first"))
    bench.do(Nack("jobs", deliveries_of(*bench.receive())))
    assert letters(bench) == [(b"1", 2, 1_000, 1, "")]


def test_redrive__resets_attempts_and_keeps_the_id() -> None:
    bench = Bench(max_deliveries=1)
    kill(bench, b"1", b"2", b"3")
    assert bench.do(Redrive("jobs", (3, 1, 99, 1))) == (200, BulkResult(2))
    one, three = bench.receive(5)
    assert [(m.sequence, m.body, m.tries, m.deliveries) for m in (one, three)] == [
        (1, b"1", 1, 2),
        (3, b"3", 1, 2),
    ]
    assert bench.do(Ack("jobs", deliveries_of(one, three))) == (200, Settled())
    assert bench.do(Redrive("jobs")) == (200, BulkResult(1, False, bench.now_ms))
    assert bench.bodies() == [b"2"]
    assert bench.stats()["redriven"] == 3


def test_redrive_or_drop_of_all__proceeds_in_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dss.server.core.queues.dead_letters.SWEEP_ITEMS_MAX", 2)
    bench = Bench()
    kill(bench, b"1", b"2", b"3")
    until_ms = bench.now_ms
    assert bench.do(Redrive("jobs")) == (200, BulkResult(2, True, until_ms))
    bench.now_ms += 1
    bench.do(Reject("jobs", deliveries_of(*bench.receive())))
    assert bench.do(Redrive("jobs", (), until_ms)) == (200, BulkResult(1, False, until_ms))
    assert [letter[0] for letter in letters(bench)] == [b"1"], "it failed after the cutoff"
    assert bench.do(DropDead("jobs")) == (200, BulkResult(1, False, bench.now_ms))
    assert (bench.stats()["dropped"], bench.machine.messages_held) == (1, 2)


def test_dead_letter_queue__gets_the_message_at_once_with_failure_headers() -> None:
    bench = Bench(max_deliveries=1)
    bench.do(Configure("failed", 2, 2, QueueSettings(max_deliveries=1)))
    bench.change(max_deliveries=1, dead_letter_queue="failed")
    bench.send(b"1", headers={"trace": "7"})
    [first] = bench.receive()
    bench.do(Fail("jobs", deliveries_of(first), 0, "no"))
    [moved] = bench.receive(5, "failed")
    assert (moved.sequence, moved.tries, moved.deliveries) == (first.sequence, 1, 2)
    assert moved.headers == {
        "trace": "7",
        "dss-dead-queue": "jobs",
        "dss-dead-cause": "nacked",
        "dss-dead-reason": "no",
        "dss-dead-tries": "1",
    }
    assert bench.stats()["dead"] == 0
    bench.do(Nack("failed", deliveries_of(moved)))
    assert bench.do(Redrive("failed", to="jobs")) == (200, BulkResult(1, False, bench.now_ms))
    [again] = bench.receive()
    assert (again.sequence, again.headers, again.tries) == (first.sequence, {"trace": "7"}, 1)


def moved_to_failed(bench: Bench, *bodies: bytes, **settings: Any) -> None:
    """Dead-letter `bodies` in `jobs`, which moves them to the queue `failed`."""
    bench.do(Configure("failed", 2, 2, QueueSettings(max_deliveries=1)))
    bench.change(dead_letter_queue="failed", **settings)
    kill(bench, *bodies)


def test_redrive_of_a_dead_letter_queue__returns_messages_to_their_origin() -> None:
    bench = Bench()
    moved_to_failed(bench, b"1", b"2", b"3")
    bench.do(Send("failed", 2, (Message(b"own"),)))
    [held] = bench.receive(1, "failed")
    assert bench.do(Redrive("failed", (3,))) == (200, BulkResult(1))
    assert bench.do(Redrive("failed")) == (200, BulkResult(1, False, bench.now_ms))
    again = bench.receive(5)
    assert [(one.body, one.tries, one.headers) for one in again] == [
        (b"2", 1, None),
        (b"3", 1, None),
    ]
    bench.do(Nack("failed", deliveries_of(held)))
    assert [letter.body for letter in bench.receive(5, "failed")] == [b"own"]
    assert bench.do(Redrive("failed"))[1].count == 1, "it failed there too"
    assert bench.bodies() == [b"1"]


def test_redrive_of_a_dead_letter_queue__to_another_queue_in_chunks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("dss.server.core.queues.dead_letters.SWEEP_ITEMS_MAX", 2)
    bench = Bench()
    moved_to_failed(bench, b"1", b"2", b"3")
    bench.do(Configure("third", 3, 3, QueueSettings()))
    until_ms = bench.now_ms
    assert bench.do(Redrive("failed", to="third")) == (200, BulkResult(2, True, until_ms))
    assert bench.do(Redrive("failed", (), until_ms, "third")) == (
        200,
        BulkResult(1, False, until_ms),
    )
    assert bench.bodies(5, "third") == [b"1", b"2", b"3"]


def test_redrive_of_a_dead_letter_queue_whose_origin_is_deleted__messages_stay() -> None:
    bench = Bench()
    moved_to_failed(bench, b"1")
    bench.do(Drop("jobs", 1))
    assert bench.do(Redrive("failed"))[1].count == 0
    assert bench.do(Redrive("failed", to="failed"))[1].count == 0
    assert bench.bodies(5, "failed") == [b"1"]


def test_redrive_with_several_origins__restored_replicas_select_the_same_messages(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("dss.server.core.queues.dead_letters.SWEEP_ITEMS_MAX", 1)
    bench = Bench()
    bench.do(Configure("failed", 2, 2, QueueSettings()))
    bench.do(Configure("zeta", 3, 3, QueueSettings(dead_letter_queue="failed")))
    bench.change(dead_letter_queue="failed")
    for queue, body in (("zeta", b"1"), ("jobs", b"2"), ("zeta", b"3")):
        bench.do(Send(queue, bench.machine.queues()[queue][0], (Message(body),)))
        bench.do(Reject(queue, deliveries_of(*bench.receive(1, queue))))
    bench.do(Ack("failed", deliveries_of(*bench.receive(1, "failed"))))
    assert bench.do(Redrive("failed"))[1].more
    assert not bench.do(Redrive("failed"))[1].more
    assert (bench.bodies(), bench.bodies(queue="zeta")) == ([b"2"], [b"3"])


@pytest.mark.parametrize("priority", [0, 5])
def test_message_fails_after_its_redrive__moves_again(priority: int) -> None:
    bench = Bench()
    moved_to_failed(bench, b"0")
    bench.do(Redrive("failed"))
    bench.do(Ack("jobs", deliveries_of(*bench.receive())))
    bench.send_with_options(b"1", b"2", priority=priority)
    for _ in range(3):
        bench.do(Reject("jobs", deliveries_of(*bench.receive(2))))
        assert bench.do(Redrive("failed"))[1].count == 2
    bench.do(Reject("jobs", deliveries_of(*bench.receive(2))))
    assert bench.bodies(5, "failed") == [b"1", b"2"]


def test_producer_sets_dead_letter_headers__message_is_not_treated_as_moved() -> None:
    bench = Bench()
    moved_to_failed(bench, b"1")
    headers = {"dss-dead-queue": "jobs"}
    bench.do(Send("failed", 2, (Message(b"own", headers=headers),)))
    assert bench.do(Redrive("failed"))[1].count == 1
    assert bench.bodies(5, "failed") == [b"own"]
    bench.do(Ack("jobs", deliveries_of(*bench.receive())))
    bench.send(b"2", headers=headers)
    bench.do(Reject("jobs", deliveries_of(*bench.receive())))
    assert bench.bodies(5, "failed") == [b"2"], "its first failure"


def test_drop_in_chunks__proceeds_in_sequence_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dss.server.core.queues.dead_letters.SWEEP_ITEMS_MAX", 2)
    bench = Bench()
    bench.send(b"1", b"2", b"3")
    for one in reversed(bench.receive(3)):
        bench.now_ms += 1
        bench.do(Reject("jobs", deliveries_of(one)))
    bench.do(DropDead("jobs"))
    assert [letter[0] for letter in letters(bench)] == [b"3"]


def test_two_queues_that_name_each_other__messages_do_not_loop() -> None:
    bench = Bench()
    bench.do(Configure("other", 2, 2, QueueSettings(dead_letter_queue="jobs")))
    bench.change(dead_letter_queue="other")
    bench.send(b"1")
    bench.do(Reject("jobs", deliveries_of(*bench.receive())))
    bench.do(Reject("other", deliveries_of(*bench.receive(1, "other"))))
    assert (bench.stats()["dead"], bench.stats("other")["dead"]) == (0, 1)


@pytest.mark.parametrize("target", ["tombstones", "lined"])
def test_unusable_dead_letter_queue__the_dead_letter_stays(target: str) -> None:
    bench = Bench(dead_letter_queue=target)
    bench.do(Configure("lined", 2, 2, QueueSettings(ordered=True)))
    kill(bench, b"1")
    assert bench.stats()["dead"] == 1
    status, body = bench.do(Redrive("jobs", to=target))
    expected = {"tombstones": (404, "unknown_queue"), "lined": (409, "ordered_target")}
    assert (status, body["code"]) == expected[target]


@pytest.mark.parametrize("ending", ["nack", "lease expiry", "release"])
def test_ttl_expires_after_a_failed_attempt__a_dead_letter(ending):
    bench = Bench(visibility_ms=100)
    bench.send_with_options(b"task", ttl_ms=1_000)
    delivery = deliveries_of(*bench.receive())
    if ending == "nack":
        bench.do(Fail("jobs", delivery, 5_000))
    elif ending == "release":
        bench.do(Release("jobs", delivery))
    bench.now_ms += 2_000
    assert bench.receive() == []
    found = [(CAUSES[cause], reason) for *_, cause, reason in letters(bench)]
    if ending != "release":
        assert found == [("ttl", "expired after a failed attempt")]
    else:
        assert (found, bench.stats()["lapsed"]) == ([], 1)
