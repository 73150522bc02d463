"""A message keeps the reason and the report of its last failed attempt."""

import pytest
from machine_bench import Bench, deliveries_of, restored

from dss.server.core.queues.commands import (
    Ack,
    Configure,
    Expire,
    Fail,
    QueueSettings,
    Redrive,
    Reject,
    Release,
)
from dss.server.core.queues.records import EXPIRED, NACKED, Failure
from dss.server.core.queues.reports import FailureReport

REPORT = FailureReport("x" * 4_000, "shop", "web-1", 7)


def failures(bench: Bench, queue: str = "jobs") -> list[Failure]:
    found = bench.machine.queue(queue)
    assert found is not None
    return [one.failure for index in (found.messages, found.dead) for one in index.records()]


def test_retry__keeps_its_last_failure_until_the_next_one() -> None:
    bench = Bench(visibility_ms=100)
    bench.send(b"1")
    bench.do(Fail("jobs", deliveries_of(*bench.receive()), 50, "no route", REPORT))
    bench.now_ms += 60
    bench.do(Release("jobs", deliveries_of(*bench.receive())))
    assert failures(bench) == [Failure(NACKED, "no route", report=REPORT)]
    bench.receive()
    bench.now_ms += 200
    bench.do(Expire())
    assert failures(bench) == [Failure(EXPIRED)]
    bench.do(Ack("jobs", deliveries_of(*bench.receive())))
    assert bench.machine.memory_bytes == 0


def test_backlog_of_distinct_failures__stops_storing_reasons(monkeypatch) -> None:
    monkeypatch.setattr("dss.server.core.queues.settlements.RETRY_FAILURES_MAX", 3)
    bench = Bench()
    bench.send(*[b"1"] * 20)
    for number, one in enumerate(bench.receive(20)):
        bench.do(Fail("jobs", deliveries_of(one), 0, f"order {number}", REPORT))
    stored = [Failure(NACKED, f"order {number}", report=REPORT) for number in range(3)]
    assert failures(bench) == stored + [Failure(NACKED)] * 17
    bench.do(Ack("jobs", deliveries_of(*bench.receive(3))))
    bench.do(Fail("jobs", deliveries_of(*bench.receive()), 0, "again"))
    assert failures(bench)[0] == Failure(NACKED, "again")


def test_one_traceback_with_many_reasons__is_stored_once() -> None:
    bench = Bench()
    bench.send(*[b"1"] * 20)
    other = FailureReport("another stack")
    for number, one in enumerate(bench.receive(20)):
        report = other if number % 5 == 0 else REPORT
        bench.do(Reject("jobs", deliveries_of(one), f"order {number}", report))
    assert [one.report for one in failures(bench)] == [other, *[REPORT] * 4] * 4
    assert len(bench.machine.snapshot()) < 2 * len(REPORT.traceback)
    assert restored(bench.machine).memory_bytes == bench.machine.memory_bytes < 30_000


@pytest.mark.parametrize("holder", ["jobs", "failed"])
def test_dead_letter__keeps_its_report_until_a_redrive(holder: str) -> None:
    bench = Bench(max_deliveries=1, dead_letter_queue=None if holder == "jobs" else holder)
    bench.do(Configure("failed", 1, 1, QueueSettings()))
    bench.send(b"1")
    bench.do(Fail("jobs", deliveries_of(*bench.receive()), 0, "no route", REPORT))
    if holder == "failed":
        bench.do(Fail(holder, deliveries_of(*bench.receive(1, holder)), 0, "a later failure"))
    assert [one.report for one in failures(bench, holder)] == [REPORT]
    bench.do(Redrive(holder))
    assert [(one.reason, one.report) for one in failures(bench)] == [("", None)]


def test_release_reason__keeps_the_report_and_ends_with_the_next_release() -> None:
    bench = Bench()
    bench.send(b"1")
    bench.do(Fail("jobs", deliveries_of(*bench.receive()), 0, "no route", REPORT))
    bench.do(Release("jobs", deliveries_of(*bench.receive())))
    assert failures(bench) == [Failure(NACKED, "no route", report=REPORT)]
    for reason in ("unknown task", ""):
        bench.do(Release("jobs", deliveries_of(*bench.receive()), reason=reason))
        assert failures(bench) == [Failure(0, reason, report=REPORT)]


def test_distinct_release_reasons__leave_capacity_for_failures(monkeypatch) -> None:
    monkeypatch.setattr("dss.server.core.queues.settlements.RETRY_FAILURES_MAX", 4)
    bench = Bench()
    bench.send(*[b"1"] * 9)
    first, *others = bench.receive(9)
    for number, one in enumerate(others):
        bench.do(Release("jobs", deliveries_of(one), reason=f"order {number}"))
    bench.do(Fail("jobs", deliveries_of(first), 0, "no route", REPORT))
    assert failures(bench)[0] == Failure(NACKED, "no route", report=REPORT)
