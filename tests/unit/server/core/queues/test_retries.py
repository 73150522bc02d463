"""The retried attempts that a Django task keeps."""

import pytest
from machine_bench import restored
from task_bench import DAY_MS, DJANGO, WORKER, TaskBench, find

from dss.base.limits import TRACEBACK_CHARS_MAX
from dss.server.core.queues import commands as c
from dss.server.core.queues.records import EXPIRED, NACKED
from dss.server.core.queues.reports import FailureReport
from dss.server.core.queues.retries import retries_of


def fail(bench, reason, traceback="stack", count=1):
    bench.now_ms += 10
    report = FailureReport(traceback, host="host", pid=7, exception="builtins.KeyError")
    bench.do(c.Fail("jobs", bench.lease(count), 0, reason, report))


@pytest.mark.parametrize(
    "end",
    [
        lambda bench: bench.ack(bench.lease(), b"1"),
        lambda bench: bench.do(c.Reject("jobs", bench.lease(), "last", FailureReport("other"))),
        lambda bench: bench.do(c.Withdraw("jobs", (bench.find("a").sequence,))),
    ],
    ids=["ack", "reject", "withdraw"],
)
def test_nack_crash_and_release__only_the_record_keeps_the_failed_attempts(end):
    bench = TaskBench(max_deliveries=9, history_ms=DAY_MS)
    bench.put("a", kind=DJANGO)
    fail(bench, "first")
    bench.do(c.Release("jobs", bench.lease(), reason="snoozed", snoozed=True))
    bench.start(bench.lease())
    bench.wait(2_000)
    retries = retries_of(bench.find("a").row.failure.report)
    assert [(one.number, one.cause, one.reason, one.pid) for one in retries] == [
        (1, NACKED, "first", 7),
        (2, EXPIRED, "", 0),
    ]
    assert (retries[0].started_at_ms, retries[0].traceback) == (1_010, "stack")
    copy = find(restored(bench.machine), "a", bench.now_ms, bench.files)
    assert retries_of(copy.row.failure.report) == retries
    end(bench)
    found = bench.find("a")
    assert retries_of(found.record.report) == retries
    assert retries_of(found.row.failure.report) == ()


def test_many_retries__the_first_and_the_latest_remain_and_the_oldest_tracebacks_go():
    bench = TaskBench(max_deliveries=99)
    bench.put("a", kind=DJANGO)
    for number in range(1, 21):
        fail(bench, f"error {number}", "x" * TRACEBACK_CHARS_MAX)
    retries = retries_of(bench.find("a").row.failure.report)
    assert [one.reason for one in retries] == [f"error {n}" for n in (1, *range(12, 21))]
    assert [bool(one.traceback) for one in retries] == [False] * 8 + [True] * 2


def test_failing_backlog__further_tasks_share_their_last_failure(monkeypatch):
    monkeypatch.setattr("dss.server.core.queues.settlements.RETRY_FAILURES_MAX", 3)
    bench = TaskBench()
    bench.put("a", "b", "c", kind=DJANGO)
    fail(bench, "down", count=3)
    failures = [bench.find(name).row.failure for name in "abc"]
    assert [len(retries_of(one.report)) for one in failures] == [1, 0, 0]
    assert [one.reason for one in failures] == ["down"] * 3


def test_task_of_another_framework__keeps_only_its_last_failure():
    bench = TaskBench()
    bench.put("a", kind=WORKER)
    fail(bench, "first")
    assert retries_of(bench.find("a").row.failure.report) == ()
